//! Adds `hearth-init` to a kernel image's initrd. Linux unpacks archives that follow each other.

/// The program, or nothing if this build could not link it.
const INIT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/hearth-init"));
pub(super) const INIT_NAME: &str = "hearth-init";

/// Whether this build can run containers.
#[must_use]
pub const fn has_init() -> bool {
    !INIT.is_empty()
}

pub(super) fn append_init(initrd: &mut Vec<u8>) {
    append_cpio_entry(initrd, INIT_NAME, 0o100_755, INIT);
    append_cpio_entry(initrd, "TRAILER!!!", 0, &[]);
}

/// Appends an entry in the `newc` format of `cpio(5)`, whose header and data are aligned to four bytes.
fn append_cpio_entry(archive: &mut Vec<u8>, name: &str, mode: usize, data: &[u8]) {
    let align = |archive: &mut Vec<u8>| archive.resize(archive.len().next_multiple_of(4), 0);
    let links = 1;
    // The zeros are the inode, the owner, the time, four device numbers and the checksum.
    let fields = [0, mode, 0, 0, links, 0, data.len(), 0, 0, 0, 0, name.len() + 1, 0];
    align(archive);
    archive.extend(b"070701");
    archive.extend(fields.map(|field| format!("{field:08x}")).concat().bytes());
    archive.extend(name.bytes().chain([0]));
    align(archive);
    archive.extend(data);
}
