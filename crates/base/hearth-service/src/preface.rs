//! Confirms that a server has accepted a plain-text HTTP/2 connection before a call is sent on it.
//!
//! The kernel completes the TCP handshake on its own, and resets the connections still in its queue when the
//! server stops listening. A call sent on such a connection would have an unknown outcome. So the client
//! first waits for the server's SETTINGS (RFC 9113, section 3.4), as grpc-go does. With TLS, the handshake is
//! the confirmation.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

/// The connection preface that every HTTP/2 client sends first.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection whose server has responded to the preface.
pub(crate) struct ConfirmedStream {
    stream: TcpStream,
    /// Number of written bytes still to discard. The preface was already sent, and hyper writes it a second
    /// time.
    bytes_to_skip: usize,
}

impl ConfirmedStream {
    /// Sends the preface and waits for the server's first byte, without consuming it.
    pub(crate) async fn new(mut stream: TcpStream) -> io::Result<Self> {
        stream.write_all(PREFACE).await?;
        if stream.peek(&mut [0]).await? == 0 {
            let message = "the server closed the connection: it is stopping, or requires TLS";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
        }
        Ok(Self {
            stream,
            bytes_to_skip: PREFACE.len(),
        })
    }
}

impl AsyncRead for ConfirmedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for ConfirmedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.bytes_to_skip == 0 {
            return Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        }
        // Report hyper's copy of the preface as written, without sending it.
        let offered: usize = slices.iter().map(|slice| slice.len()).sum();
        let skipped = self.bytes_to_skip.min(offered);
        self.bytes_to_skip -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
