//! Backup tests with a simulated agent and a directory target, and the fixture that they share.

mod crash;
mod guards;
mod identity;
mod jobs;
mod loss;
mod purge_guards;
mod queue;
mod restore;
mod schedules;
mod stale_jobs;
mod targets;

use std::path::{Path, PathBuf};

use hearth_types::Name;
use plasmavmc_client::backups::{Backup, BackupFilter, BackupJob, BackupLocator};
use plasmavmc_client::types::{Operation, OperationState, Vm};
use plasmavmc_client::{ClientError, PlasmaClient};
use plasmavmc_server::PlasmaConfig;
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::crash::retry_while_unavailable;
use crate::harness::{Cluster, Server, body, name, wait_until};
use crate::lifecycle::wait_until_settled;

pub(crate) use jobs::vm_stream;

const PASSPHRASE: &str = "correct horse battery staple";
const MIB: usize = 1 << 20;
const NODE_PROFILE: NodeProfile = NodeProfile {
    features: &[
        "volumes",
        "volume_copies",
        "boot_volumes",
        "security_groups",
        "networks",
        "nics",
        "empty_disk",
        "disk_transfer",
        "vm_update",
        "restart_policy",
        "guest_identity",
        "virtual_hardware",
        "extended_hardware",
        "snapshots",
    ],
    ..SMALL
};

/// Returns a locator that searches all backup targets.
fn default_locator() -> BackupLocator {
    BackupLocator::default()
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    entries
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// A cluster with one node, the project `default`, and the backup target `nas`.
struct Fixture {
    server: Server,
    client: PlasmaClient,
    project: Name,
    agent: SimAgent,
    config: PlasmaConfig,
    repository: PathBuf,
    cluster: Cluster,
}

impl Fixture {
    async fn start() -> Self {
        Self::with_repository(None).await
    }

    async fn with_repository(existing: Option<&Path>) -> Self {
        let cluster = Cluster::start().await;
        cluster.iam.project("default").unwrap();
        let mut config = Cluster::default_config();
        let key_file = cluster.data_dir_of("seal.key");
        std::fs::write(&key_file, rand::random::<[u8; 32]>()).unwrap();
        config.seal_key_file = Some(key_file);
        let server = cluster.start_server_with("vmc-1", config.clone()).await;
        let client = cluster.client(
            &server,
            &cluster.user_token("root", iam_client::Role::Admin, iam_client::Node::Root),
        );
        let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], NODE_PROFILE).await;
        let repository = existing.map_or_else(|| cluster.data_dir_of("repository"), Path::to_owned);
        let target = json!({"name": "nas", "directory": repository, "passphrase": PASSPHRASE});
        client.create_backup_target(&body(target)).await.unwrap();
        wait_until("the node registers", async || {
            client.list_nodes().await.unwrap().items.pop()
        })
        .await;
        Self {
            server,
            client,
            project: name("default"),
            agent,
            config,
            repository,
            cluster,
        }
    }

    /// Creates a VM with the given fields, and fills its root disk with the byte `fill`.
    async fn create_filled_vm(&self, mut fields: Value, fill: u8) -> Vm {
        fields["disk_bytes"] = MIB.into();
        fields["image"] = "".into();
        let vm = self
            .client
            .create_vm(&self.project, &body(fields), None)
            .await
            .unwrap();
        self.fill_disk(&format!("{}/root", vm.id), fill);
        wait_until_settled(&self.client, &self.project, vm.name.as_str()).await
    }

    /// Creates a volume, attaches it to `vm`, and fills it with the byte `fill`.
    async fn attach_filled_volume(&self, vm: &str, volume: &str, fill: u8) {
        let client = &self.client;
        let project = &self.project;
        let created = client
            .create_volume(project, &crate::volumes::volume_request(volume, "local", 1))
            .await
            .unwrap();
        crate::volumes::wait_for_volume_state(
            client,
            project,
            volume,
            plasmavmc_client::types::VolumeState::Available,
        )
        .await;
        client.attach_volume(project, &name(volume), vm).await.unwrap();
        crate::volumes::wait_for_volume_state(
            client,
            project,
            volume,
            plasmavmc_client::types::VolumeState::Attached,
        )
        .await;
        self.fill_disk(&created.id.to_string(), fill);
    }

    fn fill_disk(&self, disk: &str, byte: u8) {
        self.agent
            .state
            .lock()
            .unwrap()
            .disks
            .insert(disk.to_owned(), vec![byte; MIB]);
    }

    /// Returns the byte that a disk is filled with. Panics if its contents are not uniform.
    fn fill_byte(&self, disk: &str) -> u8 {
        let bytes = self.agent.state.lock().unwrap().disks[disk].clone();
        assert!(bytes == vec![bytes[0]; MIB], "`{disk}` has mixed contents");
        bytes[0]
    }

    async fn root_fill_byte(&self, vm: &str) -> u8 {
        let vm = self.client.get_vm(&self.project, &name(vm)).await.unwrap();
        self.fill_byte(&format!("{}/root", vm.id))
    }

    async fn volume_fill_byte(&self, volume: &str) -> u8 {
        let volume = self
            .client
            .get_volume(&self.project, &name(volume))
            .await
            .unwrap();
        self.fill_byte(&volume.id.to_string())
    }

    async fn wait_for_job_end(&self, job: &BackupJob) -> Operation {
        wait_until("the job ends", async || {
            let read = async || self.client.get_operation(&self.project, &job.operation).await;
            Some(retry_while_unavailable("reading the operation", read).await)
                .filter(|operation| operation.ended_at.is_some())
        })
        .await
    }

    async fn wait_for_job_success(&self, job: &BackupJob) {
        let operation = self.wait_for_job_end(job).await;
        assert_eq!(operation.state, OperationState::Done, "{operation:?}");
    }

    /// Backs up a VM, waits for the job to succeed, and returns the backup's id.
    async fn back_up(&self, vm: &str) -> String {
        let job = self
            .client
            .create_backup(&self.project, &body(json!({"vm": vm})))
            .await
            .unwrap();
        self.wait_for_job_success(&job).await;
        job.id
    }

    async fn restore(&self, backup: &str, options: Value) -> Result<BackupJob, ClientError> {
        self.client
            .restore_backup(&self.project, backup, &default_locator(), &body(options))
            .await
    }

    async fn backups(&self) -> Vec<Backup> {
        self.client
            .list_backups(&self.project, &BackupFilter::default())
            .await
            .unwrap()
            .items
    }

    fn chunks(&self) -> Vec<PathBuf> {
        files_below(&self.repository.join("chunks"))
    }

    async fn wait_for_chunk_count(&self, count: usize) {
        wait_until("garbage is collected", async || {
            (self.chunks().len() == count).then_some(())
        })
        .await;
    }
}
