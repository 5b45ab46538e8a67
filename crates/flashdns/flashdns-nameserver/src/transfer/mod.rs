//! Zone transfers (AXFR, IXFR) and NOTIFY, as a primary and as a secondary.

mod files;
pub(crate) mod inbound;
pub mod lag;
pub mod lag_probe;
pub mod local_address;
pub mod notify;
mod notify_message;
pub mod notify_queue;
pub mod outbound;
pub mod peer_keys;
pub mod remotes;
pub mod secondary;
mod source;
