//! Access to a guest as its user would have it: the serial console, ping, TCP and DNS.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::{Cmd, wait};

/// Console messages that mark the start or the end of one boot of the tiny guest.
const BOOT_BOUNDARY_MARKERS: [&str; 3] = [
    "hearth-tiny: kernel is up",
    "hearth-tiny: powering off",
    "reboot: Power down",
];

/// A running `hearth vm console` process.
#[derive(Debug)]
pub struct Console {
    child: Child,
    stdin: Option<std::process::ChildStdin>,
    transcript: Arc<Mutex<Vec<u8>>>,
    stderr_file: File,
}

impl Console {
    /// Spawns `command`, which is normally `hearth vm console NAME`, and starts collecting its output.
    pub fn open(command: Cmd) -> Result<Console> {
        let stderr_file = tempfile::tempfile()?;
        let mut child = command
            .into_command()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr_file.try_clone()?)
            .spawn()
            .context("cannot start the console")?;
        let transcript = Arc::new(Mutex::new(vec![]));
        let mut stdout = child.stdout.take().context("no output")?;
        let sink = transcript.clone();
        // The thread exits when the console process closes its stdout.
        std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            while let Ok(count) = stdout.read(&mut chunk)
                && count > 0
            {
                let bytes = chunk.get(..count).unwrap_or_default();
                sink.lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .extend_from_slice(bytes);
            }
        });
        let stdin = child.stdin.take();
        Ok(Console {
            child,
            stdin,
            transcript,
            stderr_file,
        })
    }

    /// Returns all console output so far.
    #[must_use]
    pub fn text(&self) -> String {
        let bytes = self.transcript.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Types a line followed by a carriage return.
    pub fn type_line(&mut self, line: &str) -> Result<()> {
        let stdin = self.stdin.as_mut().context("the console is closed")?;
        stdin.write_all(line.as_bytes())?;
        stdin.write_all(b"\r")?;
        stdin.flush().context("the console took no input")
    }

    /// Waits until `expected` appears on the console. On timeout, the error includes the output so far.
    pub fn expect(&mut self, expected: &str, seconds: u64) -> Result<()> {
        let result = wait::until(&format!("`{expected}` on the console"), seconds, || {
            if self.text().contains(expected) {
                return Ok(Some(()));
            }
            if let Some(status) = self.child.try_wait()? {
                // The last output of the process may still be in the pipe. If it has the text, the next poll
                // succeeds.
                std::thread::sleep(Duration::from_millis(200));
                ensure!(self.text().contains(expected), "the console ended: {status}");
            }
            Ok(None)
        });
        result.with_context(|| self.describe_output())
    }

    /// Waits for the login prompt of host `name` and logs in as `root`. The tiny image needs no password on
    /// its console.
    pub fn log_in(&mut self, name: &str) -> Result<()> {
        self.expect_prompt(&format!("{name} login:"))?;
        // If an earlier console left a shell open, `root` is just an unknown command, which is harmless.
        self.type_line("root")?;
        self.run("true").map(drop)
    }

    /// Waits for `prompt` in the output since the last boot. The console's history also includes earlier
    /// boots.
    fn expect_prompt(&mut self, prompt: &str) -> Result<()> {
        let result = wait::until_ok(&format!("`{prompt}` since the last boot"), 240, || {
            let text = self.text();
            let last_boundary = BOOT_BOUNDARY_MARKERS
                .iter()
                .filter_map(|marker| text.rfind(marker))
                .max();
            let since_boot = &text[last_boundary.unwrap_or(0)..];
            ensure!(since_boot.contains(prompt), "the prompt has not appeared");
            Ok(())
        });
        result.with_context(|| self.describe_output())
    }

    /// Runs one line in the guest's shell, and returns its trimmed output.
    pub fn run(&mut self, line: &str) -> Result<String> {
        // The line's output is framed by two markers. They must be unique, because a new console replays the
        // output of earlier ones.
        let nonce = std::time::UNIX_EPOCH.elapsed()?.as_millis();
        // The console echoes the typed line, and that echo must not match the markers. So the line contains a
        // sum, with an arbitrary 7, and only the guest's output contains the result.
        let end_marker = format!("done-{}", nonce + 7);
        let begin_marker = format!("begin-{}", nonce + 7);

        // Right after login the shell may not be reading yet, so retype the line until it starts.
        let last_attempt = 4;
        for attempt in 0..=last_attempt {
            self.type_line(&format!(
                "echo begin-$(({nonce} + 7)); {line}; echo done-$(({nonce} + 7))"
            ))?;
            let timeout_s = 6 + attempt * 3;
            match self.expect(&begin_marker, timeout_s) {
                Ok(()) => break,
                Err(error) if attempt == last_attempt => return Err(error),
                Err(_) => {}
            }
        }

        // Wait for an end marker that follows a begin marker. A lone end marker may come from an earlier
        // attempt whose begin marker was lost.
        let result = wait::until(&format!("`{end_marker}` on the console"), 90, || {
            let text = self.text();
            Ok(between_markers(&text, &begin_marker, &end_marker).map(str::to_owned))
        });
        result.with_context(|| self.describe_output())
    }

    fn describe_output(&self) -> String {
        format!("output so far:\n{}\nerrors:\n{}", self.text(), self.stderr_text())
    }

    fn stderr_text(&self) -> String {
        use std::os::unix::fs::FileExt;
        let mut bytes = vec![0; 4096];
        let count = self.stderr_file.read_at(&mut bytes, 0).unwrap_or(0);
        bytes.truncate(count);
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Returns the trimmed text between the first adjacent pair of `begin` and `end`.
fn between_markers<'a>(text: &'a str, begin: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(begin)?;
    let (output, _) = rest.split_once(end)?;
    // A retyped line may have printed `begin` again. The output follows the last one.
    output.rsplit(begin).next().map(str::trim)
}

impl Drop for Console {
    fn drop(&mut self) {
        drop(self.stdin.take());
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits until the guest answers a ping.
pub fn wait_for_ping(address: IpAddr, seconds: u64) -> Result<()> {
    wait::until_ok(&format!("ping {address}"), seconds, || {
        Cmd::new("ping")
            .words("-n -c 1 -W 2")
            .arg(address.to_string())
            .ok()
            .map(drop)
    })
}

/// Waits until the guest's echo service on TCP port 7 returns what it was sent.
pub fn wait_for_echo(address: IpAddr, seconds: u64) -> Result<()> {
    const MESSAGE: &[u8] = b"from the test\n";
    wait::until_ok(&format!("echo from {address}"), seconds, || {
        let timeout = Duration::from_secs(3);
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, 7), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(MESSAGE)?;
        let mut response = [0_u8; MESSAGE.len()];
        stream.read_exact(&mut response)?;
        ensure!(
            response.as_slice() == MESSAGE,
            "unexpected response: {response:?}"
        );
        Ok(())
    })
}

/// Runs `dig +short` with the given arguments against the platform's name server, and returns the output
/// lines.
pub fn dig(args: &str) -> Result<Vec<String>> {
    let output = Cmd::new("dig")
        .words("@127.0.0.1 -p 5300 +short +tries=1 +time=3")
        .words(args)
        .ok()?;
    Ok(output.stdout.lines().map(str::to_owned).collect())
}
