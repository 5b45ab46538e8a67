//! The gate's three eBPF programs, and the map from which they read the firewall's generation (`bpf(2)`, RFC
//! 9669). The gate drops guest traffic that the current firewall has not checked; see the parent module.
//!
//! The firewall's *generation* is a number that increases with each of its changes. A *stamp* is the
//! generation that the firewall writes into the priority of a packet it has checked.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use hearth_bpf::instruction::{
    AND, EXIT, IF_ABOVE, IF_EQUAL, Instruction, LOAD_U32, OR, SET, STORE_U32, SUBTRACT, XOR,
    load_value_address, op, with_constant, with_register,
};
use hearth_bpf::{MapLayout, MapType, Program, ProgramType};
use nix::libc;

use crate::net::kernel::{Hook, TCA_BPF_NAME};
use crate::net::layout::{AGENT_MARK, GATE_MARK};
use crate::net::netlink::{CREATE, Client, REPLACE, encode};

const FILTER_NAME_PREFIX: &str = "hearth-gate-";
const MAP_LAYOUT: MapLayout = MapLayout {
    map_type: MapType::Array,
    key_bytes: 4,
    value_bytes: 4,
};
const ONLY_KEY: [u8; 4] = [0; 4];

/// An eBPF array map with one 32-bit value. The attached programs keep it alive while no agent is running.
#[derive(Debug)]
pub(super) struct Map(hearth_bpf::Map);

impl Map {
    pub(super) fn create() -> io::Result<Self> {
        let max_entries = 1;
        hearth_bpf::Map::create(MAP_LAYOUT, max_entries).map(Self)
    }

    /// Opens the map of the filter that has this [name](Self::filter_name).
    pub(super) fn of_filter(name: &str) -> Option<Self> {
        let id = name.strip_prefix(FILTER_NAME_PREFIX)?.parse().ok()?;
        hearth_bpf::Map::open(id, MAP_LAYOUT).ok().map(Self)
    }

    /// Returns the name for the tc filters. It contains the map's id, so that the next agent can find the
    /// map.
    pub(super) fn filter_name(&self) -> String {
        format!("{FILTER_NAME_PREFIX}{}", self.0.id())
    }

    pub(super) fn get(&self) -> io::Result<u16> {
        let mut generation = [0; 4];
        self.0.lookup(&ONLY_KEY, &mut generation)?;
        u16::try_from(u32::from_ne_bytes(generation)).map_err(io::Error::other)
    }

    pub(super) fn set(&self, generation: u16) -> io::Result<()> {
        self.0.update(&ONLY_KEY, &u32::from(generation).to_ne_bytes())
    }
}

/// Stores a register in a field of the packet.
const fn store_field(offset: i16, register: u8) -> Instruction {
    op(STORE_U32, PACKET, register, offset, 0)
}

/// Loads the map's only value into [`GENERATION`].
fn read_generation(map: &Map) -> [Instruction; 3] {
    let [address, offset] = load_value_address(GENERATION, &map.0);
    let dereference = with_register(LOAD_U32, GENERATION, GENERATION);
    [address, offset, dereference]
}

/// Loads a field of the packet into [`SCRATCH`].
const fn load_field(offset: i16) -> Instruction {
    op(LOAD_U32, SCRATCH, PACKET, offset, 0)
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

const ETHERTYPE_ARP: u16 = 0x0806;
/// The bits of a mark or stamp that hold the generation. The other bits are those of [`GATE_MARK`].
const GENERATION_MASK: u32 = 0xffff;

/// The verdict `TC_ACT_UNSPEC` (-1): the next filter or the default class takes the packet.
const TC_ACT_UNSPEC: u32 = u32::MAX;
const TC_ACT_SHOT: u32 = 2;
const PASS: [Instruction; 2] = [with_constant(SET, RESULT, TC_ACT_UNSPEC), EXIT];
const DROP: [Instruction; 2] = [with_constant(SET, RESULT, TC_ACT_SHOT), EXIT];

/// Loads the concatenation of `parts` into the kernel.
fn load_program(parts: &[&[Instruction]]) -> io::Result<Program> {
    Program::load(ProgramType::Classifier, &parts.concat())
}

#[derive(Debug)]
pub(super) struct Programs {
    pub(super) map: Map,
    /// Marks a guest's packet as unchecked.
    mark: Program,
    /// Drops a packet that is still marked as unchecked.
    drop_marked: Program,
    /// Passes only ARP, the agent's own frames, and packets with the stamp of this generation or the next.
    require_stamp: Program,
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
            encode(TCA_BPF_FD, &program.as_fd().as_raw_fd().to_ne_bytes()),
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
