//! Runs a command with a timeout and captures its output.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A builder for a command that runs with a timeout.
#[derive(Debug)]
pub struct Cmd {
    command: Command,
    timeout: Duration,
    stdin: Vec<u8>,
}

/// The exit code and output of a finished command.
#[derive(Debug, Clone)]
pub struct Output {
    /// The command line, for error messages.
    pub command_line: String,
    /// The exit code, or `None` if a signal killed the process.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Cmd {
    /// Creates a command for `program`, which is a path or a name to look up in `PATH`.
    pub fn new(program: impl AsRef<OsStr>) -> Cmd {
        Cmd {
            command: Command::new(program),
            timeout: DEFAULT_TIMEOUT,
            stdin: vec![],
        }
    }

    /// Splits `words` at whitespace and adds each word as an argument.
    #[must_use]
    pub fn words(mut self, words: &str) -> Cmd {
        self.command.args(words.split_whitespace());
        self
    }

    /// Adds one argument without splitting it.
    #[must_use]
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Cmd {
        self.command.arg(arg);
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Cmd {
        self.command.env(name, value);
        self
    }

    /// Sets the working directory.
    #[must_use]
    pub fn dir(mut self, dir: &Path) -> Cmd {
        self.command.current_dir(dir);
        self
    }

    /// Sets the standard input, which is empty by default.
    #[must_use]
    pub fn stdin(mut self, bytes: impl Into<Vec<u8>>) -> Cmd {
        self.stdin = bytes.into();
        self
    }

    /// Sets the timeout in seconds.
    #[must_use]
    pub fn timeout_s(mut self, seconds: u64) -> Cmd {
        self.timeout = Duration::from_secs(seconds);
        self
    }

    /// Returns the underlying `Command`, for starting a long-running process.
    #[must_use]
    pub fn into_command(self) -> Command {
        self.command
    }

    /// Runs the command to completion. Output goes to files rather than pipes, because a daemon that the
    /// command starts could keep a pipe open.
    ///
    /// # Errors
    /// Fails if the command cannot be started, or if it times out, in which case it is killed.
    pub fn run(mut self) -> Result<Output> {
        let command_text = self.command_line();
        let mut stdin = temp_file()?;
        let mut stdout = temp_file()?;
        let mut stderr = temp_file()?;
        stdin.write_all(&self.stdin)?;
        stdin.rewind()?;
        let mut child = self
            .command
            .stdin(Stdio::from(stdin))
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?)
            .spawn()
            .with_context(|| format!("cannot run `{command_text}`"))?;
        let started_at = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break Some(status);
            }
            if started_at.elapsed() > self.timeout {
                let _ = child.kill();
                let _ = child.wait();
                break None;
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        let output = Output {
            command_line: command_text,
            code: status.and_then(|s| s.code()),
            stdout: read_text(&mut stdout)?,
            stderr: read_text(&mut stderr)?,
        };
        if status.is_none() {
            bail!("timed out after {:?}: {output}", self.timeout);
        }
        Ok(output)
    }

    /// Runs the command, and fails unless it exits with code 0.
    pub fn ok(self) -> Result<Output> {
        let output = self.run()?;
        ensure!(output.code == Some(0), "{output}");
        Ok(output)
    }

    /// Runs the command, and fails unless it exits with a non-zero code and a message on stderr.
    pub fn expect_failure(self) -> Result<Output> {
        let output = self.run()?;
        ensure!(
            matches!(output.code, Some(code) if code != 0),
            "should have failed: {output}"
        );
        ensure!(
            !output.stderr.trim().is_empty(),
            "failed without an error message: {output}"
        );
        Ok(output)
    }

    fn command_line(&self) -> String {
        let mut words = vec![self.command.get_program().to_string_lossy()];
        words.extend(self.command.get_args().map(OsStr::to_string_lossy));
        words.join(" ")
    }
}

impl Output {
    /// Parses stdout as JSON.
    pub fn json(&self) -> Result<serde_json::Value> {
        serde_json::from_str(&self.stdout).with_context(|| format!("not JSON: {self}"))
    }

    /// Checks that each of `expected` occurs in stdout or stderr, ignoring case.
    pub fn expect_text(&self, expected: &[&str]) -> Result<&Output> {
        let combined = format!("{}\n{}", self.stdout, self.stderr).to_lowercase();
        for fragment in expected {
            ensure!(
                combined.contains(&fragment.to_lowercase()),
                "the output does not contain `{fragment}`: {self}"
            );
        }
        Ok(self)
    }
}

impl std::fmt::Display for Output {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let code = self
            .code
            .map_or_else(|| "killed".to_owned(), |c| format!("code {c}"));
        write!(
            f,
            "`{}` ({code})\n--- stdout\n{}\n--- stderr\n{}",
            self.command_line,
            self.stdout.trim_end(),
            self.stderr.trim_end()
        )
    }
}

fn temp_file() -> Result<File> {
    tempfile::tempfile().context("cannot make a file for a program's output")
}

fn read_text(file: &mut File) -> Result<String> {
    let mut bytes = vec![];
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
