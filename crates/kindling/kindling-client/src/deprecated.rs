//! Former names of public items, so that programs written against earlier releases still compile. Each is
//! exported at its original path. The aliases in [`crate::types`] are defined there.

use hearth_service::rest::RestError;

use crate::KindlingClient;
use crate::manifest::{Manifest, ManifestError};
use crate::metal::{BasicRegistration, Download, Instruction, Mac};
use crate::release::{Release, UpgradeRequest};

#[deprecated(note = "use `BasicRegistration`")]
pub type Hello = BasicRegistration;

#[deprecated(note = "use `InstallPlan`")]
pub type Order = crate::metal::InstallPlan;

#[deprecated(note = "use `HardwareInventory`")]
pub type Facts = crate::metal::HardwareInventory;

#[deprecated(note = "use `InstallerCredentials`")]
pub type Claim = crate::metal::InstallerCredentials;

#[deprecated(note = "use `UpgradeRequest`")]
pub type Trial = UpgradeRequest;

#[deprecated(note = "use `UpgradeStatus`")]
pub type Releases = crate::release::UpgradeStatus;

#[deprecated(note = "use `RELEASES_DIR`")]
pub const FOLDER: &str = crate::release::RELEASES_DIR;

#[deprecated(note = "use `fetch_ca_certificate`")]
pub async fn authority(url: &str, hash: &[u8; 32]) -> Result<String, RestError> {
    crate::fetch_ca_certificate(url, hash).await
}

#[deprecated(note = "use `pinned_der`")]
#[must_use]
pub fn pinned(pem: &str) -> Option<Vec<u8>> {
    crate::pinned_der(pem)
}

impl Download {
    #[deprecated(note = "use `next_chunk`")]
    pub async fn piece(&mut self) -> Result<Option<impl AsRef<[u8]>>, RestError> {
        self.next_chunk().await
    }
}

impl KindlingClient {
    #[deprecated(note = "use `register_basic`")]
    pub async fn hello(&self, hello: &BasicRegistration) -> Result<Instruction, RestError> {
        self.register_basic(hello).await
    }

    #[deprecated(note = "use `delete_metal`")]
    pub async fn forget_metal(&self, machine: &Mac) -> Result<(), RestError> {
        self.delete_metal(machine).await
    }

    #[deprecated(note = "use `start_upgrade`")]
    pub async fn try_release(&self, trial: &UpgradeRequest) -> Result<(), RestError> {
        self.start_upgrade(trial).await
    }
}

impl Release {
    #[deprecated(note = "use `from_sha256`")]
    #[must_use]
    pub fn of(sha256: [u8; 32]) -> Self {
        Self::from_sha256(sha256)
    }
}

impl Manifest {
    #[deprecated(note = "use `verify_and_parse`")]
    pub fn verified(text: &[u8], signature: &str, key: &str) -> Result<Self, ManifestError> {
        Self::verify_and_parse(text, signature, key)
    }
}
