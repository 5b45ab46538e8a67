//! The records of project quotas and placement groups.

use std::collections::BTreeMap;

use hearth_types::{Name, VmId};
use plasmavmc_core::{Group, GroupRule, Quota, Usage};
use serde::{Deserialize, Serialize};

use crate::db::codec::Record;

/// A project's limits and usage. Every transaction that creates or releases one of the project's VMs writes
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRecord {
    pub version: u32,
    pub limits: Quota,
    pub used: Usage,
}

impl Record for QuotaRecord {}

/// A placement group: VMs that are placed together or apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    pub version: u32,
    pub name: Name,
    pub rule: GroupRule,
    pub strict: bool,
    /// Where each member is placed.
    pub members: BTreeMap<VmId, Name>,
    pub created_at_ms: i64,
}

impl GroupRecord {
    /// Returns the scheduler's view of the group.
    pub fn scheduler_view(&self) -> Group {
        let mut members: BTreeMap<String, u32> = BTreeMap::new();
        for node in self.members.values() {
            *members.entry(node.to_string()).or_default() += 1;
        }
        Group {
            name: self.name.to_string(),
            rule: self.rule,
            strict: self.strict,
            members,
        }
    }
}

impl Record for GroupRecord {}
