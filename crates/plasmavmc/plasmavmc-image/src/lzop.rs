//! Decompresses lzop files, which Proxmox VE used for backups before zstd.
//!
//! The LZO1X instructions are described in Linux's `Documentation/staging/lzo.rst`.

use std::io::{self, BufRead, Read};

use crate::ImportError;
use crate::unpack::Sink;

const MAGIC: &[u8] = b"\x89LZO\0\r\n\x1a\n";
const MAX_BLOCK_BYTES: usize = 64 << 20;
const FLAG_ADLER32: usize = 1;
const FLAG_CRC32: usize = 0x100;
const COMPRESSED_CHECKSUM_FLAGS: usize = 0x202;
const FLAG_HEADER_CRC32: usize = 0x1000;
/// Flags of unsupported features: an extra header field, multiple parts, or a filter.
const UNSUPPORTED_FLAGS: usize = 0x40 | 0x400 | 0x800;

pub(crate) fn decompress(source: &mut dyn BufRead, sink: &mut Sink<'_>) -> Result<(), ImportError> {
    let damaged = |error| ImportError::damaged("lzop", error);
    while !source.fill_buf()?.is_empty() {
        let flags = read_header(source).map_err(damaged)?;
        while let Some(data) = read_block(source, flags).map_err(damaged)? {
            sink(&mut data.as_slice())?;
        }
    }
    Ok(())
}

fn read_bytes(source: &mut dyn BufRead, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if Read::take(source, length as u64).read_to_end(&mut bytes)? < length {
        return Err(io::Error::other("it ends early"));
    }
    Ok(bytes)
}

fn big_endian(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | usize::from(*byte))
}

fn read_be32(source: &mut dyn BufRead) -> io::Result<usize> {
    Ok(big_endian(&read_bytes(source, 4)?))
}

#[derive(Clone, Copy)]
enum Checksum {
    Adler32,
    Crc32,
}

impl Checksum {
    fn of(self, data: &[u8]) -> usize {
        match self {
            Self::Adler32 => adler2::adler32_slice(data) as usize,
            Self::Crc32 => crc32fast::hash(data) as usize,
        }
    }
}

/// Reads the file header and returns its flags. Since lzop 0.94 the header has three version numbers, then
/// the method, level, flags, mode, time and name.
fn read_header(source: &mut dyn BufRead) -> io::Result<usize> {
    let magic = read_bytes(source, MAGIC.len())?;
    let mut header = read_bytes(source, 25)?;
    let method = header[6];
    let flags = big_endian(&header[8..12]);
    // Methods 1 to 3 are compression levels of LZO1X, which share one decoder.
    let is_lzo1x = (1..=3).contains(&method);
    if magic != MAGIC || !is_lzo1x || flags & UNSUPPORTED_FLAGS != 0 {
        return Err(io::Error::other("its header has an unknown method or option"));
    }
    let name_length = header[24];
    header.extend(read_bytes(source, name_length.into())?);
    let checksum = if flags & FLAG_HEADER_CRC32 == 0 {
        Checksum::Adler32
    } else {
        Checksum::Crc32
    };
    if read_be32(source)? != checksum.of(&header) {
        return Err(io::Error::other("the checksum of its header does not match"));
    }
    Ok(flags)
}

/// Reads, decompresses and verifies one block. Returns `None` at the end marker.
fn read_block(source: &mut dyn BufRead, flags: usize) -> io::Result<Option<Vec<u8>>> {
    let size = read_be32(source)?;
    if size == 0 {
        return Ok(None);
    }
    let stored_size = read_be32(source)?;
    if size > MAX_BLOCK_BYTES || stored_size > size {
        return Err(io::Error::other("a block has an impossible size"));
    }
    let mut checksums = Vec::new();
    if flags & FLAG_ADLER32 != 0 {
        checksums.push((Checksum::Adler32, read_be32(source)?));
    }
    if flags & FLAG_CRC32 != 0 {
        checksums.push((Checksum::Crc32, read_be32(source)?));
    }
    let data = if stored_size < size {
        // Skip the checksums of the compressed data. Those of the decompressed data are verified below.
        read_bytes(
            source,
            4 * (flags & COMPRESSED_CHECKSUM_FLAGS).count_ones() as usize,
        )?;
        decompress_lzo1x(&read_bytes(source, stored_size)?, size)
    } else {
        // A block that did not shrink is stored uncompressed.
        Some(read_bytes(source, size)?)
    };
    let is_intact = |data: &[u8]| {
        checksums
            .iter()
            .all(|(checksum, expected)| checksum.of(data) == *expected)
    };
    match data {
        Some(data) if is_intact(&data) => Ok(Some(data)),
        _ => Err(io::Error::other("the checksum of a block does not match")),
    }
}

fn next_byte(input: &mut &[u8]) -> Option<usize> {
    input.split_off_first().map(|byte| usize::from(*byte))
}

/// Decodes the length in the `mask` bits of an instruction. If those bits are zero, the length is encoded in
/// the following bytes.
fn decode_length(input: &mut &[u8], instruction: usize, mask: usize) -> Option<usize> {
    if instruction & mask != 0 {
        return Some(instruction & mask);
    }
    // Each zero byte adds 255, and the first other byte ends the length.
    let zeros = input.iter().position(|byte| *byte != 0)?;
    input.split_off(..zeros)?;
    zeros.checked_mul(255)?.checked_add(mask + next_byte(input)?)
}

/// Decompresses one LZO1X block of `size` bytes. Returns `None` if the input is malformed.
fn decompress_lzo1x(mut input: &[u8], size: usize) -> Option<Vec<u8>> {
    const FAR_MATCH_BASE: usize = 16 << 10;
    let input = &mut input;
    let mut output = Vec::with_capacity(size);
    // A first byte above 17 announces a run of literals.
    let mut literals = if *input.first()? > 17 {
        next_byte(input)? - 17
    } else {
        0
    };
    loop {
        output.extend_from_slice(input.split_off(..literals)?);
        let code = next_byte(input)?;
        // Decode a match: its length, its distance, and the value whose low two bits give the number of
        // literals that follow. The meaning of codes below 16 depends on how many literals were just copied.
        let (mut count, distance, low_bits) = match (code, literals) {
            // A run of at least four literals, without a match.
            (0..16, 0) => {
                literals = 3 + decode_length(input, code, 15)?;
                continue;
            }
            // Two bytes from the last 1 KiB.
            (0..16, 1..4) => (2, (next_byte(input)? << 2) + (code >> 2) + 1, code),
            // Three bytes from 2 to 3 KiB back.
            (0..16, _) => (3, (next_byte(input)? << 2) + (code >> 2) + 2049, code),
            // Any length: from 16 to 48 KiB back for codes below 32, and otherwise from the last 16 KiB.
            (16..64, _) => {
                let (mask, base) = if code < 32 {
                    (7, FAR_MATCH_BASE + ((code & 8) << 11))
                } else {
                    (31, 1)
                };
                let count = 2 + decode_length(input, code, mask)?;
                let word = next_byte(input)? | next_byte(input)? << 8;
                // A distance of exactly 16 KiB marks the end of the stream.
                if base == FAR_MATCH_BASE && word >> 2 == 0 {
                    return (output.len() == size && input.is_empty()).then_some(output);
                }
                (count, base + (word >> 2), word)
            }
            // Three to eight bytes from the last 2 KiB.
            _ => (
                (code >> 5) + 1,
                (next_byte(input)? << 3) + (code >> 2 & 7) + 1,
                code,
            ),
        };
        let start = output.len().checked_sub(distance)?;
        if output.len() + count > size {
            return None;
        }
        // A match may overlap its own output, so copy it in steps.
        while count > 0 {
            let step = count.min(output.len() - start);
            output.extend_from_within(start..start + step);
            count -= step;
        }
        literals = low_bits & 3;
    }
}
