//! Sparse stream encoding of a volume's contents: the non-zero extents, followed by a checksum.
//!
//! ```text
//! "HSPARSE1"  size:u64   ( offset:u64 length:u32 data )*   size:u64 0:u32   SHA-256 of all that precedes
//! ```
//!
//! Numbers are big-endian. Extents are in ascending order, do not overlap, and are 1 byte to 4 MiB long. The
//! *terminator* after the last extent looks like an empty extent whose offset is the volume size.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 8] = b"HSPARSE1";
const HEADER_BYTES: usize = 16;
const EXTENT_HEADER_BYTES: usize = 12;
const DIGEST_BYTES: usize = 32;
const MAX_EXTENT_BYTES: usize = 4 << 20;
/// Granularity of zero detection: the encoder omits all-zero blocks of this size.
const BLOCK_BYTES: usize = 64 << 10;

/// Returns whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

/// Incremental encoder for a sparse stream.
#[derive(Debug)]
pub struct Encoder {
    size_bytes: u64,
    /// Encoded bytes that have not been returned to the caller yet.
    output: BytesMut,
    hash: Sha256,
}

impl Encoder {
    /// Starts a stream for a volume of `size_bytes`.
    #[must_use]
    pub fn new(size_bytes: u64) -> Self {
        let mut output = BytesMut::from(&MAGIC[..]);
        output.put_u64(size_bytes);
        Self {
            size_bytes,
            output,
            hash: Sha256::new(),
        }
    }

    /// Encodes `data` at `offset` and returns the next bytes of the stream, which may be empty. `offset` must
    /// not be before the end of the previous extent.
    pub fn extent(&mut self, offset: u64, data: &[u8]) -> Bytes {
        let block_offsets = (offset..).step_by(BLOCK_BYTES);
        for (block_offset, block) in block_offsets.zip(data.chunks(BLOCK_BYTES)) {
            if is_zero(block) {
                continue;
            }
            self.put_extent(block_offset, block);
        }
        self.take_output()
    }

    /// Like [`Self::extent`], but also encodes zeros. `data` has 1 byte to 4 MiB.
    pub fn literal_extent(&mut self, offset: u64, data: &[u8]) -> Bytes {
        self.put_extent(offset, data);
        self.take_output()
    }

    fn put_extent(&mut self, offset: u64, data: &[u8]) {
        self.output.put_u64(offset);
        self.output.put_uint(data.len() as u64, size_of::<u32>());
        self.output.put_slice(data);
    }

    /// Removes the encoded bytes from the buffer and adds them to the running checksum.
    fn take_output(&mut self) -> Bytes {
        self.hash.update(&self.output);
        self.output.split().freeze()
    }

    /// Encodes a single zero byte at `offset`. Unlike [`Self::extent`], this always produces output, so that
    /// the receiver does not time out during a long run of zeros.
    pub fn keep_alive(&mut self, offset: u64) -> Bytes {
        self.literal_extent(offset, &[0])
    }

    /// Returns the end of the stream: the terminator and the checksum.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        self.output.put_u64(self.size_bytes);
        self.output.put_u32(0);
        let digest = self.hash.chain_update(&self.output).finalize();
        self.output.put_slice(&digest);
        self.output.freeze()
    }
}

/// The error for a malformed, truncated or corrupted sparse stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the sparse stream {0}")]
pub struct InvalidStream(&'static str);

/// Incremental decoder for a sparse stream. The checksum is at the end, so extents are unverified until
/// [`Decoder::finish`] succeeds.
#[derive(Debug, Default)]
pub struct Decoder {
    input: BytesMut,
    /// The volume size. `None` until the stream's header has been parsed.
    size_bytes: Option<u64>,
    /// End offset of the last decoded extent.
    position: u64,
    checksum_verified: bool,
    hash: Sha256,
}

impl Decoder {
    /// Appends received bytes to the input buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.input.put_slice(bytes);
    }

    /// Returns the volume size, once [`Decoder::extent`] has parsed the header.
    #[must_use]
    pub const fn size_bytes(&self) -> Option<u64> {
        self.size_bytes
    }

    /// Returns the offset and data of the next extent, or `None` if more input is needed or the stream has
    /// ended.
    ///
    /// # Errors
    /// Fails if the stream is malformed or its checksum does not match.
    pub fn extent(&mut self) -> Result<Option<(u64, Bytes)>, InvalidStream> {
        if self.size_bytes.is_none() && self.input.len() >= HEADER_BYTES {
            let mut header = self.take(HEADER_BYTES);
            if header.split_to(MAGIC.len()) != MAGIC[..] {
                return Err(InvalidStream("does not begin with `HSPARSE1`"));
            }
            self.size_bytes = Some(header.get_u64());
        }
        if self.checksum_verified && !self.input.is_empty() {
            return Err(InvalidStream("continues after its checksum"));
        }
        let Some(size_bytes) = self.size_bytes else {
            return Ok(None);
        };

        // Peek at the extent's header. Nothing is consumed until the whole extent has arrived.
        let Some(mut header) = self.input.get(..EXTENT_HEADER_BYTES) else {
            return Ok(None);
        };
        let offset = header.get_u64();
        let length = header.get_u32() as usize;
        let end = self.checked_end(offset, length, size_bytes).ok_or(InvalidStream(
            "has an extent that is out of order, out of range or too long",
        ))?;
        let is_terminator = length == 0;
        let body_bytes = if is_terminator { DIGEST_BYTES } else { length };
        if self.input.len() < EXTENT_HEADER_BYTES + body_bytes {
            return Ok(None);
        }

        let mut extent = self.take(EXTENT_HEADER_BYTES + length);
        let data = extent.split_off(EXTENT_HEADER_BYTES);
        self.position = end;
        if !is_terminator {
            return Ok(Some((offset, data)));
        }
        // This is the terminator. The digest that follows covers everything up to this point.
        if self.input.split_to(DIGEST_BYTES) != self.hash.finalize_reset()[..] {
            return Err(InvalidStream(
                "does not match its SHA-256: it was modified in transit",
            ));
        }
        self.checksum_verified = true;
        // The stream has ended, so this call returns `Ok(None)`, or an error if more bytes follow.
        self.extent()
    }

    /// Returns the end offset of an extent, or `None` if the extent is invalid.
    fn checked_end(&self, offset: u64, length: usize, size_bytes: u64) -> Option<u64> {
        let end = offset.checked_add(length as u64)?;
        if offset < self.position || end > size_bytes || length > MAX_EXTENT_BYTES {
            return None;
        }
        // Only the terminator, whose offset is the volume size, may be empty.
        if length == 0 && offset != size_bytes {
            return None;
        }
        Some(end)
    }

    /// Checks that the stream was complete, and returns the volume size.
    ///
    /// # Errors
    /// Fails if the stream is truncated.
    pub fn finish(&self) -> Result<u64, InvalidStream> {
        match self.size_bytes {
            Some(size_bytes) if self.checksum_verified => Ok(size_bytes),
            _ => Err(InvalidStream("is truncated")),
        }
    }

    /// Removes `length` bytes from the input and adds them to the running checksum.
    fn take(&mut self, length: usize) -> Bytes {
        let bytes = self.input.split_to(length).freeze();
        self.hash.update(&bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `stream` in pieces that are smaller than any header. Returns the volume size and the extents.
    fn decode(stream: &[u8]) -> Result<(u64, Vec<(u64, Bytes)>), InvalidStream> {
        let mut decoder = Decoder::default();
        let mut extents = Vec::new();
        for piece in stream.chunks(7) {
            decoder.push(piece);
            while let Some(extent) = decoder.extent()? {
                extents.push(extent);
            }
        }
        Ok((decoder.finish()?, extents))
    }

    #[test]
    fn omits_zero_blocks_and_detects_corruption_and_truncation() {
        let volume_bytes = 1 << 40;
        let mut encoder = Encoder::new(volume_bytes);
        let padded = [&[0; BLOCK_BYTES][..], b"two"].concat();
        let parts = [encoder.extent(0, b"one"), encoder.extent(1 << 30, &padded)];
        let stream = [&parts.concat()[..], &encoder.finish()].concat();
        // The header (16), two extents (12 + 3 each), the terminator (12) and the checksum (32).
        assert_eq!(stream.len(), 90);
        // The zero block is omitted, so the second extent starts one block later.
        let extents = vec![
            (0, Bytes::from("one")),
            ((1 << 30) + BLOCK_BYTES as u64, Bytes::from("two")),
        ];
        assert_eq!(decode(&stream), Ok((volume_bytes, extents)));

        for index in 0..stream.len() {
            let mut damaged = stream.clone();
            damaged[index] ^= 1;
            assert!(decode(&damaged).is_err(), "flipped byte {index}");
            assert!(decode(&stream[..index]).is_err(), "cut at {index}");
        }
        assert!(decode(&[&stream[..], b"x"].concat()).is_err());
    }
}
