//! Writes bulk data past the page cache. That saves a copy and the kernel's work for each page, and evicts
//! nothing that other programs need.

use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::os::unix::fs::FileExt;

/// Direct I/O needs addresses, offsets and lengths that are multiples of the device's block size.
const ALIGNMENT_BYTES: usize = 4096;
/// Smaller writes go through the page cache, because each direct write waits for the device.
const MIN_DIRECT_BYTES: usize = 1 << 20;

/// Memory from which [`Qcow2Writer`](crate::Qcow2Writer) can write past the page cache.
#[derive(Debug)]
pub struct AlignedBuffer {
    memory: Vec<u8>,
    aligned: Range<usize>,
}

impl AlignedBuffer {
    /// Returns `length` zeroes.
    #[must_use]
    pub fn new(length: usize) -> Self {
        let memory = vec![0; length + ALIGNMENT_BYTES];
        let address = memory.as_ptr().addr();
        let start = address.next_multiple_of(ALIGNMENT_BYTES) - address;
        Self {
            memory,
            aligned: start..start + length,
        }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.aligned.clone()]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned.clone()]
    }
}

/// Writes `data` at `offset`: directly if it is large and aligned and the file system allows that, and
/// otherwise through the page cache. Either way, it is durable only after a sync.
pub(crate) fn write_at(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    let is_aligned = data.as_ptr().addr().is_multiple_of(ALIGNMENT_BYTES)
        && data.len().is_multiple_of(ALIGNMENT_BYTES)
        && offset.is_multiple_of(ALIGNMENT_BYTES as u64);
    if is_aligned && data.len() >= MIN_DIRECT_BYTES && set_direct(file, true).is_ok() {
        let result = file.write_all_at(data, offset);
        set_direct(file, false)?;
        match result {
            // The device needs a larger alignment.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            result => return result,
        }
    }
    file.write_all_at(data, offset)
}

#[cfg(target_os = "linux")]
fn set_direct(file: &File, is_direct: bool) -> io::Result<()> {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    let mut flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    flags.set(OFlag::O_DIRECT, is_direct);
    fcntl(file, FcntlArg::F_SETFL(flags))?;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn set_direct(_file: &File, _is_direct: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
