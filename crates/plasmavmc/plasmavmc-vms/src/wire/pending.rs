//! Pending changes: the differences between a VM's desired configuration and the one that its guest is
//! running with.

use std::collections::BTreeSet;

use plasmavmc_client::settings::{LIVE_SETTINGS, PendingChange};
use plasmavmc_store::records::{Port, VmRecord};
use plasmavmc_store::vm::VmView;
use serde_json::{Map, Value, json};

pub fn changes(view: &VmView) -> Vec<PendingChange> {
    let vm = &view.record.value;
    let mut pending = nic_changes(vm);
    let Some(running) = view.running() else {
        return pending;
    };
    let current = running.resources;
    let desired = vm.resources;
    let mut compare = |field: &str, current: Value, desired: Value| {
        if current != desired {
            pending.push(PendingChange::new(field.to_owned(), current, desired));
        }
    };
    compare("vcpus", current.vcpus.into(), desired.vcpus.into());
    compare(
        "memory_bytes",
        current.memory_bytes.into(),
        desired.memory_bytes.into(),
    );
    if current.disk_bytes < desired.disk_bytes {
        compare("disk_bytes", current.disk_bytes.into(), desired.disk_bytes.into());
    }
    compare("name", running.name.as_str().into(), vm.name.as_str().into());
    // The API never returns SSH keys or user data, so compare only their revision.
    let revision = vm.updates.guest_data_revision;
    compare("guest_data", running.guest_data_revision.into(), revision.into());
    // HA is pending from when it is turned on until the node confirms it. Only then is the VM movable.
    compare("ha", vm.is_movable().into(), vm.ha.into());

    for (position, (id, boot_index)) in vm.boot_indexes().enumerate() {
        let field = format!("disks.{position}.boot_index");
        compare(&field, json!(running.boot_indexes.get(&id)), json!(boot_index));
    }
    let settings = view.effective_settings();
    for index in vm.ports().iter().map(|port| port.index) {
        let [current, desired] = [&settings, &vm.settings].map(|settings| json!(settings.nic_device(index)));
        for name in ["model", "pci_address", "boot_index"] {
            compare(
                &format!("nics.{index}.{name}"),
                current[name].clone(),
                desired[name].clone(),
            );
        }
    }

    // Live settings take effect at once, so they are never pending. The NICs' cards are listed above.
    let mut current = settings.to_map();
    let mut desired = vm.settings.to_map();
    for name in LIVE_SETTINGS.iter().chain(&["nic_devices"]) {
        current.remove(*name);
        desired.remove(*name);
    }
    compare_objects("settings", &current, &desired, &mut compare);
    pending
}

fn nic_changes(vm: &VmRecord) -> Vec<PendingChange> {
    let fields = |port: &Port| {
        let address = Some(port.address).filter(|address| !address.is_unspecified());
        [
            (
                "network",
                json!(port.network.as_ref().map(|network| &network.name)),
            ),
            ("address", json!(address)),
            ("ipv6_address", json!(port.ipv6())),
            ("mac", json!(port.mac().to_string())),
        ]
    };
    let mut pending = Vec::new();
    for next in &vm.nics.pending {
        let Some(in_use) = vm.port(next.index) else {
            continue;
        };
        for ((name, current), (_, desired)) in fields(&in_use).into_iter().zip(fields(next)) {
            if current != desired {
                pending.push(PendingChange::new(
                    format!("nics.{}.{name}", next.index),
                    current,
                    desired,
                ));
            }
        }
    }
    pending
}

/// Calls `compare` for every leaf field of two JSON objects, with the field's dotted path.
fn compare_objects(
    path: &str,
    current: &Map<String, Value>,
    desired: &Map<String, Value>,
    compare: &mut dyn FnMut(&str, Value, Value),
) {
    let empty = Map::new();
    let names: BTreeSet<_> = current.keys().chain(desired.keys()).collect();
    for name in names {
        let path = format!("{path}.{name}");
        // A missing field counts as `null`.
        let old = current.get(name).cloned().unwrap_or_default();
        let new = desired.get(name).cloned().unwrap_or_default();
        if old.is_object() || new.is_object() {
            let old_fields = old.as_object().unwrap_or(&empty);
            let new_fields = new.as_object().unwrap_or(&empty);
            compare_objects(&path, old_fields, new_fields, compare);
        } else {
            compare(&path, old, new);
        }
    }
}
