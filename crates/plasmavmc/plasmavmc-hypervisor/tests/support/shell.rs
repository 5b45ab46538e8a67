//! A root shell on the serial console of a guest that runs the tiny image.

use std::time::Duration;

use plasmavmc_hypervisor::{ConsoleStream, Machine};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

pub(crate) const GUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A guest with an open shell.
pub(crate) struct Shell {
    pub(crate) machine: Box<dyn Machine>,
    pub(crate) console: Box<dyn ConsoleStream>,
    /// The number of commands run so far, which makes each command's markers unique.
    command_count: u32,
}

impl Shell {
    pub(crate) async fn open(machine: Box<dyn Machine>) -> Self {
        let console = machine.console().await.unwrap();
        let mut shell = Self {
            machine,
            console,
            command_count: 0,
        };
        shell.read_until("login: ").await;
        shell.console.write_all(b"root\n").await.unwrap();
        shell.read_until("# ").await;
        shell
    }

    /// Attaches to a shell that is already logged in. Its commands are numbered above those of the earlier
    /// session, so that the markers stay unique.
    pub(crate) fn attach(machine: Box<dyn Machine>, console: Box<dyn ConsoleStream>) -> Self {
        const MAX_EARLIER_COMMANDS: u32 = 100;
        Self {
            machine,
            console,
            command_count: MAX_EARLIER_COMMANDS,
        }
    }

    pub(crate) async fn read_until(&mut self, marker: &str) -> String {
        let mut output = Vec::new();
        let reading = async {
            let mut buffer = [0; 4096];
            while !String::from_utf8_lossy(&output).contains(marker) {
                let n = self.console.read(&mut buffer).await.unwrap();
                assert!(n > 0, "the console closed before `{marker}`");
                output.extend_from_slice(&buffer[..n]);
            }
        };
        let in_time = timeout(GUEST_TIMEOUT, reading).await.is_ok();
        let text = String::from_utf8_lossy(&output).into_owned();
        assert!(in_time, "no `{marker}` in time: {text}");
        text
    }

    /// Runs a command and returns its output. The guest computes the begin and end markers, so that the echo
    /// of the command line does not match them.
    pub(crate) async fn run(&mut self, line: &str) -> String {
        self.command_count += 1;
        let number = 1000 * self.command_count;
        let input = format!("echo begin-$(({number}+1)); {line}; echo end-$(({number}+2))\n");
        self.console.write_all(input.as_bytes()).await.unwrap();
        let text = self.read_until(&format!("end-{}", number + 2)).await;
        let (_, text) = text.rsplit_once(&format!("begin-{}", number + 1)).unwrap();
        let (output, _) = text.rsplit_once(&format!("end-{}", number + 2)).unwrap();
        output.trim().to_owned()
    }
}
