//! Stores the notification targets and silences as one record in Chainfire, with a copy on this node. The
//! record is sealed (encrypted and authenticated) with the cluster's seal key, because targets hold secrets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use chainfire_client::{Client, Compare, ListWatchUpdate, Op, Retry, TableError, Txn, WatchEvent};
use feature_tables::Feature;
use hearth_seal::Sealer;
use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::Format;
use serde::{Deserialize, Serialize};

use super::local_file::LocalFile;
use super::silence::SilenceRecord;
use super::target::Target;

const RECORD_KEY: &str = "/aegis/monitor/v1/notifications";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the notification settings", VERSION);
const MAX_SETTINGS_BYTES: usize = 512 << 10;
/// The modification revision that a transaction sees for a key that does not exist.
const ABSENT_REVISION: i64 = 0;
const WATCH_RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Settings {
    version: u32,
    pub(super) targets: BTreeMap<String, Target>,
    pub(super) silences: BTreeMap<String, SilenceRecord>,
}

#[derive(Debug)]
pub(crate) struct Store {
    client: Client,
    seal_key_path: PathBuf,
    sealer: OnceLock<Sealer>,
    pub(super) local_copy: LocalFile,
}

impl Store {
    pub(super) fn new(client: &Client, seal_key_path: PathBuf, local_copy: LocalFile) -> Self {
        Self {
            client: client.clone(),
            seal_key_path,
            sealer: OnceLock::new(),
            local_copy,
        }
    }

    /// Returns the sealer, which loads the seal key on first use.
    pub(crate) fn sealer(&self) -> Result<&Sealer, ApiError> {
        if let Some(sealer) = self.sealer.get() {
            return Ok(sealer);
        }
        let loaded = Sealer::load(&self.seal_key_path)
            .map_err(|error| ApiError::internal("reading the seal key", error))?;
        Ok(self.sealer.get_or_init(|| loaded))
    }

    /// Decrypts and parses the record, and drops the silences that have ended. Empty input means that no
    /// settings have been stored.
    fn decode(&self, sealed: &[u8]) -> Result<Settings, ApiError> {
        if sealed.is_empty() {
            return Ok(Settings::default());
        }
        let unusable = |message: String| ApiError::new(ErrorKind::FailedPrecondition, message);
        let plaintext = self
            .sealer()?
            .open(RECORD_KEY.as_bytes(), sealed)
            .ok_or_else(|| {
                unusable("cannot decrypt the notification settings".to_owned())
                    .hint("restore this node's `pki/seal.key`")
            })?;
        FORMAT
            .check_json(RECORD_KEY, "version", &plaintext)
            .map_err(|error| unusable(error.to_string()))?;
        let mut settings: Settings = serde_json::from_slice(&plaintext)
            .map_err(|error| ApiError::internal("reading the notification settings", error))?;
        settings.silences.retain(|_, silence| silence.ends_ms > now_ms());
        Ok(settings)
    }

    fn encode(&self, settings: Settings) -> Result<Vec<u8>, ApiError> {
        let plaintext = serde_json::to_vec(&Settings {
            version: VERSION,
            ..settings
        })
        .map_err(|error| ApiError::internal("encoding the notification settings", error))?;
        if plaintext.len() > MAX_SETTINGS_BYTES {
            let message = format!(
                "the notification settings would exceed {} KiB",
                MAX_SETTINGS_BYTES >> 10
            );
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                .hint("give only the CA certificates that a server needs"));
        }
        self.sealer()?
            .seal(RECORD_KEY.as_bytes(), &plaintext)
            .ok_or_else(|| ApiError::new(ErrorKind::Internal, "cannot encrypt the notification settings"))
    }

    /// Returns the settings from the local copy, which needs no quorum.
    pub(super) fn cached(&self) -> Result<Settings, ApiError> {
        self.decode(&self.local_copy.get())
    }

    async fn read_with_revision(&self) -> Result<(Settings, i64), ApiError> {
        match self.client.get(RECORD_KEY).await {
            Ok(Some(kv)) => Ok((self.decode(&kv.value)?, kv.mod_revision)),
            Ok(None) => Ok((Settings::default(), ABSENT_REVISION)),
            // Chainfire members of older releases do not grant the monitor access to this record.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                "a Chainfire member is too old for notifications",
            )
            .hint("finish the upgrade")),
            Err(error) => Err(TableError::from(error).into()),
        }
    }

    pub(super) async fn read(&self) -> Result<Settings, ApiError> {
        let (settings, _) = self.read_with_revision().await?;
        Ok(settings)
    }

    /// Fails unless the cluster's feature level allows `feature`.
    pub(super) async fn require(&self, feature: &Feature) -> Result<(), ApiError> {
        let level = iam_client::feature_level::read(&self.client).await?;
        feature
            .require(level)
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))
    }

    /// Applies `change` with compare-and-swap, so that a concurrent update is never lost. `change` runs again
    /// after a conflict. Settings that this node cannot decrypt or parse are never overwritten.
    pub(super) async fn update<T>(
        &self,
        change: impl Fn(&mut Settings) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(TableError::from)?;
            let (mut settings, revision) = self.read_with_revision().await?;
            let result = change(&mut settings)?;
            let txn = Txn::new()
                .when([Compare::mod_revision(RECORD_KEY).equal(revision)])
                .then([Op::put(RECORD_KEY, self.encode(settings)?)]);
            let response = self.client.txn(txn).await.map_err(TableError::from)?;
            if response.succeeded {
                return Ok(result);
            }
        }
    }

    /// Re-encrypts the record if a key rotation has replaced its key.
    pub(super) async fn reseal(&self) -> Result<(), ApiError> {
        let sealed = self.local_copy.get();
        if sealed.is_empty() {
            // No settings have been stored.
            return Ok(());
        }
        let uses_current_key = self
            .sealer()?
            .open_current(RECORD_KEY.as_bytes(), &sealed)
            .is_some();
        if uses_current_key {
            return Ok(());
        }
        // Even an empty update writes the record with the current key.
        self.update(|_| Ok(())).await
    }

    /// Watches the record in Chainfire and keeps the local copy up to date. Never returns.
    pub(super) async fn sync_local_copy(&self) {
        let mut watch = self.client.list_watch(RECORD_KEY);
        loop {
            let record = match watch.next().await {
                Ok(ListWatchUpdate::Snapshot(listing)) => listing.kvs.into_iter().next(),
                // Only the last event matters, because each event replaces the whole record.
                Ok(ListWatchUpdate::Events { mut events, .. }) => match events.pop() {
                    Some(WatchEvent::Put { kv, .. }) => Some(kv),
                    // The record was deleted.
                    Some(_) => None,
                    None => continue,
                },
                Err(error) => {
                    tracing::debug!(%error, "cannot watch the notification settings");
                    tokio::time::sleep(WATCH_RETRY).await;
                    watch.reset();
                    continue;
                }
            };
            // An empty copy stands for a record that does not exist.
            let sealed = record.map(|kv| kv.value.to_vec()).unwrap_or_default();
            self.local_copy.set(sealed);
        }
    }
}

#[cfg(test)]
mod tests {
    use access_test::Chainfire;

    use super::*;

    /// Opens a store whose seal key is the byte `key`, repeated.
    fn open(chainfire: &Chainfire, key: u8) -> Store {
        let seal_key_path = chainfire.directory().join(format!("seal-{key}.key"));
        std::fs::write(&seal_key_path, [key; 32]).unwrap();
        let local_copy = LocalFile::open(chainfire.directory().join("copy"));
        Store::new(&chainfire.client("service/monitor"), seal_key_path, local_copy)
    }

    async fn add_silence(store: &Store, id: &str) -> Result<(), ApiError> {
        let silence = SilenceRecord {
            ends_ms: u64::MAX,
            ..SilenceRecord::default()
        };
        let update = store.update(|settings| {
            settings.silences.insert(id.to_owned(), silence.clone());
            Ok(())
        });
        update.await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn updates_never_overwrite_concurrent_changes_or_unreadable_settings() {
        let chainfire = Chainfire::start().await;
        let store = open(&chainfire, 7);
        let (first, second) = tokio::join!(add_silence(&store, "a"), add_silence(&store, "b"));
        first.unwrap();
        second.unwrap();

        // A store with another seal key cannot decrypt the record, so it must not write it.
        let with_other_key = open(&chainfire, 8);
        assert!(add_silence(&with_other_key, "c").await.is_err());
        let silences = store.read().await.unwrap().silences;
        assert_eq!(Vec::from_iter(silences.into_keys()), ["a", "b"]);

        // Settings that a newer release wrote are also unreadable.
        for (version, is_readable) in [(VERSION, true), (VERSION + 1, false)] {
            let plaintext =
                serde_json::json!({"version": version, "targets": {}, "silences": {}}).to_string();
            let sealed = store
                .sealer()
                .unwrap()
                .seal(RECORD_KEY.as_bytes(), plaintext.as_bytes());
            assert_eq!(store.decode(&sealed.unwrap()).is_ok(), is_readable);
        }
    }
}
