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
    let file_name = path.rsplit('/').next()?;
    Some(file_name.to_owned())
}

impl KvmMachine {
    /// Returns the file name of the medium in each drive, or `None` for an empty drive.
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
                let path = utf8(&medium.path)?;
                let change = json!({
                    "id": id, "filename": path, "format": medium.format.as_str(),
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

/// Returns the media that a migration target must start with, which are those that the guest has now.
///
/// `inserted` has the file name in each of the source's drives. The path on this host is looked up by that
/// name in `desired`, the media of the VM's specification. A medium that is desired but not yet inserted is
/// inserted after the migration.
pub(super) fn for_incoming(
    desired: &[Option<Medium>],
    inserted: &[Option<String>],
) -> Result<Vec<Option<Medium>>, HypervisorError> {
    let mut media = Vec::new();
    for name in inserted {
        let Some(name) = name else {
            media.push(None);
            continue;
        };
        let Some(medium) = desired.iter().flatten().find(|medium| medium.name() == name) else {
            let message = "a CD-ROM of the guest is being changed; try again";
            return Err(HypervisorError::Invalid(message.to_owned()));
        };
        media.push(Some(medium.clone()));
    }
    Ok(media)
}
