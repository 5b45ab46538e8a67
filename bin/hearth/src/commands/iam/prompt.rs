//! Questions on the terminal.

use std::io::{IsTerminal as _, stdin};

use anyhow::{Context as _, Result};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use crate::commands::secret_from_stdin;

pub(crate) fn has_terminal() -> bool {
    stdin().is_terminal()
}

fn read_line(prompt: &str) -> Result<String> {
    eprint!("{prompt}");
    let mut line = String::new();
    stdin()
        .read_line(&mut line)
        .context("cannot read from the terminal")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// A password from the terminal, without echo, or else from standard input.
pub(crate) fn password(prompt: &str) -> Result<String> {
    let Ok(saved) = tcgetattr(stdin()) else {
        return secret_from_stdin();
    };
    let mut silent = saved.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    silent.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(stdin(), SetArg::TCSANOW, &silent).context("cannot turn off the terminal's echo")?;
    let line = read_line(&format!("{prompt}: "));
    tcsetattr(stdin(), SetArg::TCSANOW, &saved).context("cannot restore the terminal")?;
    line
}

/// Asks a person for confirmation. A script is not asked.
pub(crate) fn confirm(question: &str) -> Result<bool> {
    Ok(!has_terminal()
        || matches!(
            read_line(&format!("{question} [y/N] "))?.trim(),
            "y" | "Y" | "yes"
        ))
}
