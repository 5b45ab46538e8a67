//! Floating IPs: external addresses that are attached to a VM's NIC or carry port forwards.
//!
//! Each change is an `edit` closure on a working copy of the project's addresses. `AddressChange::commit`
//! stores the result, and runs the closure again after a conflict.

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::edge::{
    AddressKind, FloatingIp as FloatingIpView, FloatingIpAttach, FloatingIpCreate, FloatingIpUpdate,
    PortForward,
};
use plasmavmc_store::network::edge::{FloatingIp, Forward};
use plasmavmc_store::time::rfc3339;
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::invalid;

use super::allocate::AddressRequest;
use super::project::{AddressChange, ProjectAddresses, check_agent_support, parse_name, precondition};

const MAX_DESCRIPTION_CHARS: usize = 256;

fn check_description(text: &str) -> Result<(), ApiError> {
    if text.chars().count() > MAX_DESCRIPTION_CHARS || text.contains(char::is_control) {
        return Err(
            invalid("the description is too long or has control characters").hint(format!(
                "use one line of at most {MAX_DESCRIPTION_CHARS} characters"
            )),
        );
    }
    Ok(())
}

impl ProjectAddresses {
    /// Returns a copy of the floating IP. Use [`Self::put_floating_ip`] to store a modified copy.
    pub(super) fn floating_ip(&self, name: &str) -> Result<(Name, FloatingIp), ApiError> {
        let mut ips = self.record.floating_ips.iter();
        let Some((stored_name, ip)) = ips.find(|(candidate, _)| candidate.as_str() == name) else {
            let message = format!(
                "floating IP `{name:.64}` not found in project `{}`",
                self.record.project
            );
            return Err(ApiError::new(ErrorKind::NotFound, message)
                .hint("list floating IPs with `hearth floating-ip list`"));
        };
        Ok((stored_name.clone(), ip.clone()))
    }

    fn put_floating_ip(&mut self, app: &App, name: Name, ip: FloatingIp) -> FloatingIpView {
        let view = self.floating_ip_view(app, &name, &ip);
        self.record.floating_ips.insert(name, ip);
        view
    }

    pub(super) fn forward_view(&self, forward: &Forward) -> PortForward {
        let mut view = PortForward::default();
        view.protocol = forward.protocol;
        view.port = forward.port;
        view.last_port = forward.last_port;
        view.vm = self.vm_name(forward.target);
        view.nic = forward.target.nic;
        view.target_port = forward.target_port;
        view
    }

    fn floating_ip_view(&self, app: &App, name: &Name, ip: &FloatingIp) -> FloatingIpView {
        let address = ip.allocation.address;
        let targets = ip
            .attached
            .iter()
            .chain(ip.forwards.iter().map(|forward| &forward.target));

        // The address may be served by the nodes of its target VMs. If it is a node's own address, then that
        // node serves it too.
        let mut nodes: Vec<&Name> = targets
            .filter_map(|target| self.vms.get(&target.vm))
            .map(|vm| &vm.node)
            .collect();
        if let Some(pool) = self.snapshot.pools.value.pools.get(&ip.allocation.pool)
            && let Some(owner) = &pool.node
        {
            nodes.push(owner);
        }

        // Ignore the statuses of other nodes. They come from previous holders that have not yet reported
        // releasing the address.
        let statuses: Vec<_> = self
            .statuses(address)
            .filter(|(node, _)| nodes.contains(node))
            .collect();
        let announcer = statuses.iter().find(|(_, status)| status.announced);

        let mut view = FloatingIpView::default();
        view.name = name.to_string();
        view.address = address.to_string();
        view.pool = ip.allocation.pool.to_string();
        view.dns_name = self
            .record
            .address_name(AddressKind::FloatingIp, name)
            .dns_name(&app.config().domain);
        view.description.clone_from(&ip.description);
        view.vm = ip.attached.map(|target| self.vm_name(target));
        view.nic = ip.attached.map(|target| target.nic);
        view.forwards = ip
            .forwards
            .iter()
            .map(|forward| self.forward_view(forward))
            .collect();
        view.node = announcer.map(|(node, _)| node.to_string());
        view.problem = statuses.iter().find_map(|(_, status)| status.problem.clone());
        view.labels = ip.labels.clone();
        view.created_at = rfc3339(ip.allocation.created_at_ms);
        view
    }

    fn attach(&self, name: &Name, ip: &mut FloatingIp, vm: &str, nic: u8) -> Result<(), ApiError> {
        let address = ip.allocation.address;
        if ip.allocation.is_node_address {
            return Err(precondition(format!(
                "{address} is a node's own address, which takes only port forwards"
            ))
            .hint("create one with `hearth port-forward create`"));
        }
        let target = self.target(vm, nic, address)?;
        if !ip.forwards.is_empty() {
            return Err(
                precondition(format!("floating IP `{name}` has port forwards")).hint(format!(
                    "delete them first; `hearth floating-ip show {name}` lists them"
                )),
            );
        }

        // A NIC has at most one floating IP of each IP version.
        let conflicting = self.record.floating_ips.iter().find(|(other_name, other)| {
            *other_name != name
                && other.attached == Some(target)
                && other.allocation.address.is_ipv4() == address.is_ipv4()
        });
        if let Some((other, _)) = conflicting {
            return Err(precondition(format!(
                "NIC {nic} of VM `{vm}` already has floating IP `{other}`"
            ))
            .hint(format!(
                "detach it with `hearth floating-ip detach {other}`, or use another NIC"
            )));
        }
        ip.attached = Some(target);
        Ok(())
    }
}

#[hearth_service::boxed]
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &FloatingIpCreate,
    key: &IdempotencyKey,
) -> Result<FloatingIpView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.create", project)?;
    let name = parse_name(&request.name)?;
    check_description(&request.description)?;
    let address_request = AddressRequest::new(request.pool.as_deref(), request.address.as_deref())?;
    if request.vm.is_some() {
        // Attaching the new address takes the same permission as attaching an existing one.
        app.authorize_in_project(ctx, "vmc.floatingip.update", project)?;
        check_agent_support(scope.store).await?;
    } else if request.nic != 0 {
        return Err(invalid("`nic` needs `vm`").hint("name the VM to attach the floating IP to"));
    }
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let change = AddressChange::new(&scope, key, "create_floating_ip", request)?.allocating();
    let edit = |addresses: &mut ProjectAddresses| {
        // Creating the same floating IP again succeeds without a change.
        if let Some(existing) = addresses.record.floating_ips.get(&name) {
            let view = addresses.floating_ip_view(app, &name, existing);
            let same_settings = view.vm == request.vm
                && view.nic.unwrap_or(0) == request.nic
                && view.description == request.description
                && view.labels == request.labels;
            if same_settings && address_request.is_satisfied_by(&existing.allocation) {
                return Ok(view);
            }
            let message = format!("floating IP `{name}` already exists with other settings");
            return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name"));
        }
        let mut ip = FloatingIp {
            allocation: addresses.allocate(AddressKind::FloatingIp, address_request)?,
            description: request.description.clone(),
            attached: None,
            forwards: Vec::new(),
            labels: request.labels.clone(),
        };
        if let Some(vm) = &request.vm {
            addresses.attach(&name, &mut ip, vm, request.nic)?;
        }
        Ok(addresses.put_floating_ip(app, name.clone(), ip))
    };
    change.commit(edit).await
}

#[hearth_service::boxed]
pub async fn list(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<FloatingIpView>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.list", project)?;
    let addresses = ProjectAddresses::read(&scope).await?;
    let ips = addresses.record.floating_ips.iter();
    Ok(ips
        .map(|(name, ip)| addresses.floating_ip_view(app, name, ip))
        .collect())
}

#[hearth_service::boxed]
pub async fn get(app: &App, ctx: &OpContext, project: &str, name: &str) -> Result<FloatingIpView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.list", project)?;
    let addresses = ProjectAddresses::read(&scope).await?;
    let (name, ip) = addresses.floating_ip(name)?;
    Ok(addresses.floating_ip_view(app, &name, &ip))
}

pub async fn update(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    request: &FloatingIpUpdate,
    key: &IdempotencyKey,
) -> Result<FloatingIpView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.update", project)?;
    if let Some(description) = &request.description {
        check_description(description)?;
    }
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let change = AddressChange::new(&scope, key, "update_floating_ip", &(name, request))?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, mut ip) = addresses.floating_ip(name)?;
        if let Some(description) = &request.description {
            ip.description.clone_from(description);
        }
        ip.labels = labels::patched(&ip.labels, &request.labels)?;
        Ok(addresses.put_floating_ip(app, name, ip))
    };
    change.commit(edit).await
}

/// Attaches a floating IP to a VM's NIC, detaching it from its current VM if necessary.
pub async fn attach(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    request: &FloatingIpAttach,
    key: &IdempotencyKey,
) -> Result<FloatingIpView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.update", project)?;
    check_agent_support(scope.store).await?;
    let change = AddressChange::new(&scope, key, "attach_floating_ip", &(name, request))?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, mut ip) = addresses.floating_ip(name)?;
        addresses.attach(&name, &mut ip, &request.vm, request.nic)?;
        Ok(addresses.put_floating_ip(app, name, ip))
    };
    change.commit(edit).await
}

pub async fn detach(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    key: &IdempotencyKey,
) -> Result<FloatingIpView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.update", project)?;
    let change = AddressChange::new(&scope, key, "detach_floating_ip", &name)?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, mut ip) = addresses.floating_ip(name)?;
        ip.attached = None;
        Ok(addresses.put_floating_ip(app, name, ip))
    };
    change.commit(edit).await
}

/// Releases a floating IP. It must have no attachment or port forward, because another project may be given
/// the address immediately.
pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.floatingip.delete", project)?;
    let change = AddressChange::new(&scope, key, "delete_floating_ip", &name)?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, ip) = addresses.floating_ip(name)?;
        if let Some(target) = ip.attached {
            let vm = addresses.vm_name(target);
            return Err(
                precondition(format!("floating IP `{name}` is attached to VM `{vm}`"))
                    .hint(format!("detach it first with `hearth floating-ip detach {name}`")),
            );
        }
        if !ip.forwards.is_empty() {
            return Err(
                precondition(format!("floating IP `{name}` has port forwards")).hint(format!(
                    "delete them first; `hearth floating-ip show {name}` lists them"
                )),
            );
        }
        addresses.record.floating_ips.remove(&name);
        Ok(())
    };
    change.commit(edit).await
}
