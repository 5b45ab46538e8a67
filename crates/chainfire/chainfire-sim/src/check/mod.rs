//! Checks the history that clients observed against a replay of the Raft log on the reference model.

mod kv;
mod lease;
mod registers;
mod watch;

use std::collections::BTreeMap;

use chainfire_core::OpError;
use chainfire_member::simulation::{Answer, Command};
use testkit::sim::{Mode, World};

use crate::Chainfire;
use crate::audit::Entry;
use crate::model::Model;

/// The result of replaying the log on the model. Times are microseconds of true time.
pub(crate) struct Replay {
    pub(crate) model: Model,
    pub(crate) log: BTreeMap<u64, Entry>,
    /// The model's result for each command, by log index.
    pub(crate) answers: BTreeMap<u64, Result<Answer, OpError>>,
    /// When each revision was first applied on any member, indexed by revision.
    pub(crate) made_at: Vec<u64>,
    /// The time and revision of each compaction.
    pub(crate) compactions: Vec<(u64, i64)>,
    /// For each lease that ended: its id, the time, and the term of its expiry (`None` if it was revoked).
    pub(crate) ended: Vec<(i64, u64, Option<u64>)>,
    /// The id and time of each lease grant.
    pub(crate) granted: Vec<(i64, u64)>,
}

/// Replays the log on the model, and checks that each result of the members equals the model's.
fn replay(log: BTreeMap<u64, Entry>) -> Result<Replay, String> {
    let mut replay = Replay {
        model: Model::new(),
        answers: BTreeMap::new(),
        made_at: vec![0, 0],
        compactions: Vec::new(),
        ended: Vec::new(),
        granted: Vec::new(),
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
    fn step(&mut self, index: u64, entry: &Entry, command: &Command) -> Result<(), String> {
        let leases: Vec<i64> = self.model.leases.keys().copied().collect();
        let void = match command {
            Command::Expire(lease_set) | Command::Checkpoint(lease_set, _) => lease_set.term != entry.term,
            _ => false,
        };
        let expected = if void {
            // A leader of another term made this decision by its own clock, so the entry must have no effect
            // and no result.
            Ok(Answer::Done(0))
        } else {
            self.model.apply(index, command)
        };
        while self.made_at.len() <= usize::try_from(self.model.revision()).unwrap_or(0) {
            self.made_at.push(entry.at);
        }
        if void && !entry.answer.is_empty() {
            return Err(format!(
                "entry {index}, {command:?}, of term {} had an effect",
                entry.term
            ));
        }
        if !void {
            let got = Answer::decode(&entry.answer);
            if got != expected {
                return Err(format!(
                    "entry {index}, {command:?}, returned\n  {got:?}\nbut the model returned\n  {expected:?}"
                ));
            }
        }
        match (command, &expected) {
            (Command::Compact(compact), Ok(_)) => self.compactions.push((entry.at, compact.revision)),
            (Command::Grant(grant), Ok(_)) => self.granted.push((grant.id, entry.at)),
            _ => {}
        }
        let by = matches!(command, Command::Expire(..)).then_some(entry.term);
        for id in leases
            .into_iter()
            .filter(|id| !self.model.leases.contains_key(id))
        {
            self.ended.push((id, entry.at, by));
        }
        self.answers.insert(index, expected);
        Ok(())
    }

    /// Describes the log entries that concern a lease, for failure messages.
    pub(crate) fn story(&self, id: i64) -> Vec<String> {
        let entries = self.log.iter().filter_map(|(index, entry)| {
            let what = match Command::decode(entry.command.as_ref()?)? {
                Command::Grant(grant) if grant.id == id => "granted".to_owned(),
                Command::Revoke(revoke) if revoke.id == id => "revoked".to_owned(),
                Command::Checkpoint(of, left) if of.ids.contains(&id) => {
                    format!("checkpointed {left:?} s for {of:?}")
                }
                Command::Expire(of) if of.ids.contains(&id) => {
                    format!("expired with {of:?}")
                }
                _ => return None,
            };
            let at = entry.at;
            let term = entry.term;
            Some(format!("{what} at {at} us (entry {index} of term {term})"))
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

/// Runs every checker on a finished simulation.
pub(crate) fn all(world: &mut World<'_, Chainfire>) -> Result<(), String> {
    let log = world.service.notes.log.lock().clone();
    let replay = replay(log)?;
    let expired = replay.ended.iter().filter(|(_, _, by)| by.is_some()).count();
    world.faults.note("LeaseExpired", expired as u64);
    kv::check(&world.service.clients, &replay)?;
    registers::check(&world.service.clients.records)?;
    watch::check(world, &replay)?;
    lease::never_early(world, &replay)?;
    if world.options().mode == Mode::Safety {
        lease::gone_in_time(world, &replay)?;
    }
    Ok(())
}
