//! Checks that a project purge and the clean-up after a cancelled restore do not destroy data that must be
//! kept.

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
    /// the volume still exists.
    pub(super) async fn check_protected_volume_is_kept(&self, backup: &str) {
        let reached = self.server.fail_points.arm("restore.copied");
        let job = self.restore(backup, json!({"name": "kept"})).await.unwrap();
        timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();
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

    /// Purges another project, and then the fixture's own project, which must have exactly one backup and no
    /// job.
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

        // The server has the repository open, but must not use that handle after the target's record changes.
        let original: TargetRecord = serde_json::from_slice(&original_bytes).unwrap();
        let mut broken_targets = [original.clone(), original.clone(), original.clone()];
        broken_targets[0].secrets.clear();
        broken_targets[1].repository.push('0');
        broken_targets[2].location = TargetLocation::Directory(self.cluster.data_dir_of("unmounted"));
        for mut target in broken_targets {
            put_target(&target).await;
            let result = self.purge_as("service/aegis", other_project).await;
            assert!(result.is_err(), "{target:?}");
            // A broken target blocks only the purges of projects that it is offered to.
            target.projects = Some([self.project_id()].into());
            put_target(&target).await;
            self.purge_as("service/aegis", other_project).await.unwrap();
        }
        put_target(&original).await;

        self.purge_as("service/aegis", other_project).await.unwrap();
        // Only Aegis, the identity service, may request a purge.
        for caller in ["service/flashdns", "node/aegis"] {
            assert!(
                self.purge_as(caller, self.project_id()).await.is_err(),
                "{caller}"
            );
        }
        assert_eq!(self.backups().await.len(), 1);
        wait_until("the project is purged", async || {
            self.purge_as("service/aegis", self.project_id()).await.ok()
        })
        .await;
        assert!(self.backups().await.is_empty());
        self.wait_for_chunk_count(0).await;
    }
}
