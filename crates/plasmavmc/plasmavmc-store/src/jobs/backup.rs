//! The parameters and progress that backup and restore jobs store.

use std::collections::BTreeSet;

use hearth_types::{Name, VolumeId};
use plasmavmc_core::StorageClass;
use serde::{Deserialize, Serialize};

use crate::vm::identity::Identity;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTask {
    pub description: String,
    pub full: bool,
    /// The schedule that started the backup, if any.
    pub schedule: Option<Name>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excluded_volumes: BTreeSet<Name>,
    /// Set if the job backs up a database instead of a VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<SavedDatabase>,
    /// The target to which the job copies its schedule's backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_target: Option<Name>,
}

/// Identifies the database of a backup. The keyspace distinguishes it from a later database with the same
/// name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDatabase {
    pub name: String,
    pub keyspace: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTask {
    /// The guest identity that the VM inherits, with volumes under their new names. With `None` the VM uses
    /// its own identity.
    pub identity: Option<Box<Identity>>,
    pub purpose: Purpose,
    /// Whether the VM is started after a successful restore.
    pub start: bool,
    pub volumes: Vec<RestoredVolume>,
    pub stage: Stage,
    /// `PROJECT/NAME` of the VM in a cluster backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_vm: Option<String>,
    /// Whether damaged parts of the backup are left out instead of failing the restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_damaged: bool,
    /// Describes the parts that were left out. It is stored before the disks are replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub losses: Option<String>,
    /// The backup's files that are not restored, because their disks have survived or have left the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_files: Vec<String>,
    /// Whether the disks to replace were lost with their node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces_lost_disks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    NewVm,
    /// Replaces the disks of an existing VM.
    InPlace {
        was_running: bool,
    },
    /// Restores into a temporary VM to check that the backup boots.
    BootTest {
        timeout_s: u32,
    },
}

/// How far a restore has got in replacing the VM's disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// No disk has been replaced.
    Importing,
    /// Either all disks have been replaced or none.
    Committing,
    /// All disks have been replaced.
    Committed,
}

/// The destination of one volume of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredVolume {
    /// The volume's file name in the backup.
    pub file: String,
    pub id: VolumeId,
    pub name: Name,
    pub class: StorageClass,
    pub size_bytes: u64,
    /// Whether the job creates the volume. If so, it deletes the volume again when the restore fails.
    #[serde(rename = "new")]
    pub created_by_job: bool,
    /// The named storage pool of a local volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Whether the volume is deleted together with its VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "own")]
    pub delete_with_vm: bool,
}
