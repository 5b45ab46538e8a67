//! Replays the Raft log on the reference model. The result is what the checkers compare the clients'
//! observations with.

use std::collections::BTreeMap;

use chainfire_core::OpError;
use chainfire_member::simulation::{Command, CommandResponse};

use crate::audit::Entry;
use crate::model::Model;

/// The result of replaying the log on the model. Times are microseconds of true time.
pub(crate) struct Replay {
    pub(crate) model: Model,
    pub(crate) log: BTreeMap<u64, Entry>,
    /// The model's result for each command, by log index.
    pub(crate) results: BTreeMap<u64, Result<CommandResponse, OpError>>,
    /// When each revision was first applied on any member, indexed by revision.
    pub(crate) revision_times: Vec<u64>,
    /// The time and revision of each compaction.
    pub(crate) compactions: Vec<(u64, i64)>,
    pub(crate) lease_ends: Vec<LeaseEnd>,
    /// The id and time of each lease grant.
    pub(crate) lease_grants: Vec<(i64, u64)>,
}

/// The revocation or expiry of a lease.
#[derive(Clone, Copy)]
pub(crate) struct LeaseEnd {
    pub(crate) id: i64,
    pub(crate) at: u64,
    /// The term in which the lease expired, or `None` if it was revoked.
    pub(crate) expiry_term: Option<u64>,
}

/// Replays the log on the model, and checks that each result of the members equals the model's.
pub(crate) fn replay(log: BTreeMap<u64, Entry>) -> Result<Replay, String> {
    let mut replay = Replay {
        model: Model::new(),
        results: BTreeMap::new(),
        // The empty store is at revision 1 from the start. Slot 0 is unused.
        revision_times: vec![0, 0],
        compactions: Vec::new(),
        lease_ends: Vec::new(),
        lease_grants: Vec::new(),
        log: BTreeMap::new(),
    };
    let mut last = log.keys().next().map_or(0, |first| first - 1);
    for (index, entry) in &log {
        if *index != last + 1 {
            return Err(format!(
                "no member applied the entries between {last} and {index}"
            ));
        }
        last = *index;
        if let Some(bytes) = &entry.command {
            let command =
                Command::decode(bytes).ok_or_else(|| format!("entry {index} is of no known kind"))?;
            replay.step(*index, entry, &command)?;
        }
    }
    replay.log = log;
    Ok(replay)
}

impl Replay {
    /// Applies one command to the model, compares the result, and records when its effects happened.
    fn step(&mut self, index: u64, entry: &Entry, command: &Command) -> Result<(), String> {
        let leases_before: Vec<i64> = self.model.leases.keys().copied().collect();
        let is_stale = match command {
            Command::Expire(lease_set) | Command::Checkpoint(lease_set, _) => lease_set.term != entry.term,
            _ => false,
        };
        let expected = if is_stale {
            // A leader of another term made this decision by its own clock, so the entry must have no effect
            // and no result.
            Ok(CommandResponse::Done(0))
        } else {
            self.model.apply(index, command)
        };
        // An expiry can create several revisions, one for each lease that had keys.
        while self.revision_times.len() <= usize::try_from(self.model.revision()).unwrap_or(0) {
            self.revision_times.push(entry.applied_at);
        }
        if is_stale && !entry.result.is_empty() {
            return Err(format!(
                "entry {index}, {command:?}, of term {} had an effect",
                entry.term
            ));
        }
        if !is_stale {
            let actual = CommandResponse::decode(&entry.result);
            if actual != expected {
                return Err(format!(
                    "entry {index}, {command:?}, returned\n  {actual:?}\nbut the model returned\n  {expected:?}"
                ));
            }
        }
        match (command, &expected) {
            (Command::Compact(compact), Ok(_)) => self.compactions.push((entry.applied_at, compact.revision)),
            (Command::Grant(grant), Ok(_)) => self.lease_grants.push((grant.id, entry.applied_at)),
            _ => {}
        }
        let expiry_term = matches!(command, Command::Expire(..)).then_some(entry.term);
        for id in leases_before
            .into_iter()
            .filter(|id| !self.model.leases.contains_key(id))
        {
            self.lease_ends.push(LeaseEnd {
                id,
                at: entry.applied_at,
                expiry_term,
            });
        }
        self.results.insert(index, expected);
        Ok(())
    }

    pub(crate) fn expired_lease_count(&self) -> u64 {
        self.lease_ends
            .iter()
            .filter(|end| end.expiry_term.is_some())
            .count() as u64
    }

    /// Describes the log entries that concern a lease, for failure messages.
    pub(crate) fn lease_history(&self, id: i64) -> Vec<String> {
        let entries = self.log.iter().filter_map(|(index, entry)| {
            let description = match Command::decode(entry.command.as_ref()?)? {
                Command::Grant(grant) if grant.id == id => "granted".to_owned(),
                Command::Revoke(revoke) if revoke.id == id => "revoked".to_owned(),
                Command::Checkpoint(lease_set, remaining) if lease_set.ids.contains(&id) => {
                    format!("checkpointed {remaining:?} s for {lease_set:?}")
                }
                Command::Expire(lease_set) if lease_set.ids.contains(&id) => {
                    format!("expired with {lease_set:?}")
                }
                _ => return None,
            };
            let at = entry.applied_at;
            let term = entry.term;
            Some(format!("{description} at {at} us (entry {index} of term {term})"))
        });
        entries.collect()
    }

    /// Returns the highest compaction revision that any member had applied by `time`, or -1 if there was
    /// none.
    pub(crate) fn compacted_at(&self, time: u64) -> i64 {
        let before = self.compactions.iter().filter(|(at, _)| *at <= time);
        before.map(|(_, revision)| *revision).max().unwrap_or(-1)
    }
}
