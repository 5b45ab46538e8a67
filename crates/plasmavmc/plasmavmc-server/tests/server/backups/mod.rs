//! Backup tests with a simulated agent and a directory target, and the fixture that they share.
//!
//! A target is the server's record of a backup repository. Tests fill each disk with one repeated byte, so
//! that the byte shows which contents a restore has written.

mod copies;
mod crash;
mod guards;
mod identity;
mod integrity;
mod jobs;
mod loss;
mod lost_node;
mod purge_guards;
mod queue;
mod remote;
mod renames;
mod restore;
mod schedules;
mod stale_jobs;
mod targets;

use std::path::{Path, PathBuf};

use hearth_types::Name;
use iam_client::feature_level::{self, FeatureLevelRecord};
use plasmavmc_client::backups::{Backup, BackupFilter, BackupJob, BackupLocator};
use plasmavmc_client::types::{Operation, OperationState, Vm, VolumeState};
use plasmavmc_client::{ClientError, PlasmaClient};
use plasmavmc_server::PlasmaConfig;
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::crash::retry_while_unavailable;
use crate::harness::{Cluster, Server, body, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::volumes::{volume_request, wait_for_volume_state};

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

/// Lists the files in `directory` and its subdirectories. A missing directory has none.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    let mut files = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// A cluster with one node, the project `default`, and the backup target `nas`.
struct Fixture {
    server: Server,
    /// A client of the cluster administrator `root`.
    client: PlasmaClient,
    project: Name,
    agent: SimAgent,
    config: PlasmaConfig,
    /// The directory of the target `nas`.
    repository: PathBuf,
    cluster: Cluster,
}

impl Fixture {
    async fn start() -> Self {
        Self::with_repository(None).await
    }

    /// Starts a cluster whose target uses the `existing` repository, or else a new one.
    async fn with_repository(existing: Option<&Path>) -> Self {
        let cluster = Cluster::start().await;
        cluster.iam.project("default").unwrap();
        let mut config = Cluster::default_config();
        // The server encrypts the secrets of its targets with this key.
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
        // Without an image, the root disk starts empty.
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
        let size_mib = 1;
        let request = volume_request(volume, "local", size_mib);
        let created = client.create_volume(project, &request).await.unwrap();
        wait_for_volume_state(client, project, volume, VolumeState::Available).await;
        client.attach_volume(project, &name(volume), vm).await.unwrap();
        wait_for_volume_state(client, project, volume, VolumeState::Attached).await;
        self.fill_disk(&created.id.to_string(), fill);
    }

    async fn finalize_upgrade(&self) {
        let level = json!(FeatureLevelRecord::NEWEST).to_string();
        self.cluster.store.put(feature_level::KEY, level).await.unwrap();
    }

    /// Finalizes the upgrade, which renames need, and then renames volumes in the given order.
    async fn rename_volumes(&self, renames: &[(&str, &str)]) {
        self.finalize_upgrade().await;
        for (old, new) in renames {
            let update = body(json!({"name": new}));
            self.client
                .update_volume(&self.project, &name(old), &update)
                .await
                .unwrap();
        }
    }

    /// Fills a disk of the simulated node with `byte`. `disk` is `VM_ID/root`, `VM_ID/state/NAME` or a
    /// volume's id.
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
            let operation = retry_while_unavailable("reading the operation", read).await;
            operation.ended_at.is_some().then_some(operation)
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

    /// Lists the project's backups, oldest first.
    async fn backups(&self) -> Vec<Backup> {
        self.client
            .list_backups(&self.project, &BackupFilter::default())
            .await
            .unwrap()
            .items
    }

    /// Lists the repository's chunk files, which hold the deduplicated data of all backups.
    fn chunks(&self) -> Vec<PathBuf> {
        files_below(&self.repository.join("chunks"))
    }

    /// Flips one bit in every chunk that is not listed in `intact`.
    fn corrupt_chunks_except(&self, intact: &[PathBuf]) {
        for chunk in self.chunks().iter().filter(|chunk| !intact.contains(chunk)) {
            let mut bytes = std::fs::read(chunk).unwrap();
            bytes[0] ^= 1;
            std::fs::write(chunk, bytes).unwrap();
        }
    }

    async fn wait_for_chunk_count(&self, count: usize) {
        wait_until("garbage is collected", async || {
            (self.chunks().len() == count).then_some(())
        })
        .await;
    }
}
