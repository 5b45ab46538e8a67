//! Compares a project with its model: the API's view, the guests' view, and the contents of every disk.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::api::{Api, text};
use super::disk::Disk;
use super::guest::{Guest, ROOT_SERIAL};
use super::model::{Model, Power, Storage, Vm};
use super::polling::{TIMEOUT_S, poll};
use super::project::Project;
use super::records::resolve;
use crate::machines::Machine;

/// How long a disk file may be unreadable from outside while a merge is changing it.
const MERGE_TIMEOUT_S: u64 = 15;

/// A project's VMs and volumes, as the API lists them.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) vms: Vec<Value>,
    volumes: Vec<Value>,
}

fn find_by_name<'a>(items: &'a [Value], name: &str) -> &'a Value {
    items
        .iter()
        .find(|item| item["name"] == name)
        .unwrap_or(&Value::Null)
}

impl Listing {
    pub(super) fn read(api: &Api) -> Result<Listing> {
        Ok(Listing {
            vms: api.list("vms")?,
            volumes: api.list("volumes")?,
        })
    }

    pub(super) fn vm(&self, name: &str) -> &Value {
        find_by_name(&self.vms, name)
    }

    pub(super) fn volume(&self, name: &str) -> &Value {
        find_by_name(&self.volumes, name)
    }

    /// Describes each listed VM and volume in one line, for comparison with [`describe_model`].
    fn describe(&self, model: &Model) -> BTreeSet<String> {
        let mut actual = BTreeSet::new();
        for vm in &self.vms {
            let state = if vm["paused"] == true {
                "paused"
            } else if vm["state"] == "stopped" && vm["desired_power"] == "on" {
                "about to start"
            } else {
                text(&vm["state"])
            };
            let size = vm["boot_volume"]
                .as_str()
                .map_or(&vm["disk_bytes"], |name| &self.volume(name)["size_bytes"]);
            actual.insert(vm_line(
                text(&vm["name"]),
                state,
                !vm["rescue_image"].is_null(),
                size.clone(),
            ));
        }
        for volume in &self.volumes {
            let [name, state, vm] = ["name", "state", "vm"].map(|field| text(&volume[field]));
            // Ignore boot volumes. One can still be listed as `deleting` after its VM is gone.
            let is_root = self.vms.iter().any(|vm| vm["boot_volume"] == name)
                || ((model.storage == Storage::Shared || model.has_moved) && state == "deleting");
            if !is_root {
                actual.insert(format!(
                    "volume {name} {state} {vm} with {} bytes",
                    volume["size_bytes"]
                ));
            }
        }
        actual
    }

    /// Checks that the listed VMs and volumes have the names, states and sizes that the model expects.
    pub(super) fn check(&self, model: &Model) -> Result<()> {
        let expected = describe_model(model);
        let actual = self.describe(model);
        let reasons = self
            .vms
            .iter()
            .chain(&self.volumes)
            .filter_map(|item| item["state_reason"].as_str());
        ensure!(
            actual == expected,
            "wrong state: {:?} instead of {:?} {}",
            &actual - &expected,
            &expected - &actual,
            Vec::from_iter(reasons).join("; ")
        );
        Ok(())
    }
}

fn vm_line(name: &str, state: &str, is_rescue: bool, size: Value) -> String {
    let mode = if is_rescue { " in rescue mode" } else { "" };
    format!("VM {name} {state}{mode} with {size} bytes")
}

/// Describes each of the model's VMs and volumes in one line.
fn describe_model(model: &Model) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for vm in model.vms() {
        let state = super::script::name(&vm.power);
        lines.insert(vm_line(&vm.name, &state, vm.is_rescue, vm.root.size().into()));
    }
    for volume in model.volumes() {
        let name = &volume.name;
        let size = volume.disk.size();
        let (state, vm) = match model.vms().find(|vm| vm.has_attached(name)) {
            Some(vm) => ("attached", vm.name.as_str()),
            None => ("available", ""),
        };
        lines.insert(format!("volume {name} {state} {vm} with {size} bytes"));
    }
    lines
}

pub(super) fn download(api: &Api, volume: &str) -> Result<Disk> {
    Ok(Disk::from_bytes(
        &api.call("GET", &format!("volumes/{volume}/contents"), &Value::Null)?
            .bytes()?,
    ))
}

/// Reads the disk in `directory` without taking its lock, so the product is not affected.
pub(super) fn read_disk_file(machine: &Machine, directory: &Path) -> Result<Disk> {
    let raw = tempfile::NamedTempFile::new_in("/dev/shm")?;
    let convert = machine
        .run("qemu-img")
        .words("convert -U -f qcow2 -O raw")
        .arg(directory.join("disk.qcow2"));
    let output = convert.arg(raw.path()).into_command().output()?;
    ensure!(
        output.status.success(),
        "cannot read a disk: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(Disk::from_bytes(&fs::read(raw.path())?))
}

/// The part of a guest's report that must equal the model.
#[derive(Debug, PartialEq)]
struct GuestDevices {
    is_rescue: bool,
    volumes: usize,
    nics: usize,
    is_port_open: bool,
}

impl Project<'_> {
    pub(super) fn guest(&self, vm: &Vm) -> Result<Guest> {
        let actual = self.listing.vm(&vm.name);
        let socket = self.cluster.machine_of(text(&actual["node"]))?.udp_socket()?;
        Guest::new(
            socket,
            text(&actual["address"])
                .parse()
                .context("the VM has no address")?,
        )
    }

    /// Waits until the API's listing matches the model, and then checks the contents.
    pub(super) fn check(&mut self) -> Result<()> {
        poll(TIMEOUT_S, || {
            self.listing = Listing::read(&self.api)?;
            self.listing.check(&self.model)
        })?;
        self.check_contents()
    }

    /// Updates the parts of the model that the requests alone do not determine.
    fn update_model_from_listing(&mut self) {
        for vm in self.model.all_vms_mut() {
            let actual = self.listing.vm(&vm.name);
            let node = text(&actual["node"]);
            let previous_host = self.hosts.insert(
                text(&actual["id"]).to_owned(),
                (node.to_owned(), self.cluster.boot_count(node)),
            );
            if previous_host.is_none() && !vm.is_deleted {
                // A copy gets its source's settings from some moment during the copy, so take them from the
                // API.
                vm.has_second_nic = !actual["nics"][1].is_null();
                vm.is_port_open = actual["security_groups"][0] == "open";
            }
            // If the VM's previous node has rebooted, the guest may or may not have restarted.
            if previous_host.is_some_and(|(node, boots)| self.cluster.boot_count(&node) != boots) {
                vm.has_booted = None;
            }
        }
    }

    /// Checks every guest and disk, and the DNS record of the VM under test.
    pub(super) fn check_contents(&mut self) -> Result<()> {
        self.update_model_from_listing();
        for vm in self.model.vms().filter(|vm| vm.power == Power::Running) {
            self.check_guest(vm)?;
        }
        poll(MERGE_TIMEOUT_S, || self.check_files())?;
        poll(TIMEOUT_S, || self.check_dns_record(&self.model.vm))?;
        for vm in self.model.all_vms_mut().filter(|vm| vm.power == Power::Running) {
            vm.has_booted = Some(false);
        }
        Ok(())
    }

    pub(super) fn check_guest(&self, vm: &Vm) -> Result<()> {
        let mut guest = self.guest(vm)?;
        let expected = GuestDevices {
            is_rescue: vm.is_rescue,
            volumes: vm.attached().count(),
            nics: if vm.has_second_nic { 2 } else { 1 },
            is_port_open: vm.is_port_open,
        };
        let info = poll(TIMEOUT_S, || {
            let info = guest.info()?;
            let actual = GuestDevices {
                is_rescue: info.is_rescue,
                volumes: info.volumes,
                nics: info.nics,
                is_port_open: info.is_port_open,
            };
            ensure!(
                actual == expected,
                "wrong devices or ports: {info:?} instead of {expected:?}"
            );
            Ok(info)
        })?;
        self.check_disks(vm, &mut guest)?;
        // The mark lives in the guest's memory, so it is present only if the guest has not restarted since
        // the last check.
        if info.is_marked {
            ensure!(vm.has_booted != Some(true), "the guest was not restarted");
            return Ok(());
        }
        ensure!(
            vm.has_booted != Some(false),
            "the guest has lost its memory: {}",
            self.crash_log(vm)?
        );
        guest.mark()
    }

    fn crash_log(&self, vm: &Vm) -> Result<String> {
        let actual = self.listing.vm(&vm.name);
        let file = self
            .cluster
            .agent_directory(text(&actual["node"]))?
            .join(format!("vms/{}/qemu-crash.log", text(&actual["id"])));
        Ok(fs::read_to_string(file)
            .unwrap_or_default()
            .trim()
            .replace('\n', "; "))
    }

    fn check_disks(&self, vm: &Vm, guest: &mut Guest) -> Result<()> {
        let volumes = vm.attached().map(|volume| {
            (
                "a volume",
                text(&self.listing.volume(&volume.name)["serial"]),
                &volume.disk,
            )
        });
        for (description, serial, disk) in [("a root disk", ROOT_SERIAL, &vm.root)]
            .into_iter()
            .chain(volumes)
        {
            let actual = guest.read(serial)?;
            disk.check(&actual, description)?;
            ensure!(
                actual.size() == disk.size(),
                "wrong size of {description}: the guest sees {} of {} bytes",
                actual.size(),
                disk.size()
            );
        }
        Ok(())
    }

    /// Checks the disks that no running guest can read, by reading their files.
    fn check_files(&self) -> Result<()> {
        let is_read_by_guest = |name: &String| {
            self.model
                .vms()
                .any(|vm| vm.power == Power::Running && vm.has_attached(name))
        };
        for volume in self
            .model
            .volumes()
            .filter(|volume| !is_read_by_guest(&volume.name))
        {
            volume.disk.check(
                &self.read_disk("volumes", self.listing.volume(&volume.name))?,
                "a volume",
            )?;
        }
        for vm in self.model.vms().filter(|vm| vm.power != Power::Running) {
            let actual = self.listing.vm(&vm.name);
            let disk = match actual["boot_volume"].as_str() {
                Some(name) => self.read_disk("volumes", self.listing.volume(name))?,
                None => self.read_disk("vms", actual)?,
            };
            vm.root.check(&disk, "a root disk")?;
        }
        Ok(())
    }

    fn read_disk(&self, collection: &str, resource: &Value) -> Result<Disk> {
        let storage = self.cluster.machines.storage();
        let node = text(&resource["node"]);
        let (machine, parent) = if resource["class"] == "shared" {
            (self.cluster.server(0)?, storage.join("shared"))
        } else {
            (
                self.cluster.machine_of(node)?,
                self.cluster.agent_directory(node)?,
            )
        };
        read_disk_file(machine, &parent.join(collection).join(text(&resource["id"])))
    }

    /// Checks that a VM has a DNS record unless it is stopped.
    fn check_dns_record(&self, vm: &Vm) -> Result<()> {
        let actual = resolve(
            self.cluster.server(self.number)?,
            &format!("{}.p{}.hearth.internal", vm.name, self.number),
        )?;
        let address = match vm.power {
            Power::Stopped => None,
            Power::Running | Power::Paused => text(&self.listing.vm(&vm.name)["address"]).parse().ok(),
        };
        ensure!(
            actual == address,
            "wrong DNS record of a VM: {actual:?} instead of {address:?}"
        );
        Ok(())
    }

    /// Checks the project during a fault. The inner result says whether every guest replies and every disk is
    /// available. The outer result is an error if a guest that replies has wrong disk contents, or if a guest
    /// that does not reply is not reported as failed.
    pub(super) fn probe(&mut self) -> Result<Result<()>> {
        self.reconnect()?;
        let mut verdict = Ok(());
        for vm in Vec::from_iter(self.model.vms().filter(|vm| vm.power != Power::Stopped).cloned()) {
            let is_up = poll(TIMEOUT_S, || {
                self.listing = Listing::read(&self.api)?;
                let actual = self.listing.vm(&vm.name);
                if actual["state"] != "failed" && actual["paused"] != true {
                    self.guest(&vm)?.info()?;
                }
                Ok(actual["state"] != "failed")
            })?;
            if !is_up {
                verdict = Err(anyhow::anyhow!("VM {} has failed", vm.name));
            } else if vm.power == Power::Running {
                self.check_disks(&vm, &mut self.guest(&vm)?)?;
            }
        }
        Ok(verdict.and_then(|()| self.check_files()))
    }
}
