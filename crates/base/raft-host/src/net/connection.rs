//! A non-blocking connection, with or without TLS, that carries length-prefixed frames.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use mio::net::TcpStream;
use prost::Message;
use tokio_rustls::rustls;

const LENGTH_BYTES: usize = size_of::<u32>();
/// An empty buffer with a larger capacity is freed.
const MAX_IDLE_BUFFER_BYTES: usize = 256 << 10;

/// What a read has left in the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    Drained,
    MayHaveMore,
}

pub(super) struct Connection {
    pub(super) tcp: TcpStream,
    tls: Option<rustls::Connection>,
    /// Plain text that does not form a complete frame yet, or was not taken yet.
    incoming: BytesMut,
    /// Plain text that was not written yet.
    outgoing: Vec<u8>,
    /// Number of bytes at the start of `outgoing` that were written.
    written: usize,
}

impl Connection {
    pub(super) fn new(tcp: TcpStream, tls: Option<rustls::Connection>) -> Connection {
        Connection {
            tcp,
            tls,
            incoming: BytesMut::new(),
            outgoing: Vec::new(),
            written: 0,
        }
    }

    /// Reads from the socket once, through `scratch`. The end of the stream is an error.
    pub(super) fn read(&mut self, scratch: &mut [u8]) -> io::Result<ReadOutcome> {
        let count = match self.tcp.read(scratch) {
            Ok(0) => {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    "the peer closed the connection",
                ));
            }
            Ok(count) => count,
            Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(ReadOutcome::Drained),
            Err(e) if e.kind() == ErrorKind::Interrupted => return Ok(ReadOutcome::MayHaveMore),
            Err(e) => return Err(e),
        };
        match &mut self.tls {
            Some(tls) => decrypt(tls, &scratch[..count], &mut self.incoming)?,
            None => self.incoming.extend_from_slice(&scratch[..count]),
        }
        // A short read has emptied the socket, which saves asking again.
        Ok(if count < scratch.len() {
            ReadOutcome::Drained
        } else {
            ReadOutcome::MayHaveMore
        })
    }

    /// Returns the next frame if it is complete. The frame is a copy, so that log entries do not keep the
    /// buffer alive.
    pub(super) fn next_frame(&mut self, max_bytes: usize) -> io::Result<Option<Bytes>> {
        let Some((length, rest)) = self.incoming.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_le_bytes(*length) as usize;
        if length > max_bytes {
            let reason = format!("a message has {length} bytes, but the limit is {max_bytes}");
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        let Some(frame) = rest.get(..length).map(Bytes::copy_from_slice) else {
            return Ok(None);
        };
        self.incoming.advance(LENGTH_BYTES + length);
        if length > MAX_IDLE_BUFFER_BYTES {
            self.incoming = BytesMut::from(&self.incoming[..]);
        }
        Ok(Some(frame))
    }

    /// Adds a frame to the output. Returns the size of the message.
    pub(super) fn queue(&mut self, message: &impl Message) -> usize {
        let length = message.encoded_len();
        self.outgoing.reserve(LENGTH_BYTES + length);
        // The receiver refuses such a length, which no message reaches.
        self.outgoing
            .put_u32_le(u32::try_from(length).unwrap_or(u32::MAX));
        message.encode_raw(&mut self.outgoing);
        length
    }

    pub(super) fn unwritten_bytes(&self) -> usize {
        self.outgoing.len() - self.written
    }

    /// Writes as much of the output as the socket takes.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        loop {
            match self.write_once() {
                Ok(true) => {}
                Ok(false) => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) => return Err(e),
            }
        }
        // Moving the rest only once it is the smaller part keeps the copying linear.
        if self.written >= self.unwritten_bytes() {
            self.outgoing.drain(..self.written);
            self.written = 0;
        }
        if self.outgoing.is_empty() {
            self.outgoing.shrink_to(MAX_IDLE_BUFFER_BYTES);
        }
        Ok(())
    }

    /// Makes one write to the socket. Returns false if there is nothing to write.
    fn write_once(&mut self) -> io::Result<bool> {
        let unwritten = &self.outgoing[self.written..];
        match &mut self.tls {
            Some(tls) => {
                // rustls takes only as much as its own buffer holds.
                self.written += tls.writer().write(unwritten)?;
                if !tls.wants_write() {
                    return Ok(false);
                }
                tls.write_tls(&mut self.tcp)?;
            }
            None if unwritten.is_empty() => return Ok(false),
            None => self.written += self.tcp.write(unwritten)?,
        }
        Ok(true)
    }
}

/// Passes bytes from the socket to TLS, and appends the plain text that they complete.
fn decrypt(tls: &mut rustls::Connection, mut received: &[u8], plain_text: &mut BytesMut) -> io::Result<()> {
    while !received.is_empty() {
        tls.read_tls(&mut received)?;
        let state = tls.process_new_packets().map_err(io::Error::other)?;
        let mut remaining = state.plaintext_bytes_to_read();
        while remaining > 0 {
            let mut reader = tls.reader();
            let chunk = reader.fill_buf()?;
            let count = chunk.len();
            plain_text.extend_from_slice(chunk);
            reader.consume(count);
            remaining -= count;
        }
        if state.peer_has_closed() {
            return Err(io::Error::new(
                ErrorKind::UnexpectedEof,
                "the peer closed the connection",
            ));
        }
    }
    Ok(())
}
