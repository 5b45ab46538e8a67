//! Builds the guest of `guest.c`, and sends it requests.
//!
//! The guest is a tiny program without an operating system. It answers UDP requests on any port, so only the
//! VM's security group decides whether a port is open.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::disk::{BLOCK_BYTES, Disk, Fill, Write, words};
use super::polling::{TIMEOUT_S, poll};
use crate::Cmd;

/// Every security group of the soak allows this port.
pub(super) const CONTROL_PORT: u16 = 7000;
/// Only the security group `open` allows this port.
pub(super) const SERVICE_PORT: u16 = 7001;

/// The root disk has no serial number. Requests that concern no disk also use this value.
pub(super) const ROOT_SERIAL: &str = "";

// Command and status codes of the protocol in `guest.c`.
const INFO: u32 = 0;
const MARK: u32 = 1;
const READ: u32 = 2;
const WRITE: u32 = 3;
const ZERO: u32 = 4;
const TRIM: u32 = 5;
const STATUS_OK: u32 = 0;
const STATUS_NO_DISK: u32 = 1;

/// Length of a datagram's header in 32-bit words: a sequence number (1), a [`Request`] (4), a disk's serial
/// number (5) and a status (1).
const HEADER_WORDS: usize = 11;
/// Number of blocks in the reply to a read. The reply has the disk's block count, and then one word per
/// block.
const REPLY_BLOCKS: usize = 256;
/// Requests and replies both have this size.
const DATAGRAM_BYTES: usize = 4 * (HEADER_WORDS + 1 + REPLY_BLOCKS);
const RESEND_INTERVAL: Duration = Duration::from_millis(400);

/// Builds a raw 1 MiB image. The program comes first, and every other block holds data, so that a test
/// notices when a hole in a disk wrongly exposes the image.
pub(super) fn build_image(scratch: &Path) -> Result<Vec<u8>> {
    fs::write(scratch.join("guest.c"), include_str!("guest.c"))?;
    fs::write(scratch.join("guest.ld"), include_str!("guest.ld"))?;
    Cmd::new("gcc")
        .words("-m16 -march=i486 -Os -ffreestanding -fno-pie -fno-stack-protector -fcf-protection=none -c guest.c")
        .dir(scratch)
        .ok()?;
    Cmd::new("ld")
        .words("-m elf_i386 -T guest.ld -o guest.bin guest.o")
        .dir(scratch)
        .ok()?;
    let program = fs::read(scratch.join("guest.bin"))?;
    ensure!(program.len() <= BLOCK_BYTES, "the guest is larger than one block");
    // Each of the 64 blocks is filled with a different non-zero word.
    let mut image = Disk((0x1111_0000..0x1111_0040).collect()).to_bytes();
    image[..program.len()].copy_from_slice(&program);
    Ok(image)
}

#[derive(Clone, Copy, Default)]
struct Request {
    command: u32,
    first_block: u32,
    block_count: u32,
    /// The word to fill the blocks with, or the mark to set.
    value: u32,
}

enum Reply {
    /// The words that follow the header.
    Payload(Vec<u32>),
    /// The guest's disk has failed. Sending the request again must not hide this.
    IoError,
}

impl Reply {
    fn into_payload(self, serial: &str) -> Result<Vec<u32>> {
        match self {
            Reply::Payload(payload) => Ok(payload),
            Reply::IoError => bail!("the guest got an I/O error on disk `{serial}`"),
        }
    }
}

/// The guest's view of its own state and devices.
#[derive(Debug)]
pub(super) struct Info {
    /// Whether [`Guest::mark`] was called since the guest booted.
    pub(super) is_marked: bool,
    pub(super) is_rescue: bool,
    pub(super) volumes: usize,
    pub(super) nics: usize,
    pub(super) is_port_open: bool,
}

/// A client of one guest. Disks are identified by serial number, which is empty for the root disk.
pub(super) struct Guest {
    socket: UdpSocket,
    address: Ipv4Addr,
    sequence: u32,
    /// Whether the service port has replied to the latest [`Guest::info`].
    service_replied: bool,
    /// Whether any reply has come from the service port, including late replies to earlier requests.
    pub(super) service_ever_replied: bool,
}

impl Guest {
    pub(super) fn new(socket: UdpSocket, address: Ipv4Addr) -> Result<Guest> {
        socket.set_read_timeout(Some(RESEND_INTERVAL))?;
        Ok(Guest {
            socket,
            address,
            sequence: 0,
            service_replied: false,
            service_ever_replied: false,
        })
    }

    /// Queries the guest once, without retries.
    ///
    /// The query goes to the service port first, and then to the control port. The guest replies in order. So
    /// if the control port's reply is the first to arrive, the service port is closed, and no timeout is
    /// needed.
    pub(super) fn info(&mut self) -> Result<Info> {
        self.sequence += 1;
        self.service_replied = false;
        let request = Request {
            command: INFO,
            ..Request::default()
        };
        // The send fails if the node's own firewall drops the packet, which also means that the port is
        // closed.
        let _ = self.send(SERVICE_PORT, request, ROOT_SERIAL);
        let reply = self.exchange(request, ROOT_SERIAL)?.into_payload(ROOT_SERIAL)?;
        let mark = reply[0];
        let rescue_disks = reply[1];
        let all_disks = reply[2];
        let nics = reply[3];
        // The guest's disk count includes the root disk and, in rescue mode, the rescue disk.
        let volumes = all_disks.saturating_sub(1 + rescue_disks);
        Ok(Info {
            is_marked: mark != 0,
            is_rescue: rescue_disks != 0,
            volumes: volumes as usize,
            nics: nics as usize,
            is_port_open: self.service_replied,
        })
    }

    /// Sets a mark in the guest's memory, which a restart clears.
    pub(super) fn mark(&mut self) -> Result<()> {
        let request = Request {
            command: MARK,
            value: 1,
            ..Request::default()
        };
        self.call(request, ROOT_SERIAL).map(drop)
    }

    pub(super) fn read(&mut self, serial: &str) -> Result<Disk> {
        let mut blocks = vec![];
        loop {
            let request = Request {
                command: READ,
                first_block: blocks.len().try_into()?,
                ..Request::default()
            };
            let reply = self.call(request, serial)?;
            let total_blocks = reply[0] as usize;
            blocks.extend(&reply[1..]);
            if blocks.len() >= total_blocks {
                blocks.truncate(total_blocks);
                return Ok(Disk(blocks));
            }
        }
    }

    /// Returns once the guest has flushed the write.
    pub(super) fn write(&mut self, serial: &str, write: &Write) -> Result<()> {
        let (command, value) = match write.fill {
            Fill::Data(value) => (WRITE, value),
            Fill::Zero => (ZERO, 0),
            Fill::Trim => (TRIM, 0),
        };
        let request = Request {
            command,
            first_block: write.blocks.start.try_into()?,
            block_count: write.blocks.len().try_into()?,
            value,
        };
        self.call(request, serial).map(drop)
    }

    /// Sends a request until the guest replies, because a migration drops packets. Requests are idempotent.
    fn call(&mut self, request: Request, serial: &str) -> Result<Vec<u32>> {
        self.sequence += 1;
        let reply = poll(TIMEOUT_S, || self.exchange(request, serial))?;
        reply.into_payload(serial)
    }

    /// Sends a request to the control port once, and waits for its reply. Errors may be retried. That
    /// includes a missing disk, which the guest may not have noticed yet.
    fn exchange(&mut self, request: Request, serial: &str) -> Result<Reply> {
        self.send(CONTROL_PORT, request, serial)?;
        let mut datagram = [0; DATAGRAM_BYTES];
        loop {
            let (_, from) = self
                .socket
                .recv_from(&mut datagram)
                .context("the guest does not reply")?;
            self.service_ever_replied |= from.port() == SERVICE_PORT;
            let mut reply: Vec<u32> = words(&datagram).collect();
            let sequence = reply[0];
            let status = reply[HEADER_WORDS - 1];
            // Skip late replies to earlier requests.
            if sequence != self.sequence {
                continue;
            }
            if from.port() == SERVICE_PORT {
                self.service_replied = true;
                continue;
            }
            match status {
                STATUS_OK => return Ok(Reply::Payload(reply.split_off(HEADER_WORDS))),
                STATUS_NO_DISK => bail!("the guest has no disk `{serial}`"),
                _ => return Ok(Reply::IoError),
            }
        }
    }

    fn send(&self, port: u16, request: Request, serial: &str) -> Result<()> {
        let mut datagram = self.sequence.to_le_bytes().to_vec();
        for word in [
            request.command,
            request.first_block,
            request.block_count,
            request.value,
        ] {
            datagram.extend(word.to_le_bytes());
        }
        datagram.extend(serial.bytes());
        datagram.resize(DATAGRAM_BYTES, 0);
        self.socket
            .send_to(&datagram, (self.address, port))
            .context("cannot send to the guest")?;
        Ok(())
    }
}
