//! Client calls for cluster backups.

use reqwest::Method;

use super::{
    ClusterBackup, ClusterBackupCreate, ClusterBackupList, ClusterBackupRun, ClusterBackupSchedule,
    ClusterBackupStatus, ClusterRestore,
};
use crate::backups::rest::path_segment;
use crate::rest::{ClientError, PlasmaClient};

const BACKUPS_PATH: &str = "/v1/cluster/backups";
const SCHEDULE_PATH: &str = "/v1/cluster/backup-schedule";

impl PlasmaClient {
    /// Starts a backup of the whole cluster.
    pub async fn create_cluster_backup(
        &self,
        backup: &ClusterBackupCreate,
    ) -> Result<ClusterBackupRun, ClientError> {
        self.mutate(
            "the run",
            self.rest.request(Method::POST, BACKUPS_PATH).json(backup),
        )
        .await
    }

    /// Lists this cluster's backups on all targets.
    pub async fn list_cluster_backups(&self) -> Result<ClusterBackupList, ClientError> {
        self.call("the backups", self.rest.list_request(BACKUPS_PATH))
            .await
    }

    /// Gets a cluster backup.
    pub async fn get_cluster_backup(&self, id: &str) -> Result<ClusterBackup, ClientError> {
        let path = format!("{BACKUPS_PATH}/{}", path_segment(id));
        self.call("the backup", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a cluster backup.
    pub async fn delete_cluster_backup(&self, id: &str) -> Result<(), ClientError> {
        self.send_delete(&format!("{BACKUPS_PATH}/{}", path_segment(id)))
            .await
    }

    /// Starts verifying a cluster backup by reading it back.
    pub async fn verify_cluster_backup(&self, id: &str) -> Result<ClusterBackupRun, ClientError> {
        let path = format!("{BACKUPS_PATH}/{}/verify", path_segment(id));
        self.mutate("the run", self.rest.request(Method::POST, &path))
            .await
    }

    /// Cancels the running cluster backup or verification.
    pub async fn cancel_cluster_backup(&self) -> Result<(), ClientError> {
        self.send_delete("/v1/cluster/backup-run").await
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
        self.mutate(
            "the status",
            self.rest.request(Method::PUT, SCHEDULE_PATH).json(schedule),
        )
        .await
    }

    /// Deletes the schedule. Its backups are kept.
    pub async fn delete_cluster_backup_schedule(&self) -> Result<(), ClientError> {
        self.send_delete(SCHEDULE_PATH).await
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
