//! Repairs the HTTP/2 `:authority` of gRPC clients that send their dial target in it.
//!
//! grpc-go servers accept any value, so etcd's clients send invalid ones such as `http://127.0.0.1:2379`
//! (3.4) and `#initially=[...]` (3.5.0). The h2 crate resets such streams and has no option to allow them, so
//! the value is replaced before h2 sees it. The replacement has the same decoded length, which keeps the
//! HPACK tables of both ends in sync (RFC 7541 section 4.1). A connection whose first request needs no repair
//! is not inspected further.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use loona_hpack::{encoder::encode_integer, huffman::HuffmanDecoder};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::preface::PREFACE;
use crate::socket::Stream;

const FRAME_HEADER_BYTES: usize = 9;
/// Larger frames are a protocol error, which h2 reports.
const MAX_FRAME_BYTES: usize = 16 << 10;
const FRAME_TYPE_HEADERS: u8 = 1;
const FLAG_PADDED: u8 = 0x08;
const FLAG_PRIORITY: u8 = 0x20;
/// The position of the flags in a frame's header, after the 24-bit length and the type.
const FLAGS_OFFSET: usize = 4;
/// The sizes of the optional fields that precede a header block.
const PAD_LENGTH_BYTES: usize = 1;
const PRIORITY_BYTES: usize = 5;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
const FLAG_HUFFMAN: u8 = 0x80;
/// A string literal's length starts in the low bits of its first byte, after the Huffman flag.
const STRING_LENGTH_PREFIX_BITS: u8 = 7;
/// As the index of a literal field, means that the field's name follows as a string.
const NO_NAME_INDEX: usize = 0;
/// The Huffman code of the character `0` is this many zero bits.
const ZERO_CODE_BITS: usize = 5;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Preface,
    FirstRequest,
    /// The first request needed repair. Later ones are inspected too, because the client sends the value
    /// again whenever its HPACK table has evicted it.
    Repairing,
    PassThrough,
}

/// Copies a client's bytes from `input` to `output` frame by frame, and repairs HEADERS frames on the way.
#[derive(Debug, Default)]
struct Filter {
    state: State,
    input: BytesMut,
    output: BytesMut,
}

impl Filter {
    fn feed(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        if self.state == State::Preface {
            self.forward_preface();
        }
        while matches!(self.state, State::FirstRequest | State::Repairing) {
            let has_forwarded = self.forward_frame();
            if !has_forwarded {
                break;
            }
        }
        if self.state == State::PassThrough {
            self.output.unsplit(std::mem::take(&mut self.input));
        }
    }

    /// Moves the preface to the output once all of it has arrived.
    fn forward_preface(&mut self) {
        if self.input.starts_with(PREFACE) {
            self.output.extend_from_slice(&self.input.split_to(PREFACE.len()));
            self.state = State::FirstRequest;
        } else if !PREFACE.starts_with(&self.input) {
            // The client does not speak HTTP/2.
            self.state = State::PassThrough;
        }
    }

    /// Moves one frame to the output. Returns `false` if the next frame is incomplete or too large.
    fn forward_frame(&mut self) -> bool {
        let Some(header) = self.input.first_chunk::<FRAME_HEADER_BYTES>() else {
            return false;
        };
        // The header starts with the 24-bit length and the type.
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let is_headers_frame = header[3] == FRAME_TYPE_HEADERS;
        if length > MAX_FRAME_BYTES {
            self.state = State::PassThrough;
            return false;
        }
        let Some(frame) = self.input.get(..FRAME_HEADER_BYTES + length) else {
            return false;
        };

        let repaired = if is_headers_frame { repair(frame) } else { None };
        self.output
            .extend_from_slice(repaired.as_deref().unwrap_or(frame));
        self.input.advance(FRAME_HEADER_BYTES + length);

        // The first request decides whether later ones are inspected.
        if is_headers_frame && self.state == State::FirstRequest {
            self.state = match repaired {
                Some(_) => State::Repairing,
                None => State::PassThrough,
            };
        }
        true
    }
}

/// Returns a copy of a HEADERS frame with its invalid authority replaced, or `None` if it needs no repair.
fn repair(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = *frame.get(FLAGS_OFFSET)?;
    let mut start = FRAME_HEADER_BYTES;
    if flags & FLAG_PADDED != 0 {
        start += PAD_LENGTH_BYTES;
    }
    if flags & FLAG_PRIORITY != 0 {
        start += PRIORITY_BYTES;
    }
    let mut block = HeaderBlockReader { frame, offset: start };
    let (value, span) = block.authority()?;
    if value.is_empty() || http::uri::Authority::try_from(value.as_slice()).is_ok() {
        return None;
    }

    // Splice in the replacement, and update the 24-bit length at the start of the frame.
    let mut repaired = [
        &frame[..span.start],
        &zeros_literal(value.len()),
        &frame[span.end..],
    ]
    .concat();
    let length = u32::try_from(repaired.len() - FRAME_HEADER_BYTES).ok()?;
    repaired[..3].copy_from_slice(&length.to_be_bytes()[1..]);
    Some(repaired)
}

/// Encodes a string literal of `count` `0` characters, which is a valid host name. No Huffman code is shorter
/// than that of `0`, so the replacement never makes the frame grow.
fn zeros_literal(count: usize) -> Vec<u8> {
    let code_bits = ZERO_CODE_BITS * count;
    let mut literal = encode_integer(code_bits.div_ceil(8), STRING_LENGTH_PREFIX_BITS);
    literal[0] |= FLAG_HUFFMAN;
    let whole_bytes = code_bits / 8;
    let remaining_bits = code_bits % 8;
    literal.resize(literal.len() + whole_bytes, 0);
    if remaining_bits != 0 {
        // The last byte is padded with bits that are set.
        literal.push(0xff >> remaining_bits);
    }
    literal
}

/// A cursor over an HPACK header block (RFC 7541 sections 5 and 6).
struct HeaderBlockReader<'a> {
    frame: &'a [u8],
    offset: usize,
}

impl HeaderBlockReader<'_> {
    /// Returns the first literal `:authority` value and the byte range of its encoding.
    fn authority(&mut self) -> Option<(Vec<u8>, Range<usize>)> {
        loop {
            // The high bits of an entry's first byte give its kind. The other bits start an index or a size.
            let (prefix_bits, is_literal) = match self.frame.get(self.offset)? {
                0x80..=0xff => (7, false), // An indexed field.
                0x40..=0x7f => (6, true),  // A literal that is added to the table.
                0x20..=0x3f => (5, false), // A change of the table's size.
                0x00..=0x1f => (4, true),  // A literal that is not added to the table.
            };
            let index = self.read_integer(prefix_bits)?;
            if !is_literal {
                continue;
            }

            let is_authority = if index == NO_NAME_INDEX {
                let name = decode(self.read_string()?)?;
                name == b":authority"
            } else {
                index == AUTHORITY_INDEX
            };
            let start = self.offset;
            let value = self.read_string()?;
            if is_authority {
                return Some((decode(value)?, start..self.offset));
            }
        }
    }

    fn read_byte(&mut self) -> Option<usize> {
        let byte = *self.frame.get(self.offset)?;
        self.offset += 1;
        Some(usize::from(byte))
    }

    /// Reads an integer that starts in the low `prefix_bits` of a byte. If those are all set, it continues
    /// with seven bits per byte.
    fn read_integer(&mut self, prefix_bits: u8) -> Option<usize> {
        let mask = (1 << prefix_bits) - 1;
        let mut value = self.read_byte()? & mask;
        if value < mask {
            return Some(value);
        }
        // Four more bytes are enough for any length within a frame.
        for shift in [0, 7, 14, 21] {
            let byte = self.read_byte()?;
            value += (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    /// Reads a string literal. The caller decodes it only if it needs the text.
    fn read_string(&mut self) -> Option<StringLiteral<'_>> {
        let is_huffman_coded = self.frame.get(self.offset)? & FLAG_HUFFMAN != 0;
        let length = self.read_integer(STRING_LENGTH_PREFIX_BITS)?;
        let start = self.offset;
        self.offset += length;
        let bytes = self.frame.get(start..self.offset)?;
        Some(StringLiteral {
            is_huffman_coded,
            bytes,
        })
    }
}

#[derive(Clone, Copy)]
struct StringLiteral<'a> {
    is_huffman_coded: bool,
    bytes: &'a [u8],
}

fn decode(literal: StringLiteral<'_>) -> Option<Vec<u8>> {
    let bytes = literal.bytes;
    if literal.is_huffman_coded {
        HuffmanDecoder::new().decode(bytes).ok()
    } else {
        Some(bytes.to_vec())
    }
}

/// A client's connection, with its `:authority` repaired.
pub(super) struct AuthorityRepairStream {
    stream: Box<dyn Stream>,
    filter: Filter,
}

impl AuthorityRepairStream {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        let filter = Filter::default();
        Self { stream, filter }
    }
}

impl AsyncRead for AuthorityRepairStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, filter } = &mut *self;
        while filter.output.is_empty() {
            if filter.state == State::PassThrough {
                return Pin::new(stream).poll_read(context, buffer);
            }
            // Use the caller's buffer as scratch space: read into it, feed the filter, and take the bytes back.
            let filled_before = buffer.filled().len();
            ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
            let is_eof = buffer.filled().len() == filled_before;
            if is_eof {
                return Poll::Ready(Ok(()));
            }
            filter.feed(&buffer.filled()[filled_before..]);
            buffer.set_filled(filled_before);
        }
        let count = filter.output.len().min(buffer.remaining());
        buffer.put_slice(&filter.output.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AuthorityRepairStream {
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
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty SETTINGS frame.
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

    /// Wraps a header block in a HEADERS frame for stream 1.
    fn headers(block: &[u8]) -> Vec<u8> {
        const FLAG_END_HEADERS: u8 = 4;
        let length = u32::try_from(block.len()).unwrap().to_be_bytes();
        let length_24_bits = &length[1..];
        let stream_id = 1_u32.to_be_bytes();
        [
            length_24_bits,
            &[FRAME_TYPE_HEADERS, FLAG_END_HEADERS],
            &stream_id,
            block,
        ]
        .concat()
    }

    /// Builds a request with the headers `:method: POST`, `:authority` and `te: x`.
    fn request(authority: &str) -> Vec<u8> {
        const METHOD_POST: u8 = 0x83;
        const AUTHORITY_LITERAL: u8 = 0x41;
        const TE_HEADER: &[u8] = b"\x40\x02te\x01x";
        let mut block = vec![METHOD_POST, AUTHORITY_LITERAL];
        block.extend(encode_integer(authority.len(), STRING_LENGTH_PREFIX_BITS));
        block.extend_from_slice(authority.as_bytes());
        block.extend_from_slice(TE_HEADER);
        headers(&block)
    }

    /// Feeds `input` to a new filter, `piece_len` bytes at a time.
    fn filtered(input: &[u8], piece_len: usize) -> (Vec<u8>, State) {
        let mut filter = Filter::default();
        input.chunks(piece_len).for_each(|piece| filter.feed(piece));
        (filter.output.to_vec(), filter.state)
    }

    #[test]
    fn dial_targets_become_valid_and_keep_their_length() {
        let endpoint_list = format!("#initially=[{}]", "https://10.0.0.1:2379;".repeat(12));
        for target in [
            "http://127.0.0.1:2379",
            "#initially=[127.0.0.1:2379]",
            "/run/etcd",
            &endpoint_list,
        ] {
            let input = [PREFACE, SETTINGS, &request(target), &request(target)].concat();
            // The result does not depend on how the input is split.
            let (output, state) = filtered(&input, 1);
            assert_eq!((output.clone(), state), filtered(&input, 4096));
            assert_eq!(state, State::Repairing);

            // Both requests are repaired in the same way.
            let frames = &output[PREFACE.len() + SETTINGS.len()..];
            let (first, second) = frames.split_at(frames.len() / 2);
            assert_eq!(first, second);
            // The length in the frame's header is that of the repaired block.
            let block = &first[FRAME_HEADER_BYTES..];
            assert_eq!(first, headers(block));
            // The headers are `:method`, `:authority` and `te`.
            let decoded = loona_hpack::Decoder::new().decode(block).unwrap();
            let (_, authority) = &decoded[1];
            assert_eq!(*authority, "0".repeat(target.len()).as_bytes());
            assert_eq!(decoded[2], (b"te".to_vec(), b"x".to_vec()));
        }
    }

    #[test]
    fn input_that_needs_no_repair_passes_unchanged() {
        let http1 = b"PUT / HTTP/1.1\r\n\r\n".to_vec();
        let valid = [PREFACE, SETTINGS, &request("[::1]:2379"), b"rest"].concat();
        // The length of the `:authority` value is an integer that never ends.
        let truncated = [PREFACE, &headers(b"\x41\x7f\xff\xff\xff\xff\xff")].concat();
        let oversized = [PREFACE, &[0xff; 20]].concat();
        for input in [http1, valid, truncated, oversized] {
            assert_eq!(filtered(&input, 3), (input, State::PassThrough));
        }
    }
}
