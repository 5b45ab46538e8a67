//! Creates, lists and deletes the port forwards of floating IPs.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use iam_client::projects::ResourceKind;
use plasmavmc_client::edge::{PortForward, PortForwardCreate, TransportProtocol};
use plasmavmc_store::network::edge::Forward;
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::invalid;

use super::project::{AddressChange, ProjectAddresses, check_agent_support, precondition};

/// Validates the requested ports and returns `(last_port, target_port)` with their defaults applied.
fn validate_ports(request: &PortForwardCreate) -> Result<(u16, u16), ApiError> {
    let port = request.port;
    let last_port = request.last_port.unwrap_or(port);
    let target_port = request.target_port.unwrap_or(port);
    if port == 0 || target_port == 0 {
        return Err(invalid("port 0 cannot be forwarded").hint("use ports from 1 to 65535"));
    }
    if last_port < port {
        return Err(
            invalid(format!("the port range {port}-{last_port} ends before it starts"))
                .hint("give the lower port first"),
        );
    }
    if last_port > port && target_port != port {
        return Err(invalid("a port range cannot have another target port")
            .hint("omit the target port, or create one forward for each port"));
    }
    Ok((last_port, target_port))
}

pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    request: &PortForwardCreate,
    key: &IdempotencyKey,
) -> Result<PortForward, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.portforward.create", project)?;
    let (last_port, target_port) = validate_ports(request)?;
    check_agent_support(scope.store).await?;

    // Projects can share a node's address, so its ports must be allocated against those of all projects.
    let change = AddressChange::new(&scope, key, "create_port_forward", &(name, request))?.allocating();
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, mut ip) = addresses.floating_ip(name)?;
        if let Some(target) = ip.attached {
            let vm = addresses.vm_name(target);
            return Err(precondition(format!(
                "floating IP `{name}` is attached to VM `{vm}`, which gets all its ports"
            ))
            .hint(format!("detach it first with `hearth floating-ip detach {name}`")));
        }
        if ip.allocation.address.is_ipv6() {
            return Err(precondition(format!(
                "floating IP `{name}` is IPv6, and port forwards need IPv4"
            ))
            .hint("attach it to a VM instead"));
        }

        let new = Forward {
            protocol: request.protocol,
            port: request.port,
            last_port,
            target: addresses.target(&request.vm, request.nic, ip.allocation.address)?,
            target_port,
        };
        // Creating the same forward again succeeds without a change.
        if ip.forwards.contains(&new) {
            return Ok(addresses.forward_view(&new));
        }
        if ip.allocation.is_node_address {
            addresses.check_node_forward(&ip.allocation, &new)?;
        }
        if let Some(old) = ip.forwards.iter().find(|old| old.overlaps(&new)) {
            let port = old.port.max(new.port);
            let vm = addresses.vm_name(old.target);
            let message = format!(
                "{}:{port} of floating IP `{name}` is already forwarded to VM `{vm}`",
                old.protocol
            );
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("choose another port, or delete that forward"));
        }
        let floating_ips = addresses.record.floating_ips.values();
        let forward_count: usize = floating_ips.map(|ip| ip.forwards.len()).sum();
        addresses
            .limits
            .admit_one(ResourceKind::PortForwards, forward_count)?;

        ip.forwards.push(new);
        ip.forwards
            .sort_by_key(|forward| (forward.protocol, forward.port));
        addresses.record.floating_ips.insert(name, ip);
        Ok(addresses.forward_view(&new))
    };
    change.commit(edit).await
}

#[hearth_service::boxed]
pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
) -> Result<Vec<PortForward>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.portforward.list", project)?;
    let addresses = ProjectAddresses::read(&scope).await?;
    let (_, ip) = addresses.floating_ip(name)?;
    Ok(ip
        .forwards
        .iter()
        .map(|forward| addresses.forward_view(forward))
        .collect())
}

pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    protocol: TransportProtocol,
    port: u16,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.portforward.delete", project)?;
    let change = AddressChange::new(&scope, key, "delete_port_forward", &(name, protocol, port))?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, mut ip) = addresses.floating_ip(name)?;
        let mut forwards = ip.forwards.iter();
        let index = forwards
            .position(|forward| forward.protocol == protocol && forward.port == port)
            .ok_or_else(|| {
                let message = format!("port forward `{protocol}:{port}` not found on floating IP `{name}`");
                ApiError::new(ErrorKind::NotFound, message)
                    .hint(format!("`hearth floating-ip show {name}` lists its forwards"))
            })?;
        ip.forwards.remove(index);
        addresses.record.floating_ips.insert(name, ip);
        Ok(())
    };
    change.commit(edit).await
}
