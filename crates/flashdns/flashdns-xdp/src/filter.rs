//! The XDP program that hands datagrams for certain addresses to the queues.
//!
//! It takes only untagged frames to the interface's own MAC address, with a whole UDP datagram directly behind a plain
//! IP header. VLAN tags, IP options, extension headers, fragments and jumbo frames go to the kernel, and so reach the
//! sockets.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
};

use hearth_bpf::{
    Link, Map, MapLayout, MapType, Program, ProgramType, XdpMode,
    instruction::{
        ADD, CALL, COPY, EXIT, IF_ABOVE_REGISTER, IF_ANY_BIT, IF_AT_MOST_REGISTER, IF_EQUAL, IF_NOT_EQUAL,
        Instruction, JUMP, LOAD_U8, LOAD_U16, LOAD_U32, SET, STORE_U32, load_map, op, with_constant,
        with_register,
    },
};
use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
};

use crate::{
    frame::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, IPV4_WITHOUT_OPTIONS, MAX_FRAME_BYTES, PROTOCOL_UDP},
    queue::{self, Queue},
};

/// Maximum number of addresses that a filter takes datagrams for.
pub const MAX_DESTINATIONS: usize = 1024;
const MAX_QUEUES: u32 = 256;

/// A key of the destinations: the MAC address padded to 8 bytes, 16 bytes of IP address, of which IPv4 uses the first
/// four, and then the port and the IP version as 32-bit words.
const KEY_BYTES: u32 = 32;
// Where the program builds that key on its stack.
const KEY_MAC: i16 = -32;
const KEY_ADDRESS: i16 = -24;
const KEY_PORT: i16 = -8;
const KEY_VERSION: i16 = -4;

// Registers. Calls take their arguments in 1 to 3, and preserve 6 to 9.
const RESULT: u8 = 0;
const FIRST_ARGUMENT: u8 = 1;
const SECOND_ARGUMENT: u8 = 2;
const THIRD_ARGUMENT: u8 = 3;
const SCRATCH: u8 = 4;
const CONTEXT: u8 = 6;
const FRAME: u8 = 7;
const FRAME_END: u8 = 8;
const STACK: u8 = 10;

// Offsets in `struct xdp_md`.
const CONTEXT_DATA: i16 = 0;
const CONTEXT_DATA_END: i16 = 4;
const CONTEXT_QUEUE: i16 = 16;

const HELPER_MAP_LOOKUP: u32 = 1;
const HELPER_REDIRECT_MAP: u32 = 51;
const XDP_PASS: u32 = 2;

/// A program that is attached to one interface until this is dropped.
#[derive(Debug)]
pub struct Filter {
    _link: Link,
    interface_index: u32,
    mode: XdpMode,
    queue_map: Map,
    destination_map: Map,
    destination_keys: BTreeSet<Vec<u8>>,
}

impl Filter {
    /// Attaches a filter without queues and destinations, in the driver if it supports that.
    pub fn attach(interface_index: u32) -> io::Result<Self> {
        // Some drivers reset their link for each attachment, so do not make one that is of no use.
        queue::check_permission()?;
        let queue_layout = MapLayout {
            map_type: MapType::XdpSockets,
            key_bytes: 4,
            value_bytes: 4,
        };
        let queue_map = Map::create(queue_layout, MAX_QUEUES)?;
        let destination_layout = MapLayout {
            map_type: MapType::Hash,
            key_bytes: KEY_BYTES,
            value_bytes: 1,
        };
        let destination_map = Map::create(destination_layout, MAX_DESTINATIONS as u32)?;
        let program = Program::load(ProgramType::Xdp, &assemble(&destination_map, &queue_map)?)?;

        let attach = |mode| program.attach_xdp(interface_index, mode).map(|link| (link, mode));
        // A bond runs a native program on its ports, whose frames cannot reach the bond's queues.
        let (link, mode) = if is_bond(interface_index)? {
            attach(XdpMode::Generic)?
        } else {
            attach(XdpMode::Native).or_else(|_| attach(XdpMode::Generic))?
        };
        Ok(Self {
            _link: link,
            interface_index,
            mode,
            queue_map,
            destination_map,
            destination_keys: BTreeSet::new(),
        })
    }

    #[must_use]
    pub fn mode(&self) -> XdpMode {
        self.mode
    }

    /// Opens all queues of the interface. Datagrams of a queue that is dropped, or added later, go to the kernel.
    ///
    /// Fails with `ResourceBusy` while another socket has a queue, which lasts a moment longer than its process.
    pub fn open_queues(&self) -> io::Result<Vec<Queue>> {
        let mut queues = Vec::new();
        for number in 0..MAX_QUEUES {
            let queue = match Queue::open(self.interface_index, number, self.mode) {
                Ok(queue) => queue,
                // The interface has no more queues.
                Err(error) if number > 0 && error.kind() == io::ErrorKind::InvalidInput => break,
                Err(error) => return Err(error),
            };
            self.queue_map
                .update(&number.to_ne_bytes(), &queue.as_raw_fd().to_ne_bytes())?;
            queues.push(queue);
        }
        Ok(queues)
    }

    /// Replaces the addresses whose datagrams go to the queues. Fails for more than [`MAX_DESTINATIONS`].
    pub fn set_destinations(&mut self, mac: [u8; 6], addresses: &BTreeSet<SocketAddr>) -> io::Result<()> {
        let keys: BTreeSet<_> = addresses.iter().map(|address| key(mac, *address)).collect();
        for removed in &self.destination_keys - &keys {
            self.destination_map.delete(&removed)?;
            self.destination_keys.remove(&removed);
        }
        for added in &keys - &self.destination_keys {
            self.destination_map.update(&added, &[1])?;
            self.destination_keys.insert(added);
        }
        Ok(())
    }
}

fn is_bond(interface_index: u32) -> io::Result<bool> {
    let is_this_interface = |entry: &InterfaceAddress| {
        let link = entry.address.as_ref().and_then(|address| address.as_link_addr());
        link.is_some_and(|link| link.ifindex() == interface_index as usize)
    };
    let interface = getifaddrs()?.find(is_this_interface);
    Ok(interface.is_some_and(|entry| entry.flags.contains(InterfaceFlags::IFF_MASTER)))
}

fn key(mac: [u8; 6], destination: SocketAddr) -> Vec<u8> {
    let mut address = [0; 16];
    let version: u32 = match destination.ip() {
        IpAddr::V4(ip) => {
            address[..4].copy_from_slice(&ip.octets());
            4
        }
        IpAddr::V6(ip) => {
            address = ip.octets();
            6
        }
    };
    let port = as_loaded(destination.port());
    let mac_end = as_loaded(u16::from_be_bytes([mac[4], mac[5]]));
    [
        &mac[..4],
        &mac_end.to_ne_bytes(),
        &address,
        &port.to_ne_bytes(),
        &version.to_ne_bytes(),
    ]
    .concat()
}

/// Returns what the program reads from a 16-bit field with this value, which is in network byte order.
fn as_loaded(value: u16) -> u32 {
    value.to_be().into()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Label {
    Ipv6,
    Redirect,
    Pass,
}

/// Builds a program whose jumps go forwards to labels.
#[derive(Default)]
struct Assembler {
    code: Vec<Instruction>,
    /// The position and the target of each jump.
    jumps: Vec<(usize, Label)>,
}

impl Assembler {
    fn jump(&mut self, instruction: Instruction, target: Label) {
        self.jumps.push((self.code.len(), target));
        self.code.push(instruction);
    }

    /// Makes the earlier jumps to `label` go to the next instruction.
    fn place(&mut self, label: Label) -> io::Result<()> {
        for (position, _) in self.jumps.iter().filter(|(_, target)| *target == label) {
            let skipped = self.code.len() - position - 1;
            self.code[*position].offset = i16::try_from(skipped).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Jumps if the frame's field at `offset` meets the condition.
    fn jump_on_field(&mut self, load: u8, offset: i16, condition: u8, constant: u32, target: Label) {
        self.code.push(op(load, SCRATCH, FRAME, offset, 0));
        self.jump(with_constant(condition, SCRATCH, constant), target);
    }

    /// Passes the frame if comparing `bytes` with its length meets the condition.
    fn pass_on_length(&mut self, bytes: u32, condition: u8) {
        self.code.push(with_register(COPY, SCRATCH, FRAME));
        self.code.push(with_constant(ADD, SCRATCH, bytes));
        self.jump(with_register(condition, SCRATCH, FRAME_END), Label::Pass);
    }

    fn copy_to_key(&mut self, load: u8, frame_offset: i16, key_offset: i16) {
        self.code.push(op(load, SCRATCH, FRAME, frame_offset, 0));
        self.code.push(op(STORE_U32, STACK, SCRATCH, key_offset, 0));
    }

    fn set_in_key(&mut self, key_offset: i16, constant: u32) {
        self.code.push(with_constant(SET, SCRATCH, constant));
        self.code.push(op(STORE_U32, STACK, SCRATCH, key_offset, 0));
    }

    /// Builds the key of an IPv4 datagram, or passes the frame.
    fn read_ipv4(&mut self) {
        const VERSION_AND_LENGTH: i16 = 14;
        const FRAGMENT: i16 = 20;
        const PROTOCOL: i16 = 23;
        const DESTINATION: i16 = 30;
        const PORT: i16 = 36;
        /// The flag "more fragments", and the fragment's offset.
        const FRAGMENT_BITS: u16 = 0x3fff;
        let plain_header = IPV4_WITHOUT_OPTIONS.into();
        self.jump_on_field(
            LOAD_U8,
            VERSION_AND_LENGTH,
            IF_NOT_EQUAL,
            plain_header,
            Label::Pass,
        );
        self.jump_on_field(
            LOAD_U16,
            FRAGMENT,
            IF_ANY_BIT,
            as_loaded(FRAGMENT_BITS),
            Label::Pass,
        );
        self.jump_on_field(LOAD_U8, PROTOCOL, IF_NOT_EQUAL, PROTOCOL_UDP.into(), Label::Pass);
        self.copy_to_key(LOAD_U32, DESTINATION, KEY_ADDRESS);
        for unused_word in [4, 8, 12] {
            self.set_in_key(KEY_ADDRESS + unused_word, 0);
        }
        self.copy_to_key(LOAD_U16, PORT, KEY_PORT);
        self.set_in_key(KEY_VERSION, 4);
    }

    /// Builds the key of an IPv6 datagram, or passes the frame.
    fn read_ipv6(&mut self) {
        const NEXT_HEADER: i16 = 20;
        const DESTINATION: i16 = 38;
        const PORT: i16 = 56;
        const HEADERS_BYTES: u32 = 62;
        self.pass_on_length(HEADERS_BYTES, IF_ABOVE_REGISTER);
        self.jump_on_field(
            LOAD_U8,
            NEXT_HEADER,
            IF_NOT_EQUAL,
            PROTOCOL_UDP.into(),
            Label::Pass,
        );
        for word in [0, 4, 8, 12] {
            self.copy_to_key(LOAD_U32, DESTINATION + word, KEY_ADDRESS + word);
        }
        self.copy_to_key(LOAD_U16, PORT, KEY_PORT);
        self.set_in_key(KEY_VERSION, 6);
    }

    /// Redirects the frame to its queue if the key is among the destinations, or passes it.
    fn redirect(&mut self, destinations: &Map, queues: &Map) {
        self.code.extend(load_map(FIRST_ARGUMENT, destinations));
        self.code.extend([
            with_register(COPY, SECOND_ARGUMENT, STACK),
            with_constant(ADD, SECOND_ARGUMENT, i32::from(KEY_MAC).cast_unsigned()),
            with_constant(CALL, 0, HELPER_MAP_LOOKUP),
        ]);
        self.jump(with_constant(IF_EQUAL, RESULT, 0), Label::Pass);
        self.code.extend(load_map(FIRST_ARGUMENT, queues));
        self.code.extend([
            op(LOAD_U32, SECOND_ARGUMENT, CONTEXT, CONTEXT_QUEUE, 0),
            // The verdict if the queue has no socket.
            with_constant(SET, THIRD_ARGUMENT, XDP_PASS),
            with_constant(CALL, 0, HELPER_REDIRECT_MAP),
            EXIT,
        ]);
    }
}

fn assemble(destinations: &Map, queues: &Map) -> io::Result<Vec<Instruction>> {
    const DESTINATION_MAC: i16 = 0;
    const ETHERTYPE: i16 = 12;
    const IPV4_HEADERS_BYTES: u32 = 42;

    let mut program = Assembler::default();
    program.code.extend([
        with_register(COPY, CONTEXT, FIRST_ARGUMENT),
        op(LOAD_U32, FRAME, CONTEXT, CONTEXT_DATA, 0),
        op(LOAD_U32, FRAME_END, CONTEXT, CONTEXT_DATA_END, 0),
    ]);
    program.pass_on_length(MAX_FRAME_BYTES as u32 + 1, IF_AT_MOST_REGISTER);
    program.pass_on_length(IPV4_HEADERS_BYTES, IF_ABOVE_REGISTER);
    program.copy_to_key(LOAD_U32, DESTINATION_MAC, KEY_MAC);
    program.copy_to_key(LOAD_U16, DESTINATION_MAC + 4, KEY_MAC + 4);
    program.jump_on_field(
        LOAD_U16,
        ETHERTYPE,
        IF_EQUAL,
        as_loaded(ETHERTYPE_IPV6),
        Label::Ipv6,
    );
    program.jump_on_field(
        LOAD_U16,
        ETHERTYPE,
        IF_NOT_EQUAL,
        as_loaded(ETHERTYPE_IPV4),
        Label::Pass,
    );
    program.read_ipv4();
    program.jump(with_constant(JUMP, 0, 0), Label::Redirect);

    program.place(Label::Ipv6)?;
    program.read_ipv6();

    program.place(Label::Redirect)?;
    program.redirect(destinations, queues);

    program.place(Label::Pass)?;
    program.code.extend([with_constant(SET, RESULT, XDP_PASS), EXIT]);
    Ok(program.code)
}
