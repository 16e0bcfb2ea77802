//! What the plugin's own commands print and ask.

use std::io::{self, IsTerminal as _};

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::terminal;

pub fn say(text: &str) -> Result<()> {
    terminal::print(&terminal::escape_lines(text))
        .map_err(|error| CliError::error(error.to_string()))
}

/// Asks whether to carry out the plan that was just shown, such as to `restore these claims`.
pub fn confirm(action: &str) -> Result<()> {
    if !io::stdin().is_terminal() {
        return Err(CliError::usage("pass --yes to carry out this plan"));
    }
    say(&format!("Type yes to {action}:"))?;
    let mut answer = String::new();
    match io::stdin().read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        _ => Err(CliError::usage("not confirmed; nothing was changed")),
    }
}
