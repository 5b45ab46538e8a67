//! The serial console, which is Firecracker's standard input and output.
//!
//! Output is appended to a file, so it needs no reader. Input comes from a named pipe that Firecracker also
//! holds open for writing, so it never reaches end of file. Both therefore outlive the owner, and the next
//! owner reopens them.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hearth_types::Backoff;
use nix::errno::Errno;
use nix::sys::stat::Mode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::pipe;
use tokio::time::{Sleep, sleep};

use super::ending::START_LINE;
use crate::HypervisorError;
use crate::serial::CONSOLE_LOG;

/// The name of the input pipe in the machine's directory.
pub(super) const INPUT_PIPE: &str = "console.in";
/// The log is polled at the minimum interval while there is output, and backs off to the maximum while there
/// is none.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Creates the files that Firecracker gets as its standard input and output.
pub(super) fn create_stdio(machine_dir: &Path) -> Result<(File, File), HypervisorError> {
    let input = machine_dir.join(INPUT_PIPE);
    let output = machine_dir.join(CONSOLE_LOG);
    match nix::unistd::mkfifo(&input, Mode::S_IRUSR | Mode::S_IWUSR) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(HypervisorError::io("make", input)(error.into())),
    }
    // Open the pipe for both reading and writing, so that opening does not wait for a writer and reads never
    // see end of file.
    let stdin = OpenOptions::new().read(true).write(true).open(&input);
    let stdin = stdin.map_err(HypervisorError::io("open", input))?;
    let stdout = OpenOptions::new().create(true).append(true).open(&output);
    let mut stdout = stdout.map_err(HypervisorError::io("open", &output))?;
    write!(stdout, "\r\n{START_LINE}\r\n").map_err(HypervisorError::io("write", output))?;
    Ok((stdin, stdout))
}

/// A console connection. Reads return the output written since it was opened, and writes go to the input
/// pipe.
#[derive(Debug)]
pub(super) struct ConsoleConnection {
    file: File,
    offset: u64,
    backoff: Backoff,
    next_poll: Pin<Box<Sleep>>,
    input: pipe::Sender,
}

impl ConsoleConnection {
    pub(super) fn open(machine_dir: &Path) -> io::Result<Self> {
        let mut file = File::open(machine_dir.join(CONSOLE_LOG))?;
        let offset = file.seek(SeekFrom::End(0))?;
        Ok(Self {
            file,
            offset,
            backoff: Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            next_poll: Box::pin(sleep(Duration::ZERO)),
            input: pipe::OpenOptions::new().open_sender(machine_dir.join(INPUT_PIPE))?,
        })
    }

    /// Reads the available output. The read is synchronous, but it covers a few bytes that were just written,
    /// so it does not wait for the disk.
    fn read_available(&mut self, buffer: &mut ReadBuf<'_>) -> io::Result<usize> {
        if self.file.metadata()?.len() < self.offset {
            // The log was truncated.
            self.offset = self.file.seek(SeekFrom::Start(0))?;
        }
        let count = self.file.read(buffer.initialize_unfilled())?;
        buffer.advance(count);
        self.offset += count as u64;
        Ok(count)
    }
}

impl AsyncRead for ConsoleConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.next_poll.as_mut().poll(cx));
            if self.read_available(buffer)? > 0 {
                self.backoff.reset();
                return Poll::Ready(Ok(()));
            }
            self.next_poll = Box::pin(sleep(self.backoff.next_delay()));
        }
    }
}

impl AsyncWrite for ConsoleConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.input).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.input).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.input).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn follows_output_across_truncation_and_delivers_input() {
        let dir = tempfile::tempdir().unwrap();
        let (mut stdin, mut stdout) = create_stdio(dir.path()).unwrap();
        stdout.write_all(b"before").unwrap();
        let mut console = ConsoleConnection::open(dir.path()).unwrap();
        stdout.write_all(b"one two three").unwrap();
        let mut buffer = [0; 13];
        console.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"one two three");
        stdout.set_len(0).unwrap();
        stdout.write_all(b"four").unwrap();
        let mut buffer = [0; 4];
        console.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"four");
        console.write_all(b"keys").await.unwrap();
        let mut keys = [0; 4];
        stdin.read_exact(&mut keys).unwrap();
        assert_eq!(&keys, b"keys");
    }
}
