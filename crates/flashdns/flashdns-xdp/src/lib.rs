//! UDP over AF_XDP: datagrams go between a network interface and a thread without the kernel's IP stack.
//!
//! ```text
//!   interface ──> Filter ──┬─ UDP for a listed address ──> Queue (one per receive queue) ──> frame::parse
//!                          └─ everything else ──> the kernel
//! ```
//! It does not know DNS. Entry points: [`Filter`], [`Queue`] and [`frame`].
//!
//! Invariants:
//! - The filter is detached when its process ends in any way, so the sockets then get every datagram again.
//! - [`frame::parse`] accepts no source address that cannot come from a network, such as a loopback address.

mod filter;
pub mod frame;
#[expect(unsafe_code, reason = "frames are memory that is shared with the kernel")]
mod queue;

pub use filter::{Filter, MAX_DESTINATIONS};
pub use hearth_bpf::XdpMode;
pub use queue::{BATCH_SIZE, Queue, Sender};
