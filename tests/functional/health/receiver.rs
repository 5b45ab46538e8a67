//! Runs `receiver.py`, which receives notifications by SMTP and HTTP, and inspects its log.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Instant;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, wait};

pub(super) const PYTHON: &str = "/usr/bin/python3";
/// Secret path segment that every target URL contains.
pub(super) const SECRET: &str = "s3cret-path";

/// A helper process that is killed on drop.
pub(super) struct Background(pub(super) Child);

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) struct Receiver {
    _process: Background,
    address: String,
    log: PathBuf,
    /// While this file exists, HTTP requests fail with 503.
    pub(super) outage: PathBuf,
}

impl Receiver {
    pub(super) fn start(python: Cmd, address: &str, directory: &Path) -> Result<Self> {
        let log = directory.join("received");
        let outage = directory.join("outage");
        let mut command = python
            .arg("-c")
            .arg(include_str!("receiver.py"))
            .arg(address)
            .arg(&outage)
            .into_command();
        let receiver = Self {
            _process: Background(command.stdout(File::create(&log)?).spawn()?),
            address: address.to_owned(),
            log,
            outage,
        };
        receiver.wait("ready", "")?;
        Ok(receiver)
    }

    /// Returns the CLI command that creates a target of this kind. `kind` is also the target's name and its
    /// channel in the log.
    pub(super) fn target(&self, kind: &str) -> String {
        let host = &self.address;
        let server = match kind {
            "mail" => format!(
                "--to a@example.org,b@example.org --from hearth@example.org --smtp-host {host} --smtp-port 2525 --smtp-security plaintext"
            ),
            _ => format!("--url http://{host}:2580/{kind}/{SECRET}"),
        };
        format!("notification target create {kind} --kind {kind} {server}")
    }

    fn matching(&self, channel: &str, words: &str) -> Result<Vec<String>> {
        let log = fs::read_to_string(&self.log)?;
        let all = log
            .lines()
            .filter_map(|line| serde_json::from_str::<(String, String)>(line).ok());
        Ok(all
            .filter(|(own, text)| own == channel && text.contains(words))
            .map(|(_, text)| text)
            .collect())
    }

    pub(super) fn wait(&self, channel: &str, words: &str) -> Result<String> {
        wait::until(&format!("{channel} receives `{words}`"), 180, || {
            Ok(self.matching(channel, words)?.pop())
        })
    }

    /// Waits until both the webhook and the mail target have received `pattern`.
    pub(super) fn wait_for_both(&self, words: &str, since: Instant) -> Result<()> {
        self.wait("webhook", words)?;
        let mail = self.wait("mail", words)?;
        println!("`{words}` arrived after {:.0?}: {mail}", since.elapsed());
        Ok(())
    }

    pub(super) fn has(&self, count: usize, channel: &str, words: &str) -> Result<()> {
        let found = self.matching(channel, words)?;
        ensure!(
            found.len() == count,
            "{channel} should have `{words}` {count} times: {found:#?}"
        );
        Ok(())
    }
}
