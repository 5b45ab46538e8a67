//! The replicated state machine for the registers, built on the real kv-engine.
//!
//! It reports everything that it applies to the *journal*, a record that all simulated members share and that
//! fails the run if two members disagree.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kv_engine::{Batch, Engine, EngineError, Export, Import, Keyspace, MemoryDisk};
use raft_host::{
    Checkpoint, Committed, LogSync, MachineError, Payload, SnapshotSink, SnapshotSource, StateMachine,
};

use crate::sim::journal::SharedJournal;

const KIND_PUT: u64 = 0;
const KIND_CAS: u64 = 1;

/// The arbitrary checksums with which the journal records entries that have no command.
const NOOP_CHECKSUM: u32 = 1;
const MEMBERSHIP_CHECKSUM: u32 = 2;

const FNV_PRIME: u64 = 0x0100_0000_01B3;

/// A register command. `op` is the operation's unique number, which is used to detect a command that is
/// applied twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sets a register.
    Put { op: u64, key: u64, value: u64 },
    /// Sets a register to `new` if its value is `old`.
    Cas { op: u64, key: u64, old: u64, new: u64 },
}

impl Command {
    /// Encodes the command as a log entry payload of five numbers. A put pads the last with zero.
    pub fn encode(self) -> Bytes {
        let mut bytes = BytesMut::new();
        let numbers = match self {
            Command::Put { op, key, value } => [KIND_PUT, op, key, value, 0],
            Command::Cas { op, key, old, new } => [KIND_CAS, op, key, old, new],
        };
        for number in numbers {
            bytes.put_u64(number);
        }
        bytes.freeze()
    }

    /// The reverse of [`Command::encode`].
    pub fn decode(mut bytes: &[u8]) -> Result<Command, MachineError> {
        let mut numbers = [0u64; 5];
        for number in &mut numbers {
            *number = bytes.try_get_u64()?;
        }
        Ok(match numbers {
            [KIND_PUT, op, key, value, _] => Command::Put { op, key, value },
            [_kind_cas, op, key, old, new] => Command::Cas { op, key, old, new },
        })
    }

    /// The operation's number.
    pub fn op(self) -> u64 {
        match self {
            Command::Put { op, .. } | Command::Cas { op, .. } => op,
        }
    }
}

/// Reads one member's registers directly, bypassing its Raft host.
#[derive(Clone, Debug)]
pub(super) struct View {
    engine: Engine,
    registers: Keyspace,
}

impl super::RegisterReader for View {
    fn get(&self, key: u64) -> Result<Option<u64>, String> {
        read_u64(&self.engine, &self.registers, &key.to_be_bytes()).map_err(|e| e.to_string())
    }

    fn digest(&self) -> Result<u64, String> {
        checksum_registers(self).map_err(|e| e.to_string())
    }
}

pub(crate) struct RegisterMachine {
    node: u64,
    engine: Engine,
    registers: Keyspace,
    /// Holds `applied` and `checksum`.
    meta: Keyspace,
    /// The index of the last log entry that was applied.
    applied: u64,
    /// Rolling checksum of all applied commands and their results.
    checksum: u64,
    journal: SharedJournal,
    /// A deliberate bug that the simulator must detect: commands whose log index is a multiple of this number
    /// have no effect on this node.
    lose_every: Option<u64>,
}

const APPLIED_KEY: &[u8] = b"applied";
const CHECKSUM_KEY: &[u8] = b"state";

impl RegisterMachine {
    pub(crate) fn open(
        node: u64,
        disk: &MemoryDisk,
        journal: SharedJournal,
        lose_every: Option<u64>,
    ) -> Result<(RegisterMachine, View), EngineError> {
        let engine = Engine::memory_buffered(disk, super::super::ENGINE_BUFFER_BYTES);
        let registers = engine.keyspace("registers")?;
        let meta = engine.keyspace("meta")?;
        let view = View {
            engine: engine.clone(),
            registers: registers.clone(),
        };
        let mut machine = RegisterMachine {
            node,
            engine,
            registers,
            meta,
            applied: 0,
            checksum: 0,
            journal,
            lose_every,
        };
        machine.load_progress()?;
        Ok((machine, view))
    }

    /// Reads the applied index and the checksum from the engine. Both are 0 in an empty engine.
    fn load_progress(&mut self) -> Result<(), EngineError> {
        let applied = read_u64(&self.engine, &self.meta, APPLIED_KEY)?.unwrap_or(0);
        let checksum = read_u64(&self.engine, &self.meta, CHECKSUM_KEY)?.unwrap_or(0);
        self.applied = applied;
        self.checksum = checksum;
        Ok(())
    }

    /// Executes `command` and returns whether it took effect. `batch_writes` holds the registers that the
    /// current batch of entries has changed but not stored yet.
    fn execute(&self, command: Command, batch_writes: &mut BTreeMap<u64, u64>) -> Result<bool, EngineError> {
        let key = match command {
            Command::Put { key, .. } | Command::Cas { key, .. } => key,
        };
        let current = match batch_writes.get(&key) {
            Some(value) => Some(*value),
            None => read_u64(&self.engine, &self.registers, &key.to_be_bytes())?,
        };
        let (succeeded, value) = match command {
            Command::Put { value, .. } => (true, value),
            Command::Cas { old, new, .. } => (current == Some(old), new),
        };
        if succeeded {
            batch_writes.insert(key, value);
        }
        Ok(succeeded)
    }

    /// Executes the command of log entry `index`, and adds it to the checksum. Returns whether the client is
    /// told that it took effect.
    fn apply_command(
        &mut self,
        index: u64,
        command: Command,
        batch_writes: &mut BTreeMap<u64, u64>,
    ) -> Result<bool, EngineError> {
        let is_lost = self.lose_every.is_some_and(|n| index.is_multiple_of(n));
        // A lost command is reported as successful without being executed.
        let succeeded = if is_lost {
            true
        } else {
            self.execute(command, batch_writes)?
        };
        let effect = [index, command.op(), u64::from(succeeded), u64::from(is_lost)];
        self.checksum = mix(self.checksum, &effect);
        Ok(succeeded)
    }

    /// Stores the changed registers, the applied index and the checksum in one atomic write.
    fn store(&self, batch_writes: BTreeMap<u64, u64>) -> Result<(), MachineError> {
        let mut batch = Batch::new();
        for (key, value) in batch_writes {
            batch.put(&self.registers, key.to_be_bytes(), value.to_be_bytes().to_vec());
        }
        batch.put(&self.meta, APPLIED_KEY, self.applied.to_be_bytes().to_vec());
        batch.put(&self.meta, CHECKSUM_KEY, self.checksum.to_be_bytes().to_vec());
        self.engine.write(batch)?;
        Ok(())
    }
}

impl StateMachine for RegisterMachine {
    fn applied_index(&self) -> u64 {
        self.applied
    }

    fn set_log_sync(&mut self, sync_log: LogSync) {
        self.engine.set_write_ahead(sync_log);
    }

    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        super::super::quick_entries(self.node, entries)
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let shared_journal = self.journal.clone();
        let mut journal = shared_journal.lock();
        let mut batch_writes = BTreeMap::new();
        let mut responses = Vec::new();
        for entry in entries {
            let payload_checksum = match entry.payload {
                Payload::Command(bytes) => crc32fast::hash(bytes),
                Payload::Noop => NOOP_CHECKSUM,
                Payload::Membership(_) => MEMBERSHIP_CHECKSUM,
            };
            journal.record_entry(self.node, entry.index, entry.term, payload_checksum);

            let mut response = Bytes::new();
            if let Payload::Command(bytes) = entry.payload {
                let command = Command::decode(bytes)?;
                journal.record_op(self.node, command.op(), entry.index);
                let succeeded = self.apply_command(entry.index, command, &mut batch_writes)?;
                response = Bytes::copy_from_slice(&[u8::from(succeeded)]);
            }
            journal.record_state(self.node, entry.index, self.checksum);
            self.applied = entry.index;
            responses.push(response);
        }

        self.store(batch_writes)?;
        Ok(responses)
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let engine = self.engine.clone();
        let applied = self.applied;
        Box::new(move || {
            engine.persist()?;
            Ok(applied)
        })
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        let keyspaces = [self.registers.clone(), self.meta.clone()];
        Ok(Box::new(SnapshotExport {
            export: self.engine.snapshot()?.export(&keyspaces),
        }))
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        let import = self.engine.import(&[self.registers.clone(), self.meta.clone()])?;
        Ok(Box::new(SnapshotImport { import }))
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let sink: Box<dyn Any> = sink;
        let sink = sink
            .downcast::<SnapshotImport>()
            .map_err(|_| "the sink is not of this machine")?;
        sink.import.finish()?;
        self.load_progress()?;

        // A new group's log starts after index 1, while its empty state machine reports index 0. A snapshot
        // at index 1 therefore holds an applied index of 0.
        let is_initial_snapshot = self.applied == 0 && index == 1;
        if self.applied != index && !is_initial_snapshot {
            return Err(format!("the snapshot is of entry {}, not {index}", self.applied).into());
        }
        let mut journal = self.journal.lock();
        if self.applied > 0 {
            journal.record_state(self.node, self.applied, self.checksum);
        }
        Ok(())
    }
}

struct SnapshotImport {
    import: Import,
}

impl SnapshotSink for SnapshotImport {
    fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
        Ok(self.import.feed(data)?)
    }
}

struct SnapshotExport {
    export: Export,
}

impl SnapshotSource for SnapshotExport {
    fn next_chunk(&mut self, max: usize) -> Result<Option<Bytes>, MachineError> {
        Ok(self.export.next_chunk(max)?)
    }
}

/// Reads a big-endian number. Returns `None` if the key is missing or its value is too short.
fn read_u64(engine: &Engine, keyspace: &Keyspace, key: &[u8]) -> Result<Option<u64>, EngineError> {
    let stored = engine.get(keyspace, key)?;
    Ok(stored.and_then(|mut bytes| bytes.try_get_u64().ok()))
}

/// Folds `numbers` into a rolling checksum. The rotation and the final constant only scramble the bits.
fn mix(mut checksum: u64, numbers: &[u64]) -> u64 {
    for number in numbers {
        checksum = (checksum ^ number).wrapping_mul(FNV_PRIME).rotate_left(23) ^ 0x9E37;
    }
    checksum
}

/// Returns a checksum of all registers in `view`, for comparing members.
fn checksum_registers(view: &View) -> Result<u64, EngineError> {
    let range = view
        .engine
        .snapshot()?
        .range(&view.registers, (Bound::Unbounded, Bound::Unbounded))?;
    let mut checksum = 0;
    for pair in range {
        let (key, value) = pair?;
        checksum = mix(
            checksum,
            &[
                u64::from(crc32fast::hash(&key)),
                u64::from(crc32fast::hash(&value)),
            ],
        );
    }
    Ok(checksum)
}
