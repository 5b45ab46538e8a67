//! The NOTIFY message that `notify` plans, `notify_queue` delivers and `lag` follows up.

use std::sync::Arc;

use flashdns_core::{DnsName, tsig};
use hearth_types::ProjectId;

/// Identifies a built-in, primary or secondary zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ZoneId {
    BuiltIn(DnsName),
    Primary(String),
    Secondary(DnsName),
}

/// A NOTIFY message to deliver. The message ID and the signature are added when it is sent.
#[derive(Debug)]
pub(super) struct NotifyMessage {
    pub(super) id: ZoneId,
    /// `None` for a zone of the cluster.
    pub(super) project: Option<ProjectId>,
    pub(super) zone: DnsName,
    pub(super) serial: u32,
    /// The encoded message, with the ID 0 and no signature.
    pub(super) wire: Vec<u8>,
    pub(super) key: Option<Arc<tsig::Key>>,
    /// Whether a catalog zone lists the zone.
    pub(super) is_catalog_member: bool,
}
