//! Loads small eBPF programs that are written as instructions (RFC 9669), so that no build needs a BPF compiler.
//!
//! It does not know what the programs do. Entry points: [`Map`], [`Program`] and [`instruction`].
//!
//! Invariant: the kernel reads and writes only buffers whose size has been checked against the map's.

#![expect(unsafe_code, reason = "`bpf` has no wrapper in nix")]

pub mod instruction;

use std::{
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use nix::libc;

use instruction::Instruction;

// Commands of `bpf(2)`.
const MAP_CREATE: u32 = 0;
const MAP_LOOKUP_ELEM: u32 = 1;
const MAP_UPDATE_ELEM: u32 = 2;
const MAP_DELETE_ELEM: u32 = 3;
const PROG_LOAD: u32 = 5;
const MAP_GET_FD_BY_ID: u32 = 14;
const OBJ_GET_INFO_BY_FD: u32 = 15;
const LINK_CREATE: u32 = 28;

const ATTACH_TYPE_XDP: u32 = 37;

/// The first 24 bytes of `union bpf_attr`, for commands that take two numbers and then pointers.
#[repr(C)]
struct PointerArguments([u32; 2], [u64; 2]);

/// # Safety
/// `arguments` must have no padding, and its pointers must be valid for what the command reads and writes.
unsafe fn bpf<T>(command: u32, mut arguments: T) -> io::Result<i32> {
    // SAFETY: `arguments` is valid for the size that is passed, and the caller vouches for its pointers.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut arguments, size_of::<T>()) };
    i32::try_from(result)
        .ok()
        .filter(|result| *result >= 0)
        .ok_or_else(io::Error::last_os_error)
}

/// # Safety
/// As for [`bpf`], and the command must return a new file descriptor.
unsafe fn bpf_returning_fd<T>(command: u32, arguments: T) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees that the pointers are valid and that the result is a new file descriptor.
    unsafe { Ok(OwnedFd::from_raw_fd(bpf(command, arguments)?)) }
}

fn descriptor(fd: &OwnedFd) -> u32 {
    fd.as_raw_fd().unsigned_abs()
}

#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum MapType {
    Hash = 1,
    Array = 2,
    /// AF_XDP sockets by receive queue.
    XdpSockets = 17,
}

#[derive(Clone, Copy, Debug)]
pub struct MapLayout {
    pub map_type: MapType,
    pub key_bytes: u32,
    pub value_bytes: u32,
}

/// A map. Programs that use it keep it alive after this handle is dropped.
#[derive(Debug)]
pub struct Map {
    fd: OwnedFd,
    id: u32,
    layout: MapLayout,
}

impl Map {
    pub fn create(layout: MapLayout, max_entries: u32) -> io::Result<Self> {
        let arguments = [
            layout.map_type as u32,
            layout.key_bytes,
            layout.value_bytes,
            max_entries,
        ];
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { bpf_returning_fd(MAP_CREATE, arguments) }?;
        Self::from_fd(fd, layout)
    }

    /// Opens an existing map. Fails if it has another layout.
    pub fn open(id: u32, layout: MapLayout) -> io::Result<Self> {
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { bpf_returning_fd(MAP_GET_FD_BY_ID, [id]) }?;
        Self::from_fd(fd, layout)
    }

    fn from_fd(fd: OwnedFd, layout: MapLayout) -> io::Result<Self> {
        const INFO_BYTES: u32 = 16;
        // The start of `struct bpf_map_info`.
        let mut info = [0_u32; 4];
        let arguments = PointerArguments([descriptor(&fd), INFO_BYTES], [info.as_mut_ptr() as u64, 0]);
        // SAFETY: the kernel writes at most 16 bytes, which is the size of `info`.
        unsafe { bpf(OBJ_GET_INFO_BY_FD, arguments) }?;
        let [map_type, id, key_bytes, value_bytes] = info;
        let expected = [layout.map_type as u32, layout.key_bytes, layout.value_bytes];
        if [map_type, key_bytes, value_bytes] != expected {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Self { fd, id, layout })
    }

    /// Returns the number by which other processes can [open](Self::open) the map.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    pub fn lookup(&self, key: &[u8], value: &mut [u8]) -> io::Result<()> {
        check_size(value, self.layout.value_bytes)?;
        let arguments = self.entry(key, value.as_mut_ptr() as u64)?;
        // SAFETY: the key and the value have the map's sizes.
        unsafe { bpf(MAP_LOOKUP_ELEM, arguments) }.map(drop)
    }

    pub fn update(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        check_size(value, self.layout.value_bytes)?;
        let arguments = self.entry(key, value.as_ptr() as u64)?;
        // SAFETY: the key and the value have the map's sizes, and the kernel only reads them.
        unsafe { bpf(MAP_UPDATE_ELEM, arguments) }.map(drop)
    }

    pub fn delete(&self, key: &[u8]) -> io::Result<()> {
        let no_value = 0;
        let arguments = self.entry(key, no_value)?;
        // SAFETY: the key has the map's size.
        unsafe { bpf(MAP_DELETE_ELEM, arguments) }.map(drop)
    }

    fn entry(&self, key: &[u8], value_address: u64) -> io::Result<PointerArguments> {
        check_size(key, self.layout.key_bytes)?;
        Ok(PointerArguments(
            [descriptor(&self.fd), 0],
            [key.as_ptr() as u64, value_address],
        ))
    }
}

fn check_size(buffer: &[u8], expected_bytes: u32) -> io::Result<()> {
    if u32::try_from(buffer.len()) != Ok(expected_bytes) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum ProgramType {
    /// A filter of tc.
    Classifier = 3,
    Xdp = 6,
}

/// Where an XDP program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum XdpMode {
    /// After the kernel has allocated the packet's buffer. Every interface supports it.
    Generic = 2,
    /// In the driver.
    Native = 4,
}

/// A program that the kernel has verified.
#[derive(Debug)]
pub struct Program(OwnedFd);

/// An attachment of a program. It ends when this is dropped or the process dies.
#[derive(Debug)]
pub struct Link {
    _fd: OwnedFd,
}

impl Program {
    /// Loads a program that calls no helper function which needs a GPL-compatible license.
    pub fn load(program_type: ProgramType, code: &[Instruction]) -> io::Result<Self> {
        let count = u32::try_from(code.len()).map_err(io::Error::other)?;
        let license = c"";
        let arguments = PointerArguments(
            [program_type as u32, count],
            [code.as_ptr() as u64, license.as_ptr() as u64],
        );
        // SAFETY: the kernel reads `count` instructions and a C string, and returns a descriptor.
        unsafe { bpf_returning_fd(PROG_LOAD, arguments) }.map(Self)
    }

    /// Attaches an XDP program. Fails if the interface already has one.
    pub fn attach_xdp(&self, interface_index: u32, mode: XdpMode) -> io::Result<Link> {
        let arguments = [descriptor(&self.0), interface_index, ATTACH_TYPE_XDP, mode as u32];
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { bpf_returning_fd(LINK_CREATE, arguments) }?;
        Ok(Link { _fd: fd })
    }
}

impl AsFd for Program {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
