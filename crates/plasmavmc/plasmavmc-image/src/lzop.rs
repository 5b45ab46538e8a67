//! Decompresses lzop files, which Proxmox VE used for backups before zstd.
//!
//! The LZO1X instructions are described in Linux's `Documentation/staging/lzo.rst`.
//! A compressed block alternates between *literals*, which are copied from the input, and *matches*, which
//! repeat earlier output.

use std::io::{self, BufRead, Read};

use crate::ImportError;
use crate::unpack::Sink;

const MAGIC: &[u8] = b"\x89LZO\0\r\n\x1a\n";
const MAX_BLOCK_BYTES: usize = 64 << 20;
// These flags say which checksums each block has of its decompressed data.
const FLAG_ADLER32: usize = 1;
const FLAG_CRC32: usize = 0x100;
/// The flags for an Adler-32 and for a CRC-32 checksum of each block's compressed data.
const COMPRESSED_CHECKSUM_FLAGS: usize = 0x2 | 0x200;
const FLAG_HEADER_CRC32: usize = 0x1000;
/// Flags of unsupported features: an extra header field, multiple parts, or a filter.
const UNSUPPORTED_FLAGS: usize = 0x40 | 0x400 | 0x800;

pub(crate) fn decompress(source: &mut dyn BufRead, sink: &mut Sink<'_>) -> Result<(), ImportError> {
    let damaged = |error| ImportError::damaged("lzop", error);
    // Several lzop files may be concatenated.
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

/// Reads the file header and returns its flags.
///
/// Since lzop 0.94, 25 bytes follow the magic number: three version numbers (0..6), the method (6), the level
/// (7), the flags (8..12), the mode and time (12..24), and the length of the file name (24).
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
        let checksum_count = (flags & COMPRESSED_CHECKSUM_FLAGS).count_ones() as usize;
        read_bytes(source, 4 * checksum_count)?;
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
    // A block that cannot be decompressed gets the same error as one with a wrong checksum.
    match data {
        Some(data) if is_intact(&data) => Ok(Some(data)),
        _ => Err(io::Error::other("the checksum of a block does not match")),
    }
}

fn next_byte(input: &mut &[u8]) -> Option<usize> {
    input.split_off_first().map(|byte| usize::from(*byte))
}

fn next_le16(input: &mut &[u8]) -> Option<usize> {
    let low = next_byte(input)?;
    let high = next_byte(input)?;
    Some(low | (high << 8))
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
    let last_byte = next_byte(input)?;
    zeros.checked_mul(255)?.checked_add(mask + last_byte)
}

enum Instruction {
    /// Copy this many literals.
    Literals(usize),
    /// Repeat `length` bytes from `distance` bytes back, and then copy up to three literals.
    Match {
        length: usize,
        distance: usize,
        literals_after: usize,
    },
    End,
}

/// Decodes the next instruction. Its first byte is the *code*. The meaning of codes below 16 depends on how
/// many literals were just copied.
///
/// In a match, the two lowest bits of the code, or of the 16-bit word if there is one, give the number of
/// literals that follow.
fn decode_instruction(input: &mut &[u8], literals_before: usize) -> Option<Instruction> {
    const FAR_MATCH_BASE: usize = 16 << 10;
    let code = next_byte(input)?;
    let instruction = match code {
        // A run of at least four literals.
        0..16 if literals_before == 0 => Instruction::Literals(3 + decode_length(input, code, 15)?),
        // Two bytes from the last 1 KiB.
        0..16 if literals_before < 4 => Instruction::Match {
            length: 2,
            distance: (next_byte(input)? << 2) + (code >> 2) + 1,
            literals_after: code & 3,
        },
        // Three bytes from 2 to 3 KiB back.
        0..16 => Instruction::Match {
            length: 3,
            distance: (next_byte(input)? << 2) + (code >> 2) + 2049,
            literals_after: code & 3,
        },
        // Any length from 16 to 48 KiB back. Bit 3 of the code adds 16 KiB to the distance.
        16..32 => {
            let length = 2 + decode_length(input, code, 7)?;
            let word = next_le16(input)?;
            let distance = FAR_MATCH_BASE + ((code & 8) << 11) + (word >> 2);
            // A distance of exactly 16 KiB marks the end of the stream.
            if distance == FAR_MATCH_BASE {
                return Some(Instruction::End);
            }
            Instruction::Match {
                length,
                distance,
                literals_after: word & 3,
            }
        }
        // Any length from the last 16 KiB.
        32..64 => {
            let length = 2 + decode_length(input, code, 31)?;
            let word = next_le16(input)?;
            Instruction::Match {
                length,
                distance: (word >> 2) + 1,
                literals_after: word & 3,
            }
        }
        // Three to eight bytes from the last 2 KiB.
        _ => Instruction::Match {
            length: (code >> 5) + 1,
            distance: (next_byte(input)? << 3) + ((code >> 2) & 7) + 1,
            literals_after: code & 3,
        },
    };
    Some(instruction)
}

/// Decompresses one LZO1X block of `size` bytes. Returns `None` if the input is malformed.
fn decompress_lzo1x(mut input: &[u8], size: usize) -> Option<Vec<u8>> {
    let input = &mut input;
    let mut output = Vec::with_capacity(size);
    // A first byte above 17 announces a run of literals.
    let mut literals = if *input.first()? > 17 {
        next_byte(input)? - 17
    } else {
        0
    };
    loop {
        // Copy the literals that the previous instruction announced.
        output.extend_from_slice(input.split_off(..literals)?);
        match decode_instruction(input, literals)? {
            Instruction::Literals(count) => literals = count,
            Instruction::Match {
                length,
                distance,
                literals_after,
            } => {
                let start = output.len().checked_sub(distance)?;
                if output.len() + length > size {
                    return None;
                }
                copy_match(&mut output, start, length);
                literals = literals_after;
            }
            Instruction::End => break,
        }
    }
    let is_complete = output.len() == size && input.is_empty();
    if is_complete { Some(output) } else { None }
}

/// Appends `length` bytes of the output from `start` on. A match may overlap its own output, so it is copied
/// in steps.
fn copy_match(output: &mut Vec<u8>, start: usize, length: usize) {
    let mut remaining = length;
    while remaining > 0 {
        let step = remaining.min(output.len() - start);
        output.extend_from_within(start..start + step);
        remaining -= step;
    }
}
