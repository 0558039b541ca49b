//! Help output and commands that need no database. Set `UPDATE_EXPECT=1` to update the snapshot.

use std::{fmt::Write as _, process::ExitCode};

use expect_test::expect_file;
use outbox_cli::{
    Cli,
    clap::{Command, CommandFactory as _, Parser as _},
};
use outbox_test_support::cli::run_cli;

use super::mistakes::outbox_commands;

/// Appends the help of `command` and all its subcommands to `text`.
fn collect_help(command: &mut Command, path: &str, text: &mut String) {
    let path = format!("{path} {}", command.get_name()).trim().to_owned();
    let help = command.clone().bin_name(&path).term_width(100).render_long_help().to_string();
    let lines: Vec<_> = help.lines().map(str::trim_end).collect();
    let _ = write!(text, "$ {path} --help\n{}\n\n", lines.join("\n").trim_end());
    for subcommand in command.get_subcommands_mut().filter(|subcommand| subcommand.get_name() != "help") {
        collect_help(subcommand, &path, text);
    }
}

#[test]
fn help_matches_snapshot() {
    let mut command = Cli::command();
    command.build();
    let mut text = String::new();
    collect_help(&mut command, "", &mut text);
    expect_file!["help/outbox.txt"].assert_eq(&text);
}

#[test]
fn command_definition_is_valid() {
    Cli::command().debug_assert();
}

/// Returns each command that has no subcommands, with the words that select it.
fn leaves(command: &Command, parents: &[String]) -> Vec<(Vec<String>, Command)> {
    let mut path = parents.to_vec();
    path.push(command.get_name().to_owned());
    if !command.has_subcommands() {
        return vec![(path, command.clone())];
    }
    command.get_subcommands().flat_map(|subcommand| leaves(subcommand, &path)).collect()
}

fn has_option(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|arg| arg.get_long() == Some(name))
}

#[test]
fn every_command_has_a_valid_example() {
    for (path, command) in leaves(&Cli::command(), &[]) {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let examples: Vec<_> = help.lines().flat_map(outbox_commands).collect();
        assert!(!examples.is_empty(), "{path:?} has no example");
        for mut words in examples {
            assert!(words.starts_with(&path), "{path:?}: {words:?}");
            // The default comes from `USER`, which may be unset.
            if has_option(&command, "actor") && !words.iter().any(|word| word == "--actor") {
                words.push("--actor=ada".to_owned());
            }
            Cli::try_parse_from(&words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
        }
    }
}

#[test]
fn commands_with_a_reason_or_dry_run_accept_yes() {
    for (path, command) in leaves(&Cli::command(), &[]) {
        if has_option(&command, "reason") || has_option(&command, "dry-run") {
            let yes = command.get_arguments().find(|arg| arg.get_long() == Some("yes"));
            assert!(yes.is_some_and(|arg| arg.get_short() == Some('y')), "{path:?}");
        }
    }
}

#[tokio::test]
async fn man_pages_and_completions_are_generated() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_cli(&["man", dir.path().to_str().unwrap()]).await.0, ExitCode::SUCCESS);
    let page = std::fs::read_to_string(dir.path().join("outbox-parked-skip.1")).unwrap();
    assert!(page.contains("consumers get a marker"), "{page}");
    for shell in ["bash", "zsh", "fish"] {
        let (code, script) = run_cli(&["completions", shell]).await;
        assert!(code == ExitCode::SUCCESS && script.contains("parked"), "{script}");
    }
}

#[tokio::test]
async fn connection_errors_omit_passwords() {
    for url in
        ["mariadbs://root:hunter2@127.0.0.1/x", "postgres://root:hunter2@127.0.0.1:99999/x", "sqlite:/hunter2/hunter2"]
    {
        let (code, output) = run_cli(&["status", "--database-url", url]).await;
        assert!(code == ExitCode::FAILURE && !output.contains("hunter2"), "{output}");
    }
}

#[tokio::test]
async fn empty_database_url_is_treated_as_missing() {
    let (code, output) = run_cli(&["status", "--database-url", ""]).await;
    assert!(code == ExitCode::from(2) && output.contains("no database specified"), "{output}");
}

#[tokio::test]
async fn locked_schemas_are_shown_and_compared() {
    let schemas = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/versioning/schemas");
    let (_, types) = run_cli(&["schema", "show", "--schemas", schemas]).await;
    let event_type = types.lines().next().unwrap();
    let (code, shown) = run_cli(&["schema", "show", event_type, "--schemas", schemas]).await;
    assert!(code == ExitCode::SUCCESS && shown.contains("\"properties\""), "{shown}");
    let (code, changes) = run_cli(&["schema", "diff", event_type, "1", "2", "--schemas", schemas]).await;
    assert!(code == ExitCode::SUCCESS && changes.contains(['+', '-', '~']), "{changes}");
    let (code, output) = run_cli(&["schema", "diff", event_type, "1", "99", "--schemas", schemas]).await;
    assert!(code == ExitCode::FAILURE && output.contains("locked versions: 1, 2"), "{output}");
    // The check fails because the example's event types are not linked into this binary.
    let (code, found) = run_cli(&["schema", "check", "--schemas", schemas]).await;
    assert!(code == ExitCode::from(3) && found.contains(event_type), "{found}");
}
