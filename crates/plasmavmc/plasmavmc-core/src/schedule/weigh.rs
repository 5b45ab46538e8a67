//! Scores the nodes that pass the filters. The lowest score is best.

use super::node::{GroupRule, Placement, Slot};
use super::{Policy, Weigher};
use crate::Resources;

/// The score that corresponds to 100 % utilisation.
const WHOLE: u64 = 1_000_000;
/// Penalty for breaking a soft group rule. It outweighs any difference in utilisation.
const GROUP: u64 = 10 * WHOLE;
/// Penalty for a node that has not cached the image; equal to 5 % more utilisation.
const IMAGE: u64 = 50_000;

/// The components of a node's score, in millionths. Lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// The utilisation of the node's scarcest resource after placement. With [`Weigher::Pack`], the free
    /// share instead.
    pub room: u64,
    /// The penalty for the soft group rules that placement on this node would break.
    pub groups: u64,
    /// The penalty for not having cached the image.
    pub image: u64,
}

impl Weight {
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.room.saturating_add(self.groups).saturating_add(self.image)
    }
}

pub(super) fn weigh(slot: &Slot, wanted: &Placement, policy: &Policy) -> Weight {
    let fullness = fullness(slot, wanted.resources);
    let room = match policy.weigher {
        Weigher::Spread => fullness,
        Weigher::Pack => WHOLE.saturating_sub(fullness),
    };
    let image = wanted
        .image
        .as_ref()
        .is_some_and(|image| !slot.node.images.contains(image));
    Weight {
        room,
        groups: groups(slot, wanted),
        image: if image { IMAGE } else { 0 },
    }
}

/// Returns the utilisation of the node's scarcest resource after adding `demand`.
fn fullness(slot: &Slot, wanted: Resources) -> u64 {
    // Sizes are converted to MiB, so that multiplying by the scale cannot overflow 64 bits.
    let share = |claimed: u64, more: u64, room: u64| {
        (claimed.saturating_add(more)).saturating_mul(WHOLE) / room.max(1)
    };
    let mib = |bytes: u64| bytes >> 20;
    let claimed = slot.node.claimed;
    let room = slot.room;
    share(claimed.vcpus.into(), wanted.vcpus.into(), room.vcpus.into())
        .max(share(
            mib(claimed.memory_bytes),
            mib(wanted.memory_bytes),
            mib(room.memory_bytes),
        ))
        .max(share(
            mib(claimed.disk_bytes),
            mib(wanted.disk_bytes),
            mib(room.disk_bytes),
        ))
}

fn groups(slot: &Slot, wanted: &Placement) -> u64 {
    let soft = wanted.groups.iter().filter(|group| !group.strict);
    soft.map(|group| {
        let here = u64::from(group.members_on(&slot.node.name));
        match group.rule {
            GroupRule::Apart => here.saturating_mul(GROUP),
            GroupRule::Together if here == 0 && !group.members.is_empty() => GROUP,
            GroupRule::Together => 0,
        }
    })
    .fold(0, u64::saturating_add)
}
