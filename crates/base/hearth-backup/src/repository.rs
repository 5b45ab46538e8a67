//! Opens a repository, and lists, reads and deletes its manifests.
//!
//! A repository groups its backups into namespaces, which share no data. A backup is a manifest that lists
//! files, and each file has an index that lists its chunks. All of them are encrypted with the master key.
//! The key file holds that key, encrypted with the passphrase.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use futures::stream::{self, StreamExt};
use serde_json::Value;
use tokio::sync::Mutex;

use crate::crypto::{MasterKey, random};
use crate::error::{BackupError, Result, run_blocking};
use crate::key_file::{KEY_FILE, KeyFile};
use crate::lock::{Lock, LockMode};
use crate::manifest::{self, Listing, Manifest, check_name};
use crate::store::{Location, Store};

/// Maximum number of manifests that a listing reads concurrently.
const PARALLEL_MANIFESTS: usize = 16;

/// An open repository. Cloning is cheap; opening is expensive, because it derives a key from the passphrase.
///
/// Every method fails with a [`BackupError`].
#[derive(Clone, Debug)]
pub struct Repository(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Store,
    id: String,
    key: MasterKey,
    holder: String,
    damage_observer: OnceLock<DamageObserver>,
    /// Held while a chunk is quarantined or overwritten, so that a quarantine cannot delete a repaired chunk.
    repair_lock: Mutex<()>,
}

/// A function of a namespace and an object's name.
type ObserveFn = dyn Fn(&str, &str) + Send + Sync;

struct DamageObserver(Box<ObserveFn>);

impl std::fmt::Debug for DamageObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DamageObserver")
    }
}

impl Repository {
    fn new(store: Store, id: String, key: MasterKey, holder: &str) -> Self {
        Self(Arc::new(Inner {
            store,
            id,
            key,
            holder: holder.to_owned(),
            damage_observer: OnceLock::new(),
            repair_lock: Mutex::new(()),
        }))
    }

    /// Opens an existing repository.
    ///
    /// `holder` identifies this server in locks. It must stay the same across restarts, so that a restarted
    /// server can remove its old locks at once. No other running process may use the same name.
    #[hearth_service::boxed]
    pub async fn open(location: &Location, passphrase: &str, holder: &str) -> Result<Self> {
        Self::unlock(Store::new(location)?, passphrase, holder).await
    }

    /// Opens an existing repository read-only. Every write and deletion fails with `reason` as its message.
    #[hearth_service::boxed]
    pub async fn open_read_only(location: &Location, passphrase: &str, reason: String) -> Result<Self> {
        let mut store = Store::new(location)?;
        store.read_only_reason = Some(reason);
        // A read-only repository cannot write locks, so it needs no holder name.
        let holder = "";
        Self::unlock(store, passphrase, holder).await
    }

    /// Sets the upload and download limits, in bytes per second, that all clones share. 0 means unlimited.
    pub fn limit_bandwidth(&self, upload: u64, download: u64) {
        self.store().uploads.set(upload);
        self.store().downloads.set(download);
    }

    /// Fails if the repository was opened read-only.
    pub fn check_writable(&self) -> Result<()> {
        self.store().check_writable()
    }

    /// Reads the key file and decrypts the master key with the passphrase.
    async fn unlock(store: Store, passphrase: &str, holder: &str) -> Result<Self> {
        let location = store.to_string();
        let Some(bytes) = store.get(KEY_FILE).await? else {
            return Err(BackupError::NoRepository(location));
        };
        let passphrase = passphrase.to_owned();
        let (key, id) = run_blocking(move || {
            let file = KeyFile::decode(&bytes, &location)?;
            let key = file.unlock(&passphrase, &location)?;
            Ok((key, file.id))
        })
        .await?;
        Ok(Self::new(store, id, key, holder))
    }

    /// Opens the repository at `location`. If there is none, creates it first, along with its directory or
    /// bucket.
    #[hearth_service::boxed]
    pub async fn open_or_create(location: &Location, passphrase: &str, holder: &str) -> Result<Self> {
        match Self::open(location, passphrase, holder).await {
            Err(BackupError::NoRepository(_)) => {}
            result => return result,
        }
        let id = hex::encode(random::<16>()?);
        let key = MasterKey(random()?);
        let key_file = encode_key_file(&id, &key, passphrase).await?;
        let store = Store::new(location)?;
        store.create(key_file.clone()).await?;
        let stored_key_file = store.get(KEY_FILE).await?;
        if stored_key_file != Some(key_file) {
            // Another process created the repository concurrently, so use its key.
            return Self::open(location, passphrase, holder).await;
        }
        Ok(Self::new(store, id, key, holder))
    }

    /// Returns the random id that identifies the repository regardless of its location.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// Returns whether the repository was opened in a directory of this machine.
    #[must_use]
    pub fn is_local_directory(&self) -> bool {
        self.store().is_local_directory()
    }

    pub(crate) fn store(&self) -> &Store {
        &self.0.store
    }

    pub(crate) fn key(&self) -> &MasterKey {
        &self.0.key
    }

    pub(crate) fn holder(&self) -> &str {
        &self.0.holder
    }

    pub(crate) fn repair_lock(&self) -> &Mutex<()> {
        &self.0.repair_lock
    }

    /// Has `observer` called with the namespace and the object's name whenever a read finds a chunk or a
    /// manifest missing or damaged. All clones share the observer. Only the first call has an effect.
    pub fn set_damage_observer(&self, observer: impl Fn(&str, &str) + Send + Sync + 'static) {
        self.0
            .damage_observer
            .get_or_init(|| DamageObserver(Box::new(observer)));
    }

    /// Passes `result` on, and tells the damage observer if it blames an object.
    pub(crate) fn observe<T>(&self, namespace: &str, result: Result<T>) -> Result<T> {
        if let Some(object) = result.as_ref().err().and_then(BackupError::bad_object)
            && let Some(DamageObserver(observer)) = self.0.damage_observer.get()
        {
            observer(namespace, object);
        }
        result
    }

    /// Checks that the location is reachable and still holds this repository.
    #[hearth_service::boxed]
    pub async fn check(&self) -> Result<()> {
        let location = self.store().to_string();
        if let Some(bytes) = self.store().get(KEY_FILE).await? {
            let key_file = KeyFile::decode(&bytes, &location)?;
            if key_file.id == self.id() {
                return Ok(());
            }
        }
        Err(BackupError::NoRepository(location))
    }

    /// Re-encrypts the master key with a new passphrase. The data is not re-encrypted.
    #[hearth_service::boxed]
    pub async fn change_passphrase(&self, passphrase: &str) -> Result<()> {
        let key_file = encode_key_file(self.id(), self.key(), passphrase).await?;
        self.check().await?;
        self.store().put(KEY_FILE, key_file).await
    }

    /// Returns the namespaces that hold backups or chunks, sorted.
    #[hearth_service::boxed]
    pub async fn namespaces(&self) -> Result<Vec<String>> {
        self.check().await?;
        let mut names = BTreeSet::new();
        for prefix in ["backups/", "chunks/"] {
            names.extend(self.store().directories(prefix).await?);
        }
        names.retain(|name| check_name("namespace", name).is_ok());
        Ok(names.into_iter().collect())
    }

    /// Returns the sorted ids of a namespace's backups, without reading their manifests.
    #[hearth_service::boxed]
    pub async fn ids(&self, namespace: &str) -> Result<Vec<String>> {
        check_name("namespace", namespace)?;
        self.check().await?;
        let prefix = manifest::prefix(namespace);
        let objects = self.store().list(&prefix).await?;
        let mut ids: Vec<String> = objects
            .iter()
            .filter_map(|object| object.name.strip_prefix(&prefix))
            // This leaves out temporary files, whose names contain a dot.
            .filter(|id| check_name("backup id", id).is_ok())
            .map(str::to_owned)
            .collect();
        ids.sort();
        Ok(ids)
    }

    /// Reads the manifests of all backups in a namespace.
    #[hearth_service::boxed]
    pub async fn list(&self, namespace: &str) -> Result<Listing> {
        let mut manifests = stream::iter(self.ids(namespace).await?)
            .map(|id| async move {
                let manifest = self.manifest(namespace, &id).await;
                (id, manifest)
            })
            .buffered(PARALLEL_MANIFESTS);
        let mut listing = Listing::default();
        while let Some((id, manifest)) = manifests.next().await {
            match manifest {
                Ok(manifest) => listing.backups.push(manifest),
                // The backup was deleted after its id was listed.
                Err(BackupError::NotFound(_)) => {}
                Err(error) if error.is_bad_object() || matches!(error, BackupError::Version(_)) => {
                    listing.unreadable.push((id, error));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(listing)
    }

    /// Reads the manifest of a backup.
    #[hearth_service::boxed]
    pub async fn manifest(&self, namespace: &str, id: &str) -> Result<Manifest> {
        let object = checked_object_name(namespace, id)?;
        let stored = match self.store().get(&object).await {
            // One I/O error may be a timeout.
            Err(error) if error.is_bad_object() => self.store().get(&object).await,
            stored => stored,
        };
        match self.observe(namespace, stored)? {
            Some(sealed) => self.observe(namespace, Manifest::open(self.key(), &object, sealed)),
            None => {
                // Distinguish a missing backup from a missing repository, such as an unmounted one.
                self.check().await?;
                Err(BackupError::NotFound(id.to_owned()))
            }
        }
    }

    /// Replaces a backup's metadata. The caller must not delete the backup at the same time.
    #[hearth_service::boxed]
    pub async fn set_metadata(&self, namespace: &str, id: &str, metadata: Value) -> Result<Manifest> {
        check_name("namespace", namespace)?;
        let lock = Lock::acquire(self, namespace, LockMode::Shared).await?;
        // The steps are in a block so that the lock is released even if one of them fails.
        let update = async {
            let mut manifest = self.manifest(namespace, id).await?;
            manifest.metadata = metadata;
            self.write_manifest(&manifest, &lock).await?;
            Ok(manifest)
        };
        let result = update.await;
        lock.release().await;
        result
    }

    /// Writes `manifest` if `lock` is still valid. Without the lock, garbage collection may already have
    /// deleted chunks that the manifest references.
    pub(crate) async fn write_manifest(&self, manifest: &Manifest, lock: &Lock) -> Result<()> {
        lock.check()?;
        self.store()
            .put(&manifest.object_name(), manifest.seal(self.key())?)
            .await
    }

    /// Deletes a backup, if it exists. [`Repository::collect_garbage`] frees its space.
    #[hearth_service::boxed]
    pub async fn delete(&self, namespace: &str, id: &str) -> Result<()> {
        let object = checked_object_name(namespace, id)?;
        self.check().await?;
        self.store().delete(&object).await
    }
}

pub(crate) fn checked_object_name(namespace: &str, id: &str) -> Result<String> {
    check_name("namespace", namespace)?;
    check_name("backup id", id)?;
    Ok(manifest::object_name(namespace, id))
}

async fn encode_key_file(id: &str, key: &MasterKey, passphrase: &str) -> Result<Vec<u8>> {
    let id = id.to_owned();
    let key = key.clone();
    let passphrase = passphrase.to_owned();
    run_blocking(move || KeyFile::encode(id, &key, &passphrase)).await
}
