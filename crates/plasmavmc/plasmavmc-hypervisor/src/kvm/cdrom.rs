//! CD-ROM drives on the board's SATA controller, and changing their media while the guest runs.

use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::sandbox::Access;
use crate::files::utf8;
use crate::{HypervisorError, Medium};

/// Returns the device ID of a drive.
pub(super) fn device_id(drive: usize) -> String {
    format!("cdrom{drive}")
}

/// Returns the name of the block node for the medium that a drive holds at startup.
pub(super) fn node_name(drive: usize) -> String {
    format!("cdrom{drive}-medium")
}

/// Returns the file name of a drive's medium, given the response to `query-block`.
fn inserted_file_name(blocks: &Value, drive: usize) -> Option<String> {
    let id = device_id(drive);
    let block = blocks.as_array()?.iter().find(|block| block["qdev"] == *id)?;
    let path = block["inserted"]["file"].as_str()?;
    path.rsplit('/').next().map(str::to_owned)
}

impl KvmMachine {
    /// Returns the file name of the medium in each drive.
    pub(super) async fn inserted_media(&mut self) -> Result<Vec<Option<String>>, HypervisorError> {
        let drives = self.spec().hardware.cdroms.len();
        if drives == 0 {
            return Ok(Vec::new());
        }
        let blocks = self.qmp_command("query-block", json!({})).await?;
        Ok((0..drives)
            .map(|drive| inserted_file_name(&blocks, drive))
            .collect())
    }

    /// Changes or ejects a drive's medium. The tray is opened even if the guest has locked it, as other VM
    /// managers do.
    pub(super) async fn replace_medium(
        &mut self,
        drive: usize,
        medium: Option<&Medium>,
    ) -> Result<(), HypervisorError> {
        let id = device_id(drive);
        match medium {
            Some(medium) => {
                self.grant(&medium.path, Access::Read)?;
                let change = json!({
                    "id": id, "filename": utf8(&medium.path)?, "format": medium.format.as_str(),
                    "read-only-mode": "read-only", "force": true,
                });
                self.qmp_command("blockdev-change-medium", change).await?
            }
            None => {
                self.qmp_command("eject", json!({ "id": id, "force": true }))
                    .await?
            }
        };
        // Close the node of the startup medium; QEMU closes later media by itself. After the first change,
        // the node is gone and this command fails.
        let _ = self
            .qmp_command("blockdev-del", json!({ "node-name": node_name(drive) }))
            .await;
        Ok(())
    }
}

/// Returns the media that a migration target must start with, which are those that the guest has now. A
/// pending insertion is applied after the migration.
pub(super) fn for_incoming(
    desired: &[Option<Medium>],
    inserted: &[Option<String>],
) -> Result<Vec<Option<Medium>>, HypervisorError> {
    let medium = |name: &String| {
        let matching = desired.iter().flatten().find(|medium| medium.name() == name);
        let change_in_progress =
            || HypervisorError::Invalid("a CD-ROM of the guest is being changed; try again".to_owned());
        matching.cloned().ok_or_else(change_in_progress)
    };
    inserted
        .iter()
        .map(|name| name.as_ref().map(medium).transpose())
        .collect()
}
