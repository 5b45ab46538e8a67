//! A minimal netlink client, for requests and notifications that the `rtnetlink` crate lacks or parses too
//! slowly for frequent checks.

use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{NetlinkAddr, bind};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::unix::AsyncFd;

const HEADER_BYTES: usize = 16;
/// An attribute starts with its length and its type, of two bytes each.
const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// Messages and attributes are padded to a multiple of this size.
const ALIGNMENT_BYTES: usize = 4;
/// Receive buffer size. The kernel sends no larger datagram.
pub(super) const BUFFER_BYTES: usize = 64 << 10;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

// Request flags (`NLM_F_*`).
const REQUEST: u16 = 0x1;
pub(super) const ACK: u16 = 0x4;
pub(super) const REPLACE: u16 = 0x100;
pub(super) const EXCLUSIVE: u16 = 0x200;
pub(super) const CREATE: u16 = 0x400;
pub(super) const DUMP: u16 = 0x300;

const TIMEOUT: Duration = Duration::from_secs(5);

fn socket(protocol: i32) -> io::Result<Socket> {
    Socket::new(
        Domain::from(libc::AF_NETLINK),
        Type::RAW,
        Some(Protocol::from(protocol)),
    )
}

/// Opens a socket that receives the notifications of the given multicast groups.
pub(super) fn subscribe(protocol: i32, groups: &[u32]) -> io::Result<AsyncFd<Socket>> {
    let socket = socket(protocol)?;
    socket.set_nonblocking(true)?;
    // Groups are numbered from 1, and each is one bit of the mask.
    let mask = groups.iter().fold(0, |mask, group| mask | (1 << (group - 1)));
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, mask))?;
    super::async_socket::register(socket)
}

/// The type and body of each message in a datagram.
pub(super) fn messages(mut rest: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        // `struct nlmsghdr` starts with the message's length and type.
        let length = usize::try_from(u32_at(rest, 0)?).ok()?;
        let kind = u16_at(rest, 4)?;
        let body = rest.get(HEADER_BYTES..length)?;
        rest = rest
            .get(length.next_multiple_of(ALIGNMENT_BYTES)..)
            .unwrap_or_default();
        Some((kind, body))
    })
}

/// The payload of the attribute `kind` among `attributes`.
pub(super) fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let kind_and_flags = u16_at(attributes, 2)?;
        let payload = attributes.get(ATTRIBUTE_HEADER_BYTES..length)?;
        // The two highest bits are flags.
        if kind_and_flags & 0x3fff == kind {
            return Some(payload);
        }
        attributes = attributes.get(length.next_multiple_of(ALIGNMENT_BYTES)..)?;
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

pub(super) fn number(attributes: &[u8], kind: u16) -> Option<u32> {
    u32_at(attribute(attributes, kind)?, 0)
}

pub(super) fn text(attributes: &[u8], kind: u16) -> Option<&str> {
    let payload = attribute(attributes, kind)?;
    let terminated = std::str::from_utf8(payload).ok()?;
    Some(terminated.trim_end_matches('\0'))
}

/// Encodes an attribute.
pub(super) fn encode(kind: u16, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(ATTRIBUTE_HEADER_BYTES + payload.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), payload].concat();
    bytes.resize(bytes.len().next_multiple_of(ALIGNMENT_BYTES), 0);
    bytes
}

/// A blocking socket for netlink requests. The kernel handles each request within the system call.
pub(super) struct Client {
    socket: Socket,
    buffer: Vec<u8>,
}

impl Client {
    pub(super) fn open(protocol: i32) -> io::Result<Self> {
        let socket = socket(protocol)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self {
            socket,
            buffer: vec![0; BUFFER_BYTES],
        })
    }

    /// Sends a request and passes the body of each response message to `on_message`. `flags` must include
    /// [`ACK`] or [`DUMP`].
    pub(super) fn request(
        &mut self,
        kind: u16,
        flags: u16,
        body: &[u8],
        mut on_message: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let length = u32::try_from(HEADER_BYTES + body.len()).map_err(io::Error::other)?;
        let flags = (REQUEST | flags).to_ne_bytes();
        let sequence_and_port = [0; 8];
        let message = [
            &length.to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &flags,
            &sequence_and_port,
            body,
        ]
        .concat();
        self.socket.send(&message)?;

        loop {
            let length = self.socket.read(&mut self.buffer)?;
            for (kind, body) in messages(self.buffer.get(..length).unwrap_or_default()) {
                // Both types end the response. Their body starts with a negated errno, which is 0 for an
                // acknowledgement or a complete dump.
                if matches!(kind, NLMSG_ERROR | NLMSG_DONE) {
                    let code = body.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes));
                    return match code {
                        0 => Ok(()),
                        code => Err(io::Error::from_raw_os_error(-code)),
                    };
                }
                on_message(body);
            }
        }
    }

    /// Requests a dump and returns the objects that `parse` accepts.
    pub(super) fn dump<T>(
        &mut self,
        kind: u16,
        header: &[u8],
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut objects = Vec::new();
        self.request(kind, DUMP, header, |body| objects.extend(parse(body)))?;
        Ok(objects)
    }

    pub(super) fn change(&mut self, kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
        self.request(kind, flags | ACK, body, |_| {})
    }
}
