//! Compares a project with its model: the API's view, the guests' view, and the contents of every disk.
//!
//! The model is the state that the soak test expects after the requests so far. The VM's root disk is either
//! a file of the VM itself or a volume, which the API calls its boot volume.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::api::{Api, text};
use super::disk::Disk;
use super::guest::{Guest, ROOT_SERIAL};
use super::model::{ExpectedRestart, Model, Power, Storage, Vm};
use super::polling::{TIMEOUT_S, poll};
use super::project::Project;
use super::records::resolve;
use crate::machines::Machine;

/// How long a disk file may be unreadable from outside while the node merges a deleted snapshot into it.
const MERGE_TIMEOUT_S: u64 = 15;

/// The result of probing during a fault. It is an error if a guest or a disk is unavailable, which the fault
/// may legitimately cause.
pub(super) type Availability = Result<()>;

/// A project's VMs and volumes, as the API lists them.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) vms: Vec<Value>,
    volumes: Vec<Value>,
}

/// Returns `null` if no item has that name.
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
            let root_size = match vm["boot_volume"].as_str() {
                Some(name) => &self.volume(name)["size_bytes"],
                None => &vm["disk_bytes"],
            };
            let is_rescue = !vm["rescue_image"].is_null();
            actual.insert(vm_line(text(&vm["name"]), state, is_rescue, root_size.clone()));
        }

        // The model treats a boot volume as a part of its VM, so boot volumes get no line of their own.
        let may_have_boot_volumes = model.storage == Storage::Shared || model.may_have_moved_disk;
        for volume in &self.volumes {
            let [name, state, vm] = ["name", "state", "vm"].map(|field| text(&volume[field]));
            let is_boot_volume = self.vms.iter().any(|vm| vm["boot_volume"] == name);
            // After its VM is gone, a boot volume is still listed as `deleting` for a while.
            let may_be_former_boot_volume = may_have_boot_volumes && state == "deleting";
            if !is_boot_volume && !may_be_former_boot_volume {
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
    let response = api.call("GET", &format!("volumes/{volume}/contents"), &Value::Null)?;
    Ok(Disk::from_bytes(&response.bytes()?))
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

#[derive(PartialEq)]
enum GuestHealth {
    Up,
    Failed,
}

impl Project<'_> {
    /// Returns a client of the VM's guest, which sends from the VM's own node.
    pub(super) fn guest(&self, vm: &Vm) -> Result<Guest> {
        let actual = self.listing.vm(&vm.name);
        let socket = self.cluster.machine_of(text(&actual["node"]))?.udp_socket()?;
        let address = text(&actual["address"])
            .parse()
            .context("the VM has no address")?;
        Guest::new(socket, address)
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
            let id = text(&actual["id"]).to_owned();
            let host = (node.to_owned(), self.cluster.boot_count(node));
            let previous_host = self.hosts.insert(id, host);
            let is_first_check = previous_host.is_none();
            if is_first_check && !vm.is_deleted {
                // A clone or a restored VM gets its source's settings as they were at some moment during the
                // copy, so the model takes them from the API.
                vm.has_second_nic = !actual["nics"][1].is_null();
                vm.is_port_open = actual["security_groups"][0] == "open";
            }
            // If the VM's previous node has rebooted, the guest may or may not have restarted.
            if let Some((previous_node, previous_boot_count)) = previous_host
                && self.cluster.boot_count(&previous_node) != previous_boot_count
            {
                vm.expected_restart = ExpectedRestart::Unknown;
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
        // The running guests have just been checked, so from now on they must keep their memory.
        for vm in self.model.all_vms_mut().filter(|vm| vm.power == Power::Running) {
            vm.expected_restart = ExpectedRestart::No;
            vm.may_lack_root_disk = false;
        }
        Ok(())
    }

    /// Checks a running guest's devices and disks, and whether it has restarted.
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

        // Each check leaves a mark in the guest's memory. The mark is present only if the guest has not
        // restarted since the last check.
        if info.is_marked {
            ensure!(
                vm.expected_restart != ExpectedRestart::Yes,
                "the guest was not restarted"
            );
            return Ok(());
        }
        ensure!(
            vm.expected_restart != ExpectedRestart::No,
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
        let mut disks = vec![("a root disk", ROOT_SERIAL, &vm.root)];
        for volume in vm.attached() {
            let serial = text(&self.listing.volume(&volume.name)["serial"]);
            disks.push(("a volume", serial, &volume.disk));
        }
        for (description, serial, disk) in disks {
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
            let disk = self.read_disk("volumes", self.listing.volume(&volume.name))?;
            volume.disk.check(&disk, "a volume")?;
        }
        for vm in self.model.vms().filter(|vm| vm.power != Power::Running) {
            let actual = self.listing.vm(&vm.name);
            let disk = match actual["boot_volume"].as_str() {
                Some(name) => self.read_disk("volumes", self.listing.volume(name)),
                None => self.read_disk("vms", actual),
            };
            let is_absent = disk
                .as_ref()
                .is_err_and(|error| error.to_string().contains("No such file"));
            if !(is_absent && vm.may_lack_root_disk) {
                vm.root.check(&disk?, "a root disk")?;
            }
        }
        Ok(())
    }

    /// Reads the disk file of a listed VM or volume. `collection` is `vms` or `volumes`.
    fn read_disk(&self, collection: &str, resource: &Value) -> Result<Disk> {
        let storage = self.cluster.machines.storage();
        let node = text(&resource["node"]);
        let (machine, parent) = if resource["class"] == "shared" {
            // Every machine mounts the shared storage, so any control-plane machine can read the file.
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
        let name_server = self.cluster.server(self.number)?;
        let actual = resolve(
            name_server,
            &format!("{}.p{}.hearth.internal", vm.name, self.number),
        )?;
        let expected = match vm.power {
            Power::Stopped => None,
            Power::Running | Power::Paused => text(&self.listing.vm(&vm.name)["address"]).parse().ok(),
        };
        ensure!(
            actual == expected,
            "wrong DNS record of a VM: {actual:?} instead of {expected:?}"
        );
        Ok(())
    }

    /// Returns whether the project's guests and disks are available during a fault.
    ///
    /// # Errors
    /// Fails for what no fault excuses: a guest has wrong disk contents, or a guest does not reply although
    /// the API does not report it as failed.
    pub(super) fn probe(&mut self) -> Result<Availability> {
        self.reconnect()?;
        let mut availability = Ok(());
        let powered_on = Vec::from_iter(self.model.vms().filter(|vm| vm.power != Power::Stopped).cloned());
        for vm in powered_on {
            if self.wait_until_up_or_failed(&vm)? == GuestHealth::Failed {
                availability = Err(anyhow::anyhow!("VM {} has failed", vm.name));
            } else if vm.power == Power::Running {
                self.check_disks(&vm, &mut self.guest(&vm)?)?;
            }
        }
        if availability.is_ok() {
            availability = self.check_files();
        }
        Ok(availability)
    }

    /// Waits until the guest replies, or until the API reports the VM as paused or failed.
    fn wait_until_up_or_failed(&mut self, vm: &Vm) -> Result<GuestHealth> {
        poll(TIMEOUT_S, || {
            self.listing = Listing::read(&self.api)?;
            let actual = self.listing.vm(&vm.name);
            if actual["state"] == "failed" {
                return Ok(GuestHealth::Failed);
            }
            if actual["paused"] != true {
                self.guest(vm)?.info()?;
            }
            Ok(GuestHealth::Up)
        })
    }
}
