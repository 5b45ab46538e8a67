//! Writes a VM stream as an OVA: the descriptor, the disks, the UEFI variables and the manifest (DSP0243,
//! section 5.3).
//!
//! The stream is one address space that consists of *parts*: each disk, then the UEFI variables, then the TPM
//! state. An OVA is a tar archive, whose files are its *members*.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};

use sha2::{Digest, Sha256};

use super::ova_descriptor::{descriptor, file_name};
use super::vmdk_writer::VmdkWriter;
use super::{Description, Part};
use crate::bytes::SECTOR;

/// Writes an OVA file incrementally.
///
/// The descriptor must be the first member, but it contains the sizes of the other members. Space is
/// therefore reserved for it, and it is written at the end.
#[derive(Debug)]
pub struct OvaWriter {
    tar: TarWriter,
    vm: Description,
    parts: Vec<Part>,
    /// Sizes of the members that are complete.
    member_sizes: Vec<u64>,
    current_disk: Option<VmdkWriter>,
    uefi_variables: Vec<u8>,
    /// Space reserved for the descriptor: its length with the largest possible member sizes.
    descriptor_bytes: usize,
}

/// A tar writer that writes each member's header after its data, once the size is known. A header takes one
/// [`SECTOR`].
#[derive(Debug)]
struct TarWriter {
    file: File,
    /// Offset of the current member's header.
    member_offset: u64,
    /// Bytes written to the current member so far.
    member_bytes: u64,
    /// The digest of the current member.
    hash: Sha256,
    /// One line with a digest for each finished member.
    manifest: String,
}

impl TarWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.write_all(bytes)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(self.member_offset + SECTOR + self.member_bytes, bytes)?;
        self.hash.update(bytes);
        self.member_bytes += bytes.len() as u64;
        Ok(())
    }

    /// Appends `rest` to the current member, writes its header, adds it to the manifest, and returns its
    /// size.
    fn finish_member(&mut self, name: &str, rest: &[u8]) -> io::Result<u64> {
        self.append(rest)?;
        let mut header = tar::Header::new_ustar();
        header.set_path(name)?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(self.member_bytes);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        self.write_at(self.member_offset, header.as_bytes())?;
        self.manifest += &format!("SHA256({name})= {}\n", hex::encode(self.hash.finalize_reset()));
        self.member_offset += SECTOR + self.member_bytes.next_multiple_of(SECTOR);
        Ok(std::mem::take(&mut self.member_bytes))
    }
}

impl OvaWriter {
    /// Creates a writer for `file`, which must be empty.
    #[must_use]
    pub fn new(file: File, vm: Description) -> Self {
        let parts = vm.parts();
        // There is at most one member for each disk, and one for the UEFI variables.
        let largest_sizes = vec![u64::MAX; vm.disks.len() + 1];
        let descriptor_bytes = descriptor(&vm, &largest_sizes).len();
        let after_descriptor = SECTOR + (descriptor_bytes as u64).next_multiple_of(SECTOR);
        let tar = TarWriter {
            file,
            member_offset: after_descriptor,
            member_bytes: 0,
            hash: Sha256::new(),
            manifest: String::new(),
        };
        Self {
            tar,
            parts,
            member_sizes: Vec::new(),
            current_disk: None,
            uefi_variables: Vec::new(),
            descriptor_bytes,
            vm,
        }
    }

    /// Returns the number of bytes in the file so far.
    #[must_use]
    pub const fn file_bytes(&self) -> u64 {
        self.tar.member_offset + self.tar.member_bytes
    }

    /// Writes the next chunk of the VM stream. `offset` must be a multiple of 64 KiB.
    ///
    /// # Errors
    /// Fails if the chunk is out of order or the file cannot be written.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let contains_chunk =
            |part: &Part| part.start <= offset && offset + data.len() as u64 <= part.start + part.size_bytes;
        // A finished disk takes no more data, and an OVA has no member for the last part, the TPM state.
        let finished_disks = self.member_sizes.len();
        let uefi_variables_index = self.vm.disks.len();
        let writable_parts = finished_disks..=uefi_variables_index;
        let index = match self.parts.iter().position(contains_chunk) {
            Some(index) if writable_parts.contains(&index) => index,
            _ => {
                return Err(io::Error::other(format!(
                    "the data at byte {offset} belongs to no disk"
                )));
            }
        };
        self.finish_disks_before(index)?;

        let part = self.parts[index];
        let offset_in_part = offset - part.start;
        // The UEFI variables are buffered until `finish`. Ranges that the stream skips are zeros.
        if index == uefi_variables_index {
            self.uefi_variables.resize(offset_in_part as usize, 0);
            return self.uefi_variables.write_all(data);
        }
        let disk = self
            .current_disk
            .get_or_insert_with(|| VmdkWriter::new(part.size_bytes));
        let vmdk_bytes = disk.write(offset_in_part, data)?;
        self.tar.append(&vmdk_bytes)
    }

    /// Completes the members of the first `count` disks. A disk that received no data is written as an empty
    /// vmdk.
    fn finish_disks_before(&mut self, count: usize) -> io::Result<()> {
        for index in self.member_sizes.len()..count {
            let disk = self
                .current_disk
                .take()
                .unwrap_or_else(|| VmdkWriter::new(self.parts[index].size_bytes));
            let last_bytes = disk.finish()?;
            let size = self.tar.finish_member(&file_name(&self.vm, index), &last_bytes)?;
            self.member_sizes.push(size);
        }
        Ok(())
    }

    /// Completes the OVA and returns the file. The caller must sync it.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn finish(mut self) -> io::Result<File> {
        self.finish_disks_before(self.vm.disks.len())?;
        let Self {
            mut tar,
            vm,
            mut member_sizes,
            mut uefi_variables,
            ..
        } = self;
        if vm.uefi_variables_bytes > 0 {
            uefi_variables.resize(vm.uefi_variables_bytes as usize, 0);
            let name = file_name(&vm, member_sizes.len());
            member_sizes.push(tar.finish_member(&name, &uefi_variables)?);
        }

        // Write the descriptor into the space reserved at offset 0, then return to the end for the manifest.
        let mut text = descriptor(&vm, &member_sizes).into_bytes();
        text.resize(self.descriptor_bytes, b' ');
        let end = tar.member_offset;
        tar.member_offset = 0;
        tar.finish_member(&format!("{}.ovf", vm.name), &text)?;
        tar.member_offset = end;
        let manifest = tar.manifest.clone();
        tar.finish_member(&format!("{}.mf", vm.name), manifest.as_bytes())?;
        // A tar archive ends with two zero blocks.
        tar.file.set_len(tar.member_offset + 2 * SECTOR)?;
        Ok(tar.file)
    }
}
