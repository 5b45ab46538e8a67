//! REST types and client calls for server-side backups: targets, backups and schedules.

mod backup;
pub mod cluster;
mod rest;
mod schedule;
mod target;

pub use backup::{
    Backup, BackupCreate, BackupDisk, BackupDownload, BackupFilter, BackupJob, BackupList, BackupLocator,
    BackupRestore, BackupVerification, BackupVerify,
};
pub use schedule::{
    BackupRetention, BackupSchedule, BackupScheduleCreate, BackupScheduleList, BackupScheduleRun,
    BackupScheduleUpdate, BackupSelection,
};
pub use target::{
    BackupGarbageCollection, BackupS3Bucket, BackupS3Credentials, BackupSecret, BackupTarget,
    BackupTargetCheck, BackupTargetCreate, BackupTargetList, BackupTargetUpdate,
};
