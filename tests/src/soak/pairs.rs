//! Enumerates the ordered pairs of actions, and brings a VM into the state that each pair needs.

use std::collections::{BTreeSet, VecDeque};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::action::Action;
use super::model::{Model, Power, Storage};
use super::project::Project;
use super::script::{Item, Pair, Step};

/// Maximum number of pairs that share one VM. A larger batch would save little time and would lengthen the
/// script of a failure.
const MAX_PAIRS_PER_BATCH: usize = 24;
/// A small selection is split into about this many batches, so that they run in parallel.
const TARGET_BATCHES: usize = 8;
/// Serial number for requests that are only simulated on the model. It is higher than that of any real name.
const SIMULATED_SERIAL: u32 = 1 << 30;
/// Makes a request use the newest snapshot, backup or volume.
const NEWEST: u32 = 0;

/// Which pairs to run.
#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Only pairs that start with one of these actions
    #[arg(long, value_delimiter = ',')]
    first: Vec<Action>,
    /// Only pairs that end with one of these actions
    #[arg(long, value_delimiter = ',', hide_possible_values = true)]
    second: Vec<Action>,
    /// Pair all actions, not only the main ones
    #[arg(long)]
    all_actions: bool,
    /// Only on VMs in these states
    #[arg(long, value_delimiter = ',', default_value = "running,paused,stopped")]
    state: Vec<Power>,
    /// Only overlapping pairs, or only the others
    #[arg(long)]
    overlap: Option<bool>,
    /// Where the disks are
    #[arg(long, default_value = "mixed")]
    pub(super) storage: Storage,
    /// Only the Kth of N equal shares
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
    /// Returns the selected pairs of this shard, in batches. Apart from the filters, a pair is omitted only
    /// if its first action has no effect in its power state, or if it has nothing to cancel.
    pub(super) fn batches(&self) -> Vec<Vec<Pair>> {
        let default = if self.all_actions {
            Action::value_variants()
        } else {
            Action::MAIN
        };
        let [firsts, seconds] =
            [&self.first, &self.second].map(|selected| if selected.is_empty() { default } else { selected });
        let initial_model = Model::for_planning(self.storage);
        let mut pairs = vec![];
        for &first in firsts {
            for &power in &self.state {
                // Whether a pair is possible depends only on its first action, so try that one with itself.
                let repeated = Pair {
                    power,
                    first,
                    second: first,
                    overlaps: false,
                };
                if plan_preparation(&initial_model, repeated).is_none() {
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
        pairs.retain(|pair| pair.overlaps || pair.second != Action::Cancel);
        pairs.retain(|pair| self.overlap.is_none_or(|overlaps| overlaps == pair.overlaps));

        let batch_size = pairs.len().div_ceil(TARGET_BATCHES).clamp(1, MAX_PAIRS_PER_BATCH);
        pairs
            .chunks(batch_size)
            .skip(self.shard.index - 1)
            .step_by(self.shard.count)
            .map(<[Pair]>::to_vec)
            .collect()
    }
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

/// Searches the model breadth-first for the shortest sequence of actions after which the pair's first action
/// must succeed. Prefers a state in which the second action must succeed too and a volume is attached.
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
    // Each entry holds a state, the actions that lead to it, and the next serial number. The pair itself uses
    // the first two serial numbers.
    let mut queue = VecDeque::from([(model.clone(), vec![], SIMULATED_SERIAL + 2)]);
    let mut visited = BTreeSet::new();
    let mut best = None;
    while let Some((model, path, serial)) = queue.pop_front() {
        let vm = &model.vm;
        let volume = vm.volumes.last();
        if !visited.insert(SearchState::of(&model)) {
            continue;
        }
        if vm.power == pair.power
            && let Some(next) = model.after(pair.first, NEWEST, SIMULATED_SERIAL)
        {
            let allows_second = next.after(pair.second, NEWEST, SIMULATED_SERIAL + 1).is_some();
            // Scores compare lexicographically, so the first criterion matters most.
            let score = [
                allows_second,
                !vm.is_deleted,
                !vm.is_rescue,
                volume.is_some_and(|volume| volume.is_attached),
            ];
            if score == [true; 4] {
                return Some(path);
            }
            if best.as_ref().is_none_or(|(best, _)| score > *best) {
                best = Some((score, path.clone()));
            }
        }
        for &action in &candidate_actions {
            if action == CreateVolume && volume.is_some() {
                continue;
            }
            if let Some(next) = model.after(action, NEWEST, serial) {
                let mut next_path = path.clone();
                next_path.push(action);
                queue.push_back((next, next_path, serial + 1));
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
        // A rollback or an overwrite is observable only if the disks have changed since they were saved.
        let vm = &self.model.vm;
        let is_unchanged = |action| match action {
            Action::Rollback => vm.snapshots.last().is_some_and(|saved| saved.root == vm.root),
            Action::Overwrite => vm.backups.last().is_some_and(|saved| saved.root == vm.root),
            _ => false,
        };
        if vm.power != Power::Running && (is_unchanged(first) || is_unchanged(second)) {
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
        // Delete from the middle of the chain.
        while self.model.vm.snapshots.len() > MAX_SNAPSHOTS {
            self.run(&Step::Group(vec![Item::Request(
                Action::DeleteSnapshot,
                THIRD_NEWEST,
            )]))?;
        }
        Ok(())
    }

    fn prepare(&mut self, pair: Pair) -> Result<()> {
        for action in
            plan_preparation(&self.model, pair).context("the first action is not possible in that state")?
        {
            self.write_if_running()?;
            self.run(&action.into())?;
        }
        self.write_if_running()
    }

    fn write_if_running(&mut self) -> Result<()> {
        if self.model.vm.power != Power::Running {
            return Ok(());
        }
        let seed = self.next_serial();
        self.run(&Step::Write(seed))
    }

    pub(super) fn run_if_allowed(&mut self, actions: &[Action]) -> Result<()> {
        for &action in actions {
            if self.model.after(action, NEWEST, SIMULATED_SERIAL).is_some() {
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
        for &first in Action::value_variants()
            .iter()
            .filter(|action| **action != Action::Cancel)
        {
            let pair = |&power| Pair {
                power,
                first,
                second: first,
                overlaps: false,
            };
            assert!(
                Power::value_variants()
                    .iter()
                    .any(|power| plan_preparation(&initial_model, pair(power)).is_some()),
                "{first:?}"
            );
        }
    }
}
