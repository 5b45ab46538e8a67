//! Client calls for backup targets, backups and schedules.

use hearth_types::Name;
use reqwest::{Method, RequestBuilder};

use super::{
    Backup, BackupCreate, BackupDownload, BackupFilter, BackupJob, BackupList, BackupLocator, BackupRestore,
    BackupSchedule, BackupScheduleCreate, BackupScheduleList, BackupScheduleUpdate, BackupTarget,
    BackupTargetCheck, BackupTargetCreate, BackupTargetList, BackupTargetUpdate, BackupVerify,
};
use crate::rest::{ClientError, IDEMPOTENCY_KEY_HEADER, PlasmaClient};
use crate::types::Operation;

/// Makes `id` safe to use as a URL path segment by replacing characters that never occur in a valid id.
pub(super) fn path_segment(id: &str) -> String {
    id.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}

impl PlasmaClient {
    /// Builds a request to the URL of the backup `id`, followed by `path_suffix`, which may be empty.
    fn backup_request(
        &self,
        method: Method,
        project: &Name,
        id: &str,
        path_suffix: &str,
        locator: &BackupLocator,
    ) -> RequestBuilder {
        let path = format!("/v1/projects/{project}/backups/{}{path_suffix}", path_segment(id));
        self.rest.request(method, &path).query(locator)
    }

    /// Adds a backup target, creating its repository or opening an existing one.
    pub async fn create_backup_target(
        &self,
        target: &BackupTargetCreate,
    ) -> Result<BackupTarget, ClientError> {
        let request = self.rest.request(Method::POST, "/v1/backup-targets");
        self.mutate("adding a backup target", request.json(target)).await
    }

    /// Lists all backup targets of the cluster.
    pub async fn list_backup_targets(&self) -> Result<BackupTargetList, ClientError> {
        let request = self.rest.list_request("/v1/backup-targets");
        self.call("listing backup targets", request).await
    }

    /// Lists the backup targets that a project may use.
    pub async fn list_project_backup_targets(&self, project: &Name) -> Result<BackupTargetList, ClientError> {
        let request = self
            .rest
            .list_request(&format!("/v1/projects/{project}/backup-targets"));
        self.call("listing backup targets", request).await
    }

    /// Gets a backup target by name.
    pub async fn get_backup_target(&self, name: &Name) -> Result<BackupTarget, ClientError> {
        let request = self
            .rest
            .request(Method::GET, &format!("/v1/backup-targets/{name}"));
        self.call("reading a backup target", request).await
    }

    /// Updates a backup target.
    pub async fn update_backup_target(
        &self,
        name: &Name,
        update: &BackupTargetUpdate,
    ) -> Result<BackupTarget, ClientError> {
        let request = self
            .rest
            .request(Method::PATCH, &format!("/v1/backup-targets/{name}"));
        self.mutate("changing a backup target", request.json(update))
            .await
    }

    /// Removes a backup target from the cluster. Its backups stay in the repository.
    pub async fn delete_backup_target(&self, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/backup-targets/{name}")).await
    }

    /// Checks that the control plane can read and write a backup target.
    pub async fn check_backup_target(&self, name: &Name) -> Result<BackupTargetCheck, ClientError> {
        let request = self
            .rest
            .request(Method::POST, &format!("/v1/backup-targets/{name}/check"));
        self.mutate("checking a backup target", request).await
    }

    /// Requests garbage collection of a backup target.
    pub async fn collect_backup_garbage(&self, name: &Name) -> Result<BackupTarget, ClientError> {
        let request = self
            .rest
            .request(Method::POST, &format!("/v1/backup-targets/{name}/gc"));
        self.mutate("requesting garbage collection", request).await
    }

    /// Starts a backup of a VM or database.
    pub async fn create_backup(
        &self,
        project: &Name,
        backup: &BackupCreate,
    ) -> Result<BackupJob, ClientError> {
        let request = self
            .rest
            .request(Method::POST, &format!("/v1/projects/{project}/backups"));
        self.mutate("starting a backup", request.json(backup)).await
    }

    /// Lists the backups that match `filter`.
    pub async fn list_backups(
        &self,
        project: &Name,
        filter: &BackupFilter,
    ) -> Result<BackupList, ClientError> {
        let request = self.rest.list_request(&format!("/v1/projects/{project}/backups"));
        self.call("listing backups", request.query(filter)).await
    }

    /// Gets a backup by id.
    pub async fn get_backup(
        &self,
        project: &Name,
        id: &str,
        locator: &BackupLocator,
    ) -> Result<Backup, ClientError> {
        self.call(
            "reading a backup",
            self.backup_request(Method::GET, project, id, "", locator),
        )
        .await
    }

    /// Downloads a disk or database from a backup and passes the bytes to `write` in order. Returns the
    /// number of bytes received.
    ///
    /// # Errors
    /// Fails if the request fails, the download is interrupted, or `write` returns an error.
    pub async fn download_backup(
        &self,
        project: &Name,
        id: &str,
        query: &BackupDownload,
        write: &mut (dyn FnMut(&[u8]) -> std::io::Result<()> + Send),
    ) -> Result<u64, ClientError> {
        let path = format!("/v1/projects/{project}/backups/{}/contents", path_segment(id));
        let mut received_bytes = 0;
        let mut write_and_count = |bytes: &[u8]| {
            received_bytes += bytes.len() as u64;
            write(bytes)
        };
        match self.download_range(&path, query, &mut write_and_count).await {
            Ok(()) => Ok(received_bytes),
            Err(interruption @ ClientError::Transport { .. }) => {
                let cause = self
                    .find_cause_of_interruption(&path, query, received_bytes)
                    .await;
                Err(cause.unwrap_or(interruption))
            }
            Err(error) => Err(error),
        }
    }

    async fn download_range(
        &self,
        path: &str,
        query: &BackupDownload,
        write: &mut (dyn FnMut(&[u8]) -> std::io::Result<()> + Send),
    ) -> Result<(), ClientError> {
        let mut response = self
            .send(self.rest.streaming_request(Method::GET, path).query(query))
            .await?;
        let interrupted_error = |_| self.transport_error("the download was interrupted; try again");
        while let Some(bytes) = response.chunk().await.map_err(interrupted_error)? {
            write(&bytes)
                .map_err(|error| ClientError::Setup(format!("cannot write the download: {error}")))?;
        }
        Ok(())
    }

    /// A server that meets damage in a long download can only break the connection. This requests what
    /// follows the received bytes in short ranges, and returns the server's error for the first that fails.
    async fn find_cause_of_interruption(
        &self,
        path: &str,
        query: &BackupDownload,
        received_bytes: u64,
    ) -> Option<ClientError> {
        // The server was ahead of the client by the data that the connections had buffered.
        const MAX_BUFFERED_BYTES: u64 = 64 << 20;
        let start = query.offset.unwrap_or(0);
        let requested_end = start.saturating_add(query.length.unwrap_or(u64::MAX));
        let mut offset = start.saturating_add(received_bytes);
        let end = requested_end.min(offset.saturating_add(MAX_BUFFERED_BYTES));
        while offset < end {
            let length = BackupDownload::CHECKED_RANGE_BYTES.min(end - offset);
            let range = BackupDownload {
                offset: Some(offset),
                length: Some(length),
                ..query.clone()
            };
            match self.download_range(path, &range, &mut |_| Ok(())).await {
                Ok(()) => offset += length,
                Err(error @ ClientError::Api { .. }) => return Some(error),
                Err(_) => return None,
            }
        }
        None
    }

    /// Deletes a backup.
    pub async fn delete_backup(
        &self,
        project: &Name,
        id: &str,
        locator: &BackupLocator,
    ) -> Result<(), ClientError> {
        let request = self.backup_request(Method::DELETE, project, id, "", locator);
        self.send(request.header(IDEMPOTENCY_KEY_HEADER, &*self.mutation_key()))
            .await
            .map(drop)
    }

    /// Starts verifying a backup.
    pub async fn verify_backup(
        &self,
        project: &Name,
        id: &str,
        locator: &BackupLocator,
        options: &BackupVerify,
    ) -> Result<BackupJob, ClientError> {
        let request = self.backup_request(Method::POST, project, id, "/verify", locator);
        self.mutate("verifying a backup", request.json(options)).await
    }

    /// Starts restoring a backup into a project.
    pub async fn restore_backup(
        &self,
        project: &Name,
        id: &str,
        locator: &BackupLocator,
        options: &BackupRestore,
    ) -> Result<BackupJob, ClientError> {
        let request = self.backup_request(Method::POST, project, id, "/restore", locator);
        self.mutate("restoring a backup", request.json(options)).await
    }

    /// Cancels a backup, verification or restore.
    pub async fn cancel_backup_job(&self, project: &Name, operation: &str) -> Result<Operation, ClientError> {
        let path = format!(
            "/v1/projects/{project}/backup-jobs/{}/cancel",
            path_segment(operation)
        );
        self.mutate("cancelling a job", self.rest.request(Method::POST, &path))
            .await
    }

    /// Creates a backup schedule.
    pub async fn create_backup_schedule(
        &self,
        project: &Name,
        schedule: &BackupScheduleCreate,
    ) -> Result<BackupSchedule, ClientError> {
        let request = self
            .rest
            .request(Method::POST, &format!("/v1/projects/{project}/backup-schedules"));
        self.mutate("creating a backup schedule", request.json(schedule))
            .await
    }

    /// Lists a project's backup schedules.
    pub async fn list_backup_schedules(&self, project: &Name) -> Result<BackupScheduleList, ClientError> {
        let request = self
            .rest
            .list_request(&format!("/v1/projects/{project}/backup-schedules"));
        self.call("listing backup schedules", request).await
    }

    /// Gets a backup schedule by name.
    pub async fn get_backup_schedule(
        &self,
        project: &Name,
        name: &Name,
    ) -> Result<BackupSchedule, ClientError> {
        let request = self.rest.request(
            Method::GET,
            &format!("/v1/projects/{project}/backup-schedules/{name}"),
        );
        self.call("reading a backup schedule", request).await
    }

    /// Updates a backup schedule.
    pub async fn update_backup_schedule(
        &self,
        project: &Name,
        name: &Name,
        update: &BackupScheduleUpdate,
    ) -> Result<BackupSchedule, ClientError> {
        let request = self.rest.request(
            Method::PATCH,
            &format!("/v1/projects/{project}/backup-schedules/{name}"),
        );
        self.mutate("changing a backup schedule", request.json(update))
            .await
    }

    /// Starts a run of a backup schedule immediately.
    pub async fn run_backup_schedule(
        &self,
        project: &Name,
        name: &Name,
    ) -> Result<BackupSchedule, ClientError> {
        let request = self.rest.request(
            Method::POST,
            &format!("/v1/projects/{project}/backup-schedules/{name}/run"),
        );
        self.mutate("running a backup schedule", request).await
    }

    /// Deletes a backup schedule. Its backups are retained.
    pub async fn delete_backup_schedule(&self, project: &Name, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/projects/{project}/backup-schedules/{name}"))
            .await
    }
}
