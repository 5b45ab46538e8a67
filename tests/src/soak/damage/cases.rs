//! For each kind of copy: where it is, which finding must name its damage, and how its bytes come back.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::files::{Target, with_failed_pool};
use crate::machines::Machine;
use crate::soak::action::Action;
use crate::soak::api::text;
use crate::soak::check::read_disk_file;
use crate::soak::cluster::{Cluster, IMAGE, PLASMAVMC_PORT, PROXY_PORT, node_name};
use crate::soak::model::{NEWEST, Storage};
use crate::soak::polling::{TIMEOUT_S, poll};
use crate::soak::project::Project;
use crate::soak::script::{CopyKind, Damage, Fault, Item};

/// The named pool that the nodes have during a damage. Agents probe only named pools with a write.
pub(super) const POOL: &str = "fragile";
/// The `choice` of the backup before the newest.
const OLDER_BACKUP: u32 = 1;

/// One damage, and the project of the VM whose copy it hits.
pub(super) struct Case<'a> {
    cluster: &'a Cluster<'a>,
    project: Project<'a>,
    /// The number of the VM's machine.
    machine: usize,
    fault: Fault,
    copy: CopyKind,
}

impl<'a> Case<'a> {
    /// Starts a VM on `machine`, and gives it a replica and a backup.
    pub(super) fn prepare(cluster: &'a Cluster<'a>, machine: usize, damage: Damage) -> Result<Self> {
        let mut project = Project::new(cluster, "damage")?;
        project.create(Storage::Local)?;
        let mut case = Case {
            cluster,
            project,
            machine,
            fault: damage.fault,
            copy: damage.copy,
        };
        if case.vm()["node"] != node_name(machine) {
            case.request("vms/vm/migrate", &json!({ "to": node_name(machine) }))?;
        }
        if case.fault == Fault::FailPool && case.copy == CopyKind::Disk {
            let path = format!("volumes/{}/move", case.project.model.vm.volumes[0].name);
            case.request(&path, &json!({ "pool": POOL }))?;
        }
        case.project.check()?;
        for action in [Action::Replicate, Action::RunReplication, Action::Backup] {
            case.act(action, NEWEST)?;
        }
        // The guest has written during those actions. After this run, the replica equals the model.
        case.request("vms/vm/replication/run", &Value::Null)?;
        poll(TIMEOUT_S, || {
            let replication = case.project.api.get("vms/vm/replication")?;
            ensure!(
                replication["ready"] == true && replication["pending"] != true,
                "{replication}"
            );
            case.check_replica()
        })?;
        Ok(case)
    }

    /// Damages the copy, checks the status and the recovery, and deletes the VM.
    pub(super) fn run(&mut self) -> Result<()> {
        match self.copy {
            CopyKind::BackupChunk => self.damage_backup()?,
            CopyKind::ServerImage => self.damage_server_image()?,
            CopyKind::CachedImage => self.damage_cached_image()?,
            CopyKind::Replica => self.damage_replica()?,
            CopyKind::Disk if self.fault == Fault::FailPool => self.fail_pool_of_disk()?,
            CopyKind::Disk => self.damage_disk()?,
        }
        self.project.finish()
    }

    /// The next backup repairs the damaged one, because the VM still has the data.
    fn damage_backup(&mut self) -> Result<()> {
        let repository = self.cluster.machines.storage().join("nas");
        let api = self.cluster.api(self.cluster.server(0)?, PROXY_PORT, "/v1")?;
        let project = api.get(&format!("projects/p{}", self.project.number))?;
        let chunk = Target::largest_chunk(&repository.join("chunks").join(text(&project["id"])))?;
        let servers = self.cluster.control_plane().into_iter();
        let servers: Vec<_> = servers
            .map(|number| self.cluster.machines.get(number))
            .collect::<Result<_>>()?;

        // A scrub takes a lock in the repository, so it cannot read one that refuses writes.
        let unchanged = || false;
        self.inflict(
            &chunk,
            &servers,
            &repository,
            &["backup-damaged", "backup-scrub-failed"],
            unchanged,
        )?;
        self.wait_for_finding(&["backup-damaged"], unchanged)?;
        self.act(Action::Backup, NEWEST)?;
        poll(TIMEOUT_S, || {
            self.cluster.expect_green_status(self.cluster.server(0)?)
        })?;
        self.act(Action::Restore, OLDER_BACKUP)
    }

    /// Another server has a good copy. If there is none, the soak supplies the file, as an operator would.
    fn damage_server_image(&self) -> Result<()> {
        let server = self.cluster.server(self.project.number)?;
        let directory = server.data().join("plasmavmc/images");
        let image = Target::middle_of(directory.join(self.image_digest()?))?;
        let original = fs::read(&image.path)?;
        let is_repaired = || fs::read(&image.path).is_ok_and(|bytes| bytes == original);

        let findings = ["image-missing", "image-under-replicated", "image-damaged"];
        self.inflict(&image, &[server], &directory, &findings, is_repaired)?;
        if self.cluster.control_plane().len() == 1 {
            self.wait_for_finding(&["image-missing"], || false)?;
            let replacement = image.path.with_extension("replacement");
            fs::write(&replacement, &original)?;
            fs::rename(replacement, &image.path)?;
        }
        wait_for_repair(is_repaired)
    }

    fn damage_cached_image(&self) -> Result<()> {
        let machine = self.cluster.machines.get(self.machine)?;
        let directory = self.agent_directory()?.join("images");
        let image = Target::middle_of(directory.join(self.image_digest()?))?;
        let original = fs::read(&image.path)?;
        let is_repaired = || fs::read(&image.path).is_ok_and(|bytes| bytes == original);
        self.inflict(&image, &[machine], &directory, &["image-damaged"], is_repaired)?;
        wait_for_repair(is_repaired)
    }

    fn damage_replica(&self) -> Result<()> {
        let (machine, directory) = self.replica()?;
        // The node merges each run into the replica after it has reported the run.
        poll(TIMEOUT_S, || {
            let mut names = fs::read_dir(&directory)?.flatten().map(|entry| entry.file_name());
            ensure!(
                !names.any(|name| name.to_string_lossy().starts_with("layer-")),
                "the replica is not merged"
            );
            Ok(())
        })?;
        let replica = Target::in_disk(&directory)?;
        let is_repaired = || self.check_replica().is_ok();
        self.inflict(
            &replica,
            &[machine],
            &directory,
            &["replica-damaged"],
            is_repaired,
        )?;
        wait_for_repair(is_repaired)
    }

    /// The damaged disk must displace neither its replica nor its backup, and a failover brings it back.
    fn damage_disk(&mut self) -> Result<()> {
        let directory = self.agent_directory()?.join("vms").join(text(&self.vm()["id"]));
        Target::in_disk(&directory)?.damage(self.fault)?;
        self.wait_for_finding(&["disk-missing"], || false)?;
        let backup = self.request("backups", &json!({ "vm": "vm" }));
        ensure!(backup.is_err(), "a damaged disk was backed up");
        self.check_replica()?;

        self.request("vms/vm/stop", &json!({ "force": true }))?;
        self.cluster.machines.get(self.machine)?.hearth_ok("down")?;
        let project_path = format!("/v1/projects/p{}", self.project.number);
        let server = self.cluster.server_besides(self.machine)?;
        self.project.api = self.cluster.api(server, PLASMAVMC_PORT, &project_path)?;
        poll(TIMEOUT_S, || {
            self.request("vms/vm/replication/failover", &Value::Null)
        })?;
        self.request("vms/vm/start", &Value::Null)?;
        self.cluster.boot(self.machine)?;
        self.project.model.vm.restart_if_on();
        self.project.check()?;
        self.act(Action::Restore, NEWEST)
    }

    /// A volume in a failed pool can still be read, so a backup must save it.
    fn fail_pool_of_disk(&mut self) -> Result<()> {
        let machine = self.cluster.machines.get(self.machine)?;
        let seed = self.project.next_sequence();
        self.project.write(seed)?;
        with_failed_pool(&[machine], &pool_directory(self.cluster), || {
            self.wait_for_finding(&["pool-failed"], || false)?;
            self.act(Action::Backup, NEWEST)
        })?;
        poll(TIMEOUT_S, || {
            self.cluster.expect_green_status(self.cluster.server(0)?)
        })?;
        let seed = self.project.next_sequence();
        self.project.write(seed)?;
        self.act(Action::Overwrite, NEWEST)
    }

    /// Damages `target`, and waits until it is repaired or the status has one of `findings`. A failing pool is
    /// `directory` on `machines`, and works again when this returns.
    fn inflict(
        &self,
        target: &Target,
        machines: &[&Machine],
        directory: &Path,
        findings: &[&str],
        is_repaired: impl Fn() -> bool,
    ) -> Result<()> {
        let damage_and_wait = || {
            target.damage(self.fault)?;
            self.wait_for_finding(findings, is_repaired)
        };
        if self.fault == Fault::FailPool {
            with_failed_pool(machines, directory, damage_and_wait)
        } else {
            damage_and_wait()
        }
    }

    /// A repair can be faster than the monitor, so it ends the wait too.
    fn wait_for_finding(&self, findings: &[&str], is_repaired: impl Fn() -> bool) -> Result<()> {
        poll(TIMEOUT_S, || {
            let status = self.cluster.server(0)?.hearth_output("status")?.stdout;
            let is_reported = findings.iter().any(|finding| status.contains(finding));
            ensure!(
                is_reported || is_repaired(),
                "status has none of {findings:?}, although a copy is damaged"
            );
            Ok(())
        })
    }

    fn check_replica(&self) -> Result<()> {
        let (machine, directory) = self.replica()?;
        let contents = read_disk_file(machine, &directory)?;
        self.project.model.vm.root.check(&contents, "a replica")
    }

    /// Returns the machine and the directory of the root disk's replica.
    fn replica(&self) -> Result<(&'a Machine, PathBuf)> {
        let replication = self.project.api.get("vms/vm/replication")?;
        let node = text(&replication["node"]);
        let agent_directory = self.cluster.agent_directory(node)?;
        // The API does not show the replica's id. It names the directory that has the replica of the VM's volume.
        let volume = self
            .project
            .listing
            .volume(&self.project.model.vm.volumes[0].name);
        let mut replicas = fs::read_dir(agent_directory.join("volumes/.replicas"))?.flatten();
        let replica = replicas.find(|replica| replica.path().join(text(&volume["id"])).exists());
        let id = replica.context("the volume has no replica")?.file_name();
        Ok((
            self.cluster.machine_of(node)?,
            agent_directory.join("vms/.replicas").join(id),
        ))
    }

    fn vm(&self) -> &Value {
        self.project.listing.vm("vm")
    }

    fn agent_directory(&self) -> Result<PathBuf> {
        self.cluster.agent_directory(&node_name(self.machine))
    }

    fn image_digest(&self) -> Result<String> {
        let api = self.cluster.api(self.cluster.server(0)?, PROXY_PORT, "/v1")?;
        let image = api.get(&format!("images/{IMAGE}"))?;
        Ok(image["sha256"]
            .as_str()
            .context("the image has no digest")?
            .to_owned())
    }

    /// Runs an action, and checks all disks against the model.
    fn act(&mut self, action: Action, choice: u32) -> Result<()> {
        self.project.run_group(&[Item::Request(action, choice)])
    }

    /// Runs a request that the model does not know.
    fn request(&self, path: &str, body: &Value) -> Result<()> {
        self.project.wait_for_success(&self.project.api.post(path, body)?)
    }
}

pub(super) fn pool_directory(cluster: &Cluster<'_>) -> PathBuf {
    cluster.machines.storage().join(POOL)
}

fn wait_for_repair(is_repaired: impl Fn() -> bool) -> Result<()> {
    poll(TIMEOUT_S, || {
        ensure!(is_repaired(), "a damaged copy was not repaired");
        Ok(())
    })
}
