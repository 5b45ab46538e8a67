//! How the members of a group are stored.
//!
//! A group record holds at most 1000 members. Further members are stored in shards: nested groups that Aegis
//! hides from users. Every service, even of an older release, treats a shard as an ordinary group, so role
//! bindings and deny policies apply to all members.
//!
//! The `World` is the in-memory form of all users, groups and permissions.
//!
//! A member never moves between records. If a change to several shards is interrupted, some of the intended
//! additions and removals have been applied, and no other member is affected.

use std::collections::{BTreeSet, HashSet};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::{Change, Group, Subject, World};
use iam_client::Snapshot;
use uuid::Uuid;

use crate::crypto::digest;
use crate::errors::{graph_error, invalid};
use crate::store::Commit;

/// Maximum number of direct members of a group.
pub(crate) const MAX_MEMBERS: usize = 100_000;
const MEMBERS_PER_RECORD: usize = 1000;

// A shard's 128-bit ID consists of the prefix (32 bits), a hash of its group's ID, and the shard's number.
const GROUP_HASH_BITS: u32 = 88;
const SHARD_NUMBER_BITS: u32 = 8;
const PREFIX_SHIFT: u32 = GROUP_HASH_BITS + SHARD_NUMBER_BITS;
/// The ID of an ordinary group never has this prefix. It begins with the group's creation time, or with a
/// zero byte if the group was imported.
const SHARD_ID_PREFIX: u128 = 0xffff_ffff;

pub(crate) fn is_shard(id: PrincipalId) -> bool {
    id.as_uuid().as_u128() >> PREFIX_SHIFT == SHARD_ID_PREFIX
}

/// Returns all possible shard IDs of a group.
fn shard_ids(group: PrincipalId) -> impl Iterator<Item = PrincipalId> {
    let group_hash = digest(&group) >> (u128::BITS - GROUP_HASH_BITS);
    let base = (SHARD_ID_PREFIX << PREFIX_SHIFT) | (group_hash << SHARD_NUMBER_BITS);
    // Numbering starts at 1, because the group's own record holds the first members.
    (1..MAX_MEMBERS / MEMBERS_PER_RECORD)
        .map(move |n| PrincipalId::from_uuid(Uuid::from_u128(base | n as u128)))
}

/// Returns the members in one record. For a group, they include its shards and not the shards' members.
fn stored_members(world: &World, id: PrincipalId) -> &[Subject] {
    world.group(id).map_or(&[], |group| &group.members)
}

/// Returns the IDs of all groups, without shards.
pub(crate) fn group_ids(world: &World) -> impl Iterator<Item = PrincipalId> {
    world.groups().map(|(id, _)| id).filter(|id| !is_shard(*id))
}

/// The direct members of a group, with each shard replaced by its members.
pub(crate) fn members(world: &World, id: PrincipalId) -> impl Iterator<Item = &Subject> {
    stored_members(world, id).iter().flat_map(|member| match member {
        Subject::Group(shard) if is_shard(*shard) => stored_members(world, *shard),
        member => std::slice::from_ref(member),
    })
}

/// The groups that a subject is a direct member of.
pub(crate) fn direct_groups(world: &World, subject: &Subject) -> BTreeSet<PrincipalId> {
    // A shard is a member of exactly one group: the one that it belongs to.
    let shard_to_group = |id| {
        if is_shard(id) {
            world.direct_groups(&Subject::Group(id)).next()
        } else {
            Some(id)
        }
    };
    world.direct_groups(subject).filter_map(shard_to_group).collect()
}

/// The groups that a subject is in, directly or through others.
pub(crate) fn all_groups(world: &World, subject: &Subject) -> Vec<PrincipalId> {
    let subjects = world.subjects_of(subject).unwrap_or_default();
    // The first entry is the subject itself.
    subjects
        .iter()
        .skip(1)
        .filter_map(Subject::id)
        .filter(|id| !is_shard(*id))
        .collect()
}

/// Returns whether the subject stays within the limit on group memberships if it joins `group`. The subject
/// may be placed in a shard, which counts as one more membership.
pub(crate) fn can_join_group(world: &World, subject: &Subject, group: PrincipalId) -> bool {
    // Each list has the subject or group itself, followed by all the groups that it is in.
    let current = world.subjects_of(subject).unwrap_or_default();
    let gained = world.subjects_of(&Subject::Group(group)).unwrap_or_default();
    let after_joining: BTreeSet<&Subject> = current.iter().chain(&gained).collect();
    // The set has one entry too many, the subject itself. That entry stands in for the possible shard.
    after_joining.len() <= iam_authz::MAX_GROUPS_PER_PRINCIPAL
}

/// Returns the new members of one record: those of its `old` members that are still `desired`, and as many
/// members as fit from `unplaced`, which is advanced past them.
fn refill_record<'a>(
    old: &[Subject],
    desired: &HashSet<&Subject>,
    unplaced: &mut impl Iterator<Item = &'a Subject>,
) -> Vec<Subject> {
    let mut record_members: Vec<_> = old
        .iter()
        .filter(|member| desired.contains(*member))
        .cloned()
        .collect();
    let free_slots = MEMBERS_PER_RECORD.saturating_sub(record_members.len());
    record_members.extend(unplaced.by_ref().take(free_slots).cloned());
    record_members
}

impl Commit {
    /// Adds the writes that turn the stored group `id` into `group`. Unchanged records are not written.
    ///
    /// `group.members` lists all members, without shards and without duplicates.
    pub(crate) fn put_members(
        mut self,
        world: &World,
        id: PrincipalId,
        group: &Group,
    ) -> Result<Self, ApiError> {
        if group.members.len() > MAX_MEMBERS {
            return Err(invalid(format!(
                "a group has at most {MAX_MEMBERS} members; nest groups"
            )));
        }

        let desired: HashSet<_> = group.members.iter().collect();
        let present: HashSet<_> = members(world, id).collect();
        let mut unplaced = group.members.iter().filter(|member| !present.contains(member));

        // The group's own record is filled first.
        let mut group_record = Group {
            name: group.name.clone(),
            members: refill_record(stored_members(world, id), &desired, &mut unplaced),
        };
        // `next_world` follows the change as it is planned, so that the shards can be validated against it.
        let mut next_world = world.clone();
        let mut shards = Vec::new();

        // Distribute the other members over the shards, and list the used shards in the group's own record.
        for shard in shard_ids(id) {
            let is_linked = world
                .direct_groups(&Subject::Group(shard))
                .any(|owner| owner == id);
            let is_orphaned = !is_linked && world.group(shard).is_some();
            if is_orphaned {
                // An interrupted change wrote this shard, but did not list it in the group's record. The
                // shard's members are not members of the group, so treat the shard as empty.
                next_world.remove_group(shard);
            }

            let members = refill_record(stored_members(&next_world, shard), &desired, &mut unplaced);
            if members.is_empty() {
                self = self.delete_shard(world, shard);
            } else {
                group_record.members.push(Subject::Group(shard));
                shards.push((shard, members));
            }
        }
        if shards.is_empty() {
            // All members fit into the group's record, which then has them in the caller's order.
            group_record.members.clone_from(&group.members);
        }

        if world.group(id) != Some(&group_record) {
            next_world.check_group(id, &group_record).map_err(graph_error)?;
            next_world.put_group(id, group_record.clone());
            self = self.change(world, &Change::PutGroup(id, group_record));
        }
        self.stage_shards(world, &next_world, group, shards)
    }

    /// Validates and writes the shards whose members change, each in a transaction of its own (a stage).
    /// `next_world` is `world` with the group's new record and without its orphaned shards.
    fn stage_shards(
        mut self,
        world: &World,
        next_world: &World,
        group: &Group,
        shards: Vec<(PrincipalId, Vec<Subject>)>,
    ) -> Result<Self, ApiError> {
        for (shard, members) in shards {
            let keeps_members = stored_members(next_world, shard) == members;
            if keeps_members {
                continue;
            }

            // Validate under the group's name, so that errors do not mention the shard.
            let mut record = Group {
                name: group.name.clone(),
                members,
            };
            next_world.check_group(shard, &record).map_err(graph_error)?;
            record.name = format!("shard-{shard}")
                .parse::<hearth_types::Name>()
                .map_err(|error| ApiError::internal("naming a shard", error))?;
            // An orphaned shard is missing from `next_world`, but may be stored with just these members.
            if world.group(shard) != Some(&record) {
                self.staged
                    .push(Self::default().change(world, &Change::PutGroup(shard, record)));
            }
        }
        Ok(self)
    }

    /// Deletes the shard if it exists, in a transaction of its own.
    fn delete_shard(mut self, world: &World, shard: PrincipalId) -> Self {
        if world.group(shard).is_some() {
            self.staged
                .push(Self::default().change(world, &Change::RemoveGroup(shard)));
        }
        self
    }

    /// Deletes all shards of a group.
    pub(crate) fn delete_shards(self, world: &World, id: PrincipalId) -> Self {
        shard_ids(id).fold(self, |commit, shard| commit.delete_shard(world, shard))
    }
}

/// The groups that a user is in, directly or through others.
pub(crate) fn groups_of(snapshot: &Snapshot, user: PrincipalId) -> Vec<PrincipalId> {
    all_groups(snapshot.world(), &Subject::User(user))
}
