//! Zone transfers (AXFR, IXFR) and NOTIFY, as a primary and as a secondary.

pub(crate) mod inbound;
pub mod notify;
pub mod outbound;
pub mod rejections;
pub mod secondary;
mod source;
pub mod zone_notify;
