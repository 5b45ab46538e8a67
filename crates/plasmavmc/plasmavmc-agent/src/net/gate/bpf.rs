//! The gate's three eBPF programs, and the map from which they read the firewall's generation (`bpf(2)`, RFC
//! 9669). The gate drops guest traffic that the current firewall has not checked; see the parent module.
//!
//! The firewall's *generation* is a number that increases with each of its changes. A *stamp* is the
//! generation that the firewall writes into the priority of a packet it has checked.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::libc;

use crate::net::kernel::{Hook, TCA_BPF_NAME};
use crate::net::layout::{AGENT_MARK, GATE_MARK};
use crate::net::netlink::{CREATE, Client, REPLACE, encode, u32_at};

const MAP_CREATE: u32 = 0;
const MAP_LOOKUP_ELEM: u32 = 1;
const MAP_UPDATE_ELEM: u32 = 2;
const PROG_LOAD: u32 = 5;
const MAP_GET_FD_BY_ID: u32 = 14;
const OBJ_GET_INFO_BY_FD: u32 = 15;
const MAP_TYPE_ARRAY: u32 = 2;
const PROG_TYPE_SCHED_CLS: u32 = 3;

/// The size of the map's keys and values.
const U32_BYTES: u32 = 4;
const FILTER_NAME_PREFIX: &str = "hearth-gate-";

/// The first 24 bytes of `union bpf_attr`. Each constructor lays out the arguments of a command.
#[repr(C)]
struct Attributes([u32; 2], [u64; 2]);

impl Attributes {
    /// For `MAP_CREATE`.
    fn new_map(map_type: u32, key_size: u32, value_size: u32, max_entries: u32) -> Self {
        // `value_size` and `max_entries` are adjacent 32-bit fields, which share one 64-bit word here.
        let size_and_entries = if cfg!(target_endian = "little") {
            u64::from(value_size) | (u64::from(max_entries) << 32)
        } else {
            (u64::from(value_size) << 32) | u64::from(max_entries)
        };
        Self([map_type, key_size], [size_and_entries, 0])
    }

    /// For `MAP_GET_FD_BY_ID`.
    fn map_id(id: u32) -> Self {
        Self([id, 0], [0, 0])
    }

    /// For `MAP_LOOKUP_ELEM` and `MAP_UPDATE_ELEM`.
    fn map_entry(map: &OwnedFd, key: *const u32, value: *mut u32) -> Self {
        Self([descriptor(map), 0], [key as u64, value as u64])
    }

    /// For `OBJ_GET_INFO_BY_FD`.
    fn object_info(object: &OwnedFd, buffer: *mut u8, buffer_bytes: u32) -> Self {
        Self([descriptor(object), buffer_bytes], [buffer as u64, 0])
    }

    /// For `PROG_LOAD` of a tc classifier.
    fn classifier(code: *const Instruction, instruction_count: u32, license: &'static CStr) -> Self {
        Self(
            [PROG_TYPE_SCHED_CLS, instruction_count],
            [code as u64, license.as_ptr() as u64],
        )
    }
}

/// # Safety
/// The pointers among the attributes must be valid for what the command reads and writes.
unsafe fn bpf(command: u32, mut attributes: Attributes) -> io::Result<i32> {
    // SAFETY: `attributes` is valid for the size that is passed, and the caller guarantees that its pointers
    // are valid.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            &raw mut attributes,
            size_of::<Attributes>(),
        )
    };
    i32::try_from(result)
        .ok()
        .filter(|result| *result >= 0)
        .ok_or_else(io::Error::last_os_error)
}

/// # Safety
/// As for [`bpf`], and the command must return a new file descriptor.
unsafe fn bpf_returning_fd(command: u32, attributes: Attributes) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees that the pointers are valid and that the result is a new file descriptor.
    unsafe { Ok(OwnedFd::from_raw_fd(bpf(command, attributes)?)) }
}

fn descriptor(fd: &OwnedFd) -> u32 {
    fd.as_raw_fd().unsigned_abs()
}

/// An eBPF array map with one 32-bit value. The attached programs keep it alive while no agent is running.
#[derive(Debug)]
pub(super) struct Map {
    fd: OwnedFd,
    id: u32,
}

impl Map {
    pub(super) fn create() -> io::Result<Self> {
        let max_entries = 1;
        let attributes = Attributes::new_map(MAP_TYPE_ARRAY, U32_BYTES, U32_BYTES, max_entries);
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { bpf_returning_fd(MAP_CREATE, attributes) }?;
        Self::from_fd(fd)
    }

    /// Opens the map of the filter that has this [name](Self::filter_name).
    pub(super) fn of_filter(name: &str) -> Option<Self> {
        let id = name.strip_prefix(FILTER_NAME_PREFIX)?.parse().ok()?;
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { bpf_returning_fd(MAP_GET_FD_BY_ID, Attributes::map_id(id)) }.ok()?;
        Self::from_fd(fd).ok()
    }

    /// Wraps a descriptor after verifying that it is an array map with four-byte keys and values.
    fn from_fd(fd: OwnedFd) -> io::Result<Self> {
        let mut info = [0_u8; 16];
        let attributes = Attributes::object_info(&fd, info.as_mut_ptr(), 16);
        // SAFETY: the kernel writes at most 16 bytes, which is the length of `info`.
        unsafe { bpf(OBJ_GET_INFO_BY_FD, attributes) }?;
        // `struct bpf_map_info` starts with the type, the id, the key size and the value size.
        match [0, 4, 8, 12].map(|offset| u32_at(&info, offset)) {
            [Some(MAP_TYPE_ARRAY), Some(id), Some(U32_BYTES), Some(U32_BYTES)] => Ok(Self { fd, id }),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the name for the tc filters. It contains the map's id, so that the next agent can find the
    /// map.
    pub(super) fn filter_name(&self) -> String {
        format!("{FILTER_NAME_PREFIX}{}", self.id)
    }

    /// Runs a lookup or an update of the only entry. A lookup overwrites `value`.
    fn access(&self, command: u32, mut value: u32) -> io::Result<u32> {
        let key = 0_u32;
        let attributes = Attributes::map_entry(&self.fd, &raw const key, &raw mut value);
        // SAFETY: `from_fd` has verified that keys and values have four bytes.
        unsafe { bpf(command, attributes) }?;
        Ok(value)
    }

    pub(super) fn get(&self) -> io::Result<u16> {
        let overwritten_by_lookup = 0;
        let generation = self.access(MAP_LOOKUP_ELEM, overwritten_by_lookup)?;
        u16::try_from(generation).map_err(io::Error::other)
    }

    pub(super) fn set(&self, generation: u16) -> io::Result<()> {
        self.access(MAP_UPDATE_ELEM, generation.into()).map(drop)
    }
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Instruction {
    opcode: u8,
    registers: u8,
    offset: i16,
    immediate: u32,
}

/// Encodes an instruction. `destination` and `source` are register numbers. `offset` is a byte offset for a
/// load or store, and the number of instructions to skip for a jump.
const fn op(opcode: u8, destination: u8, source: u8, offset: i16, immediate: u32) -> Instruction {
    let registers = if cfg!(target_endian = "little") {
        (source << 4) | destination
    } else {
        (destination << 4) | source
    };
    Instruction {
        opcode,
        registers,
        offset,
        immediate,
    }
}

/// Encodes an operation on a register and a constant.
const fn with_constant(opcode: u8, register: u8, constant: u32) -> Instruction {
    op(opcode, register, 0, 0, constant)
}

/// Encodes an operation on two registers, which leaves its result in `destination`.
const fn with_register(opcode: u8, destination: u8, source: u8) -> Instruction {
    op(opcode, destination, source, 0, 0)
}

/// Stores a register in a field of the packet.
const fn store_field(offset: i16, register: u8) -> Instruction {
    op(STORE, PACKET, register, offset, 0)
}

/// Loads the map's only value into [`GENERATION`].
fn read_generation(map: &Map) -> [Instruction; 3] {
    // A wide load occupies two instructions. The second holds the offset within the value, which is zero.
    let load_address = op(LOAD_WIDE, GENERATION, PSEUDO_MAP_VALUE, 0, descriptor(&map.fd));
    let zero_offset = op(0, 0, 0, 0, 0);
    let dereference = with_register(LOAD, GENERATION, GENERATION);
    [load_address, zero_offset, dereference]
}

/// Loads a field of the packet into [`SCRATCH`].
const fn load_field(offset: i16) -> Instruction {
    op(LOAD, SCRATCH, PACKET, offset, 0)
}

/// Skips `count` instructions if comparing [`SCRATCH`] with `constant` meets the condition.
const fn skip(count: i16, condition: u8, constant: u32) -> Instruction {
    op(condition, SCRATCH, 0, count, constant)
}

// Registers. The kernel passes a pointer to the packet's `struct __sk_buff` in register 1.
const RESULT: u8 = 0;
const PACKET: u8 = 1;
const SCRATCH: u8 = 2;
const GENERATION: u8 = 3;

// Offsets in `struct __sk_buff`.
const MARK: i16 = 8;
const PROTOCOL: i16 = 16;
const PRIORITY: i16 = 32;

// Opcodes.
const LOAD_WIDE: u8 = 0x18;
const LOAD: u8 = 0x61;
const STORE: u8 = 0x63;
const SET: u8 = 0xb7;
const OR: u8 = 0x44;
const AND: u8 = 0x54;
const XOR: u8 = 0xa4;
const SUBTRACT: u8 = 0x1c;
const IF_EQUAL: u8 = 0x15;
const IF_ABOVE: u8 = 0x25;
const EXIT: Instruction = op(0x95, 0, 0, 0, 0);

/// As the source of [`LOAD_WIDE`], loads the address of a map's value.
const PSEUDO_MAP_VALUE: u8 = 2;
const ETHERTYPE_ARP: u16 = 0x0806;
/// The bits of a mark or stamp that hold the generation. The other bits are those of [`GATE_MARK`].
const GENERATION_MASK: u32 = 0xffff;

/// The verdict `TC_ACT_UNSPEC` (-1): the next filter or the default class takes the packet.
const TC_ACT_UNSPEC: u32 = u32::MAX;
const TC_ACT_SHOT: u32 = 2;
const PASS: [Instruction; 2] = [with_constant(SET, RESULT, TC_ACT_UNSPEC), EXIT];
const DROP: [Instruction; 2] = [with_constant(SET, RESULT, TC_ACT_SHOT), EXIT];

/// Loads the concatenation of `parts` into the kernel.
fn load_program(parts: &[&[Instruction]]) -> io::Result<OwnedFd> {
    let code = parts.concat();
    let count = u32::try_from(code.len()).map_err(io::Error::other)?;
    // The programs call no helper functions, so they need not declare a license.
    let license = c"";
    // SAFETY: the kernel reads `count` instructions and a C string, and returns a descriptor.
    unsafe { bpf_returning_fd(PROG_LOAD, Attributes::classifier(code.as_ptr(), count, license)) }
}

#[derive(Debug)]
pub(super) struct Programs {
    pub(super) map: Map,
    /// Marks a guest's packet as unchecked.
    mark: OwnedFd,
    /// Drops a packet that is still marked as unchecked.
    drop_marked: OwnedFd,
    /// Passes only ARP, the agent's own frames, and packets with the stamp of this generation or the next.
    require_stamp: OwnedFd,
}

impl Programs {
    pub(super) fn load(map: Map) -> io::Result<Self> {
        let load_generation = read_generation(&map);
        // packet.mark = GATE_MARK | GENERATION
        let set_mark = [
            with_constant(OR, GENERATION, GATE_MARK),
            store_field(MARK, GENERATION),
        ];
        // Followed by DROP and PASS. The XOR clears the high half of the mark only if it is that of
        // GATE_MARK.
        let check_mark = [
            load_field(MARK),
            with_constant(XOR, SCRATCH, GATE_MARK),
            skip(2, IF_ABOVE, GENERATION_MASK), // to PASS
        ];
        // Followed by PASS and DROP.
        let check_stamp = [
            // ARP and the agent's own frames need no stamp.
            load_field(PROTOCOL),
            skip(8, IF_EQUAL, ETHERTYPE_ARP.to_be().into()), // to PASS
            load_field(MARK),
            skip(6, IF_EQUAL, AGENT_MARK), // to PASS
            // The high half of the priority must be that of GATE_MARK.
            load_field(PRIORITY),
            with_constant(XOR, SCRATCH, GATE_MARK),
            skip(5, IF_ABOVE, GENERATION_MASK), // to DROP
            // The low half must be GENERATION or GENERATION + 1.
            with_register(SUBTRACT, SCRATCH, GENERATION),
            with_constant(AND, SCRATCH, GENERATION_MASK),
            skip(2, IF_ABOVE, 1), // to DROP
        ];
        Ok(Self {
            mark: load_program(&[&load_generation, &set_mark, &PASS])?,
            drop_marked: load_program(&[&check_mark, &DROP, &PASS])?,
            require_stamp: load_program(&[&load_generation, &check_stamp, &PASS, &DROP])?,
            map,
        })
    }

    /// Attaches the program for `hook` as the device's first filter, atomically replacing any previous one.
    /// The qdisc must exist.
    pub(super) fn attach(&self, index: u32, hook: Hook) -> io::Result<()> {
        const TCA_BPF_FD: u16 = 6;
        const TCA_BPF_FLAGS: u16 = 8;
        const DIRECT_ACTION: u32 = 1;
        const ETH_P_ALL: u16 = 3;
        const FIRST_PRIORITY: u32 = 1;
        const FILTER_HANDLE: u32 = 1;
        // A tap's ingress sees packets from the guest, and its root qdisc those to the guest. Egress is the
        // hook of the veth through which a bridged guest's packets leave.
        let program = match hook {
            Hook::Ingress => &self.mark,
            Hook::Egress => &self.drop_marked,
            Hook::Root => &self.require_stamp,
        };
        let options = [
            encode(TCA_BPF_FD, &descriptor(program).to_ne_bytes()),
            encode(TCA_BPF_NAME, (self.map.filter_name() + "\0").as_bytes()),
            encode(TCA_BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes()),
        ];
        let priority_and_protocol = (FIRST_PRIORITY << 16) | u32::from(ETH_P_ALL.to_be());
        let body = [
            // `struct tcmsg`: family, device, handle, parent and info.
            [0, index, FILTER_HANDLE, hook as u32, priority_and_protocol]
                .map(u32::to_ne_bytes)
                .concat(),
            encode(libc::TCA_KIND, b"bpf\0"),
            encode(libc::TCA_OPTIONS, &options.concat()),
        ];
        Client::open(libc::NETLINK_ROUTE)?.change(libc::RTM_NEWTFILTER, CREATE | REPLACE, &body.concat())
    }
}
