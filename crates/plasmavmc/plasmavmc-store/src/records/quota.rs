//! The records of project quotas and placement groups.

use std::collections::BTreeMap;

use hearth_types::{Labels, Name, VmId};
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
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Where each member is placed.
    pub members: BTreeMap<VmId, Name>,
    pub created_at_ms: i64,
}

impl GroupRecord {
    /// Whether `vm` follows the rule if it is on `node`, whether or not the group is strict.
    pub fn is_satisfied_by(&self, vm: VmId, node: &Name) -> bool {
        let mut others = self.members.iter().filter(|(member, _)| **member != vm);
        match self.rule {
            GroupRule::Together => others.all(|(_, other)| other == node),
            GroupRule::Apart => others.all(|(_, other)| other != node),
        }
    }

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
