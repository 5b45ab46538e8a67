//! A project with one VM under test, from its creation to the final check for leftover resources.
//!
//! The model says what the project should contain, and the listing is what the API reports.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::action::Action;
use super::api::{Api, text};
use super::check::Listing;
use super::cluster::{Cluster, IMAGE, PLASMAVMC_PORT};
use super::disk::{Fill, MIB};
use super::guest::{CONTROL_PORT, ROOT_SERIAL, SERVICE_PORT};
use super::model::{Model, NEWEST, Power, Storage};
use super::polling::{TIMEOUT_S, poll, poll_until_some};
use super::script::{Item, Line, Step};

pub(super) struct Project<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    /// The project's name is `p<number>`.
    pub(super) number: usize,
    pub(super) api: Api,
    pub(super) model: Model,
    /// The API's listing at the last check.
    pub(super) listing: Listing,
    /// By VM id: the VM's node at the last check, and that node's boot count.
    pub(super) hosts: BTreeMap<String, (String, u32)>,
    /// Backup ids, by the backup's name in the model.
    pub(super) backup_ids: BTreeMap<String, String>,
    /// Set when a detach failed while the guest was paused. The guest may still release the volume later, and
    /// the node agent then attaches it again.
    pub(super) may_release_volume_late: bool,
    /// The name of the script's lane, which is the sequence of steps that this project runs.
    lane: String,
    /// A counter for the names of new resources and the seeds of writes.
    sequence: u32,
}

fn connect(cluster: &Cluster<'_>, number: usize) -> Result<Api> {
    cluster.api(
        cluster.server(number)?,
        PLASMAVMC_PORT,
        &format!("/v1/projects/p{number}"),
    )
}

impl<'a> Project<'a> {
    /// Creates an empty project. Its first step must be [`Step::Create`].
    pub(super) fn new(cluster: &'a Cluster<'a>, lane: &str) -> Result<Project<'a>> {
        let number = cluster.create_project()?;
        Ok(Project {
            cluster,
            number,
            api: connect(cluster, number)?,
            model: Model::default(),
            listing: Listing::default(),
            hosts: BTreeMap::new(),
            backup_ids: BTreeMap::new(),
            lane: lane.to_owned(),
            sequence: 0,
            may_release_volume_late: false,
        })
    }

    /// Connects again. Call this when a server may have gone down.
    pub(super) fn reconnect(&mut self) -> Result<()> {
        self.api = connect(self.cluster, self.number)?;
        Ok(())
    }

    pub(super) fn next_sequence(&mut self) -> u32 {
        self.sequence += 1;
        self.sequence
    }

    pub(super) fn run(&mut self, step: &Step) -> Result<()> {
        // A pair expands into other steps, and the journal records those instead.
        if !matches!(step, Step::Pair(_)) {
            self.cluster
                .journal
                .record(Some(self.number), Line::Lane(self.lane.clone(), step.clone()));
        }
        match step {
            Step::Create(storage) => self.create(*storage),
            Step::Write(seed) => self.write(*seed),
            Step::Switch => {
                // The newest copy becomes the VM under test.
                if let Some(copy) = self.model.copies.last_mut() {
                    std::mem::swap(copy, &mut self.model.vm);
                }
                Ok(())
            }
            Step::Prune => self.prune(),
            Step::Group(items) => self.run_group(items),
            Step::Pair(pair) => self.run_pair(*pair),
        }
    }

    /// Creates the security groups, a network, and a running VM with one attached volume.
    pub(super) fn create(&mut self, storage: Storage) -> Result<()> {
        // Servers learn of a new project asynchronously, through a watch.
        poll(TIMEOUT_S, || self.api.get("quota"))?;
        // `closed` allows only the guest's control port, and `open` also its service port.
        for (group, last_port) in [("closed", CONTROL_PORT), ("open", SERVICE_PORT)] {
            let rule =
                |port| json!({ "direction": "ingress", "peer": "anyone", "traffic": format!("udp:{port}") });
            let rules = Vec::from_iter((CONTROL_PORT..=last_port).map(rule));
            self.api
                .post("security-groups", &json!({ "name": group, "rules": rules }))?;
        }
        self.api
            .post("networks", &json!({ "name": "back", "subnet": "172.20.0.0/24" }))?;

        self.model = Model::new(storage, &self.cluster.image);
        // Without a class, the root disk is local.
        let volume_class = if storage == Storage::Shared {
            Some("shared")
        } else {
            None
        };
        let vm = json!({
                    "name": self.model.vm.name, "image": IMAGE, "memory_bytes": 64 * MIB, "disk_bytes": self.cluster.image.size(),
                    "security_groups": ["closed"], "volume_class": volume_class,
        });
        self.wait_for_success(&self.api.post("vms", &vm)?)?;
        self.listing = Listing::read(&self.api)?;

        for action in [Action::CreateVolume, Action::Attach] {
            self.run_group(&[Item::Request(action, NEWEST)])?;
        }
        let seed = 0;
        self.write(seed)
    }

    /// Makes the guest write to each of its disks, and updates the model. Does nothing unless the guest is
    /// running.
    pub(super) fn write(&mut self, seed: u32) -> Result<()> {
        if self.model.vm.power != Power::Running {
            return Ok(());
        }
        let mut guest = self.guest(&self.model.vm)?;
        let mut rng = ChaCha8Rng::seed_from_u64(seed.into());
        let vm = &mut self.model.vm;
        let mut disks = vec![(ROOT_SERIAL, &mut vm.root)];
        for volume in vm.volumes.iter_mut().filter(|volume| volume.is_attached) {
            let serial = text(&self.listing.volume(&volume.name)["serial"]);
            disks.push((serial, &mut volume.disk));
        }
        for (serial, disk) in disks {
            for write in disk.random_writes(&mut rng) {
                guest.write(serial, &write)?;
                // A trim is advisory, and QEMU ignores it while mirroring a disk. So the disk is read back
                // after a trim. If it still has the old contents, the model keeps them too.
                let is_ignored_trim =
                    matches!(write.fill, Fill::Trim) && disk.check(&guest.read(serial)?, "a disk").is_ok();
                if !is_ignored_trim {
                    disk.apply(&write);
                }
            }
        }
        Ok(())
    }

    /// Returns the operation if it has finished.
    pub(super) fn finished_operation(&self, id: &str) -> Result<Option<Value>> {
        let operation = self.api.get(&format!("operations/{id}"))?;
        let is_finished = matches!(text(&operation["state"]), "done" | "failed");
        if !is_finished {
            return Ok(None);
        }
        Ok(Some(operation))
    }

    /// Waits for the operation that `response` refers to, and fails unless it succeeds.
    pub(super) fn wait_for_success(&self, response: &Value) -> Result<()> {
        let id = text(&response["operation"]);
        let operation = poll_until_some(TIMEOUT_S, || self.finished_operation(id))?
            .with_context(|| format!("an operation does not end: {response}"))?;
        ensure!(
            operation["state"] == "done",
            "`{}` failed: {}",
            text(&operation["kind"]),
            text(&operation["error"])
        );
        Ok(())
    }

    /// Deletes a VM or a volume without keeping it in the trash. `collection` is `vms` or `volumes`.
    pub(super) fn purge(&self, collection: &str, name: &str) -> Result<()> {
        self.wait_for_success(&self.api.delete(&format!("{collection}/{name}?purge=true"))?)
    }

    /// Purges the clones, restored VMs and volume copies, and removes them from the model.
    fn prune(&mut self) -> Result<()> {
        let mut volumes = std::mem::take(&mut self.model.volume_copies);
        for copy in std::mem::take(&mut self.model.copies) {
            if !copy.is_deleted {
                self.purge("vms", &copy.name)?;
            }
            volumes.extend(copy.volumes);
        }
        for volume in &volumes {
            self.purge("volumes", &volume.name)?;
        }
        Ok(())
    }

    pub(super) fn empty_trash(&self) -> Result<()> {
        // Each attempt deletes what it finds, and the wait ends when an attempt finds nothing.
        poll(TIMEOUT_S, || {
            let items = self.api.list("trash")?;
            for item in &items {
                self.api.delete(&format!("trash/{}", text(&item["id"])))?;
            }
            ensure!(items.is_empty(), "the trash is not empty: {items:?}");
            Ok(())
        })
    }

    /// Verifies the guest's disks a last time, deletes everything, and checks that no quota or operation is
    /// left.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.run_if_allowed(&[Action::Undelete, Action::Start, Action::Resume])?;
        self.check()?;
        self.clear()?;

        let quota = self.api.get("quota")?;
        let mut fields = quota.as_object().into_iter().flatten();
        let uses_quota = fields.any(|(name, value)| name.ends_with("_used") && value != 0);
        ensure!(!uses_quota, "an empty project uses quota: {quota}");

        let mut operations = self.api.list("operations")?;
        operations.retain(|operation| operation["ended_at"].is_null());
        ensure!(
            operations.is_empty(),
            "an empty project has unfinished operations: {operations:?}"
        );
        Ok(())
    }

    /// Deletes every resource that the API lists, regardless of the model.
    pub(super) fn clear(&self) -> Result<()> {
        for vm in self.api.list("vms")? {
            self.purge("vms", text(&vm["name"]))?;
        }
        for volume in self.api.list("volumes")? {
            if volume["state"] != "deleting" {
                self.purge("volumes", text(&volume["name"]))?;
            }
        }
        poll(TIMEOUT_S, || {
            let volumes = self.api.list("volumes")?;
            ensure!(
                volumes.is_empty(),
                "deleted volumes are still listed: {volumes:?}"
            );
            Ok(())
        })?;
        for backup in self.api.list("backups")? {
            self.api.delete(&format!("backups/{}", text(&backup["id"])))?;
        }
        self.empty_trash()?;
        for path in ["networks/back", "security-groups/open", "security-groups/closed"] {
            self.api.delete(path)?;
        }
        Ok(())
    }
}
