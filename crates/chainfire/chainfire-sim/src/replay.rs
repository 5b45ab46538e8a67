//! Replays the Raft log on the reference model. The result is what the checkers compare the clients'
//! observations with.

use std::collections::BTreeMap;

use chainfire_core::OpError;
use chainfire_member::simulation::{Command, CommandResponse};

use crate::audit::Entry;
use crate::model::Model;

/// The result of replaying the log on the model. Times are microseconds on the simulator's clock.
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
    // The log must have no gaps.
    let mut previous_index = log.keys().next().map_or(0, |first| first - 1);
    for (index, entry) in &log {
        if *index != previous_index + 1 {
            return Err(format!(
                "no member applied the entries between {previous_index} and {index}"
            ));
        }
        previous_index = *index;
        if let Some(bytes) = &entry.command {
            let command =
                Command::decode(bytes).ok_or_else(|| format!("entry {index} is of no known kind"))?;
            replay.step(*index, entry, &command)?;
        }
    }
    replay.log = log;
    Ok(replay)
}

/// Whether `command` is a lease expiry or checkpoint that a leader decided in another term than the one in
/// which it entered the log. That decision came from an old leader's clock, and is no longer valid.
fn is_stale(command: &Command, entry_term: u64) -> bool {
    match command {
        Command::Expire(lease_set) | Command::Checkpoint(lease_set, _) => lease_set.term != entry_term,
        _ => false,
    }
}

impl Replay {
    /// Applies one command to the model, compares the result, and records when its effects happened.
    fn step(&mut self, index: u64, entry: &Entry, command: &Command) -> Result<(), String> {
        let leases_before: Vec<i64> = self.model.leases.keys().copied().collect();
        let expected = if is_stale(command, entry.term) {
            // The members must ignore the entry, which they report with an empty result.
            if !entry.result.is_empty() {
                return Err(format!(
                    "entry {index}, {command:?}, of term {} had an effect",
                    entry.term
                ));
            }
            // No client waits for this entry, so its recorded result is only a placeholder.
            Ok(CommandResponse::Done(0))
        } else {
            let expected = self.model.apply(index, command);
            let actual = CommandResponse::decode(&entry.result);
            if actual != expected {
                return Err(format!(
                    "entry {index}, {command:?}, returned\n  {actual:?}\nbut the model returned\n  {expected:?}"
                ));
            }
            expected
        };

        // Record when the new revisions appeared. An expiry can create several, one for each lease with keys.
        let newest_revision = usize::try_from(self.model.revision()).unwrap_or(0);
        while self.revision_times.len() <= newest_revision {
            self.revision_times.push(entry.applied_at);
        }
        match (command, &expected) {
            (Command::Compact(compact), Ok(_)) => self.compactions.push((entry.applied_at, compact.revision)),
            (Command::Grant(grant), Ok(_)) => self.lease_grants.push((grant.id, entry.applied_at)),
            _ => {}
        }

        // Any lease that has disappeared was either revoked or expired by this command.
        let expiry_term = match command {
            Command::Expire(..) => Some(entry.term),
            _ => None,
        };
        for id in leases_before {
            if self.model.leases.contains_key(&id) {
                continue;
            }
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
        let mut history = Vec::new();
        for (index, entry) in &self.log {
            let Some(bytes) = &entry.command else { continue };
            let Some(command) = Command::decode(bytes) else {
                continue;
            };
            let description = match command {
                Command::Grant(grant) if grant.id == id => "granted".to_owned(),
                Command::Revoke(revoke) if revoke.id == id => "revoked".to_owned(),
                Command::Checkpoint(lease_set, remaining) if lease_set.ids.contains(&id) => {
                    format!("checkpointed {remaining:?} s for {lease_set:?}")
                }
                Command::Expire(lease_set) if lease_set.ids.contains(&id) => {
                    format!("expired with {lease_set:?}")
                }
                _ => continue,
            };
            let at = entry.applied_at;
            let term = entry.term;
            history.push(format!("{description} at {at} us (entry {index} of term {term})"));
        }
        history
    }

    /// Returns the highest compaction revision that any member had applied by `time`, or -1 if there was
    /// none.
    pub(crate) fn compact_revision_at(&self, time: u64) -> i64 {
        let before = self.compactions.iter().filter(|(at, _)| *at <= time);
        before.map(|(_, revision)| *revision).max().unwrap_or(-1)
    }
}
