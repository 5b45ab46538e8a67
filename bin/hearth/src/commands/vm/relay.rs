//! Passes the output and the exit status of a guest's command on to the user.

use std::io::{self, IsTerminal, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::output::escape_except;

/// Writes one stream of a guest. For a terminal, control characters are escaped so that the guest cannot control
/// the terminal. A file or a pipe gets the bytes unchanged.
pub(super) struct Relay<W: Write> {
    writer: W,
    is_terminal: bool,
    /// The end of the last piece, if the next piece decides what it means: part of a character, or a CR.
    pending: Vec<u8>,
}

impl<W: Write + IsTerminal> Relay<W> {
    pub(super) fn new(writer: W) -> Self {
        Self {
            is_terminal: writer.is_terminal(),
            writer,
            pending: Vec::new(),
        }
    }
}

impl<W: Write> Relay<W> {
    pub(super) fn write_base64(&mut self, base64: &str) -> io::Result<()> {
        self.write(&BASE64.decode(base64).map_err(io::Error::other)?)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.is_terminal {
            self.writer.write_all(bytes)?;
            return self.writer.flush();
        }
        self.pending.extend_from_slice(bytes);
        let last_chunk = self.pending.utf8_chunks().last();
        let invalid_bytes = last_chunk.map_or(0, |chunk| chunk.invalid().len());
        let held_bytes = invalid_bytes + usize::from(self.pending.ends_with(b"\r"));
        self.write_escaped(self.pending.len() - held_bytes)
    }

    fn write_escaped(&mut self, length: usize) -> io::Result<()> {
        let bytes: Vec<u8> = self.pending.drain(..length).collect();
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        self.writer
            .write_all(escape_except(&text, &['\n', '\t']).as_bytes())?;
        self.writer.flush()
    }
}

impl<W: Write> Drop for Relay<W> {
    fn drop(&mut self) {
        let _ = self.write_escaped(self.pending.len());
    }
}

/// Treats a reader that has seen enough, such as `head`, as success.
pub(super) fn ignore_closed_pipe(result: io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => anyhow::Context::context(other, "cannot write the command's output"),
    }
}

/// Returns the exit status as a shell reports it, where a signal counts as 128 plus its number. Codes above
/// 255, which Windows can return, become 255.
pub(super) fn exit_status(exit_code: Option<i64>, signal: Option<i64>) -> u8 {
    let status = exit_code.or(signal.map(|signal| signal.saturating_add(128)));
    status
        .and_then(|status| u8::try_from(status).ok())
        .unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_never_becomes_exit_status_zero() {
        let table = [
            (Some(0), None, 0),
            (Some(3), None, 3),
            (None, Some(9), 137),
            (Some(256), None, 255),
            (None, None, 255),
        ];
        for (exit_code, signal, expected) in table {
            assert_eq!(exit_status(exit_code, signal), expected);
        }
    }

    #[test]
    fn output_is_escaped_only_for_a_terminal_wherever_it_is_split() {
        let output = "é\x1b[2J\r\n\r";
        for (is_terminal, expected) in [(false, output), (true, "é\\u{1b}[2J\n\\r")] {
            for split in 0..output.len() {
                let mut written = Vec::new();
                let mut relay = Relay {
                    writer: &mut written,
                    is_terminal,
                    pending: Vec::new(),
                };
                relay.write(&output.as_bytes()[..split]).unwrap();
                relay.write(&output.as_bytes()[split..]).unwrap();
                drop(relay);
                assert_eq!(String::from_utf8(written).unwrap(), expected);
            }
        }
    }
}
