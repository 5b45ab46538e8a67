//! Runs external programs that the installer's image contains.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Converts a path to a command-line argument.
pub(crate) fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Runs a program with `input` on its standard input, and returns its standard output followed by its
/// standard error.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let shown = || format!("`{program} {}`", arguments.join(" "));
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {}", shown()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: a program that reads no input may already have exited.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).trim().to_owned();
    ensure!(
        output.status.success(),
        "{} failed ({}): {said}",
        shown(),
        output.status
    );
    Ok(said)
}

/// Flushes the file systems and reboots the machine.
pub(crate) fn restart() -> Result<()> {
    run("sync", &[], "")?;
    run("reboot", &["-f"], "").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_fails_is_quoted() {
        assert_eq!(run("cat", &[], "text\n").unwrap(), "text");
        let error = run("sh", &["-c", "echo why >&2; exit 3"], "")
            .unwrap_err()
            .to_string();
        assert!(error.contains("why") && error.contains('3'), "{error}");
    }
}
