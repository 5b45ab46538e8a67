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
struct File {
    parent: Option<LayerName>,
    /// The blocks that were written to this layer, by index. All others are read from the parent.
    blocks: BTreeMap<usize, u64>,
}

#[derive(Default)]
struct Disk {
    active: File,
    layers: BTreeMap<LayerName, Rc<RefCell<File>>>,
    /// Each snapshot's layer and expected contents.
    snapshots: Vec<(LayerName, Contents)>,
    /// The contents that the guest must read.
    expected: Contents,
}

impl Disk {
    /// Returns the disk's contents as seen through `file` and its parents.
    fn read(&self, file: &File) -> Contents {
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
                pinned: self.snapshots.iter().any(|(pinned, _)| pinned == name),
                shared: Rc::strong_count(file) > 1,
            };
            (name.clone(), layer)
        });
        Tree {
            frozen: frozen.collect(),
            head: self.active.parent.clone(),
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
                    self.active = self.layers.remove(&parent).unwrap().take();
                }
            }
            Step::Flatten => {
                self.active.blocks = self.read(&self.active).into_iter().enumerate().collect();
                if ending == Ending::Completed {
                    self.active.parent = None;
                }
            }
        }
    }

    fn assert_contents(&self, seed: u64) {
        assert_eq!(self.read(&self.active), self.expected, "seed {seed}");
        for (name, expected) in &self.snapshots {
            assert_eq!(self.read(&self.layers[name].borrow()), *expected, "seed {seed}");
        }
    }

    /// Applies steps until none is left, and returns the number of flatten steps.
    fn collect_garbage(&mut self) -> usize {
        let mut flatten_count = 0;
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

/// Runs one random history, and returns how often a disk was flattened.
fn run_random_history(seed: u64) -> usize {
    // An xorshift generator: `random(bound)` returns a number below `bound`.
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut random = move |bound: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        usize::try_from(state >> 33).unwrap() % bound
    };
    // In every fourth run, the first disk is a template: it gets all operations and is never rolled back. Its
    // clones share its layers, which then cannot be merged, so its chain grows until it must be flattened.
    let is_template = seed.is_multiple_of(4);
    let mut disks = vec![Disk::default()];
    let mut flatten_count = 0;
    for round in 1..250 {
        // Write a value that is unique to this round.
        let disk_index = if is_template { 0 } else { random(disks.len()) };
        let disk = &mut disks[disk_index];
        let block = random(BLOCKS);
        disk.active.blocks.insert(block, round);
        disk.expected[block] = round;

        // Pick a snapshot, if there is any, and one of nine operations. Some of them do nothing.
        let snapshot_index = (!disk.snapshots.is_empty()).then(|| random(disk.snapshots.len()));
        let operation = random(9);
        match (operation, snapshot_index) {
            // Take a snapshot.
            (0..=2, _) if disk.snapshots.len() < MAX_SNAPSHOTS => {
                let name = disk.freeze(round);
                disk.snapshots.push((name, disk.expected));
            }
            // Roll back to a snapshot.
            (3, Some(snapshot)) if !is_template => {
                let (name, contents) = disk.snapshots[snapshot].clone();
                disk.active = File {
                    parent: Some(name),
                    ..File::default()
                };
                disk.expected = contents;
            }
            // Delete a snapshot.
            (4 | 5, Some(snapshot)) => drop(disk.snapshots.remove(snapshot)),
            // Clone a snapshot.
            (6, Some(snapshot)) => {
                let (layer, contents) = &disk.snapshots[snapshot];
                let clone = disk.linked_clone(layer, *contents);
                disks.push(clone);
            }
            // Clone the current contents.
            (7, _) => {
                let name = disk.freeze(round);
                let clone = disk.linked_clone(&name, disk.expected);
                disks.push(clone);
            }
            _ => {}
        }
        if disks.len() > MAX_DISKS {
            // Delete a disk, but never the template at index 0.
            let victim = random(MAX_DISKS - 1);
            disks.remove(if is_template { victim + 1 } else { victim });
        }

        // Collect garbage, or in one case of three, crash during the first step. The deletion above may have
        // left the index out of range.
        let disk_index = disk_index.min(disks.len() - 1);
        let disk = &mut disks[disk_index];
        let crashes = random(3) == 0;
        match disk.tree().next_step() {
            Some(step) if crashes => disk.apply(step, Ending::Interrupted),
            _ => flatten_count += disk.collect_garbage(),
        }
        for disk in &disks {
            disk.assert_contents(seed);
        }
    }
    // Without snapshots and clones, a single file remains.
    disks.truncate(1);
    disks[0].snapshots.clear();
    disks[0].collect_garbage();
    disks[0].assert_contents(seed);
    assert!(disks[0].layers.is_empty(), "seed {seed}");
    flatten_count
}

#[test]
fn every_snapshot_and_clone_keeps_its_contents_and_nothing_leaks() {
    let flatten_count: usize = (0..16).map(run_random_history).sum();
    assert!(flatten_count > 0, "no run reached the depth limit");
}
