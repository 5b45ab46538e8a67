//! Scores the nodes that pass the filters. The lowest score is best.

use super::node::{GroupRule, NodeEntry, Placement};
use super::policy::{Policy, Weigher};
use crate::Resources;

/// The score that corresponds to 100 % utilisation.
const SCORE_SCALE: u64 = 1_000_000;
/// Penalty for breaking a soft group rule. It outweighs any difference in utilisation.
const AFFINITY_PENALTY: u64 = 10 * SCORE_SCALE;
/// Penalty for a node that has not cached the image; equal to 5 % more utilisation.
const IMAGE_MISS_PENALTY: u64 = 50_000;

/// The components of a node's score, in millionths. Lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeScore {
    /// The utilisation of the node's scarcest resource after placement. With [`Weigher::Pack`], the free
    /// share instead.
    pub utilisation: u64,
    /// The penalty for the soft group rules that placement on this node would break.
    pub groups: u64,
    /// The penalty for not having cached the image.
    pub image: u64,
}

impl NodeScore {
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.utilisation
            .saturating_add(self.groups)
            .saturating_add(self.image)
    }
}

pub(super) fn score_node(entry: &NodeEntry, placement: &Placement, policy: &Policy) -> NodeScore {
    let fullness = peak_utilisation(entry, placement.resources);
    let utilisation = match policy.weigher {
        Weigher::Spread => fullness,
        Weigher::Pack => SCORE_SCALE.saturating_sub(fullness),
    };
    let lacks_image = placement
        .image
        .as_ref()
        .is_some_and(|image| !entry.node.images.contains(image));
    NodeScore {
        utilisation,
        groups: group_penalty(entry, placement),
        image: if lacks_image { IMAGE_MISS_PENALTY } else { 0 },
    }
}

/// Returns the utilisation of the node's scarcest resource after adding `demand`.
fn peak_utilisation(entry: &NodeEntry, demand: Resources) -> u64 {
    let share = |claimed: u64, added: u64, allocatable: u64| {
        claimed.saturating_add(added).saturating_mul(SCORE_SCALE) / allocatable.max(1)
    };
    // Sizes are converted to MiB, so that multiplying by the scale cannot overflow 64 bits.
    let mib = |bytes: u64| bytes >> 20;
    let claimed = entry.node.claimed;
    let allocatable = entry.allocatable;
    let cpu = share(
        claimed.vcpus.into(),
        demand.vcpus.into(),
        allocatable.vcpus.into(),
    );
    let memory = share(
        mib(claimed.memory_bytes),
        mib(demand.memory_bytes),
        mib(allocatable.memory_bytes),
    );
    let disk = share(
        mib(claimed.disk_bytes),
        mib(demand.disk_bytes),
        mib(allocatable.disk_bytes),
    );
    cpu.max(memory).max(disk)
}

fn group_penalty(entry: &NodeEntry, placement: &Placement) -> u64 {
    let mut total: u64 = 0;
    for group in placement.groups.iter().filter(|group| !group.strict) {
        let members_on_node = u64::from(group.members_on(&entry.node.name));
        let penalty = match group.rule {
            GroupRule::Apart => members_on_node.saturating_mul(AFFINITY_PENALTY),
            GroupRule::Together if members_on_node == 0 && !group.members.is_empty() => AFFINITY_PENALTY,
            GroupRule::Together => 0,
        };
        total = total.saturating_add(penalty);
    }
    total
}
