//! An AF_XDP socket that is bound to one receive queue of an interface.
//!
//! ```text
//!   free ──> fill ring ──> kernel ──> receive ring ──> `received` ──> free
//!   free ──> `outgoing` ──> transmit ring ──> kernel ──> completion ring ──> free
//! ```
//! Invariant: each frame is in exactly one of these places, so this thread and the kernel never use it at once.

use std::{
    fmt, io,
    os::fd::{AsRawFd, RawFd},
    time::Duration,
};

use hearth_bpf::XdpMode;
use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, send},
};
use xdp::{
    Packet, RingConfigBuilder, RxRing, Umem, WakableRings, WakableTxRing,
    nic::NicIndex,
    slab::{HeapSlab, Slab},
    socket::{PollTimeout, SocketError, XdpSocket, XdpSocketBuilder},
    umem::{FrameSize, UmemCfgBuilder},
};

use crate::frame::{Datagram, MAX_FRAME_BYTES};

/// Maximum number of frames that are received or sent at once. The kernel copies no more for one system call.
pub const BATCH_SIZE: usize = 32;
/// Frames that can wait to be received, and to be sent. With 2 KiB each, a queue locks 8 MiB of memory.
const RING_FRAMES: u32 = 2048;

pub struct Queue {
    socket: XdpSocket,
    /// The fill and completion rings.
    rings: WakableRings,
    receive_ring: RxRing,
    transmit_ring: WakableTxRing,
    /// The receive ring hands frames over only in a slab, which cannot be read in place.
    incoming: HeapSlab,
    received: Vec<Packet>,
    outgoing: HeapSlab,
    /// Frames in the fill ring, the receive ring, or between them.
    lent_for_receiving: usize,
    /// Frames in the transmit ring, the completion ring, or between them.
    lent_for_sending: usize,
    /// The memory of all frames. It is the last field, so that it is unmapped last.
    frames: Umem,
}

// SAFETY: the pointers in the packets lead into `frames`, which moves with them.
unsafe impl Send for Queue {}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

impl AsRawFd for Queue {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

/// Fails if this process may not create AF_XDP sockets.
pub(crate) fn check_permission() -> io::Result<()> {
    XdpSocketBuilder::new().map(drop).map_err(os_error)
}

fn os_error(error: SocketError) -> io::Error {
    match error {
        SocketError::SocketCreation(inner)
        | SocketError::Bind(inner)
        | SocketError::SetSockOpt { inner, .. }
        | SocketError::GetSockOpt { inner, .. }
        | SocketError::RingMap { inner, .. } => inner,
    }
}

impl Queue {
    /// Binds a socket. In native mode, frames are not copied if the driver supports that.
    pub(crate) fn open(interface_index: u32, queue_number: u32, mode: XdpMode) -> io::Result<Self> {
        let mut builder = XdpSocketBuilder::new().map_err(os_error)?;
        let frame_config = UmemCfgBuilder {
            frame_size: FrameSize::TwoK,
            frame_count: 2 * RING_FRAMES,
            ..UmemCfgBuilder::default()
        };
        let frames = Umem::map(frame_config.build().map_err(io::Error::other)?)?;
        let ring_config = RingConfigBuilder {
            rx_count: RING_FRAMES,
            tx_count: RING_FRAMES,
            fill_count: RING_FRAMES,
            completion_count: RING_FRAMES,
        };
        let ring_config = ring_config.build().map_err(io::Error::other)?;
        let (mut rings, mut flags) = builder
            .build_wakable_rings(&frames, ring_config)
            .map_err(os_error)?;
        if mode == XdpMode::Generic {
            flags.force_copy();
        }
        let missing_ring = || io::Error::other("the socket lacks a ring");
        let receive_ring = rings.rx_ring.take().ok_or_else(missing_ring)?;
        let transmit_ring = rings.tx_ring.take().ok_or_else(missing_ring)?;
        let socket = builder
            .bind(NicIndex::new(interface_index), queue_number, flags)
            .map_err(os_error)?;
        let mut queue = Self {
            socket,
            rings,
            receive_ring,
            transmit_ring,
            incoming: HeapSlab::with_capacity(BATCH_SIZE),
            received: Vec::with_capacity(BATCH_SIZE),
            outgoing: HeapSlab::with_capacity(BATCH_SIZE),
            lent_for_receiving: 0,
            lent_for_sending: 0,
            frames,
        };
        queue.refill()?;
        Ok(queue)
    }

    /// Gives free frames to the kernel, to receive into.
    fn refill(&mut self) -> io::Result<()> {
        let missing = RING_FRAMES as usize - self.lent_for_receiving;
        let wakes_driver = false;
        // SAFETY: `frames` outlives the ring.
        self.lent_for_receiving += unsafe {
            self.rings
                .fill_ring
                .enqueue(&mut self.frames, missing, wakes_driver)
        }?;
        Ok(())
    }

    /// Waits until a frame has arrived. This also wakes a driver that has run out of free frames.
    pub fn wait(&self, timeout: Duration) -> io::Result<()> {
        self.socket.poll_read(PollTimeout::new(Some(timeout))).map(drop)
    }

    /// Releases the previous batch, and takes the frames that have arrived. Returns their number. Never blocks.
    pub fn receive(&mut self) -> io::Result<usize> {
        for packet in self.received.drain(..) {
            self.frames.free_packet(packet);
        }
        self.refill()?;
        // SAFETY: the packets stay in `self`, beside `frames`.
        let count = unsafe { self.receive_ring.recv(&self.frames, &mut self.incoming) };
        self.lent_for_receiving -= count;
        self.received
            .extend(std::iter::from_fn(|| self.incoming.pop_back()));
        Ok(count)
    }

    /// Returns the frames of the last [`Self::receive`], and the means to answer them.
    pub fn split(&mut self) -> (impl Iterator<Item = &[u8]>, Sender<'_>) {
        let sender = Sender {
            outgoing: &mut self.outgoing,
            frames: &mut self.frames,
            room: RING_FRAMES as usize - self.lent_for_sending,
        };
        (self.received.iter().map(|packet| &**packet), sender)
    }

    /// Hands the queued frames to the driver. Returns whether some still wait for it, so that the caller has to call
    /// again soon.
    pub fn flush(&mut self) -> io::Result<bool> {
        let wakes_driver = false;
        // SAFETY: the packets are from `frames`, which outlives the ring.
        self.lent_for_sending += unsafe { self.transmit_ring.send(&mut self.outgoing, wakes_driver) }?;
        if self.lent_for_sending == 0 {
            return Ok(false);
        }
        match send(self.socket.as_raw_fd(), &[], MsgFlags::MSG_DONTWAIT) {
            // The interface is busy or down, or has dropped a frame.
            Ok(_) | Err(Errno::EAGAIN | Errno::EBUSY | Errno::ENOBUFS | Errno::ENETDOWN | Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let completion_ring = &mut self.rings.completion_ring;
        self.lent_for_sending -= completion_ring.dequeue(&mut self.frames, self.lent_for_sending);
        Ok(self.lent_for_sending > 0)
    }
}

/// Queues frames for the next [`Queue::flush`].
pub struct Sender<'a> {
    outgoing: &'a mut HeapSlab,
    frames: &'a mut Umem,
    /// Free slots of the transmit ring.
    room: usize,
}

impl fmt::Debug for Sender<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl Sender<'_> {
    /// Queues a datagram. Returns `false` if it does not fit into a frame, or if too many are waiting.
    pub fn push(&mut self, datagram: &Datagram<'_>) -> bool {
        let frame_bytes = datagram.frame_bytes();
        let has_room = self.outgoing.len() < self.room.min(BATCH_SIZE);
        if !has_room || frame_bytes > MAX_FRAME_BYTES {
            return false;
        }
        // SAFETY: the packet goes into `outgoing` or back to `frames`, which are fields of one queue.
        let Some(mut packet) = (unsafe { self.frames.alloc() }) else {
            return false;
        };
        let is_written =
            packet.adjust_tail(frame_bytes as i32).is_ok() && datagram.write(&mut packet).is_some();
        if !is_written {
            self.frames.free_packet(packet);
            return false;
        }
        self.outgoing.push_front(packet).is_none()
    }
}
