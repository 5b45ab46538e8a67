//! Interactive prompts for passwords and confirmations.

use std::io::{IsTerminal as _, stdin};

use anyhow::{Context as _, Result};

use super::text_file::secret_from_stdin;
use crate::terminal::{self, Mode};

pub(crate) fn has_terminal() -> bool {
    stdin().is_terminal()
}

fn read_line(prompt: &str) -> Result<String> {
    to_stderr!("{prompt}");
    let mut line = String::new();
    stdin()
        .read_line(&mut line)
        .context("cannot read from the terminal")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads a password from the terminal without echo, or from standard input if that is not a terminal.
pub(crate) fn password(prompt: &str) -> Result<String> {
    if !has_terminal() {
        return secret_from_stdin();
    }
    let _no_echo = terminal::enter(Mode::NoEcho)?;
    let line = read_line(&format!("{prompt}: "));
    to_stderr!("\n");
    line
}

/// Asks the user for confirmation. Returns `true` without asking if standard input is not a terminal.
pub(crate) fn confirm(question: &str) -> Result<bool> {
    if !has_terminal() {
        return Ok(true);
    }
    let answer = read_line(&format!("{question} [y/N] "))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
