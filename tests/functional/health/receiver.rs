//! Runs `receiver.py`, which receives notifications by SMTP and HTTP, and inspects its log.
//!
//! The script logs each message as a JSON pair of a channel and a text. The channel is normally the name of
//! the notification target that got the message.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Instant;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, wait};

pub(super) const PYTHON: &str = "/usr/bin/python3";
/// Secret path segment that every target URL contains.
pub(super) const SECRET: &str = "s3cret-path";
/// The channel of the HTTP requests that failed because of [`NotificationReceiver::outage_file`].
pub(super) const OUTAGE_CHANNEL: &str = "refused";

/// A helper process that is killed on drop.
pub(super) struct BackgroundProcess(pub(super) Child);

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) struct NotificationReceiver {
    _process: BackgroundProcess,
    address: String,
    log: PathBuf,
    /// While this file exists, HTTP requests fail with 503.
    pub(super) outage_file: PathBuf,
}

impl NotificationReceiver {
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
            _process: BackgroundProcess(command.stdout(File::create(&log)?).spawn()?),
            address: address.to_owned(),
            log,
            outage_file: outage,
        };
        receiver.wait("ready", "")?;
        Ok(receiver)
    }

    /// Returns the CLI command that creates a target of this kind. `kind` is also the target's name and its
    /// channel in the log.
    pub(super) fn create_target_command(&self, kind: &str) -> String {
        let host = &self.address;
        let server = match kind {
            "mail" => format!(
                "--to a@example.org,b@example.org --from hearth@example.org --smtp-host {host} --smtp-port 2525 --smtp-security plaintext"
            ),
            _ => format!("--url http://{host}:2580/{kind}/{SECRET}"),
        };
        format!("notification target create {kind} --kind {kind} {server}")
    }

    fn matching_messages(&self, channel: &str, pattern: &str) -> Result<Vec<String>> {
        let log = fs::read_to_string(&self.log)?;
        let entries = log
            .lines()
            .filter_map(|line| serde_json::from_str::<(String, String)>(line).ok());
        Ok(entries
            .filter(|(entry_channel, text)| entry_channel == channel && text.contains(pattern))
            .map(|(_, text)| text)
            .collect())
    }

    /// Waits until a message on `channel` contains `pattern`, and returns the latest such message.
    pub(super) fn wait(&self, channel: &str, pattern: &str) -> Result<String> {
        wait::until(&format!("{channel} receives `{pattern}`"), 180, || {
            Ok(self.matching_messages(channel, pattern)?.pop())
        })
    }

    /// Waits until both the webhook and the mail target have received `pattern`. `since` is only used to
    /// print the delay.
    pub(super) fn wait_for_webhook_and_mail(&self, pattern: &str, since: Instant) -> Result<()> {
        self.wait("webhook", pattern)?;
        let mail = self.wait("mail", pattern)?;
        println!("`{pattern}` arrived after {:.0?}: {mail}", since.elapsed());
        Ok(())
    }

    pub(super) fn check_count(&self, count: usize, channel: &str, pattern: &str) -> Result<()> {
        let messages = self.matching_messages(channel, pattern)?;
        ensure!(
            messages.len() == count,
            "{channel} should have `{pattern}` {count} times: {messages:#?}"
        );
        Ok(())
    }
}
