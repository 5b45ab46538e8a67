//! Runs external programs that the installer's image contains.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Converts a path to a command-line argument.
pub(crate) fn path_arg(path: &Path) -> String {
    path.display().to_string()
}

/// Runs a program with `input` on its standard input, and returns its standard output followed by its
/// standard error.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let command_line = || format!("`{program} {}`", arguments.join(" "));
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {}", command_line()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: a program that reads no input may already have exited.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    let combined_output = [output.stdout, output.stderr].concat();
    let combined_output = String::from_utf8_lossy(&combined_output).trim().to_owned();
    ensure!(
        output.status.success(),
        "{} failed ({}): {combined_output}",
        command_line(),
        output.status
    );
    Ok(combined_output)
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
    fn the_error_includes_the_output_and_exit_status() {
        assert_eq!(run("cat", &[], "text\n").unwrap(), "text");
        let error = run("sh", &["-c", "echo why >&2; exit 3"], "")
            .unwrap_err()
            .to_string();
        assert!(error.contains("why") && error.contains('3'), "{error}");
    }
}
