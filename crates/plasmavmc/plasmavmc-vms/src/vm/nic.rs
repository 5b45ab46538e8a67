//! Lists, adds, changes and removes the NICs of a VM. The node applies changes of the record even while the
//! guest is running.
//!
//! The stored form of a NIC is called a *port*. A *claim* is a record that reserves an IP or MAC address for
//! one VM. A *retired* port is the old form of a removed or changed port, which is kept for its claims.
//!
//! A running guest would not notice another address, so a port with one is *pending* until the next boot.

use std::collections::BTreeSet;

use feature_tables::tables::plasmavmc::PENDING_NICS;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::nic_device::NicDevice;
use plasmavmc_client::nics::{FEATURE, Nic, NicList, NicUpdate};
use plasmavmc_store::network::security::groups_exist_guards;
use plasmavmc_store::quota::quota_op;
use plasmavmc_store::records::{Port, VmRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{WriteSet, keys, unchanged};

use super::{pci_devices, update};
use crate::change::{Context, NicChange, PlannedChange};
use crate::error::{invalid, precondition};
use crate::lookup::find_vm;
use crate::network::draft::{self, PortsDraft};
use crate::network::{bridged, lookup, readdress};
use crate::{App, Scope, wire};

// One transaction must be able to release all claims of a VM, including those of its retired ports. These two
// limits keep that transaction small enough.
const MAX_RETIRED_PORTS: usize = 16;
const MAX_CLAIMS: usize = 48;

fn desired_port(vm: &VmRecord, index: u8) -> Option<Port> {
    vm.desired_ports().into_iter().find(|port| port.index == index)
}

/// Returns a NIC as it is configured, which includes a pending change.
fn find_port(vm: &VmRecord, index: &str) -> Result<Port, ApiError> {
    index
        .parse()
        .ok()
        .and_then(|index| desired_port(vm, index))
        .ok_or_else(|| {
            let name = &vm.name;
            let index = index.escape_debug().to_string();
            ApiError::new(
                ErrorKind::NotFound,
                format!("VM `{name}` has no NIC `{index:.20}`"),
            )
            .hint(format!("list its NICs with `hearth vm nic list {name}`"))
        })
}

pub async fn list(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<NicList, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.get", project)?;
    let vm = find_vm(&scope, vm).await?.record.value;
    let items = vm
        .desired_ports()
        .iter()
        .map(|port| wire::nic(&vm, port))
        .collect();
    Ok(NicList { items })
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, vm: &str, index: &str) -> Result<Nic, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.get", project)?;
    let vm = find_vm(&scope, vm).await?.record.value;
    Ok(wire::nic(&vm, &find_port(&vm, index)?))
}

pub async fn plan(cx: &Context<'_>, before: &VmView, change: &NicChange) -> Result<PlannedChange, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let old = &before.record.value;

    // A transaction that needs a security group, network or range to be unused checks that the quota record
    // is unchanged. This change may start to use one of them, so it rewrites the quota record as it is. The
    // two transactions then conflict.
    let quota = scope.store.placement_inputs(old.project_id, []).await?.quota;
    let mut write_set = WriteSet {
        guards: vec![unchanged(&keys::quota(old.project_id), quota.revision)],
        writes: vec![quota_op(old.project_id, &quota.value)?],
    };

    let mut after = old.next_generation();
    let (index, old_port) = match change {
        NicChange::Add(request) => {
            let used = old.ports().iter().map(|port| port.index).collect();
            let index = draft::free_index(request.index, &used)?;
            let mut draft = PortsDraft::default();
            draft.add(app, scope, index, request).await?;
            for port in &mut draft.ports {
                // The serial distinguishes this NIC from earlier ones at the same index.
                port.options.serial = after.generation;
            }
            scope.store.check_all_reported().await?;
            write_set = write_set.and(draft.assign(app, scope, &mut after).await?);
            after
                .settings
                .set_nic_device(request.applied_to(NicDevice::new(index)));
            (index, None)
        }
        NicChange::Update(index, request) => {
            let port = find_port(old, index)?;
            let (next, guards) = changed_port(app, scope, old, &port, request).await?;
            write_set = write_set.and(guards);
            store_port(scope, before, &mut after, next).await?;
            after
                .settings
                .set_nic_device(request.applied_to(old.settings.nic_device(port.index)));
            (port.index, old.port(port.index))
        }
        NicChange::Remove(index) => {
            let port = find_port(old, index)?;
            if port.index == 0 {
                return Err(invalid("NIC 0 cannot be removed")
                    .hint("to cut it off, give it a security group without rules"));
            }
            after.nics.secondary.retain(|other| other.index != port.index);
            after.nics.pending.retain(|other| other.index != port.index);
            after.settings.set_nic_device(NicDevice::new(port.index));
            (port.index, old.port(port.index))
        }
    };

    draft::check_compatible(&after.ports())?;
    draft::check_compatible(&after.desired_ports())?;
    draft::require_support(scope, &after.ports()).await?;
    draft::require_support(scope, &after.desired_ports()).await?;
    pci_devices::require_support(scope, &after.settings).await?;
    pci_devices::check(&after.settings, &after.hypervisor)?;
    pci_devices::check_displaces_no_nic(old, &after, index)?;
    let new_volumes = 0;
    draft::check_devices(&after, new_volumes)?;
    if let Some(port) = desired_port(&after, index) {
        check_node(scope, &after, &port).await?;
        write_set
            .guards
            .extend(groups_exist_guards(old.project_id, &port.security_groups));
        draft::check_ranges_free(scope, old.id, &[port]).await?;
    }

    if before.stays_off() {
        // No guest runs, so none can still use an old address.
        after.nics.retired.clear();
    } else {
        retire(&mut after, old_port)?;
    }
    let claims = draft::claim(scope, old.id, &old.port_claims(), &after.port_claims()).await?;
    update::plan_record_change(cx, before, after, write_set.and(claims))
}

/// Puts the VM's pending ports into use, because its guest is about to boot. Returns the writes for their claims.
pub(super) async fn apply_pending(scope: &Scope<'_>, vm: &mut VmRecord) -> Result<WriteSet, ApiError> {
    let old_claims = vm.port_claims();
    vm.apply_pending_ports();
    Ok(scope
        .store
        .claim_updates(vm.id, &old_claims, &vm.port_claims())
        .await?)
}

/// Returns the checked port that `request` makes of `old`, and the guards on its network.
async fn changed_port(
    app: &App,
    scope: &Scope<'_>,
    vm: &VmRecord,
    old: &Port,
    request: &NicUpdate,
) -> Result<(Port, WriteSet), ApiError> {
    let (port, network_guard) = readdress::apply(app, scope, vm, old, request).await?;
    let port = apply_update(app, scope, port, request).await?;
    if !port.has_same_addresses(old) {
        draft::check_addresses(app, &port)?;
    }
    let in_same_network = Some(old).filter(|old| old.network_number() == port.network_number());
    let grants_guard = bridged::check_grants(scope, &port, in_same_network).await?;
    Ok((port, network_guard.and(grants_guard)))
}

/// Stores a changed port in `vm`. If the guest may be running with other addresses, it keeps them for now.
async fn store_port(scope: &Scope<'_>, view: &VmView, vm: &mut VmRecord, port: Port) -> Result<(), ApiError> {
    vm.nics.pending.retain(|pending| pending.index != port.index);
    let in_use = vm.port(port.index).filter(|_| !view.stays_off());
    let Some(mut in_use) = in_use.filter(|in_use| !in_use.has_same_addresses(&port)) else {
        vm.replace_port(port);
        return Ok(());
    };
    scope.require(&PENDING_NICS).await?;

    // The other options apply at once, as far as they fit the network that the guest is in.
    in_use.security_groups.clone_from(&port.security_groups);
    let options = &mut in_use.options;
    options.mtu = port.options.mtu;
    options.ingress_bits_per_second = port.options.ingress_bits_per_second;
    options.egress_bits_per_second = port.options.egress_bits_per_second;
    if in_use.network_number() == port.network_number() {
        let options = &mut in_use.options;
        options.allowed.clone_from(&port.options.allowed);
        options
            .bridged
            .trunk_vlans
            .clone_from(&port.options.bridged.trunk_vlans);
        options.bridged.unfiltered = port.options.bridged.unfiltered;
    }
    vm.set_port(in_use);
    vm.nics.pending.push(port);
    Ok(())
}

async fn apply_update(
    app: &App,
    scope: &Scope<'_>,
    mut port: Port,
    request: &NicUpdate,
) -> Result<Port, ApiError> {
    if let Some(groups) = &request.security_groups {
        port.security_groups = lookup::group_names(groups)?;
    }
    lookup::check_groups(scope, &port.security_groups).await?;
    if let Some(vlans) = &request.trunk_vlans {
        port.options.bridged.trunk_vlans = vlans.iter().copied().collect();
    }
    if let Some(unfiltered) = request.unfiltered {
        port.options.bridged.unfiltered = unfiltered;
    }
    if let Some(mtu) = request.mtu {
        port.options.mtu = draft::validate_mtu(mtu)?;
    }
    if let Some(rate) = request.ingress_bits_per_second {
        port.options.ingress_bits_per_second = draft::validate_rate(rate)?;
    }
    if let Some(rate) = request.egress_bits_per_second {
        port.options.egress_bits_per_second = draft::validate_rate(rate)?;
    }
    if let Some(allowed) = &request.allowed_addresses {
        port.options.allowed = draft::parse_allowed_addresses(allowed)?;
        draft::check_addresses(app, &port)?;
        scope.store.check_all_reported().await?;
    }
    Ok(port)
}

/// Retires `old` if the change removes the port or one of its allowed addresses. A retired port keeps its
/// claims until the node has applied the change, so that no other VM gets an address that the guest can still
/// use.
fn retire(vm: &mut VmRecord, old: Option<Port>) -> Result<(), ApiError> {
    if let Some(old) = old
        && !keeps_addresses_of(vm, &old)
    {
        vm.nics.retired.push(old);
    }
    if vm.nics.retired.len() > MAX_RETIRED_PORTS || vm.port_claims().len() > MAX_CLAIMS {
        let message = format!(
            "node {} has not applied the earlier changes to the NICs of VM `{}`",
            vm.placement.node, vm.name
        );
        return Err(precondition(message).hint("wait for the node, or stop the VM"));
    }
    Ok(())
}

/// Whether `vm` still has a port at the index of `old`, with all the allowed addresses of `old`.
fn keeps_addresses_of(vm: &VmRecord, old: &Port) -> bool {
    let Some(current) = vm.port(old.index) else {
        return false;
    };
    old.options
        .allowed
        .iter()
        .all(|allowed| current.options.allowed.contains(allowed))
}

/// Fails if the VM's node, or its migration target, lacks a feature that the port needs and would ignore the
/// port.
pub async fn check_node(scope: &Scope<'_>, vm: &VmRecord, port: &Port) -> Result<(), ApiError> {
    let needed: BTreeSet<String> = port.features();
    let migration_target = vm.migration.as_ref().map(|migration| &migration.to);
    for name in std::iter::once(&vm.placement.node).chain(migration_target) {
        let node = scope.store.node(name).await?;
        let features = node.map(|node| node.view().features).unwrap_or_default();
        if let Some(missing) = needed.iter().find(|feature| !features.contains(*feature)) {
            let hint = if missing == FEATURE {
                "it needs routed networking; `hearth node list` shows each node's mode"
            } else {
                "move the VM to a node that has it with `hearth vm migrate`"
            };
            let message = format!("node {name} of VM `{}` lacks the feature `{missing}`", vm.name);
            return Err(precondition(message).hint(hint));
        }
    }
    Ok(())
}
