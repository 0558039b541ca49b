//! Confirmation of destructive commands.

use std::io::IsTerminal as _;

use dialoguer::Confirm;

use super::{error::CliError, output::escape};

/// Prompts for confirmation unless `yes` is set. Fails if the user declines or standard input is not a terminal.
pub(super) fn confirm(question: &str, yes: bool) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        let message = format!("cannot prompt without a terminal; pass --yes to confirm: {question}");
        return Err(CliError::NotConfirmed(message));
    }
    match Confirm::new().with_prompt(escape(question)).default(false).interact_opt() {
        Ok(Some(true)) => Ok(()),
        Ok(_) => Err(CliError::NotConfirmed("not confirmed; nothing was changed".into())),
        Err(error) => Err(CliError::Failed(error.into())),
    }
}
