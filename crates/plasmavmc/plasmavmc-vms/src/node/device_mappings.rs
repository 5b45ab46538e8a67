//! Device mappings: named sets of PCI or USB devices that VMs can request for passthrough.
//!
//! Cluster administrators manage them. A project sees those that are offered to it, without host details.
//!
//! A device consists of *functions*, each with its address on the host and its vendor and product id. A VM
//! that was given a device has a *claim* on it. The *inventory* holds the mappings, the devices that each
//! node reports, and the VMs with claims.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, NameError};
use iam_client::OpContext;
use plasmavmc_client::devices::{DeviceMapping, DeviceMappingConfig, MappedDevice};
use plasmavmc_core::device;
use plasmavmc_store::node::devices::{Inventory, Mapping};
use plasmavmc_store::records::{Device, VmRecord};

use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::{invalid, precondition};

/// All mappings are stored in one record and listed in one page.
const MAX_MAPPINGS: usize = 100;
const MAX_DEVICES: usize = 1024;
const MAX_PROJECTS: usize = 128;
/// The state of a device that is present and unclaimed.
const FREE: &str = "free";

fn not_found(name: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("device mapping `{name}` not found"))
        .hint("list them with `hearth device list`")
}

fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse()
        .map_err(|error: NameError| invalid(error.to_string()))
}

fn mapping_response(app: &App, inventory: &Inventory, name: &str, mapping: &Mapping) -> DeviceMapping {
    let mut response = DeviceMapping::default();
    response.name = name.to_owned();

    // The mapping is described by the first of its devices that a node still reports with the same id.
    let first_reported = mapping.devices.iter().find_map(|device| {
        let host_devices = inventory.hosts.get(&device.node)?;
        host_devices
            .iter()
            .find(|host_device| device.functions.get(&host_device.address) == Some(&host_device.id))
    });
    if let Some(host_device) = first_reported {
        response.description = format!("{} [{}]", host_device.description, host_device.id);
    }

    for device in &mapping.devices {
        let state = match inventory.holder(device) {
            Some(vm) => format!("used by {}/{}", vm.project, vm.name),
            None => match inventory.verify(device) {
                Ok(()) => {
                    response.free += 1;
                    FREE.to_owned()
                }
                Err(reason) => reason,
            },
        };
        response.total += 1;
        let mut entry = MappedDevice::default();
        entry.node = device.node.to_string();
        entry.addresses = device.functions.keys().cloned().collect();
        response.config.devices.push(entry);
        response.states.push(state);
    }

    // `mapping.projects` is `None` if the mapping is offered to all projects.
    let projects = mapping
        .projects
        .iter()
        .flatten()
        .filter_map(|id| app.authorizer().project_by_id(*id));
    response.config.projects = projects.map(|project| project.name.to_string()).collect();
    response.config.projects.sort();
    response.config.all_projects = mapping.projects.is_none();
    response
}

pub async fn list(app: &App, ctx: &OpContext) -> Result<Vec<DeviceMapping>, ApiError> {
    let inventory = app
        .authorize_in_cluster(ctx, "vmc.node.list")?
        .device_inventory()
        .await?;
    Ok(inventory
        .mappings
        .iter()
        .map(|(name, mapping)| mapping_response(app, &inventory, name, mapping))
        .collect())
}

pub async fn list_in_project(
    app: &App,
    ctx: &OpContext,
    project: &str,
) -> Result<Vec<DeviceMapping>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.list", project)?;
    let inventory = scope.store.device_inventory().await?;
    let offered = inventory
        .mappings
        .iter()
        .filter(|(_, mapping)| mapping.is_offered_to(scope.project.id));
    let without_host_details = |(name, mapping): (&String, _)| {
        let mut response = mapping_response(app, &inventory, name, mapping);
        response.config = Default::default();
        response.states = Default::default();
        response
    };
    Ok(offered.map(without_host_details).collect())
}

pub async fn get(app: &App, ctx: &OpContext, name: &str) -> Result<DeviceMapping, ApiError> {
    list(app, ctx)
        .await?
        .into_iter()
        .find(|mapping| mapping.name == name)
        .ok_or_else(|| not_found(name))
}

/// Creates a mapping if `is_new`, and otherwise replaces the settings of an existing one.
#[hearth_service::boxed]
pub async fn set(
    app: &App,
    ctx: &OpContext,
    name: &str,
    config: &DeviceMappingConfig,
    is_new: bool,
    key: &IdempotencyKey,
) -> Result<DeviceMapping, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.update")?;
    let call = if is_new {
        "create_device_mapping"
    } else {
        "update_device_mapping"
    };
    let idempotent = IdempotentRequest::new(store, None, key, call, &(name, config))?;
    idempotent
        .run(|| async {
            let mut inventory = store.device_inventory().await?;
            let existing = inventory.mappings.remove(name);
            if is_new && existing.is_some() {
                let message = format!("device mapping `{name}` already exists");
                return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                    .hint("change it with `hearth device update`"));
            }
            if !is_new && existing.is_none() {
                return Err(not_found(name));
            }

            let old_devices = existing.map(|mapping| mapping.devices).unwrap_or_default();
            parse_name(name)?;
            let mapping = validate_mapping(app, &inventory, config, &old_devices)?;
            check_claims_remain_valid(&inventory, name, Some(&mapping))?;

            let response = mapping_response(app, &inventory, name, &mapping);
            inventory.mappings.insert(name.to_owned(), mapping);
            let change = inventory.write_set()?.and(idempotent.write_set(&response)?);
            let committed = store.commit("writing a device mapping", change).await?;
            // `None` makes `run` repeat this closure, because a concurrent change got in the way.
            Ok(committed.then_some(response))
        })
        .await
}

#[hearth_service::boxed]
pub async fn delete(app: &App, ctx: &OpContext, name: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.update")?;
    let idempotent = IdempotentRequest::new(store, None, key, "delete_device_mapping", &name)?;
    idempotent
        .run(|| async {
            let mut inventory = store.device_inventory().await?;
            inventory.mappings.remove(name).ok_or_else(|| not_found(name))?;
            check_claims_remain_valid(&inventory, name, None)?;
            let change = inventory.write_set()?.and(idempotent.write_set(&())?);
            let committed = store.commit("deleting a device mapping", change).await?;
            Ok(committed.then_some(()))
        })
        .await
}

/// Validates `config` and builds the mapping. `inventory` must contain only the other mappings.
fn validate_mapping(
    app: &App,
    inventory: &Inventory,
    config: &DeviceMappingConfig,
    old_devices: &[Device],
) -> Result<Mapping, ApiError> {
    let other_devices = inventory.mappings.values().flat_map(|mapping| &mapping.devices);
    if inventory.mappings.len() >= MAX_MAPPINGS
        || other_devices.clone().count() + config.devices.len() > MAX_DEVICES
        || config.projects.len() > MAX_PROJECTS
    {
        return Err(invalid(format!(
            "a cluster has at most {MAX_MAPPINGS} mappings with {MAX_DEVICES} devices, \
             and each names at most {MAX_PROJECTS} projects"
        )));
    }
    if config.all_projects && !config.projects.is_empty() {
        return Err(invalid("give either `all_projects` or `projects`"));
    }

    let mut projects = BTreeSet::new();
    for name in &config.projects {
        let project = app.authorizer().project(&parse_name(name)?);
        let project = project.ok_or_else(|| {
            invalid(format!("project `{name}` not found")).hint("list projects with `hearth project list`")
        })?;
        projects.insert(project.id);
    }

    let mut devices = Vec::new();
    for entry in &config.devices {
        let device = resolve_device(inventory, entry, old_devices)?;
        let is_in_other_mapping = other_devices.clone().any(|other| other.overlaps(&device));
        let is_listed_twice = devices.iter().any(|other: &Device| other.overlaps(&device));
        if is_in_other_mapping || is_listed_twice {
            let message = format!(
                "{} of node {} is already in a mapping",
                entry.addresses.join(","),
                device.node
            );
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("a device can be offered only once, and a USB controller includes its ports"));
        }
        devices.push(device);
    }
    let projects = if config.all_projects { None } else { Some(projects) };
    Ok(Mapping { devices, projects })
}

/// Looks up a requested device among the mapping's previous devices, or else on its node.
fn resolve_device(
    inventory: &Inventory,
    entry: &MappedDevice,
    old_devices: &[Device],
) -> Result<Device, ApiError> {
    let node = parse_name(&entry.node)?;
    // A device that is already in the mapping is not checked again. It may be unplugged, and another device
    // at its address must not replace it.
    let existing = old_devices
        .iter()
        .find(|old| old.node == node && old.functions.keys().eq(BTreeSet::from_iter(&entry.addresses)));
    if let Some(existing) = existing {
        return Ok(existing.clone());
    }

    let Some(host_devices) = inventory.hosts.get(&node) else {
        return Err(invalid(format!("node `{node}` not found")).hint("list nodes with `hearth node list`"));
    };
    let functions = device::select(host_devices, &entry.addresses).map_err(|reason| {
        invalid(format!("on node {node}, {reason}"))
            .hint(format!("`hearth device scan {node}` lists its devices"))
    })?;
    // Only a USB device has a controller.
    let controller = host_devices
        .iter()
        .find(|device| functions.contains_key(&device.address))
        .and_then(|device| device.controller.clone());
    Ok(Device {
        node,
        functions,
        controller,
    })
}

/// Rejects a change that would leave a VM with a device that the mapping no longer offers to it. `after` is
/// `None` if the mapping is deleted.
fn check_claims_remain_valid(
    inventory: &Inventory,
    name: &str,
    after: Option<&Mapping>,
) -> Result<(), ApiError> {
    let is_still_offered = |vm: &VmRecord, device: &Device| {
        let Some(mapping) = after else { return false };
        let is_same_device =
            |mapped: &Device| mapped.node == device.node && mapped.functions == device.functions;
        mapping.is_offered_to(vm.project_id) && mapping.devices.iter().any(is_same_device)
    };
    let loses_device = |vm: &&VmRecord| {
        vm.device_claims
            .iter()
            .any(|claim| claim.mapping == name && !is_still_offered(vm, &claim.device))
    };
    let Some(vm) = inventory.vms.iter().find(loses_device) else {
        return Ok(());
    };
    Err(precondition(format!(
        "VM `{}` of project `{}` has a device `{name}`",
        vm.name, vm.project
    ))
    .hint("remove it with `hearth vm update --no-devices`, and reboot that VM"))
}
