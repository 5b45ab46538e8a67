//! Kernel images, for the hypervisors that have no firmware.
//!
//! A kernel image is a tar archive with the members [`KERNEL`] and, optionally, [`INITRD`] and [`CMDLINE`].

use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::path::Path;

use crate::archive::Member;
use crate::bytes::{has_magic, le32, read_at};
use crate::job::Job;
use crate::{ImportError, Kind, PreparedImage};

/// An x86-64 Linux kernel: a bzImage or an ELF file.
pub const KERNEL: &str = "kernel";
pub const INITRD: &str = "initrd";
/// The kernel's arguments.
pub const CMDLINE: &str = "cmdline";

/// The limit for a kernel, packed or unpacked, and for an initrd.
const MAX_MEMBER_BYTES: u64 = 512 << 20;
/// Linux takes 2048 bytes, of which the hypervisor needs some for its own arguments.
const MAX_ARGS_BYTES: usize = 1024;
const HEADER_BYTES: u64 = 1024;
const ELF_MAGIC: &[u8] = b"\x7fELF";
// Fields of a bzImage, from Linux's `Documentation/arch/x86/boot.rst`.
const SETUP_SECTORS_AT: usize = 0x1f1;
const BZIMAGE_MAGIC_AT: usize = 0x202;
const PAYLOAD_OFFSET_AT: usize = 0x248;
const PAYLOAD_LENGTH_AT: usize = 0x24c;
const LZ4_LEGACY_MAGIC: &[u8] = b"\x02\x21\x4c\x18";
const LZ4_LEGACY_BLOCK_BYTES: usize = 8 << 20;
const KERNEL_HINT: &str = "import an x86-64 bzImage (vmlinuz) or ELF kernel (vmlinux)";

/// Whether the file is a compressed kernel, which Firecracker cannot load.
pub fn is_bzimage(path: &Path) -> io::Result<bool> {
    let head = read_at(&File::open(path)?, 0, HEADER_BYTES)?;
    Ok(has_magic(&head, BZIMAGE_MAGIC_AT, b"HdrS"))
}

pub fn is_kernel(path: &Path) -> io::Result<bool> {
    const MACHINE_AT: usize = 18;
    const X86_64: &[u8] = &[62, 0];
    let head = read_at(&File::open(path)?, 0, HEADER_BYTES)?;
    let is_elf = head.starts_with(ELF_MAGIC) && has_magic(&head, MACHINE_AT, X86_64);
    Ok(is_elf || is_bzimage(path)?)
}

/// Writes a kernel image. The same input gives the same bytes.
pub fn pack(kernel: &Path, initrd: Option<&Path>, boot_args: &str, output: File) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::new(output));
    let mut append = |name: &str, size: u64, data: &mut dyn Read| {
        let mut header = tar::Header::new_ustar();
        header.set_size(size);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, data)
    };
    for (name, path) in [(KERNEL, Some(kernel)), (INITRD, initrd)] {
        if let Some(path) = path {
            let mut file = File::open(path)?;
            append(name, file.metadata()?.len(), &mut file)?;
        }
    }
    append(CMDLINE, boot_args.len() as u64, &mut boot_args.as_bytes())?;
    archive.into_inner()?.into_inner()?;
    Ok(())
}

/// Writes the members of a kernel image into `directory`.
pub fn extract(image: &Path, directory: &Path) -> io::Result<()> {
    for entry in tar::Archive::new(File::open(image)?).entries()? {
        let mut entry = entry?;
        let known_name = [KERNEL, INITRD, CMDLINE]
            .into_iter()
            .find(|name| *entry.path_bytes() == *name.as_bytes());
        let name = known_name.ok_or_else(|| io::Error::other("it is not a kernel image"))?;
        io::copy(&mut entry, &mut File::create(directory.join(name))?)?;
    }
    Ok(())
}

pub(crate) fn is_image(members: &[Member]) -> bool {
    let known = [KERNEL, INITRD, CMDLINE].map(|name| Member::find(members, name));
    known[0].is_some() && known.iter().flatten().count() == members.len()
}

/// Checks the members of an uploaded kernel image, and packs them again in the form that nodes expect.
pub(crate) fn prepare(job: &Job<'_>, members: &[Member]) -> Result<PreparedImage, ImportError> {
    for member in members {
        if member.path.metadata()?.len() > MAX_MEMBER_BYTES {
            let message = format!("`{}` is larger than {} MiB", member.name, MAX_MEMBER_BYTES >> 20);
            return Err(ImportError::unusable(
                message,
                "strip the kernel, and leave unused modules out",
            ));
        }
    }
    let path_of = |name| Member::find(members, name).map(|member| member.path.as_path());
    let kernel = path_of(KERNEL).ok_or(io::Error::from(io::ErrorKind::NotFound))?;
    if !is_kernel(kernel)? {
        return Err(ImportError::unusable(
            "`kernel` is not a Linux kernel for x86-64",
            KERNEL_HINT,
        ));
    }
    let boot_args = match path_of(CMDLINE) {
        Some(path) => parse_boot_args(&read_at(&File::open(path)?, 0, 1 << 20)?)?,
        None => String::new(),
    };
    let (path, file) = job.scratch_file()?;
    pack(kernel, path_of(INITRD), &boot_args, file)?;
    Ok(PreparedImage::raw(path, Kind::Kernel { boot_args }, "kernel")?)
}

fn parse_boot_args(bytes: &[u8]) -> Result<String, ImportError> {
    let invalid = || {
        let message =
            format!("the kernel's arguments must be printable ASCII, and at most {MAX_ARGS_BYTES} bytes");
        ImportError::unusable(message, "correct them, and import the kernel again")
    };
    let text = hearth_text::decode_text(bytes).map_err(|_| invalid())?;
    let args = text.lines().collect::<Vec<_>>().join(" ").replace('\t', " ");
    let args = args.trim();
    if args.len() > MAX_ARGS_BYTES || !args.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(invalid());
    }
    Ok(args.to_owned())
}

/// Returns the ELF kernel that a bzImage holds.
pub fn unpack_bzimage(path: &Path) -> io::Result<Vec<u8>> {
    let bzimage = fs::read(path)?;
    let payload = payload_of(&bzimage).ok_or_else(|| io::Error::other("the bzImage is truncated"))?;
    let mut kernel = Vec::new();
    let mut read_all =
        |decoder: &mut dyn Read| decoder.take(MAX_MEMBER_BYTES).read_to_end(&mut kernel).map(drop);
    match payload {
        [0x1f, 0x8b, ..] => read_all(&mut flate2::bufread::GzDecoder::new(payload))?,
        [0xfd, b'7', b'z', ..] => {
            let allow_multiple_streams = false;
            let max_window_kib = 256 << 10;
            read_all(&mut lzma_rust2::XzReader::new_mem_limit(
                payload,
                allow_multiple_streams,
                max_window_kib,
            ))?;
        }
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            let decoder = ruzstd::decoding::StreamingDecoder::new_with_max_window_size(payload, 256 << 20);
            read_all(&mut decoder.map_err(io::Error::other)?)?;
        }
        _ => match payload.strip_prefix(LZ4_LEGACY_MAGIC) {
            Some(blocks) => kernel = decompress_lz4_blocks(blocks)?,
            None => {
                return Err(io::Error::other(
                    "the bzImage is not packed with gzip, xz, zstd or LZ4",
                ));
            }
        },
    }
    if !kernel.starts_with(ELF_MAGIC) || kernel.len() as u64 >= MAX_MEMBER_BYTES {
        return Err(io::Error::other(
            "the bzImage holds no ELF kernel of less than 512 MiB",
        ));
    }
    Ok(kernel)
}

fn payload_of(bzimage: &[u8]) -> Option<&[u8]> {
    let setup_bytes = (usize::from(*bzimage.get(SETUP_SECTORS_AT)?) + 1) * 512;
    let offset = usize::try_from(le32(bzimage, PAYLOAD_OFFSET_AT)?).ok()?;
    let length = usize::try_from(le32(bzimage, PAYLOAD_LENGTH_AT)?).ok()?;
    bzimage.get(setup_bytes..)?.get(offset..)?.get(..length)
}

/// Each block follows its length. The last four bytes are the kernel's size, without a block.
fn decompress_lz4_blocks(mut blocks: &[u8]) -> io::Result<Vec<u8>> {
    let mut kernel = Vec::new();
    while let Some((length, rest)) = blocks.split_first_chunk()
        && !rest.is_empty()
        && (kernel.len() as u64) < MAX_MEMBER_BYTES
    {
        let split = rest.split_at_checked(u32::from_le_bytes(*length) as usize);
        let (block, after) = split.ok_or_else(|| io::Error::other("the bzImage is truncated"))?;
        kernel.extend(lz4_flex::block::decompress(block, LZ4_LEGACY_BLOCK_BYTES).map_err(io::Error::other)?);
        blocks = after;
    }
    Ok(kernel)
}
