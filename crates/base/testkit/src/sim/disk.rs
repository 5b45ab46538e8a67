//! An in-memory file system for raft-engine, with fault injection.
//!
//! File contents are stored in memory. The real directory holds only empty files with the same names, because
//! raft-engine lists and locks its directory directly. Name changes (create, rename, delete) are durable
//! immediately; contents are durable once synced.
//!
//! A power cut preserves a prefix of each file's unsynced writes, and may tear the last one. Killing the
//! process preserves all of them, as the page cache would.

use std::collections::BTreeMap;
use std::io::{self, Error, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};

use super::rng::SimRng;

/// The probability that a part of the first write that a power cut loses still reaches the disk.
const TORN_WRITE_PER_MILLE: u64 = 500;

/// The data that one disk lost in a power cut.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Damage {
    pub(crate) lost_writes: u64,
    pub(crate) torn_writes: u64,
}

/// A change to a file that has not been synced.
#[derive(Debug)]
enum PendingChange {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate { size: usize },
}

#[derive(Debug, Default)]
struct File {
    /// The contents that reads return.
    current: Vec<u8>,
    /// The synced contents, without the pending changes.
    durable: Vec<u8>,
    pending: Vec<PendingChange>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<PathBuf, Arc<Mutex<File>>>,
    /// Incremented whenever the process stops. Writes and syncs through handles from an earlier generation
    /// report success but do nothing, because they come from a process that has been killed.
    generation: u64,
    full: bool,
    fail_next_sync: bool,
    sync_failed: bool,
    sync_delay: Duration,
    /// Simulated time spent in syncs since it was last taken.
    sync_time: Duration,
    /// A deliberate bug that the simulator must detect: syncs report success but do nothing.
    skip_sync: bool,
}

/// One member's disk, which persists across its restarts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    state: Arc<Mutex<State>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Disk {
    pub(crate) fn new(skip_sync: bool) -> Disk {
        let disk = Disk::default();
        lock(&disk.state).skip_sync = skip_sync;
        disk
    }

    /// Returns the file system for the member's current process.
    pub(crate) fn file_system(&self) -> Arc<SimFileSystem> {
        let generation = lock(&self.state).generation;
        Arc::new(SimFileSystem {
            disk: self.clone(),
            generation,
        })
    }

    /// Cuts off the current process when it is killed, so that its further operations have no effect.
    pub(crate) fn detach(&self) {
        let mut state = lock(&self.state);
        state.generation += 1;
        state.fail_next_sync = false;
    }

    pub(crate) fn set_full(&self, full: bool) {
        lock(&self.state).full = full;
    }

    /// Makes the next sync fail.
    pub(crate) fn fail_sync(&self) {
        lock(&self.state).fail_next_sync = true;
    }

    /// Clears all injected faults.
    pub(crate) fn heal(&self) {
        let mut state = lock(&self.state);
        state.full = false;
        state.fail_next_sync = false;
        state.sync_delay = Duration::ZERO;
    }

    /// Returns whether a sync has failed since the last call.
    pub(crate) fn take_sync_failed(&self) -> bool {
        std::mem::take(&mut lock(&self.state).sync_failed)
    }

    pub(crate) fn set_sync_delay(&self, delay: Duration) {
        lock(&self.state).sync_delay = delay;
    }

    pub(crate) fn sync_delay_us(&self) -> u64 {
        u64::try_from(lock(&self.state).sync_delay.as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns the simulated time spent in syncs since the last call.
    pub(crate) fn take_sync_time(&self) -> Duration {
        std::mem::take(&mut lock(&self.state).sync_time)
    }

    /// Makes every pending write durable, as happens when the process dies but the page cache survives.
    pub(crate) fn flush_all(&self) {
        for file in lock(&self.state).files.values() {
            let mut file = lock(file);
            file.pending.clear();
            file.durable = file.current.clone();
        }
    }

    /// Simulates a power cut. Each file keeps a random prefix of its pending changes, and the next write may
    /// be torn.
    pub(crate) fn power_cut(&self, rng: &mut SimRng) -> Damage {
        let mut damage = Damage::default();
        for file in lock(&self.state).files.values() {
            let mut file = lock(file);
            let changes = std::mem::take(&mut file.pending);
            let surviving_count = rng.below(changes.len() as u64 + 1);
            let (surviving, lost) = changes.split_at(usize::try_from(surviving_count).unwrap_or(0));
            for change in surviving {
                apply(&mut file.durable, change);
            }
            damage.lost_writes += lost.len() as u64;

            if let Some(PendingChange::Write { offset, bytes }) = lost.first()
                && rng.chance(TORN_WRITE_PER_MILLE)
                && bytes.len() > 1
            {
                let torn_length = usize::try_from(rng.between(1, bytes.len() as u64 - 1)).unwrap_or(1);
                let torn_write = PendingChange::Write {
                    offset: *offset,
                    bytes: bytes[..torn_length].to_vec(),
                };
                apply(&mut file.durable, &torn_write);
                damage.torn_writes += 1;
            }
            file.current = file.durable.clone();
        }
        damage
    }

    /// Flips one random bit in one log file, and returns its location. Returns `None` if no log file has
    /// synced contents.
    pub(crate) fn flip_bit(&self, rng: &mut SimRng) -> Option<String> {
        let state = lock(&self.state);
        let log_files: Vec<_> = state
            .files
            .iter()
            .filter(|(path, file)| is_log(path) && !lock(file).durable.is_empty())
            .collect();
        let (path, file) = rng.pick(&log_files)?;
        let mut file = lock(file);
        let offset = usize::try_from(rng.below(file.durable.len() as u64)).unwrap_or(0);
        // raft-engine trusts the alignment field in a file's header. A flipped bit there causes an allocation
        // that aborts the process, and with it every simulated member. Flip a bit just after the field
        // instead.
        let offset = if ALIGNMENT_FIELD.contains(&offset) {
            ALIGNMENT_FIELD.end
        } else {
            offset
        };
        let bit = rng.below(8);
        let File { durable, current, .. } = &mut *file;
        for bytes in [durable, current] {
            if let Some(byte) = bytes.get_mut(offset) {
                *byte ^= 1 << bit;
            }
        }
        Some(format!("{} at {offset}", path.display()))
    }
}

/// The byte range of the alignment field in a log file's header, after the magic number and version.
const ALIGNMENT_FIELD: std::ops::Range<usize> = 61..69;

fn is_log(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "raftlog" || e == "rewrite")
}

fn apply(contents: &mut Vec<u8>, change: &PendingChange) {
    match change {
        PendingChange::Truncate { size } => contents.truncate(*size),
        PendingChange::Write { offset, bytes } => {
            let end = offset + bytes.len();
            if contents.len() < end {
                contents.resize(end, 0);
            }
            if let Some(target) = contents.get_mut(*offset..end) {
                target.copy_from_slice(bytes);
            }
        }
    }
}

/// The disk as seen by one generation of the member's process.
#[derive(Debug)]
pub(crate) struct SimFileSystem {
    disk: Disk,
    generation: u64,
}

impl SimFileSystem {
    /// Locks the disk's state, or returns `None` if this file system's process has been killed.
    fn lock_if_alive(&self) -> Option<MutexGuard<'_, State>> {
        let state = lock(&self.disk.state);
        (state.generation == self.generation).then_some(state)
    }
}

/// An open file.
#[derive(Debug)]
pub(crate) struct SimHandle {
    disk: Disk,
    generation: u64,
    file: Arc<Mutex<File>>,
}

impl SimHandle {
    /// Locks the disk's state, or returns `None` if this handle's process has been killed.
    fn lock_if_alive(&self) -> Option<MutexGuard<'_, State>> {
        let state = lock(&self.disk.state);
        (state.generation == self.generation).then_some(state)
    }

    fn record_change(&self, pending: PendingChange) -> io::Result<()> {
        let Some(state) = self.lock_if_alive() else {
            return Ok(());
        };
        let mut file = lock(&self.file);
        // A full disk can still overwrite the synced part of a file.
        if state.full
            && let PendingChange::Write { offset, bytes } = &pending
            && offset + bytes.len() > file.durable.len()
        {
            return Err(Error::new(
                ErrorKind::StorageFull,
                "no space left on the simulated disk",
            ));
        }
        apply(&mut file.current, &pending);
        file.pending.push(pending);
        Ok(())
    }
}

impl Handle for SimHandle {
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.record_change(PendingChange::Truncate { size: offset })
    }

    fn file_size(&self) -> io::Result<usize> {
        Ok(lock(&self.file).current.len())
    }

    fn sync(&self) -> io::Result<()> {
        let Some(mut state) = self.lock_if_alive() else {
            return Ok(());
        };
        let delay = state.sync_delay;
        state.sync_time += delay;
        if state.fail_next_sync {
            state.fail_next_sync = false;
            state.sync_failed = true;
            return Err(Error::other("the simulated disk failed to sync"));
        }
        if !state.skip_sync {
            let mut file = lock(&self.file);
            let file = &mut *file;
            for pending in file.pending.drain(..) {
                apply(&mut file.durable, &pending);
            }
        }
        Ok(())
    }
}

/// A read or write position in an open file.
#[derive(Debug)]
pub(crate) struct SimCursor {
    handle: Arc<SimHandle>,
    position: usize,
}

impl Seek for SimCursor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let size = self.handle.file_size()? as i64;
        let position = match to {
            SeekFrom::Start(position) => i64::try_from(position).unwrap_or(i64::MAX),
            SeekFrom::Current(delta) => self.position as i64 + delta,
            SeekFrom::End(delta) => size + delta,
        };
        self.position = usize::try_from(position).map_err(|_| Error::from(ErrorKind::InvalidInput))?;
        Ok(self.position as u64)
    }
}

impl Read for SimCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let file = lock(&self.handle.file);
        let rest = file.current.get(self.position..).unwrap_or(&[]);
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.position += count;
        Ok(count)
    }
}

impl Write for SimCursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.handle.record_change(PendingChange::Write {
            offset: self.position,
            bytes: bytes.to_vec(),
        })?;
        self.position += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl WriteExt for SimCursor {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.position = offset;
        self.handle.truncate(offset)
    }

    /// Reserves no space, so a full disk is reported only by the write.
    fn allocate(&mut self, _offset: usize, _size: usize) -> io::Result<()> {
        Ok(())
    }
}

impl FileSystem for SimFileSystem {
    type Handle = SimHandle;
    type Reader = SimCursor;
    type Writer = SimCursor;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<SimHandle> {
        let Some(mut state) = self.lock_if_alive() else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        if state.full {
            return Err(Error::new(
                ErrorKind::StorageFull,
                "no space left on the simulated disk",
            ));
        }
        // The empty placeholder, which raft-engine finds when it lists the real directory.
        std::fs::File::create(path.as_ref())?;
        let file = Arc::new(Mutex::new(File::default()));
        state.files.insert(path.as_ref().to_owned(), file.clone());
        Ok(SimHandle {
            disk: self.disk.clone(),
            generation: self.generation,
            file,
        })
    }

    fn open<P: AsRef<Path>>(&self, path: P, _perm: Permission) -> io::Result<SimHandle> {
        let Some(state) = self.lock_if_alive() else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        let file = state
            .files
            .get(path.as_ref())
            .cloned()
            .ok_or(ErrorKind::NotFound)?;
        Ok(SimHandle {
            disk: self.disk.clone(),
            generation: self.generation,
            file,
        })
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        let Some(mut state) = self.lock_if_alive() else {
            return Ok(());
        };
        state.files.remove(path.as_ref());
        std::fs::remove_file(path.as_ref())
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        let Some(mut state) = self.lock_if_alive() else {
            return Ok(());
        };
        let file = state.files.remove(from.as_ref()).ok_or(ErrorKind::NotFound)?;
        state.files.insert(to.as_ref().to_owned(), file);
        std::fs::rename(from.as_ref(), to.as_ref())
    }

    fn new_reader(&self, handle: Arc<SimHandle>) -> io::Result<SimCursor> {
        Ok(SimCursor { handle, position: 0 })
    }

    fn new_writer(&self, handle: Arc<SimHandle>) -> io::Result<SimCursor> {
        Ok(SimCursor { handle, position: 0 })
    }
}

/// Returns the directory for the simulated disks' placeholder files, preferring one in memory.
pub(super) fn scratch_dir() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    if memory.is_dir() {
        memory
    } else {
        std::env::temp_dir()
    }
}
