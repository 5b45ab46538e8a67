//! Lingering close for connections that the server closes first (RFC 9112, section 9.6).
//!
//! A closed socket responds to further data with a reset. The client's next write then fails, and the client
//! drops responses that it has received but not yet read. The server therefore closes only its sending side
//! and keeps reading until the client has closed too.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::socket::Stream;

pub(super) struct LingeringStream {
    stream: Box<dyn Stream>,
    /// How long to wait for the client to close. The server sets this when it shuts the connection down.
    /// While it is unset, the stream does not linger: an upgraded connection may close its sending side and
    /// keep reading, and lingering would discard its data.
    timeout: Arc<OnceLock<Duration>>,
    /// Set once the sending side is closed and lingering has begun.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl LingeringStream {
    pub(super) fn new(stream: Box<dyn Stream>, timeout: Arc<OnceLock<Duration>>) -> Self {
        Self {
            stream,
            timeout,
            deadline: None,
        }
    }
}

impl AsyncRead for LingeringStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for LingeringStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        // Close the sending side, and start to linger if the server has asked for it.
        if this.deadline.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
            if let Some(timeout) = this.timeout.get() {
                this.deadline = Some(Box::pin(tokio::time::sleep(*timeout)));
            }
        }
        let Some(deadline) = &mut this.deadline else {
            return Poll::Ready(Ok(()));
        };

        // Discard input until the client closes, the connection breaks or the deadline passes.
        let mut discarded = [0; 4096];
        while deadline.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::server::HTTP1_LINGER;

    /// Returns whether the client can still write after it has read EOF from the server.
    async fn client_can_write(timeout: OnceLock<Duration>) -> bool {
        let (server, mut client) = tokio::io::duplex(16);
        let mut server = LingeringStream::new(Box::new(server), Arc::new(timeout));
        let close = async move { server.shutdown().await.unwrap() };
        let write = async move {
            assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
            client.write_all(&[0; 64]).await.is_ok()
        };
        let ((), can_write) = tokio::join!(close, write);
        can_write
    }

    #[tokio::test]
    async fn a_stopping_server_reads_until_the_client_closes() {
        assert!(client_can_write(OnceLock::from(Duration::from_secs(60))).await);
        // Without a timeout, the server does not linger.
        assert!(!client_can_write(OnceLock::new()).await);
    }

    #[tokio::test]
    async fn shutdown_completes_even_if_the_client_never_closes() {
        let (server, _client) = tokio::io::duplex(16);
        let mut server = LingeringStream::new(Box::new(server), Arc::new(HTTP1_LINGER.into()));
        let closed = tokio::time::timeout(HTTP1_LINGER * 60, server.shutdown()).await;
        assert!(matches!(closed, Ok(Ok(()))));
    }
}
