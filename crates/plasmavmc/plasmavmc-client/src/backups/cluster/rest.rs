//! Client calls for cluster backups.

use reqwest::Method;

use super::{
    ClusterBackup, ClusterBackupCreate, ClusterBackupList, ClusterBackupRun, ClusterBackupSchedule,
    ClusterBackupStatus, ClusterRestore,
};
use crate::backups::rest::path_segment;
use crate::rest::{ClientError, PlasmaClient};

const BACKUPS: &str = "/v1/cluster/backups";
const SCHEDULE: &str = "/v1/cluster/backup-schedule";

impl PlasmaClient {
    /// Starts a backup of the whole cluster.
    pub async fn create_cluster_backup(
        &self,
        backup: &ClusterBackupCreate,
    ) -> Result<ClusterBackupRun, ClientError> {
        self.change("the run", self.rest.request(Method::POST, BACKUPS).json(backup))
            .await
    }

    /// Lists this cluster's backups on all targets.
    pub async fn list_cluster_backups(&self) -> Result<ClusterBackupList, ClientError> {
        self.call("the backups", self.rest.request(Method::GET, BACKUPS))
            .await
    }

    /// Gets a cluster backup.
    pub async fn get_cluster_backup(&self, id: &str) -> Result<ClusterBackup, ClientError> {
        let path = format!("{BACKUPS}/{}", path_segment(id));
        self.call("the backup", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a cluster backup.
    pub async fn delete_cluster_backup(&self, id: &str) -> Result<(), ClientError> {
        self.remove(&format!("{BACKUPS}/{}", path_segment(id))).await
    }

    /// Starts verifying a cluster backup by reading it back.
    pub async fn verify_cluster_backup(&self, id: &str) -> Result<ClusterBackupRun, ClientError> {
        let path = format!("{BACKUPS}/{}/verify", path_segment(id));
        self.change("the run", self.rest.request(Method::POST, &path))
            .await
    }

    /// Cancels the running cluster backup or verification.
    pub async fn cancel_cluster_backup(&self) -> Result<(), ClientError> {
        self.remove("/v1/cluster/backup-run").await
    }

    /// Gets the schedule and the recent runs.
    pub async fn cluster_backup_status(&self) -> Result<ClusterBackupStatus, ClientError> {
        self.call(
            "the status",
            self.rest.request(Method::GET, "/v1/cluster/backup-status"),
        )
        .await
    }

    /// Creates or replaces the schedule.
    pub async fn set_cluster_backup_schedule(
        &self,
        schedule: &ClusterBackupSchedule,
    ) -> Result<ClusterBackupStatus, ClientError> {
        self.change(
            "the status",
            self.rest.request(Method::PUT, SCHEDULE).json(schedule),
        )
        .await
    }

    /// Deletes the schedule. Its backups are kept.
    pub async fn delete_cluster_backup_schedule(&self) -> Result<(), ClientError> {
        self.remove(SCHEDULE).await
    }

    /// Gets the progress of the restore that created this cluster.
    pub async fn cluster_restore(&self) -> Result<ClusterRestore, ClientError> {
        self.call(
            "the restore",
            self.rest.request(Method::GET, "/v1/cluster/restore"),
        )
        .await
    }
}
