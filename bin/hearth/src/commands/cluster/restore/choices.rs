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
    pub(super) backup: String,
    pub(super) single_node: bool,
    #[serde(default)]
    pub(super) drill: bool,
    pub(super) keep_shared_volumes: bool,
    pub(super) revoke_credentials: bool,
    pub(super) not_restored: Vec<String>,
}

impl RestoreChoices {
    pub(super) fn read(data: &Path) -> Option<Self> {
        let bytes = fs::read(data.join(RESTORING_FILE)).or_else(|_| fs::read(data.join(RESTORED_FILE)));
        serde_json::from_slice(&bytes.ok()?).ok()
    }
}
