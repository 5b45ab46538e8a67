//! Checks that a project purge and the clean-up after a cancelled restore do not destroy data that must be
//! kept.
//!
//! A purge removes everything that a deleted project has left, including its backups. Aegis, the identity
//! service, requests it through an internal API. These checks are called from a test in `restore.rs`.

use hearth_types::ProjectId;
use iam_client::projects::service::PATH;
use plasmavmc_store::backups::{TargetLocation, TargetRecord, target_key};
use plasmavmc_store::keys;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::Fixture;
use crate::harness::{WAIT_TIMEOUT, name, wait_until};

impl Fixture {
    pub(super) fn project_id(&self) -> ProjectId {
        self.cluster.iam.authorizer().project(&self.project).unwrap().id
    }

    /// Requests a purge of `project` with the certificate of `caller`. On failure, returns the response body.
    pub(super) async fn purge_as(&self, caller: &str, project: ProjectId) -> Result<(), String> {
        let http = self.cluster.http_client_as(caller);
        let url = format!("https://{}{PATH}", self.server.address);
        let call = json!({"revision": 0, "call": {"purge": project}});
        let response = http.post(url).json(&call).send().await.unwrap();
        if response.status().is_success() {
            return Ok(());
        }
        Err(response.text().await.unwrap())
    }

    /// Cancels a restore of `backup` after enabling deletion protection on its new volume, and checks that
    /// the volume still exists. `backup` must be of a VM with the volume `data`.
    pub(super) async fn check_protected_volume_is_kept(&self, backup: &str) {
        let reached = self.server.fail_points.arm("restore.copied");
        let job = self.restore(backup, json!({"name": "kept"})).await.unwrap();
        timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();

        // The restore is blocked, and has named its copy of `data` after the new VM. Protect that copy.
        let volume = name("kept-data");
        let id = self.client.get_volume(&self.project, &volume).await.unwrap().id;
        let key = keys::volume(self.project_id(), id);
        let stored = self.cluster.store.get(&key).await.unwrap().unwrap().value;
        let mut record: Value = serde_json::from_slice(&stored).unwrap();
        record["volume"]["protected"] = true.into();
        self.cluster.store.put(&key, record.to_string()).await.unwrap();

        self.client
            .cancel_backup_job(&self.project, &job.operation)
            .await
            .unwrap();
        self.wait_for_job_end(&job).await;
        self.client.get_volume(&self.project, &volume).await.unwrap();
    }

    /// Purges another project, and then the fixture's own project. The fixture's project must have exactly
    /// one backup and no running job.
    pub(super) async fn check_purges(&self) {
        let other_project = self.cluster.iam.project("other").unwrap();
        let store = &self.cluster.store;
        let key = target_key(&name("nas"));
        let original_bytes = store.get(&key).await.unwrap().unwrap().value;
        let put_target = async |target: &TargetRecord| {
            store
                .put(&key, serde_json::to_vec(target).unwrap())
                .await
                .unwrap();
        };

        // Break the target's record in three ways. A purge must then fail, because it cannot reach the
        // backups. It must not succeed through the handle that the server opened for the earlier record.
        let original: TargetRecord = serde_json::from_slice(&original_bytes).unwrap();
        let mut without_secrets = original.clone();
        without_secrets.secrets.clear();
        let mut with_wrong_repository_id = original.clone();
        with_wrong_repository_id.repository.push('0');
        let mut with_missing_directory = original.clone();
        with_missing_directory.location = TargetLocation::Directory(self.cluster.data_dir_of("unmounted"));
        for mut target in [without_secrets, with_wrong_repository_id, with_missing_directory] {
            put_target(&target).await;
            let result = self.purge_as("service/aegis", other_project).await;
            assert!(result.is_err(), "{target:?}");

            // A broken target blocks only the purges of projects that it is offered to. Offer it to the
            // fixture's project alone.
            target.projects = Some([self.project_id()].into());
            put_target(&target).await;
            self.purge_as("service/aegis", other_project).await.unwrap();
        }
        put_target(&original).await;
        self.purge_as("service/aegis", other_project).await.unwrap();

        // Neither another service nor a node that is named `aegis` may request a purge.
        for caller in ["service/flashdns", "node/aegis"] {
            assert!(
                self.purge_as(caller, self.project_id()).await.is_err(),
                "{caller}"
            );
        }

        // The backup has survived all of this. Only the purge of its own project deletes it.
        assert_eq!(self.backups().await.len(), 1);
        wait_until("the project is purged", async || {
            self.purge_as("service/aegis", self.project_id()).await.ok()
        })
        .await;
        assert!(self.backups().await.is_empty());
        self.wait_for_chunk_count(0).await;
    }
}
