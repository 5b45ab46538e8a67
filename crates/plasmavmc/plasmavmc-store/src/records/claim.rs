//! Claims: keys that reserve a unique value, such as a name or an address, for one owner.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::{Name, ProjectId, VmId};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, base_version, newest_version};

/// The holder of an address, a name or (on older servers) an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRecord {
    /// Always stored as the newest version, and not read back: earlier versions only lack fields.
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub project_id: ProjectId,
    pub vm: VmId,
    /// For an idempotency key: the SHA-256 of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_sha256: Option<String>,
    /// For an address: the security groups of its NIC. Empty: the project's default group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    /// For a virtual IP: the VMs that may use it, with their security groups. `vm` is the first of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holders: BTreeMap<VmId, BTreeSet<Name>>,
    /// For the IPv4 address of a dual-stack NIC: the NIC's IPv6 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<std::net::Ipv6Addr>,
}

impl Record for ClaimRecord {}
