//! Batched UDP I/O. On a wildcard socket, each response is sent from the address at which its query arrived.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    sync::Arc,
};

use flashdns_core::limits::MAX_UDP_REPLY;
use nix::{
    errno::Errno,
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg,
        sendmsg, sendto,
    },
};

/// Datagrams per system call.
pub(super) const BATCH_SIZE: usize = 32;
/// Large enough for any datagram; only the pages that are written use memory. The extra 128 bytes put the
/// buffers in different CPU cache sets.
const BUFFER_BYTES: usize = (64 << 10) + 128;

/// The local address of a datagram on a wildcard socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalAddress {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl LocalAddress {
    /// Extracts the local address from a control message. The interface index is cleared so that the routing
    /// table chooses it, because routes may be asymmetric. A link-local address keeps its interface.
    fn read(message: &ControlMessageOwned) -> Option<Self> {
        match *message {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(Self::V4(in_pktinfo {
                ipi_ifindex: 0,
                ..info
            })),
            ControlMessageOwned::Ipv6PacketInfo(mut info) => {
                if !std::net::Ipv6Addr::from(info.ipi6_addr.s6_addr).is_unicast_link_local() {
                    info.ipi6_ifindex = 0;
                }
                Some(Self::V6(info))
            }
            _ => None,
        }
    }

    /// Returns the address for sending from `address` on the interface that the routing table chooses.
    pub(super) fn routed(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::V4(in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr {
                    s_addr: address.to_bits().to_be(),
                },
                ipi_addr: in_addr { s_addr: 0 },
            }),
            IpAddr::V6(address) => Self::V6(in6_pktinfo {
                ipi6_addr: in6_addr {
                    s6_addr: address.octets(),
                },
                ipi6_ifindex: 0,
            }),
        }
    }

    /// Returns the control message that makes the kernel send from this address.
    fn control_message(&self) -> ControlMessage<'_> {
        match self {
            Self::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            Self::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        }
    }
}

/// A handle for sending a response later, after its batch has been flushed.
#[derive(Clone, Debug)]
pub struct ReplySocket {
    pub(super) socket: Arc<UdpSocket>,
    /// The source address of the response. `None` unless the socket is bound to a wildcard address.
    pub(super) local: Option<LocalAddress>,
}

impl ReplySocket {
    pub fn send_to(&self, message: &[u8], peer: SocketAddr) -> io::Result<usize> {
        let control = self.local.as_ref().map(LocalAddress::control_message);
        let peer = SockaddrStorage::from(peer);
        let fd = self.socket.as_raw_fd();
        Ok(sendmsg(
            fd,
            &[IoSlice::new(message)],
            control.as_slice(),
            MsgFlags::empty(),
            Some(&peer),
        )?)
    }
}

/// Allocates the message headers for one batch. They can be reused across calls, because all datagrams of a
/// socket have addresses and control data of the same length.
fn headers(address: SocketAddr) -> MultiHeaders<SockaddrStorage> {
    let control = address.ip().is_unspecified().then(|| match address {
        SocketAddr::V4(_) => nix::cmsg_space!(in_pktinfo),
        SocketAddr::V6(_) => nix::cmsg_space!(in6_pktinfo),
    });
    MultiHeaders::preallocate(BATCH_SIZE, control)
}

fn socket_address(peer: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = peer.as_sockaddr_in().map(|v4| SocketAddr::V4((*v4).into()));
    v4.or_else(|| peer.as_sockaddr_in6().map(|v6| SocketAddr::V6((*v6).into())))
}

/// What the kernel reports about one received datagram.
struct DatagramInfo {
    length: usize,
    peer: Option<SocketAddr>,
    /// `None` unless the socket is bound to a wildcard address.
    local: Option<LocalAddress>,
}

/// The datagrams received by one `recvmmsg` call.
pub(super) struct Inbox {
    /// One buffer of [`BUFFER_BYTES`] per datagram, back to back, in the order of `received`.
    buffers: Vec<u8>,
    received: Vec<DatagramInfo>,
    headers: MultiHeaders<SockaddrStorage>,
}

impl Inbox {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self {
            buffers: vec![0; BATCH_SIZE * BUFFER_BYTES],
            received: Vec::with_capacity(BATCH_SIZE),
            headers: headers(address),
        }
    }

    /// Blocks until a datagram arrives, then reads all that are available, up to one batch.
    pub(super) fn receive(&mut self, fd: i32) -> Result<(), Errno> {
        self.received.clear();
        let mut buffers = self.buffers.chunks_exact_mut(BUFFER_BYTES);
        let mut slices: [_; BATCH_SIZE] =
            std::array::from_fn(|_| [IoSliceMut::new(buffers.next().unwrap_or_default())]);
        let messages = recvmmsg(
            fd,
            &mut self.headers,
            slices.iter_mut(),
            MsgFlags::MSG_WAITFORONE,
            None,
        )?;
        for message in messages {
            // The packet info is the only control message that the socket has requested.
            let control = message.cmsgs().ok().and_then(|mut all| all.next());
            let local = control.as_ref().and_then(LocalAddress::read);
            self.received.push(DatagramInfo {
                length: message.bytes,
                peer: message.address.as_ref().and_then(socket_address),
                local,
            });
        }
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.received.len()
    }

    /// Returns the payload, sender and local address of each datagram.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], SocketAddr, Option<LocalAddress>)> {
        let datagrams = self.received.iter().zip(self.buffers.chunks_exact(BUFFER_BYTES));
        datagrams.filter_map(|(info, buffer)| {
            let payload = buffer.get(..info.length)?;
            let peer = info.peer?;
            Some((payload, peer, info.local))
        })
    }
}

/// The responses to one [`Inbox`]. The lists are parallel, because `sendmmsg` takes the messages and their
/// destinations separately.
pub(super) struct Outbox {
    messages: [Vec<u8>; BATCH_SIZE],
    /// One entry per queued response. It is always `Some`; `sendmmsg` requires the `Option`.
    peers: Vec<Option<SockaddrStorage>>,
    locals: Vec<Option<LocalAddress>>,
    headers: MultiHeaders<SockaddrStorage>,
}

impl Outbox {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self {
            messages: std::array::from_fn(|_| Vec::with_capacity(MAX_UDP_REPLY)),
            peers: Vec::with_capacity(BATCH_SIZE),
            locals: Vec::with_capacity(BATCH_SIZE),
            headers: headers(address),
        }
    }

    /// Calls `write` to fill the next response buffer, and queues the response if it returns `true`.
    pub(super) fn add(
        &mut self,
        peer: SocketAddr,
        local: Option<LocalAddress>,
        write: impl FnOnce(&mut Vec<u8>) -> bool,
    ) {
        let Some(buffer) = self.messages.get_mut(self.peers.len()) else {
            return;
        };
        if write(buffer) {
            self.peers.push(Some(peer.into()));
            self.locals.push(local);
        }
    }

    /// Sends all queued responses and returns the number of failures. A response that cannot be sent is
    /// skipped, so it does not block the others.
    pub(super) fn flush(&mut self, fd: i32) -> u64 {
        let mut done = 0;
        let mut failures = 0;
        while done < self.peers.len() {
            match self.send_run(fd, done) {
                Ok(sent) if sent > 0 => done += sent,
                Err(Errno::EINTR) => {}
                Ok(_) | Err(_) => {
                    done += 1;
                    failures += 1;
                }
            }
        }
        self.peers.clear();
        self.locals.clear();
        failures
    }

    /// Sends the response at index `first`, and the responses directly after it that have the same source
    /// address. One `sendmmsg` call takes only one source address. Returns how many responses were sent.
    fn send_run(&mut self, fd: i32, first: usize) -> Result<usize, Errno> {
        let local = self.locals[first];
        let count = self.locals[first..]
            .iter()
            .take_while(|other| **other == local)
            .count();
        let messages = &self.messages[first..];
        let peers = &self.peers[first..][..count];

        // A single response from the socket's own address can use the simpler `sendto`.
        if local.is_none()
            && let [Some(peer)] = peers
        {
            sendto(fd, &messages[0], peer, MsgFlags::empty())?;
            return Ok(1);
        }
        // A fixed-size array avoids an allocation. `sendmmsg` sends only as many entries as `peers` has.
        let slices: [_; BATCH_SIZE] =
            std::array::from_fn(|index| [IoSlice::new(messages.get(index).map_or(&[], Vec::as_slice))]);
        let control = local.as_ref().map(LocalAddress::control_message);
        sendmmsg(
            fd,
            &mut self.headers,
            slices.iter(),
            peers,
            control.as_slice(),
            MsgFlags::empty(),
        )
        .map(Iterator::count)
    }
}
