//! Model test of [`Tree::next_step`]. Applies random snapshots, rollbacks, clones and deletions to in-memory
//! disks, and compares the results with full copies.
//!
//! A disk is a tree of files (*layers*). The guest writes the *active* layer, and a snapshot freezes that
//! layer. A clone shares the frozen layers of its source through hard links.

use std::cell::RefCell;
use std::rc::Rc;

use super::*;

const BLOCKS: usize = 8;
const MAX_SNAPSHOTS: usize = 32;
const MAX_DISKS: usize = 5;
const ROUNDS: std::ops::Range<u64> = 1..250;
const SEEDS: std::ops::Range<u64> = 0..16;

/// How `Disk::apply` ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Completed,
    /// A crash after the data is copied, but before the old layer is dropped.
    Interrupted,
}

type Contents = [u64; BLOCKS];

/// An inode. `Rc` counts its hard links.
#[derive(Default)]
struct LayerFile {
    parent: Option<LayerName>,
    /// The blocks that were written to this layer, by index. All others are read from the parent.
    blocks: BTreeMap<usize, u64>,
}

#[derive(Clone)]
struct Snapshot {
    layer: LayerName,
    expected: Contents,
}

#[derive(Default)]
struct Disk {
    active: LayerFile,
    layers: BTreeMap<LayerName, Rc<RefCell<LayerFile>>>,
    snapshots: Vec<Snapshot>,
    /// The contents that the guest must read.
    expected: Contents,
}

impl Disk {
    /// Returns the disk's contents as seen through `file` and its parents.
    fn read(&self, file: &LayerFile) -> Contents {
        let parent = file.parent.as_ref();
        let mut contents = parent.map_or([0; BLOCKS], |name| self.read(&self.layers[name].borrow()));
        for (block, value) in &file.blocks {
            contents[*block] = *value;
        }
        contents
    }

    fn tree(&self) -> Tree {
        let frozen = self.layers.iter().map(|(name, file)| {
            let layer = FrozenLayer {
                parent: file.borrow().parent.clone(),
                pinned: self.snapshots.iter().any(|snapshot| snapshot.layer == *name),
                shared: Rc::strong_count(file) > 1,
            };
            (name.clone(), layer)
        });
        Tree {
            frozen: frozen.collect(),
            active_parent: self.active.parent.clone(),
        }
    }

    /// Freezes the active layer under a name made from `number`, and puts an empty active layer on top.
    fn freeze(&mut self, number: u64) -> LayerName {
        let name = LayerName::new(number.into());
        let frozen = std::mem::take(&mut self.active);
        self.layers.insert(name.clone(), Rc::new(RefCell::new(frozen)));
        self.active.parent = Some(name.clone());
        name
    }

    /// Returns a new disk that has hard links to `layer` and its parents.
    fn linked_clone(&self, layer: &LayerName, expected: Contents) -> Self {
        let chain = std::iter::successors(Some(layer.clone()), |name| {
            self.layers[name].borrow().parent.clone()
        });
        let mut clone = Self {
            layers: chain
                .map(|name| (name.clone(), self.layers[&name].clone()))
                .collect(),
            expected,
            ..Self::default()
        };
        clone.active.parent = Some(layer.clone());
        clone
    }

    fn apply(&mut self, step: Step, ending: Ending) {
        match step {
            Step::Remove(name) => drop(self.layers.remove(&name)),
            Step::Commit { parent, child } => {
                let blocks = self.layers[&child].borrow().blocks.clone();
                self.layers[&parent].borrow_mut().blocks.extend(blocks);
                if ending == Ending::Completed {
                    let merged = self.layers.remove(&parent).unwrap();
                    self.layers.insert(child, merged);
                }
            }
            Step::MergeActive(parent) => {
                self.layers[&parent]
                    .borrow_mut()
                    .blocks
                    .extend(&self.active.blocks);
                if ending == Ending::Completed {
                    let merged = self.layers.remove(&parent).unwrap();
                    self.active = RefCell::take(&merged);
                }
            }
            Step::Flatten => {
                let contents = self.read(&self.active);
                self.active.blocks = contents.into_iter().enumerate().collect();
                if ending == Ending::Completed {
                    self.active.parent = None;
                }
            }
        }
    }

    fn assert_contents(&self, seed: u64) {
        assert_eq!(self.read(&self.active), self.expected, "seed {seed}");
        for Snapshot { layer, expected } in &self.snapshots {
            assert_eq!(self.read(&self.layers[layer].borrow()), *expected, "seed {seed}");
        }
    }

    /// Applies steps until none is left, and returns the number of flatten steps.
    fn collect_garbage(&mut self) -> usize {
        let mut flatten_count = 0;
        // A generous bound, which only catches an endless sequence of steps.
        let max_steps = 2 * self.layers.len();
        for _ in 0..=max_steps {
            let Some(step) = self.tree().next_step() else {
                assert!(self.tree().chain().len() <= FLATTEN_DEPTH);
                return flatten_count;
            };
            if step == Step::Flatten {
                flatten_count += 1;
            }
            self.apply(step, Ending::Completed);
        }
        panic!("the steps do not terminate");
    }
}

/// An xorshift generator.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Self {
        // Spread the bits of a small seed. The state must not be zero.
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 33).unwrap() % bound
    }
}

#[derive(Clone, Copy)]
enum Operation {
    TakeSnapshot,
    RollBack,
    DeleteSnapshot,
    CloneSnapshot,
    CloneCurrent,
    Nothing,
}

/// The operations to draw from. Repeating an entry makes it more likely.
const OPERATIONS: [Operation; 9] = [
    Operation::TakeSnapshot,
    Operation::TakeSnapshot,
    Operation::TakeSnapshot,
    Operation::RollBack,
    Operation::DeleteSnapshot,
    Operation::DeleteSnapshot,
    Operation::CloneSnapshot,
    Operation::CloneCurrent,
    Operation::Nothing,
];

/// The state of one random history.
struct History {
    random: Random,
    disks: Vec<Disk>,
    /// Whether the first disk is a template: it gets all operations, and is never rolled back or deleted. Its
    /// clones share its layers, which then cannot be merged, so its chain grows until it must be flattened.
    has_template: bool,
    flatten_count: usize,
}

impl History {
    fn pick_disk(&mut self) -> usize {
        if self.has_template {
            0
        } else {
            self.random.below(self.disks.len())
        }
    }

    fn write_random_block(&mut self, disk_index: usize, value: u64) {
        let disk = &mut self.disks[disk_index];
        let block = self.random.below(BLOCKS);
        disk.active.blocks.insert(block, value);
        disk.expected[block] = value;
    }

    /// A layer that the operation freezes is named after `round`.
    fn apply_random_operation(&mut self, disk_index: usize, round: u64) {
        let disk = &mut self.disks[disk_index];
        let snapshot_index = if disk.snapshots.is_empty() {
            None
        } else {
            Some(self.random.below(disk.snapshots.len()))
        };
        let operation = OPERATIONS[self.random.below(OPERATIONS.len())];
        match (operation, snapshot_index) {
            (Operation::TakeSnapshot, _) if disk.snapshots.len() < MAX_SNAPSHOTS => {
                let layer = disk.freeze(round);
                let expected = disk.expected;
                disk.snapshots.push(Snapshot { layer, expected });
            }
            (Operation::RollBack, Some(index)) if !self.has_template => {
                let snapshot = disk.snapshots[index].clone();
                disk.active = LayerFile {
                    parent: Some(snapshot.layer),
                    ..LayerFile::default()
                };
                disk.expected = snapshot.expected;
            }
            (Operation::DeleteSnapshot, Some(index)) => {
                disk.snapshots.remove(index);
            }
            (Operation::CloneSnapshot, Some(index)) => {
                let snapshot = &disk.snapshots[index];
                let clone = disk.linked_clone(&snapshot.layer, snapshot.expected);
                self.disks.push(clone);
            }
            (Operation::CloneCurrent, _) => {
                let layer = disk.freeze(round);
                let clone = disk.linked_clone(&layer, disk.expected);
                self.disks.push(clone);
            }
            // `Nothing`, or an operation that this disk does not allow now.
            _ => {}
        }
    }

    fn delete_excess_disk(&mut self) {
        if self.disks.len() > MAX_DISKS {
            let first_deletable = usize::from(self.has_template);
            let victim = first_deletable + self.random.below(MAX_DISKS - 1);
            self.disks.remove(victim);
        }
    }

    /// Collects garbage or, in one case of three, crashes during the first step.
    fn collect_garbage_or_crash(&mut self, disk_index: usize) {
        let disk = &mut self.disks[disk_index];
        let crashes = self.random.below(3) == 0;
        if crashes && let Some(step) = disk.tree().next_step() {
            disk.apply(step, Ending::Interrupted);
        } else {
            self.flatten_count += disk.collect_garbage();
        }
    }
}

/// Runs one random history, and returns how often a disk was flattened.
fn run_random_history(seed: u64) -> usize {
    let mut history = History {
        random: Random::new(seed),
        disks: vec![Disk::default()],
        has_template: seed.is_multiple_of(4),
        flatten_count: 0,
    };
    for round in ROUNDS {
        let disk_index = history.pick_disk();
        // Each round writes a different value, so that a lost write is noticed.
        history.write_random_block(disk_index, round);
        history.apply_random_operation(disk_index, round);
        history.delete_excess_disk();

        // The deletion may have left the index out of range.
        let last_index = history.disks.len() - 1;
        history.collect_garbage_or_crash(disk_index.min(last_index));
        for disk in &history.disks {
            disk.assert_contents(seed);
        }
    }

    // Without snapshots and clones, a single file remains.
    history.disks.truncate(1);
    let disk = &mut history.disks[0];
    disk.snapshots.clear();
    disk.collect_garbage();
    disk.assert_contents(seed);
    assert!(disk.layers.is_empty(), "seed {seed}");
    history.flatten_count
}

#[test]
fn every_snapshot_and_clone_keeps_its_contents_and_nothing_leaks() {
    let flatten_count: usize = SEEDS.map(run_random_history).sum();
    assert!(flatten_count > 0, "no run reached the depth limit");
}
