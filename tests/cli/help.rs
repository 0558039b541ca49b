//! What the command line says of itself. `UPDATE_EXPECT=1` writes the files anew.

use std::{fmt::Write as _, process::ExitCode};

use expect_test::expect_file;
use outbox_runtime::{
    clap::{Command, CommandFactory as _, Parser as _},
    cli::{self, Cli},
};

/// The help of a command and of all below it.
fn collect(command: &mut Command, path: &str, text: &mut String) {
    let path = format!("{path} {}", command.get_name()).trim().to_owned();
    let help = command.clone().bin_name(&path).term_width(100).render_long_help().to_string();
    let lines: Vec<_> = help.lines().map(str::trim_end).collect();
    let _ = write!(text, "$ {path} --help\n{}\n\n", lines.join("\n").trim_end());
    for below in command.get_subcommands_mut().filter(|below| below.get_name() != "help") {
        collect(below, &path, text);
    }
}

#[test]
fn help_is_as_it_was_read() {
    let mut command = Cli::command();
    command.build();
    let mut text = String::new();
    collect(&mut command, "", &mut text);
    expect_file!["help/outbox.txt"].assert_eq(&text);
}

#[test]
fn the_grammar_is_sound() {
    Cli::command().debug_assert();
}

/// Without any database.
async fn say(args: &[&str]) -> (ExitCode, String) {
    let cli = Cli::try_parse_from(["outbox"].iter().chain(args)).unwrap_or_else(|error| panic!("{error}"));
    let (mut text, mut complaint) = (Vec::new(), Vec::new());
    let code = cli::run_to(cli, &mut text, &mut complaint).await;
    (code, String::from_utf8([text, complaint].concat()).unwrap())
}

#[tokio::test]
async fn manual_and_completions_are_written() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(say(&["man", folder.path().to_str().unwrap()]).await.0, ExitCode::SUCCESS);
    let page = std::fs::read_to_string(folder.path().join("outbox-quarantine-skip.1")).unwrap();
    assert!(page.contains("consumers get a marker"), "{page}");
    for shell in ["bash", "zsh", "fish"] {
        let (code, script) = say(&["completions", shell]).await;
        assert!(code == ExitCode::SUCCESS && script.contains("quarantine"), "{script}");
    }
}

#[tokio::test]
async fn passwords_are_not_repeated() {
    for url in
        ["mariadbs://root:hunter2@127.0.0.1/x", "postgres://root:hunter2@127.0.0.1:99999/x", "sqlite:/hunter2/hunter2"]
    {
        let (code, complaint) = say(&["status", "--database-url", url]).await;
        assert!(code == ExitCode::FAILURE && !complaint.contains("hunter2"), "{complaint}");
    }
}

#[tokio::test]
async fn a_url_that_is_empty_is_none() {
    let (code, complaint) = say(&["status", "--database-url", ""]).await;
    assert!(code == ExitCode::from(2) && complaint.contains("which database?"), "{complaint}");
}

#[tokio::test]
async fn locked_schemas_are_shown_and_compared() {
    let schemas = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/versioning/schemas");
    let (_, types) = say(&["schema", "show", "--schemas", schemas]).await;
    let event_type = types.lines().next().unwrap();
    let (code, shown) = say(&["schema", "show", event_type, "--schemas", schemas]).await;
    assert!(code == ExitCode::SUCCESS && shown.contains("\"properties\""), "{shown}");
    let (code, changes) = say(&["schema", "diff", event_type, "1", "2", "--schemas", schemas]).await;
    assert!(code == ExitCode::SUCCESS && changes.contains(['+', '-', '~']), "{changes}");
    let (code, refusal) = say(&["schema", "diff", event_type, "1", "99", "--schemas", schemas]).await;
    assert!(code == ExitCode::FAILURE && refusal.contains("there are: 1, 2"), "{refusal}");
    // None of the types there is linked into these tests.
    let (code, found) = say(&["schema", "check", "--schemas", schemas]).await;
    assert!(code == ExitCode::from(3) && found.contains(event_type), "{found}");
}
