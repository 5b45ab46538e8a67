//! The connections between nodes. Each carries the messages of all groups in one direction.
//!
//! A task of the service connects, authenticates and greets (`greeting.rs`). It then hands the socket to the
//! host thread, which reads and writes it without any further hop (`sockets.rs`). The task remains, and closes
//! the connection when it is dropped.
//!
//! ```text
//!   sender    PROTOCOL | length u32 | greeting          length u32 | PeerMessage | length u32 | ...
//!   receiver                                  PROTOCOL | length u32 | refusal, or nothing
//! ```
//! Lengths are little-endian. The service defines the greeting and the texts of its refusals.

mod connection;
mod greeting;
mod outbox;
mod sockets;

pub use greeting::{AdmittedPeer, receive};
pub use outbox::{PeerLink, deliver};
pub use sockets::TrafficMonitor;
pub(crate) use sockets::{Link, Sockets, Urgency};
