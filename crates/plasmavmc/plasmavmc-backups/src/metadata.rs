//! What a backup says about itself and its VM. It is stored in the repository, and must open in every later build.

use std::collections::{BTreeMap, BTreeSet};

use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_service::format::Format;
use hearth_types::{Name, VmId};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::SecurityRule;
use plasmavmc_store::identity::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::precondition;
use crate::repositories::api_error;

pub(super) const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the VM backup", VERSION);

/// The names of a backup's files.
pub(super) const ROOT_FILE: &str = "root";
pub(super) const VOLUME_PREFIX: &str = "volume/";
pub(super) const STATE_PREFIX: &str = "state/";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Metadata {
    pub(super) version: u32,
    pub(super) project: Name,
    pub(super) vm: Name,
    pub(super) vm_id: VmId,
    pub(super) created_at_ms: i64,
    pub(super) schedule: Option<Name>,
    pub(super) description: String,
    pub(super) consistency: String,
    /// The name under which the VM's node tracks the changes since this backup.
    pub(super) checkpoint: String,
    pub(super) incremental: bool,
    pub(super) read_bytes: u64,
    /// A [`VmConfig`]. It is parsed only for a restore, so that a build can list backups whose settings it does not know.
    pub(super) config: Value,
    /// Absent in the backups of older builds.
    pub(super) identity: Option<Identity>,
    /// The machine type that the VM was pinned to.
    pub(super) machine_type: Option<String>,
    /// In the order in which they were attached.
    pub(super) volumes: Vec<SavedVolume>,
    /// The rules that the VM's security groups had.
    pub(super) security_rules: BTreeMap<Name, BTreeSet<SecurityRule>>,
    /// What the VM had and the backup does not hold.
    pub(super) omitted: Vec<String>,
    pub(super) verification: Option<Verification>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedVolume {
    pub(super) name: Name,
    pub(super) class: String,
    /// The VM booted from it; its data is in [`ROOT_FILE`].
    pub(super) boot: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Verification {
    pub(super) intact: bool,
    pub(super) booted: Option<bool>,
    pub(super) detail: String,
    pub(super) at_ms: i64,
}

impl Metadata {
    pub(super) fn of(backup: &Manifest) -> Result<Self, ApiError> {
        let version = backup.metadata["version"].as_u64().unwrap_or(1);
        FORMAT
            .check(&backup.id, version)
            .map_err(|error| precondition(error.to_string()))?;
        Self::deserialize(&backup.metadata)
            .map_err(|error| precondition(format!("`{}` is not a backup of a VM: {error}", backup.id)))
    }

    pub(super) fn config(&self) -> Result<VmConfig, ApiError> {
        VmConfig::deserialize(&self.config).map_err(|error| {
            precondition(format!(
                "this build cannot read the VM's settings in the backup: {error}"
            ))
            .hint("restore it with the build that took it, or a newer one")
        })
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.verification.as_ref().is_some_and(|last| !last.intact)
    }
}

impl Verification {
    /// Stores this in the backup, keeping the fields that this build does not know. Does nothing in a read-only repository.
    pub(super) async fn record(&self, repository: &Repository, backup: &Manifest) -> Result<(), ApiError> {
        if repository.check_writable().is_err() {
            return Ok(());
        }
        let mut metadata = backup.metadata.clone();
        if let Some(fields) = metadata.as_object_mut() {
            fields.insert("verification".to_owned(), serde_json::json!(self));
        }
        repository
            .set_metadata(&backup.namespace, &backup.id, metadata)
            .await
            .map(drop)
            .map_err(api_error)
    }
}
