//! Machine-level events such as joins, reboots and faults, and the check that `hearth status` is green
//! exactly when the probes succeed.
//!
//! The status is green if it reports no problem. The probes test the machines, guests and disks directly.
//! A project's model is the state that the test expects the project to be in.

use std::fs;

use anyhow::{Context, Result, ensure};
use nix::sys::statvfs::statvfs;

use super::action::Action;
use super::api::text;
use super::check::{Availability, Listing, download, read_disk_file};
use super::cluster::{PLASMAVMC_PORT, PROXY_PORT, node_name, repository_options};
use super::polling::{TIMEOUT_S, poll};
use super::runner::Runner;
use super::script::{Event, Item, Line, Step};
use crate::machines::{MEMORY_DISK_BYTES, Machine};

/// Number of the machine that restore drills use. A drill restores a backup of the whole cluster onto this
/// machine, which is not a member, to prove that the backup works.
pub(super) const SPARE_MACHINE: u8 = 4;

impl Runner<'_> {
    /// Runs an event on machine `number`, and checks that the cluster recovers. `next_line` is the script's
    /// line after the event.
    pub(super) fn run_event(&mut self, event: Event, number: usize, next_line: Option<&Line>) -> Result<()> {
        let cluster = self.cluster;
        let removes_last_control_plane = event == Event::Remove && cluster.control_plane() == [number];
        let is_member = cluster.members().contains(&number);
        let is_applicable = if event.is_join() { !is_member } else { is_member };
        if !is_applicable || removes_last_control_plane {
            return Ok(());
        }
        let machine = cluster.machines.get(number)?;

        // Change some database keys and DNS records, so that the check after the event has fresh data to
        // read.
        let server = cluster.server(number)?;
        self.records.change(&cluster.api(server, PROXY_PORT, "/v1")?)?;

        match event {
            Event::Join | Event::JoinCompute => {
                let is_control_plane = event == Event::Join;
                cluster.join(number, is_control_plane)?;
            }
            Event::Remove => {
                self.make_movable()?;
                cluster.remove(number)?;
            }
            Event::Reboot => {
                machine.hearth_ok("down")?;
                self.check_status(number)?;
                cluster.boot(number)?;
            }
            Event::PowerCut => {
                machine.cut_power(cluster.machines)?;
                self.check_status(number)?;
                cluster.boot(number)?;
            }
            Event::MissingMount => self.boot_without_mount(machine, number)?,
            Event::FullDisk => self.fill_disk(machine, number)?,
            Event::Drill => self.drill(number).context("in a restore drill")?,
            Event::Upgrade => self.upgrade(number).context("in the upgrade")?,
            Event::Install => machine.install(crate::program("hearth")?),
            _ => {
                // The remaining events are network faults, which need two extra guests. The guests are kept
                // if the next line is another network fault on the same machine.
                let keep_fixture = Event::HOST_NETWORK_FAULTS
                    .iter()
                    .any(|fault| next_line == Some(&Line::Event(*fault, number)));
                self.run_host_event(event, number, keep_fixture)?;
            }
        }
        cluster.journal.count("events");
        self.check_recovered()
    }

    /// Boots a machine with an empty agent directory, as if its data disk were not mounted, and then normally.
    fn boot_without_mount(&mut self, machine: &Machine, number: usize) -> Result<()> {
        // Only this machine's mount namespace sees the empty directory.
        let directory = self.cluster.agent_directory(&node_name(number))?;
        machine.hearth_ok("down")?;
        machine
            .run("mount")
            .words("-t tmpfs -o mode=700 empty")
            .arg(&directory)
            .ok()?;
        self.cluster.boot(number)?;
        self.check_status(number)?;

        machine.hearth_ok("down")?;
        machine.run("umount").arg(&directory).ok()?;
        self.cluster.boot(number)
    }

    /// Fills a machine's disk, checks the status, and frees the space again.
    fn fill_disk(&mut self, machine: &Machine, number: usize) -> Result<()> {
        const FREE_BYTES: u64 = 32 << 20;
        const FILLER_BYTES: usize = 256 << 20;

        // Agents purge the trash when the disk is full, so later steps must not depend on its contents.
        // Drop the VM's copies if one of them has something in the trash, and restore the rest.
        for project in self.projects.values_mut() {
            let copies = &project.model.copies;
            let copies_use_trash = copies
                .iter()
                .any(|vm| vm.is_deleted || vm.deleted_volume.is_some());
            if copies_use_trash {
                project.run(&Step::Prune)?;
            }
            project.run_if_allowed(&[Action::UndeleteVolume, Action::Undelete])?;
            // If the volume could not be restored, no later step may try to.
            project.model.vm.deleted_volume = None;
        }

        // Shrink the file system until little is free, and then write more than fits.
        let disk = statvfs(machine.data())?;
        let used_bytes = (disk.blocks() - disk.blocks_free()) * disk.fragment_size();
        machine.resize_disk(used_bytes + FREE_BYTES)?;
        let filler = machine.data().with_file_name("filler");
        ensure!(
            fs::write(&filler, vec![1; FILLER_BYTES]).is_err(),
            "the disk did not fill up"
        );
        self.check_status(number)?;

        fs::remove_file(filler)?;
        machine.resize_disk(MEMORY_DISK_BYTES)
    }

    /// Checks that, with no fault active, everything matches the models and `hearth status` is green.
    pub(super) fn check_recovered(&mut self) -> Result<()> {
        let cluster = self.cluster;
        for number in cluster.control_plane() {
            let machine = cluster.machines.get(number)?;
            self.records
                .check(&cluster.api(machine, PROXY_PORT, "/v1")?, machine)?;
        }
        for project in self.projects.values_mut() {
            project.reconnect()?;
            project
                .check()
                .map_err(|error| anyhow::anyhow!("{error:#}: in project p{}", project.number))?;
        }
        poll(TIMEOUT_S, || cluster.expect_green_status(cluster.server(0)?))
    }

    /// Checks, during a fault of machine `number`, that `hearth status` is green exactly when the probes
    /// succeed.
    fn check_status(&mut self, number: usize) -> Result<()> {
        let mut availability = self.probe_machines();
        if availability.is_ok() {
            // Every project is probed, and the first one that is unavailable gives the error.
            for project in self.projects.values_mut() {
                let project_availability = project.probe()?;
                availability = availability.and(project_availability);
            }
        }

        let observer = self.cluster.server_besides(number)?;
        poll(TIMEOUT_S, || {
            let green_status = self.cluster.expect_green_status(observer);
            let Err(error) = &availability else {
                // The probes have succeeded, so the status must be green.
                return green_status;
            };
            ensure!(
                green_status.is_err(),
                "status is green although a probe fails: {error:#}"
            );
            Ok(())
        })
    }

    /// Checks that every member accepts connections on the API's port, and has free disk space.
    fn probe_machines(&self) -> Availability {
        for number in self.cluster.members() {
            let machine = self.cluster.machines.get(number)?;
            // Redirecting from /dev/tcp makes bash open a connection. `fallocate` fails on a full disk.
            let probe = format!(
                r#": </dev/tcp/127.0.0.1/{PLASMAVMC_PORT}; fallocate -l 64M "$HOME/probe"; rm "$HOME/probe""#
            );
            machine.shell(&probe).ok()?;
        }
        Ok(())
    }

    /// Prepares for the drain of a node, as an operator would have to. A drain does not move detached local
    /// volumes, replicas, the trash, or VMs in rescue mode, so none of these may be left.
    fn make_movable(&mut self) -> Result<()> {
        for project in self.projects.values_mut() {
            project.run(&Step::Prune)?;
            project.run_if_allowed(&[
                Action::UndeleteVolume,
                Action::Undelete,
                Action::Unrescue,
                Action::Unreplicate,
            ])?;

            // Move detached local volumes to shared storage. A request selects a volume by its position,
            // counted from the newest.
            let volumes = project.model.vm.volumes.clone();
            for (volume, position) in volumes.iter().rev().zip(0..) {
                if !volume.is_attached && project.listing.volume(&volume.name)["class"] == "local" {
                    project.run(&Step::Group(vec![Item::Request(Action::MoveVolume, position)]))?;
                }
            }

            project.empty_trash()?;
            project.model.vm.deleted_volume = None;
        }
        Ok(())
    }

    /// Backs up the cluster, restores it onto the spare machine, and compares the restored copy with the
    /// models.
    fn drill(&self, number: usize) -> Result<()> {
        let cluster = self.cluster;
        let machines = self.cluster.machines;
        let spare = machines.get(SPARE_MACHINE.into())?;
        cluster
            .server(number)?
            .hearth_ok("cluster backup create --disks --wait")?;
        machines.share_kvm_verdict()?;
        spare.hearth_ok(&format!(
            "cluster restore --drill {}",
            repository_options(machines)
        ))?;
        spare.in_network_namespace(|| self.check_restored(spare))?;
        spare.hearth_ok("reset --yes").map(drop)
    }

    /// Compares the cluster on `spare` with the models. It must run in that machine's network namespace.
    fn check_restored(&self, spare: &Machine) -> Result<()> {
        self.records.check(&self.cluster.loopback_api("/v1"), spare)?;
        for project in self.projects.values() {
            let api = self
                .cluster
                .loopback_api(&format!("/v1/projects/p{}", project.number));
            let listing = Listing::read(&api)?;
            for volume in project.model.volumes() {
                volume.disk.check(&download(&api, &volume.name)?, "a volume")?;
            }
            for vm in project.model.vms() {
                let vm_view = listing.vm(&vm.name);
                let directory = spare.data().join(format!(
                    "agent-{}/vms/{}",
                    text(&vm_view["node"]),
                    text(&vm_view["id"])
                ));
                let disk = match vm_view["boot_volume"].as_str() {
                    Some(volume) => download(&api, volume)?,
                    None => read_disk_file(spare, &directory)?,
                };
                vm.root.check(&disk, "a root disk")?;
            }
        }
        Ok(())
    }
}
