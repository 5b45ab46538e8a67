//! Stores the chunks of one backup, and decides which of them the repository already has.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::Repository;
use crate::chunk::{self, ChunkId, ChunkRef, Index};
use crate::codec::{self, HashKey};
use crate::crypto::SEAL_OVERHEAD;
use crate::error::{BackupError, Result, run_blocking};

/// Whether a backup needs the contents of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Stored,
    Missing,
    /// The repository has an object of that name, which may be truncated. The contents are needed unless they
    /// compress to exactly this many bytes.
    Unconfirmed {
        compressed_bytes: u32,
    },
}

/// What is known about an object in the repository. The number is its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectState {
    Listed(u32),
    /// The object can be reused. A base's index, a compression of its contents or a read has confirmed it.
    Confirmed(u32),
    Damaged,
}

#[derive(Debug, Default)]
struct Inventory {
    /// The chunks of the namespace, from the initial listing and from this backup's uploads.
    objects: HashMap<ChunkId, ObjectState>,
    added_bytes: u64,
    /// Whether a listed object is read back before it is reused, even if it has the right size.
    verifies_reuse: bool,
}

/// The state that the concurrent uploads of one backup share. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Uploader {
    pub(crate) repository: Repository,
    pub(crate) namespace: Arc<str>,
    inventory: Arc<Mutex<Inventory>>,
}

fn to_size(bytes: usize) -> Result<u32> {
    u32::try_from(bytes).map_err(BackupError::internal)
}

impl Uploader {
    /// Lists the namespace's chunks. The caller must hold a lock, so that garbage collection cannot delete a
    /// chunk that the backup reuses.
    pub(crate) async fn new(repository: &Repository, namespace: &str) -> Result<Self> {
        let mut inventory = Inventory::default();
        for (id, size) in repository.list_chunks(namespace).await? {
            let state = u32::try_from(size).map_or(ObjectState::Damaged, ObjectState::Listed);
            inventory.objects.insert(id, state);
        }
        Ok(Self {
            repository: repository.clone(),
            namespace: namespace.into(),
            inventory: Arc::new(Mutex::new(inventory)),
        })
    }

    fn inventory(&self) -> MutexGuard<'_, Inventory> {
        self.inventory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self, id: &ChunkId) -> Option<ObjectState> {
        self.inventory().objects.get(id).copied()
    }

    #[must_use]
    pub fn hash_key(&self) -> HashKey {
        self.repository.key().hash_key(&self.namespace)
    }

    pub(crate) fn added_bytes(&self) -> u64 {
        self.inventory().added_bytes
    }

    pub(crate) fn verify_reused_chunks(&self) {
        self.inventory().verifies_reuse = true;
    }

    pub(crate) fn distrust(&self, objects: &BTreeSet<String>) {
        let mut inventory = self.inventory();
        for id in objects.iter().filter_map(|object| chunk::parse_chunk_id(object)) {
            if let Some(state) = inventory.objects.get_mut(&id) {
                *state = ObjectState::Damaged;
            }
        }
    }

    /// Confirms the chunks of a base's index. Fails unless each of them is stored with its recorded size.
    pub(crate) fn confirm_index(&self, index: &Index) -> Result<()> {
        let mut inventory = self.inventory();
        for chunk in index.values() {
            let confirmed = ObjectState::Confirmed(chunk.stored_bytes);
            match inventory.objects.get_mut(&chunk.id) {
                Some(state) if *state == ObjectState::Listed(chunk.stored_bytes) => *state = confirmed,
                Some(state) if *state == confirmed => {}
                _ => {
                    let object = chunk::object_name(&self.namespace, &chunk.id);
                    return Err(BackupError::damaged(&object, "is missing or truncated"));
                }
            }
        }
        Ok(())
    }

    /// Returns whether the backup needs the contents of a chunk.
    #[hearth_service::boxed]
    pub async fn presence(&self, id: ChunkId) -> Presence {
        let verifies_reuse = self.inventory().verifies_reuse;
        if verifies_reuse && self.read_back(id).await.is_err() {
            // `store` repeats the read, and reports its error.
            return Presence::Missing;
        }
        match self.state(&id) {
            Some(ObjectState::Confirmed(_)) => Presence::Stored,
            Some(ObjectState::Listed(size)) => Presence::Unconfirmed {
                compressed_bytes: size.saturating_sub(SEAL_OVERHEAD as u32),
            },
            Some(ObjectState::Damaged) | None => Presence::Missing,
        }
    }

    /// Reads a chunk that is only listed, and records whether it is intact.
    async fn read_back(&self, id: ChunkId) -> Result<()> {
        let Some(ObjectState::Listed(size)) = self.state(&id) else {
            return Ok(());
        };
        let observed = match self.repository.read_chunk(&self.namespace, id).await {
            Ok(_) => ObjectState::Confirmed(size),
            Err(error) if error.is_bad_object() => ObjectState::Damaged,
            Err(error) => return Err(error),
        };
        // Another upload of the same contents may have replaced the object meanwhile.
        if let Some(state @ ObjectState::Listed(_)) = self.inventory().objects.get_mut(&id) {
            *state = observed;
        }
        Ok(())
    }

    /// Reuses a chunk whose [`Presence`] has shown that its contents are not needed.
    pub(crate) fn reuse(&self, id: ChunkId) -> Result<ChunkRef> {
        let mut inventory = self.inventory();
        let stored_bytes = match inventory.objects.get(&id) {
            Some(ObjectState::Confirmed(size)) => *size,
            Some(ObjectState::Listed(size)) if !inventory.verifies_reuse => *size,
            _ => {
                let object = chunk::object_name(&self.namespace, &id);
                let message = format!("the contents of `{object}` were not sent, and it cannot be reused");
                return Err(BackupError::Unavailable(message));
            }
        };
        inventory.objects.insert(id, ObjectState::Confirmed(stored_bytes));
        Ok(ChunkRef { id, stored_bytes })
    }

    /// Hashes and compresses a chunk, and stores it unless the repository already has it.
    pub(crate) async fn upload(&self, contents: Vec<u8>) -> Result<ChunkRef> {
        let key = self.hash_key();
        let (id, contents) = run_blocking(move || Ok((key.chunk_id(&contents), contents))).await?;
        if self.presence(id).await == Presence::Stored {
            return self.reuse(id);
        }
        let compressed = run_blocking(move || codec::compress(&contents).map_err(BackupError::internal));
        self.store(id, compressed.await?).await
    }

    /// Encrypts and stores a compressed chunk, unless the repository already has it. A damaged object of that
    /// name is overwritten, which repairs the backups that share it.
    pub(crate) async fn store(&self, id: ChunkId, compressed: Vec<u8>) -> Result<ChunkRef> {
        let stored_bytes = to_size(compressed.len() + SEAL_OVERHEAD)?;
        // An object of another size is truncated, or another release has compressed it. An intact one must
        // stay, because other backups have recorded its size.
        let has_expected_size = self.state(&id) == Some(ObjectState::Listed(stored_bytes));
        let verifies_reuse = self.inventory().verifies_reuse;
        if verifies_reuse || !has_expected_size {
            self.read_back(id).await?;
        }
        let is_overwrite = match self.claim(id, stored_bytes) {
            Some(ObjectState::Listed(_) | ObjectState::Confirmed(_)) => return self.reuse(id),
            Some(ObjectState::Damaged) => true,
            None => false,
        };

        let object = chunk::object_name(&self.namespace, &id);
        let key = self.repository.key().clone();
        let name = object.clone();
        let sealed = run_blocking(move || key.seal(&name, compressed)).await?;
        let store = self.repository.store();
        store.uploads.admit(sealed.len()).await;
        let _no_quarantine = if is_overwrite {
            Some(self.repository.repair_lock().lock().await)
        } else {
            None
        };
        store.put(&object, sealed).await?;
        Ok(ChunkRef { id, stored_bytes })
    }

    /// Returns a chunk's state. If it is missing or damaged, the caller must upload it, and it counts as
    /// stored from here on. That is safe because a failed upload fails the whole backup.
    fn claim(&self, id: ChunkId, stored_bytes: u32) -> Option<ObjectState> {
        let mut inventory = self.inventory();
        let state = inventory.objects.get(&id).copied();
        if matches!(state, None | Some(ObjectState::Damaged)) {
            inventory.objects.insert(id, ObjectState::Confirmed(stored_bytes));
            inventory.added_bytes += u64::from(stored_bytes);
        }
        state
    }
}
