//! The gate's three eBPF programs, and the map from which they read the firewall's generation (`bpf(2)`, RFC
//! 9669). The gate drops guest traffic that the current firewall has not checked; see the parent module.
//!
//! The firewall's *generation* is a number that increases with each of its changes. A *stamp* is the
//! generation that the firewall writes into the priority of a packet it has checked.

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

/// The start of `union bpf_attr`. The meaning of the fields depends on the command:
///
/// | command | 32-bit fields | 64-bit fields |
/// |---|---|---|
/// | `MAP_CREATE` | map type, key size | value size and number of entries, in one word |
/// | `MAP_LOOKUP_ELEM`, `MAP_UPDATE_ELEM` | descriptor | pointers to the key and the value |
/// | `PROG_LOAD` | program type, instruction count | pointers to the instructions and the license |
/// | `MAP_GET_FD_BY_ID` | id | |
/// | `OBJ_GET_INFO_BY_FD` | descriptor, buffer length | pointer to the buffer |
#[repr(C)]
struct Attributes([u32; 2], [u64; 2]);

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
unsafe fn open(command: u32, attributes: Attributes) -> io::Result<OwnedFd> {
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
        // Two 32-bit fields in one word: `value_size` is 4, and `max_entries` is 1.
        let size_and_entries = if cfg!(target_endian = "little") {
            4 | (1 << 32)
        } else {
            (4 << 32) | 1
        };
        let attributes = Attributes([MAP_TYPE_ARRAY, U32_BYTES], [size_and_entries, 0]);
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { open(MAP_CREATE, attributes) }?;
        Self::checked(fd)
    }

    /// Opens the map of the filter that has this [name](Self::filter_name).
    pub(super) fn of_filter(name: &str) -> Option<Self> {
        let id = name.strip_prefix(FILTER_NAME_PREFIX)?.parse().ok()?;
        // SAFETY: there are no pointers, and the command returns a descriptor.
        let fd = unsafe { open(MAP_GET_FD_BY_ID, Attributes([id, 0], [0, 0])) }.ok()?;
        Self::checked(fd).ok()
    }

    /// Wraps a descriptor after verifying that it is an array map with four-byte keys and values.
    fn checked(fd: OwnedFd) -> io::Result<Self> {
        let mut info = [0_u8; 16];
        // SAFETY: the kernel writes at most 16 bytes, which is the length of `info`.
        unsafe {
            bpf(
                OBJ_GET_INFO_BY_FD,
                Attributes([descriptor(&fd), 16], [info.as_mut_ptr() as u64, 0]),
            )
        }?;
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
        let pointers = [&raw const key as u64, &raw mut value as u64];
        // SAFETY: `checked` has verified that keys and values have four bytes.
        unsafe { bpf(command, Attributes([descriptor(&self.fd), 0], pointers)) }?;
        Ok(value)
    }

    pub(super) fn get(&self) -> io::Result<u16> {
        self.access(MAP_LOOKUP_ELEM, 0)?
            .try_into()
            .map_err(io::Error::other)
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

/// Returns `TC_ACT_UNSPEC`: the next filter or the default class takes the packet.
const PASS: [Instruction; 2] = [with_constant(SET, RESULT, u32::MAX), EXIT];
/// Returns `TC_ACT_SHOT`.
const DROP: [Instruction; 2] = [with_constant(SET, RESULT, 2), EXIT];

fn load(parts: &[&[Instruction]]) -> io::Result<OwnedFd> {
    let code = parts.concat();
    let count = code.len().try_into().map_err(io::Error::other)?;
    // The programs call no helper functions, so they need not declare a license.
    let pointers = [code.as_ptr() as u64, c"".as_ptr() as u64];
    // SAFETY: the kernel reads `count` instructions and a C string, and returns a descriptor.
    unsafe { open(PROG_LOAD, Attributes([PROG_TYPE_SCHED_CLS, count], pointers)) }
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
        // GENERATION = map[0]. The wide load of the value's address takes two instructions.
        let load_generation = [
            op(LOAD_WIDE, GENERATION, PSEUDO_MAP_VALUE, 0, descriptor(&map.fd)),
            op(0, 0, 0, 0, 0),
            op(LOAD, GENERATION, GENERATION, 0, 0),
        ];
        // packet.mark = GATE_MARK | GENERATION
        let set_mark = [
            with_constant(OR, GENERATION, GATE_MARK),
            op(STORE, PACKET, GENERATION, MARK, 0),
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
            op(SUBTRACT, SCRATCH, GENERATION, 0, 0),
            with_constant(AND, SCRATCH, GENERATION_MASK),
            skip(2, IF_ABOVE, 1), // to DROP
        ];
        Ok(Self {
            mark: load(&[&load_generation, &set_mark, &PASS])?,
            drop_marked: load(&[&check_mark, &DROP, &PASS])?,
            require_stamp: load(&[&load_generation, &check_stamp, &PASS, &DROP])?,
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
        let priority_and_protocol = (1 << 16) | u32::from(ETH_P_ALL.to_be());
        let body = [
            // `struct tcmsg`: family, device, handle, parent and info.
            [0, index, 1, hook as u32, priority_and_protocol]
                .map(u32::to_ne_bytes)
                .concat(),
            encode(libc::TCA_KIND, b"bpf\0"),
            encode(libc::TCA_OPTIONS, &options.concat()),
        ];
        Client::open(libc::NETLINK_ROUTE)?.change(libc::RTM_NEWTFILTER, CREATE | REPLACE, &body.concat())
    }
}
