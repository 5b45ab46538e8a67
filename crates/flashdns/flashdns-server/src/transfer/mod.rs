//! Zone transfers (AXFR, IXFR) and NOTIFY, as a primary and as a secondary.

pub(crate) mod inbound;
pub(crate) mod notify;
pub(crate) mod outbound;
pub(crate) mod secondary;
mod source;
pub(crate) mod zone_notify;
