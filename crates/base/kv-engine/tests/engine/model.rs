//! Compares the engine with a plain map, under seeded random writes, checkpoints and reads.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeBounds};

use kv_engine::{Batch, Engine, EngineConfig, Keyspace, MemoryDisk, Snapshot};

use crate::checkpoints::during_a_checkpoint;

/// A buffer that no run fills.
const LARGE_BUFFER_BYTES: u64 = 8 << 20;

/// The expected content of the two keyspaces.
type Model = [BTreeMap<Vec<u8>, Vec<u8>>; 2];
type Bounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);

struct Run {
    seed: u64,
    random: u64,
    keyspaces: [Keyspace; 2],
    model: Model,
    /// Earlier snapshots, with the content that each must keep.
    snapshots: VecDeque<(Snapshot, Model)>,
}

fn open_keyspaces(engine: &Engine) -> [Keyspace; 2] {
    [
        engine.append_only_keyspace("a").unwrap(),
        engine.keyspace("b").unwrap(),
    ]
}

fn as_slices(bounds: &Bounds) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (
        bounds.0.as_ref().map(Vec::as_slice),
        bounds.1.as_ref().map(Vec::as_slice),
    )
}

impl Run {
    fn new(engine: &Engine, seed: u64) -> Run {
        Run {
            seed,
            random: seed,
            keyspaces: open_keyspaces(engine),
            model: Model::default(),
            snapshots: VecDeque::new(),
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) as usize % limit
    }

    /// Keys are often prefixes and direct successors of each other.
    fn key(&mut self) -> Vec<u8> {
        let length = 1 + self.below(3);
        (0..length).map(|_| [0, 1, 2, 3, 0xFF][self.below(5)]).collect()
    }

    fn bound(&mut self) -> Bound<Vec<u8>> {
        match self.below(12) {
            0 | 1 => Bound::Unbounded,
            2 => Bound::Excluded(Vec::new()),
            3..8 => Bound::Included(self.key()),
            _ => Bound::Excluded(self.key()),
        }
    }

    fn write(&mut self, engine: &Engine) {
        let mut batch = Batch::new();
        for _ in 0..self.below(25) {
            let table = self.below(2);
            let keyspace = self.keyspaces[table].clone();
            let key = self.key();
            match self.below(25) {
                0 => {
                    let bounds = (self.bound(), self.bound());
                    batch.delete_range(&keyspace, as_slices(&bounds));
                    self.model[table].retain(|key, _| !bounds.contains(key));
                }
                1..5 => {
                    self.model[table].remove(&key);
                    batch.delete(&keyspace, key);
                }
                _ => {
                    let value = self.random.to_le_bytes().to_vec();
                    batch.put(&keyspace, key.clone(), value.clone());
                    self.model[table].insert(key, value);
                }
            }
            if self.below(20) == 0 {
                batch.presort();
            }
        }
        engine.write(batch).unwrap();
    }

    /// Reads a random range from the front, from the back, or from both ends in a random order.
    fn check_range(&mut self, snapshot: &Snapshot, model: &Model, table: usize, bounds: &Bounds) {
        let pairs = model[table].iter();
        let mut expected = pairs.filter(|(key, _)| bounds.contains(*key));
        let mut actual = snapshot.range(&self.keyspaces[table], as_slices(bounds)).unwrap();
        let front_share = self.below(3);
        loop {
            let (found, wanted) = if self.below(2) < front_share {
                (actual.next(), expected.next())
            } else {
                (actual.next_back(), expected.next_back())
            };
            let found = found.transpose().unwrap();
            let found = found.as_ref().map(|(key, value)| (&key[..], &value[..]));
            let wanted = wanted.map(|(key, value)| (&key[..], &value[..]));
            assert_eq!(found, wanted, "seed {}, {bounds:?}", self.seed);
            if wanted.is_none() {
                assert!(actual.next().is_none() && actual.next_back().is_none());
                return;
            }
        }
    }

    fn check_snapshot(&mut self, snapshot: &Snapshot, model: &Model) {
        for table in 0..2 {
            self.check_range(snapshot, model, table, &(Bound::Unbounded, Bound::Unbounded));
            let bounds = (self.bound(), self.bound());
            self.check_range(snapshot, model, table, &bounds);
            let key = self.key();
            let value = snapshot.get(&self.keyspaces[table], &key).unwrap();
            assert_eq!(
                value.map(Vec::from).as_ref(),
                model[table].get(&key),
                "seed {}",
                self.seed
            );
        }
    }

    fn check(&mut self, engine: &Engine) {
        for table in 0..2 {
            let key = self.key();
            let value = engine.get(&self.keyspaces[table], &key).unwrap();
            assert_eq!(
                value.map(Vec::from).as_ref(),
                self.model[table].get(&key),
                "seed {}",
                self.seed
            );
        }
        let snapshot = engine.snapshot().unwrap();
        let model = self.model.clone();
        self.check_snapshot(&snapshot, &model);
        self.snapshots.push_back((snapshot, model));
        if self.snapshots.len() > 5 {
            let (snapshot, model) = self.snapshots.pop_front().unwrap();
            self.check_snapshot(&snapshot, &model);
        }
    }

    fn play(&mut self, engine: &Engine, buffer_bytes: u64) {
        for _ in 0..30 {
            self.write(engine);
            self.check(engine);
            if buffer_bytes != LARGE_BUFFER_BYTES || self.below(5) != 0 {
                continue;
            }
            during_a_checkpoint(engine, || {
                for _ in 0..3 {
                    self.write(engine);
                    self.check(engine);
                }
            });
        }
    }
}

#[test]
fn the_buffered_memory_backend_matches_a_map() {
    for seed in 0..60 {
        let buffer_bytes = [0, 2000, 6000, LARGE_BUFFER_BYTES][seed as usize % 4];
        let disk = MemoryDisk::new();
        let engine = Engine::memory_buffered(&disk, buffer_bytes);
        let mut run = Run::new(&engine, seed);
        run.play(&engine, buffer_bytes);
        engine.persist().unwrap();
        disk.crash(0);
        run.check(&Engine::memory(&disk));
    }
}

#[test]
fn the_disk_backend_matches_a_map_and_a_drop_keeps_every_write() {
    for seed in 0..6 {
        let config = EngineConfig {
            buffer_bytes: [0, 4000, LARGE_BUFFER_BYTES][seed as usize % 3],
            ..EngineConfig::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &config).unwrap();
        let mut run = Run::new(&engine, seed);
        run.play(&engine, config.buffer_bytes);
        run.snapshots.clear();
        drop(engine);

        let engine = Engine::open(dir.path(), &config).unwrap();
        open_keyspaces(&engine);
        run.check(&engine);
    }
}
