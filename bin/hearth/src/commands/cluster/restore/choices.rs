//! The record that lets an interrupted restore resume with the same options.

use std::fs;
use std::path::Path;

use hearth_node::plan::{RESTORED_FILE, RESTORING_FILE};
use serde::{Deserialize, Serialize};

/// The contents of `DATA/restoring` and `DATA/restored`: the choices of the first run, which a resumed
/// restore reuses.
#[derive(Serialize, Deserialize)]
pub(super) struct RestoreChoices {
    /// A random id that distinguishes this cluster from any other that is restored from the same backup.
    pub(super) id: String,
    /// The id of the backup.
    pub(super) backup: String,
    /// Whether this machine takes over the VMs and volumes of all nodes.
    pub(super) single_node: bool,
    /// Whether the restore is a rehearsal beside the live cluster.
    #[serde(default)]
    pub(super) drill: bool,
    pub(super) keep_shared_volumes: bool,
    pub(super) revoke_credentials: bool,
    /// Descriptions, for the operator, of what could not be restored.
    pub(super) not_restored: Vec<String>,
}

impl RestoreChoices {
    pub(super) fn read(data: &Path) -> Option<Self> {
        let bytes = fs::read(data.join(RESTORING_FILE)).or_else(|_| fs::read(data.join(RESTORED_FILE)));
        serde_json::from_slice(&bytes.ok()?).ok()
    }
}
