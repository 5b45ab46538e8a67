//! Enumerates the ordered pairs of actions, and brings a VM into the state that each pair needs.
//!
//! A pair runs two actions on a VM that is in a given power state. The second action either follows the first
//! or overlaps it. The model predicts the effect of an action, so preparations are planned without a cluster.

use std::collections::{BTreeSet, VecDeque};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::action::Action;
use super::model::{Model, NEWEST, Power, Storage};
use super::project::Project;
use super::script::{Damage, Item, Pair, Step};

/// Maximum number of pairs that share one VM. A larger batch would save little time and would lengthen the
/// script of a failure.
const MAX_PAIRS_PER_BATCH: usize = 24;
/// A small selection is split into about this many batches, so that they run in parallel.
const TARGET_BATCHES: usize = 8;
/// Sequence number of requests that are only simulated on the model. New resources are named after this
/// number, so it is high enough never to clash with a real name.
const SIMULATED_SEQUENCE: u32 = 1 << 30;

/// Which pairs to run.
#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Run only pairs whose first action is one of these
    #[arg(long, value_delimiter = ',')]
    first: Vec<Action>,
    /// Run only pairs whose second action is one of these (same values as --first)
    #[arg(long, value_delimiter = ',', hide_possible_values = true)]
    second: Vec<Action>,
    /// Pair all actions, not only the main ones
    #[arg(long)]
    all_actions: bool,
    /// Power states of the VM in which to run each pair
    #[arg(long, value_delimiter = ',', default_value = "running,paused,stopped")]
    state: Vec<Power>,
    /// Run only pairs whose actions overlap (true) or run one after the other (false) (default: both)
    #[arg(long)]
    overlap: Option<bool>,
    /// Whether the VMs' disks are on local or shared storage
    #[arg(long, default_value = "mixed")]
    pub(super) storage: Storage,
    /// Split the pairs into N shards of similar size, and run only shard K (counted from 1)
    #[arg(long, value_name = "K/N", default_value = "1/1", value_parser = parse_shard)]
    shard: Shard,
}

#[derive(Clone, Copy, Debug)]
struct Shard {
    /// Counts from 1.
    index: usize,
    count: usize,
}

fn parse_shard(text: &str) -> Result<Shard> {
    let (index, count) = text.split_once('/').context("expected K/N")?;
    let index = index.parse()?;
    let count = count.parse()?;
    ensure!((1..=count).contains(&index), "K must be from 1 to N");
    Ok(Shard { index, count })
}

impl Selection {
    /// Returns this shard's share of the damage. A run of only some actions, or of only overlapping pairs, has none.
    pub(super) fn damage(&self) -> Vec<Damage> {
        if !self.first.is_empty() || !self.second.is_empty() || self.overlap == Some(true) {
            return vec![];
        }
        Damage::all()
            .skip(self.shard.index - 1)
            .step_by(self.shard.count)
            .collect()
    }

    /// Returns the selected pairs of this shard, in batches. Apart from the filters, a pair is omitted only
    /// if its first action is impossible in its power state, or if it would cancel an action that has ended.
    pub(super) fn batches(&self) -> Vec<Vec<Pair>> {
        let default_actions = if self.all_actions {
            Action::value_variants()
        } else {
            Action::MAIN
        };
        let firsts = if self.first.is_empty() {
            default_actions
        } else {
            self.first.as_slice()
        };
        let seconds = if self.second.is_empty() {
            default_actions
        } else {
            self.second.as_slice()
        };
        let initial_model = Model::for_planning(self.storage);
        let mut pairs = vec![];
        for &first in firsts {
            for &power in &self.state {
                if !is_possible(&initial_model, first, power) {
                    continue;
                }
                for &second in seconds {
                    for overlaps in [false, true] {
                        pairs.push(Pair {
                            power,
                            first,
                            second,
                            overlaps,
                        });
                    }
                }
            }
        }
        // `Cancel` needs a running operation, so it only makes sense in an overlapping pair.
        pairs.retain(|pair| pair.overlaps || pair.second != Action::Cancel);
        pairs.retain(|pair| self.overlap.is_none_or(|overlaps| overlaps == pair.overlaps));

        let batch_size = pairs.len().div_ceil(TARGET_BATCHES).clamp(1, MAX_PAIRS_PER_BATCH);
        // The shards take the batches in turn.
        pairs
            .chunks(batch_size)
            .skip(self.shard.index - 1)
            .step_by(self.shard.count)
            .map(<[Pair]>::to_vec)
            .collect()
    }
}

/// Whether the VM can be prepared so that `action` must succeed in the power state `power`.
fn is_possible(model: &Model, action: Action, power: Power) -> bool {
    // The second action only decides which preparation is preferred, so any action will do.
    let pair = Pair {
        power,
        first: action,
        second: action,
        overlaps: false,
    };
    plan_preparation(model, pair).is_some()
}

/// The properties of a VM that the search distinguishes. The counts are capped so that the search ends.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SearchState {
    power: Power,
    is_deleted: bool,
    is_rescue: bool,
    has_second_nic: bool,
    is_replicated: bool,
    has_deleted_volume: bool,
    /// This field and the next describe the newest volume, and are `None` if the VM has no volume.
    is_volume_attached: Option<bool>,
    is_volume_in_snapshot: Option<bool>,
    snapshots: usize,
    backups: usize,
}

impl SearchState {
    fn of(model: &Model) -> Self {
        let vm = &model.vm;
        let volume = vm.volumes.last();
        Self {
            power: vm.power,
            is_deleted: vm.is_deleted,
            is_rescue: vm.is_rescue,
            has_second_nic: vm.has_second_nic,
            is_replicated: vm.is_replicated,
            has_deleted_volume: vm.deleted_volume.is_some(),
            is_volume_attached: volume.map(|volume| volume.is_attached),
            is_volume_in_snapshot: volume.map(|volume| vm.is_in_snapshot(volume)),
            snapshots: vm.snapshots.len().min(6),
            backups: vm.backups.len().min(2),
        }
    }
}

/// A state that the search has reached.
struct SearchNode {
    model: Model,
    /// The actions that lead to this state.
    path: Vec<Action>,
    next_sequence: u32,
}

/// How well a state suits a pair. Scores compare field by field, so the first field matters most.
#[derive(PartialEq, PartialOrd)]
struct Score {
    allows_second_action: bool,
    is_outside_trash: bool,
    is_in_normal_mode: bool,
    has_attached_volume: bool,
}

const PERFECT_SCORE: Score = Score {
    allows_second_action: true,
    is_outside_trash: true,
    is_in_normal_mode: true,
    has_attached_volume: true,
};

/// Scores the state for a pair. Returns `None` if the pair cannot start in this state.
fn score_state(model: &Model, pair: Pair) -> Option<Score> {
    let vm = &model.vm;
    if vm.power != pair.power {
        return None;
    }
    let after_first = model.after(pair.first, NEWEST, SIMULATED_SEQUENCE)?;
    let after_second = after_first.after(pair.second, NEWEST, SIMULATED_SEQUENCE + 1);
    Some(Score {
        allows_second_action: after_second.is_some(),
        is_outside_trash: !vm.is_deleted,
        is_in_normal_mode: !vm.is_rescue,
        has_attached_volume: vm.volumes.last().is_some_and(|volume| volume.is_attached),
    })
}

/// Searches the model breadth-first for the shortest sequence of actions after which the pair's first action
/// must succeed. Prefers the state with the best [`Score`]. Returns `None` if there is no such sequence.
fn plan_preparation(model: &Model, pair: Pair) -> Option<Vec<Action>> {
    use Action::{Attach, CreateVolume, ForceStop, Pause, Resume, Start, Undelete, Unrescue};
    let common = [
        Undelete,
        Unrescue,
        CreateVolume,
        Attach,
        Resume,
        Start,
        Pause,
        ForceStop,
    ];
    let candidate_actions = [pair.first.prerequisites(), pair.second.prerequisites(), &common].concat();
    let mut queue = VecDeque::from([SearchNode {
        model: model.clone(),
        path: vec![],
        // The pair itself uses the first two sequence numbers.
        next_sequence: SIMULATED_SEQUENCE + 2,
    }]);
    let mut visited = BTreeSet::new();
    let mut best: Option<(Score, Vec<Action>)> = None;
    while let Some(node) = queue.pop_front() {
        if !visited.insert(SearchState::of(&node.model)) {
            continue;
        }
        if let Some(score) = score_state(&node.model, pair) {
            if score == PERFECT_SCORE {
                return Some(node.path);
            }
            if best.as_ref().is_none_or(|(best_score, _)| score > *best_score) {
                best = Some((score, node.path.clone()));
            }
        }
        for &action in &candidate_actions {
            // One volume is enough for every action.
            if action == CreateVolume && !node.model.vm.volumes.is_empty() {
                continue;
            }
            if let Some(next_model) = node.model.after(action, NEWEST, node.next_sequence) {
                let mut path = node.path.clone();
                path.push(action);
                queue.push_back(SearchNode {
                    model: next_model,
                    path,
                    next_sequence: node.next_sequence + 1,
                });
            }
        }
    }
    best.map(|(_, path)| path)
}

impl Project<'_> {
    /// Prepares the VM, runs both actions, checks what they left, and tidies up for the next pair.
    pub(super) fn run_pair(&mut self, pair: Pair) -> Result<()> {
        let Pair { first, second, .. } = pair;
        self.prepare(pair)?;

        // A rollback or an overwrite is observable only if the disks have changed since they were saved. A
        // guest that is not running cannot have written, so run it briefly, and then prepare the VM again.
        let vm = &self.model.vm;
        let would_change_nothing = |action| match action {
            Action::Rollback => vm.snapshots.last().is_some_and(|saved| saved.root == vm.root),
            Action::Overwrite => vm.backups.last().is_some_and(|saved| saved.root == vm.root),
            _ => false,
        };
        if vm.power != Power::Running && (would_change_nothing(first) || would_change_nothing(second)) {
            self.run_if_allowed(&[Action::Start, Action::Resume])?;
            self.write_if_running()?;
            self.prepare(pair)?;
        }

        if pair.overlaps {
            self.run(&Step::Group(vec![
                Item::Request(first, NEWEST),
                Item::Request(second, NEWEST),
            ]))?;
        } else {
            self.run(&first.into())?;
            self.write_if_running()?;
            self.run(&second.into())?;
        }
        self.read_back_saved_state(pair)?;
        self.tidy_up()
    }

    /// Verifies the contents of the trash, a paused guest's memory, snapshots and backups by using them.
    fn read_back_saved_state(&mut self, pair: Pair) -> Result<()> {
        self.run_if_allowed(&[Action::UndeleteVolume, Action::Undelete, Action::Resume])?;
        for (save_action, read_action) in [
            (Action::Snapshot, Action::CloneSnapshot),
            (Action::Backup, Action::Restore),
        ] {
            if pair.first == save_action || pair.second == save_action {
                self.run_if_allowed(&[read_action])?;
            }
        }
        Ok(())
    }

    fn tidy_up(&mut self) -> Result<()> {
        const MAX_SNAPSHOTS: usize = 3;
        const THIRD_NEWEST: u32 = 2;

        if !self.model.copies.is_empty() || !self.model.volume_copies.is_empty() {
            self.run(&Step::Prune)?;
        }
        // Delete snapshots from the middle of the chain, not from its ends.
        while self.model.vm.snapshots.len() > MAX_SNAPSHOTS {
            self.run(&Step::Group(vec![Item::Request(
                Action::DeleteSnapshot,
                THIRD_NEWEST,
            )]))?;
        }
        Ok(())
    }

    fn prepare(&mut self, pair: Pair) -> Result<()> {
        let plan = plan_preparation(&self.model, pair);
        let actions = plan.context("the first action is not possible in that state")?;
        for action in actions {
            self.write_if_running()?;
            self.run(&action.into())?;
        }
        self.write_if_running()
    }

    fn write_if_running(&mut self) -> Result<()> {
        if self.model.vm.power != Power::Running {
            return Ok(());
        }
        let seed = self.next_sequence();
        self.run(&Step::Write(seed))
    }

    /// Runs each action in turn, but skips those that are not sure to succeed in the current state.
    pub(super) fn run_if_allowed(&mut self, actions: &[Action]) -> Result<()> {
        for &action in actions {
            if self.model.after(action, NEWEST, SIMULATED_SEQUENCE).is_some() {
                self.run(&action.into())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_action_can_be_prepared() {
        let initial_model = Model::for_planning(Storage::Mixed);
        for &action in Action::value_variants() {
            // A cancellation is never sure to succeed, so it cannot start a pair.
            if action == Action::Cancel {
                continue;
            }
            let mut power_states = Power::value_variants().iter();
            assert!(
                power_states.any(|&power| is_possible(&initial_model, action, power)),
                "{action:?}"
            );
        }
    }
}
