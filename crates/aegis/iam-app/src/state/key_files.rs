//! Updates a machine's seal key files as a key rotation progresses.
//!
//! The seal key encrypts the secrets in Chainfire, the cluster's store. A file holds a keyring: all keys so
//! far, of which the *active* (or *current*) one encrypts new data. Each machine reports to the store whether
//! it has the rotation's key.
//!
//! Keys are transferred between Aegis servers over mutual TLS. They never pass through Chainfire, where
//! anyone who has the old key could decrypt them.
//!
//! Aegis is the identity service, and FlashDNS the DNS service. Each has its own file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_seal::{Key, Keyring, hmac_sha256};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines;
use hearth_service::pki::write_private;
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use iam_client::AegisClient;
use iam_client::wire::rotation::RotationPhase;

use crate::store::records::VERSION;
use crate::store::rotation_records::{KEY_HOLDERS, KeyHolderRecord, RotationRecord};
use crate::store::{Commit, Store};

/// The machine's name in a single-machine cluster.
pub(crate) const LOCAL_MACHINE: &str = "local";
/// FlashDNS's seal key file, in the same directory as Aegis's. Its new keys are derived from Aegis's keys.
const FLASHDNS_KEY_FILE: &str = "dns-seal.key";
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The seal key files of this server's machine.
#[derive(Clone, Debug)]
pub struct KeyFiles {
    /// The path of Aegis's seal key file.
    pub seal_key: PathBuf,
    /// This server's certificate.
    pub identity: Identity,
    /// The URL at which other servers reach this one; `None` in a single-machine cluster.
    pub url: Option<String>,
}

/// Returns an ID for a key that is safe to publish.
pub(crate) fn key_id(key: &Key) -> String {
    STANDARD.encode(hmac_sha256(key, b"seal key id"))
}

fn find_key(keyring: &Keyring, id: &str) -> Option<Key> {
    keyring.keys().find(|key| key_id(key) == id).copied()
}

fn load(file: &Path) -> Result<Keyring, ApiError> {
    Keyring::load(file).map_err(|error| ApiError::internal("reading the seal key", error))
}

/// Adds keys to a keyring file, and activates `active_key` unless a newer key is already active.
fn extend_keyring_file(
    file: &Path,
    keys: impl Iterator<Item = Key>,
    active_key: &Key,
) -> Result<(), ApiError> {
    let before = load(file)?;
    let mut keyring = before.clone();
    for key in keys {
        keyring.add(key);
    }
    keyring.activate(active_key);
    if keyring == before {
        return Ok(());
    }
    save(file, &keyring)
}

fn save(file: &Path, keyring: &Keyring) -> Result<(), ApiError> {
    write_private(file, &keyring.to_bytes())
        .map_err(|error| ApiError::internal("writing the seal key", error))
}

impl KeyFiles {
    /// Returns this machine's name, as its certificate states it.
    pub(crate) fn machine(&self) -> String {
        self.identity
            .names()
            .machine()
            .unwrap_or(LOCAL_MACHINE)
            .to_owned()
    }

    /// Returns the machines that were removed from the cluster. Their list is kept beside the CA file.
    pub(crate) fn removed_machines(&self) -> Result<BTreeSet<String>, ApiError> {
        machines::read_refused(&self.identity.files().ca)
            .map_err(|error| ApiError::internal("reading the removed machines", error))
    }

    /// Checks that the files are writable by rewriting them unchanged.
    pub(crate) fn check_writable(&self) -> Result<(), ApiError> {
        let files = [
            self.seal_key.clone(),
            self.seal_key.with_file_name(FLASHDNS_KEY_FILE),
        ];
        for file in &files {
            if file.exists() {
                let keyring = load(file)?;
                save(file, &keyring)?;
            }
        }
        Ok(())
    }

    /// Stores a new key without activating it.
    pub(crate) fn add(&self, key: Key) -> Result<(), ApiError> {
        let mut keyring = load(&self.seal_key)?;
        keyring.add(key);
        self.write_keyring(&keyring)
    }

    /// Adds the keys of `keyring` to Aegis's file, and the keys derived from them to FlashDNS's.
    fn write_keyring(&self, keyring: &Keyring) -> Result<(), ApiError> {
        let dns_file = self.seal_key.with_file_name(FLASHDNS_KEY_FILE);
        if dns_file.exists() {
            let derive = |key: &Key| hmac_sha256(key, b"flashdns seal key");
            // FlashDNS began with an independent key of its own. Only the keys that rotations have added are
            // derived, so Aegis's first key is skipped.
            let derived_keys = keyring.keys().skip(1).map(derive);
            extend_keyring_file(&dns_file, derived_keys, &derive(keyring.current()))?;
        }
        extend_keyring_file(&self.seal_key, keyring.keys().copied(), keyring.current())
    }

    /// Builds this machine's report. `stored_key_id` is the ID of the rotation's key, if the machine has it.
    pub(crate) fn report(&self, stored_key_id: Option<String>, is_active: bool) -> KeyHolderRecord {
        KeyHolderRecord {
            v: VERSION,
            url: self.url.clone(),
            seal_key: stored_key_id,
            is_active,
        }
    }

    /// Fetches another server's keyring. Returns `None` on any failure, so that the next server can be tried.
    async fn fetch(&self, url: &str) -> Option<Keyring> {
        let client = AegisClient::with_identity(url, &self.identity).ok()?;
        let result = tokio::time::timeout(FETCH_TIMEOUT, client.seal_keyring())
            .await
            .ok()?;
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                tracing::warn!(url, error = %chain(&error), "cannot fetch the new seal key");
                return None;
            }
        };
        let bytes = STANDARD.decode(response.keyring).ok()?;
        Keyring::parse(&bytes)
    }

    /// Fetches, stores and activates the newest seal key, as far as the rotation's phase allows. The
    /// machine's state is reported to the store only after the key files have been written.
    ///
    /// # Errors
    /// 503 if the store is unavailable, or if a key that is already in use cannot be fetched.
    pub async fn sync(&self, store: &Store) -> Result<(), ApiError> {
        let (rotation, _) = RotationRecord::read(store).await?;
        let reports = KeyHolderRecord::list(store).await?;
        let machine = self.machine();
        let report = match &rotation.seal_key {
            Some(new_key_id) => self.install_key(new_key_id, &rotation, &reports).await?,
            None => self.report_without_key(),
        };

        // A single machine has nothing to report before its first rotation.
        let is_multi_machine = self.url.is_some();
        let must_report = is_multi_machine || rotation.seal_key.is_some();
        if must_report && reports.get(&machine) != Some(&report) {
            store
                .commit(Commit::default().put(format!("{KEY_HOLDERS}{machine}"), &report))
                .await?;
        }
        Ok(())
    }

    fn report_without_key(&self) -> KeyHolderRecord {
        let is_active = false;
        self.report(None, is_active)
    }

    /// Writes the rotation's key to the key files, and activates it if the phase allows. Returns the report
    /// that describes the result.
    async fn install_key(
        &self,
        new_key_id: &str,
        rotation: &RotationRecord,
        reports: &BTreeMap<String, KeyHolderRecord>,
    ) -> Result<KeyHolderRecord, ApiError> {
        let mut keyring = self.find_keyring_with(new_key_id, rotation, reports).await?;
        // While the key is being distributed, some machines cannot decrypt with it yet. So no machine
        // encrypts with it before that phase is over.
        let must_be_active = rotation.phase != RotationPhase::DistributingSealKey;
        let Some(key) = find_key(&keyring, new_key_id) else {
            if !must_be_active {
                // Nothing is encrypted with the key yet, so a later call may still fetch it in time.
                return Ok(self.report_without_key());
            }
            let message = format!(
                "`{}` lacks the current seal key; start another control-plane node, or copy the file from one",
                self.seal_key.display()
            );
            return Err(ApiError::new(ErrorKind::Unavailable, message));
        };
        if must_be_active {
            keyring.activate(&key);
        }
        self.write_keyring(&keyring)?;
        Ok(self.report(Some(new_key_id.to_owned()), must_be_active))
    }

    /// Returns this machine's keyring if it has the key. Otherwise fetches the keyrings of the machines that
    /// have reported the key, until one has it. If none does, the returned keyring lacks the key.
    async fn find_keyring_with(
        &self,
        new_key_id: &str,
        rotation: &RotationRecord,
        reports: &BTreeMap<String, KeyHolderRecord>,
    ) -> Result<Keyring, ApiError> {
        let own_machine = self.machine();
        let mut keyring = load(&self.seal_key)?;
        let removed = self.removed_machines()?;
        for (machine, report) in reports {
            if find_key(&keyring, new_key_id).is_some() {
                break;
            }
            let is_other_member = *machine != own_machine && !removed.contains(machine);
            if is_other_member
                && rotation.is_stored_by(report)
                && let Some(url) = &report.url
                && let Some(fetched) = self.fetch(url).await
            {
                keyring = fetched;
            }
        }
        Ok(keyring)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_seal_key_survives_a_power_cut() {
        // `begin` reruns this test under `strace` and checks that acknowledged writes would survive a power
        // cut. The rest of the test runs only in that traced process.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let file = scenario.dir().join("seal.key");
        let old_key = [1; 32];
        let new_key = [2; 32];
        std::fs::write(&file, Keyring::new(old_key).to_bytes()).unwrap();
        scenario.assume_durable();
        extend_keyring_file(&file, std::iter::once(new_key), &new_key).unwrap();
        scenario.acknowledge("add a key");
    }
}
