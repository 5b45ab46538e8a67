//! The disk files that a VM should have on its node, and those that the node reports.

use std::collections::BTreeSet;

use hearth_types::VolumeId;
use plasmavmc_client::agent::{DiskReport, MissingDisks};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::TrashSource;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::replication::{Promotion, Replication};
use super::volume::VolumeCopy;

/// Maximum number of files, messages and volume IDs that are taken from one report.
const MAX_REPORTED_ITEMS: usize = 8 + plasmavmc_core::MAX_VOLUMES_OF_VM;

/// The control plane's record of a VM's directory on its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskState {
    /// The root disk and firmware state files that have been created. `None` in a record that an older server
    /// wrote.
    pub files: Option<BTreeSet<String>>,
    /// While the VM is being deleted, the trash item that receives its data. With `None` the data is
    /// destroyed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash_item: Option<Uuid>,
    /// The VM's last restore from the trash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<TrashSource>>,
    /// Set until the node has moved the old root disk of a rebuilt VM to the trash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Box<Rebuild>>,
    /// The disk move that is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "moving")]
    pub current_move: Option<Box<DiskMove>>,
    /// The ID of the last committed disk move.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "moved")]
    pub last_move_id: Option<String>,
    /// Set if the VM's local disks are replicated to another node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<Replication>>,
    /// The last failover to a replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "promoted")]
    pub promotion: Option<Box<Promotion>>,
}

impl DiskState {
    /// Returns the state of a VM that has no files yet.
    pub fn new() -> Self {
        Self {
            files: Some(BTreeSet::new()),
            ..Self::default()
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn has_root(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.contains(ROOT_FILE))
    }
}

/// The stored form of the agent protocol's `DiskReport`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisksSeen {
    pub(crate) files: BTreeSet<String>,
    /// Human-readable messages about missing disks.
    pub missing: Vec<String>,
    /// The missing disks. Empty if the report had only messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    missing_disks: Vec<Disk>,
}

/// A part of a VM's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Disk {
    /// The root disk or a firmware state file.
    #[serde(rename = "own_file")]
    VmFile,
    Volume(VolumeId),
}

impl DisksSeen {
    /// Returns the missing disks of a VM that has these `volumes`.
    pub(crate) fn resolve_missing(&self, volumes: &[VolumeId]) -> Vec<Disk> {
        if !self.missing_disks.is_empty() {
            return self.missing_disks.clone();
        }
        // Older agents send only messages, and older servers store only those. (The last such release is
        // commit 42771329.) Each message about a volume contains the volume's ID.
        let classify = |message: &String| {
            let volume_id = volumes.iter().find(|id| message.contains(&id.to_string()));
            volume_id.map_or(Disk::VmFile, |id| Disk::Volume(*id))
        };
        self.missing.iter().map(classify).collect()
    }
}

fn parse_missing_disks(missing: &MissingDisks) -> Vec<Disk> {
    let mut disks = Vec::new();
    if missing.own_files {
        disks.push(Disk::VmFile);
    }
    for id in missing.volume_ids.iter().take(MAX_REPORTED_ITEMS) {
        // An unparsable ID is treated as a missing VM file. That is the safe choice: a replica is protected
        // from deletion while it holds a missing disk, and every replica holds the VM's files.
        disks.push(id.parse().map_or(Disk::VmFile, Disk::Volume));
    }
    disks
}

impl From<&DiskReport> for DisksSeen {
    fn from(report: &DiskReport) -> Self {
        Self {
            files: report.files.iter().take(MAX_REPORTED_ITEMS).cloned().collect(),
            missing: report.missing.iter().take(MAX_REPORTED_ITEMS).cloned().collect(),
            missing_disks: report
                .missing_disks
                .as_ref()
                .map(parse_missing_disks)
                .unwrap_or_default(),
        }
    }
}

/// The unfinished replacement of a VM's root disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuild {
    /// The VM's generation in which the rebuild began.
    pub generation: u64,
    /// The trash item that receives the old disk.
    pub trash_item: Uuid,
    /// The volume that the VM will boot from. Until then it is attached like a data volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_volume: Option<VolumeId>,
}

/// A disk move as stored in the VM's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    pub id: String,
    pub to: VolumeCopy,
    /// The number of the node's last request to finish the move. Sending the number back shows the node that
    /// the control plane is there to commit the move.
    pub request: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_decide_what_is_missing_only_in_the_report_of_an_older_agent() {
        let volume = VolumeId::from_uuid(Uuid::from_u128(7));
        let missing = |message: String, missing_disks| {
            let report = DiskReport {
                missing: vec![message],
                missing_disks,
                ..DiskReport::default()
            };
            DisksSeen::from(&report).resolve_missing(&[volume])
        };

        // The list of missing disks decides, whatever the message mentions.
        let root_missing = MissingDisks {
            own_files: true,
            volume_ids: vec![],
        };
        let volume_missing = MissingDisks {
            own_files: false,
            volume_ids: vec![volume.to_string()],
        };
        assert_eq!(
            missing(format!("a layer from {volume} is gone"), Some(root_missing)),
            [Disk::VmFile]
        );
        assert_eq!(
            missing("gone".to_owned(), Some(volume_missing)),
            [Disk::Volume(volume)]
        );

        // An older agent sends no list, so the message is searched for the volume's ID.
        assert_eq!(
            missing(format!("volume {volume}: gone"), None),
            [Disk::Volume(volume)]
        );
        assert_eq!(missing("gone".to_owned(), None), [Disk::VmFile]);

        // An unparsable ID in the list counts as a VM file.
        let invalid = MissingDisks {
            own_files: false,
            volume_ids: vec![volume.to_string(), "no id".to_owned()],
        };
        assert_eq!(
            missing("gone".to_owned(), Some(invalid)),
            [Disk::Volume(volume), Disk::VmFile]
        );
    }
}
