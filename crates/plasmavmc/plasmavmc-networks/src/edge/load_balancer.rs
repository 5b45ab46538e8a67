//! Creates, lists, updates and deletes load balancers.
//!
//! Each change is an `edit` closure on a working copy of the project's addresses. `AddressChange::commit`
//! stores the result, and runs the closure again after a conflict.

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::edge::{
    AddressKind, BackendHealth, LoadBalancer as LoadBalancerView, LoadBalancerBackend, LoadBalancerCreate,
    LoadBalancerUpdate,
};
use plasmavmc_hub::edge::VmSummary;
use plasmavmc_store::network::edge::{AddressStatus, BalancerSettings, LoadBalancer};
use plasmavmc_store::time::rfc3339;
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use super::allocate::AddressRequest;
use super::load_balancer_settings as validate;
use super::project::{AddressChange, ProjectAddresses, check_agent_support, parse_name, precondition};

/// `status` is the report of the node that runs the load balancer, with the results of its health checks.
fn backend_view(id: VmId, vm: &VmSummary, status: Option<&AddressStatus>) -> LoadBalancerBackend {
    let mut view = LoadBalancerBackend::default();
    view.vm = vm.name.to_string();
    if !vm.running {
        view.health = BackendHealth::Stopped;
    } else if !vm.nics.contains_key(&0) {
        view.health = BackendHealth::Unhealthy;
        view.reason = Some("its NIC 0 is not routed".to_owned());
    } else if let Some(check_error) = status.and_then(|status| status.backends.get(&id)) {
        view.health = match check_error {
            None => BackendHealth::Healthy,
            Some(_) => BackendHealth::Unhealthy,
        };
        view.reason.clone_from(check_error);
    } else {
        view.health = BackendHealth::Unknown;
    }
    view
}

impl ProjectAddresses {
    fn load_balancer(&self, name: &str) -> Result<(Name, LoadBalancer), ApiError> {
        let mut balancers = self.record.load_balancers.iter();
        let Some((stored_name, balancer)) = balancers.find(|(candidate, _)| candidate.as_str() == name)
        else {
            let message = format!(
                "load balancer `{name:.64}` not found in project `{}`",
                self.record.project
            );
            return Err(ApiError::new(ErrorKind::NotFound, message)
                .hint("list load balancers with `hearth load-balancer list`"));
        };
        Ok((stored_name.clone(), balancer.clone()))
    }

    fn put_load_balancer(&mut self, app: &App, name: Name, balancer: LoadBalancer) -> LoadBalancerView {
        let view = self.load_balancer_view(app, &name, &balancer);
        self.record.load_balancers.insert(name, balancer);
        view
    }

    fn load_balancer_view(&self, app: &App, name: &Name, balancer: &LoadBalancer) -> LoadBalancerView {
        let allocation = &balancer.allocation;
        let settings = &balancer.settings;
        // Only the report of the node that is assigned to run the load balancer counts.
        let status = self
            .statuses(allocation.address)
            .find(|(node, _)| balancer.node.as_ref() == Some(*node))
            .map(|(_, status)| status);
        let backends = self
            .vms
            .iter()
            .filter(|(_, vm)| vm.labels.matches(&settings.selector));

        let mut view = LoadBalancerView::default();
        view.name = name.to_string();
        view.address = allocation.address.to_string();
        view.pool = allocation.pool.to_string();
        view.dns_name = self
            .record
            .address_name(AddressKind::LoadBalancer, name)
            .dns_name(&app.config().domain);
        view.selector = settings.selector.clone().into();
        view.listeners.clone_from(&settings.listeners);
        view.health_check = settings.check.clone();
        view.allowed_sources.clone_from(&settings.allowed_sources);
        view.backends = backends.map(|(id, vm)| backend_view(*id, vm, status)).collect();
        view.backends.sort_by(|left, right| left.vm.cmp(&right.vm));
        if status.is_some_and(|status| status.announced) {
            view.node = balancer.node.as_ref().map(Name::to_string);
        }
        view.problem = match status {
            Some(status) => status.problem.clone(),
            None => Some("waiting for a node with routed networking to serve it".to_owned()),
        };
        view.labels = balancer.labels.clone();
        view.created_at = rfc3339(allocation.created_at_ms);
        view
    }
}

#[hearth_service::boxed]
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &LoadBalancerCreate,
    key: &IdempotencyKey,
) -> Result<LoadBalancerView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.loadbalancer.create", project)?;
    let name = parse_name(&request.name)?;
    let address_request = AddressRequest::new(request.pool.as_deref(), request.address.as_deref())?;
    let listeners = validate::listeners(&request.listeners)?;
    let settings = BalancerSettings {
        selector: validate::selector(&request.selector)?,
        check: validate::health_check(&request.health_check, &listeners)?,
        allowed_sources: validate::allowed_sources(&request.allowed_sources)?,
        listeners,
    };
    check_agent_support(scope.store).await?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let change = AddressChange::new(&scope, key, "create_load_balancer", request)?.allocating();
    let edit = |addresses: &mut ProjectAddresses| {
        // Creating the same load balancer again succeeds without a change.
        if let Some(existing) = addresses.record.load_balancers.get(&name) {
            let is_same = existing.settings == settings && existing.labels == request.labels;
            if is_same && address_request.is_satisfied_by(&existing.allocation) {
                return Ok(addresses.load_balancer_view(app, &name, existing));
            }
            let message = format!("load balancer `{name}` already exists with other settings");
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("choose another name, or change it with `hearth load-balancer update`"));
        }
        let allocation = addresses.allocate(AddressKind::LoadBalancer, address_request)?;
        if allocation.address.is_ipv6() {
            return Err(precondition(format!(
                "IP pool `{}` is IPv6, and load balancers need IPv4",
                allocation.pool
            ))
            .hint("name an IPv4 pool with `--pool`"));
        }
        let balancer = LoadBalancer {
            allocation,
            settings: settings.clone(),
            // The reconciler assigns the node and the relay ports later.
            node: None,
            relays: Vec::new(),
            labels: request.labels.clone(),
        };
        Ok(addresses.put_load_balancer(app, name.clone(), balancer))
    };
    change.commit(edit).await
}

#[hearth_service::boxed]
pub async fn list(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<LoadBalancerView>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.loadbalancer.list", project)?;
    let addresses = ProjectAddresses::read(&scope).await?;
    let balancers = addresses.record.load_balancers.iter();
    Ok(balancers
        .map(|(name, balancer)| addresses.load_balancer_view(app, name, balancer))
        .collect())
}

#[hearth_service::boxed]
pub async fn get(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
) -> Result<LoadBalancerView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.loadbalancer.list", project)?;
    let addresses = ProjectAddresses::read(&scope).await?;
    let (name, balancer) = addresses.load_balancer(name)?;
    Ok(addresses.load_balancer_view(app, &name, &balancer))
}

pub async fn update(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    request: &LoadBalancerUpdate,
    key: &IdempotencyKey,
) -> Result<LoadBalancerView, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.loadbalancer.update", project)?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let change = AddressChange::new(&scope, key, "update_load_balancer", &(name, request))?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, mut balancer) = addresses.load_balancer(name)?;
        balancer.labels = labels::patched(&balancer.labels, &request.labels)?;
        let current = &mut balancer.settings;
        if let Some(selector) = &request.selector {
            current.selector = validate::selector(selector)?;
        }
        if let Some(listeners) = &request.listeners {
            current.listeners = validate::listeners(listeners)?;
        }
        if let Some(check) = &request.health_check {
            current.check = validate::health_check(check, &current.listeners)?;
        }
        if let Some(sources) = &request.allowed_sources {
            current.allowed_sources = validate::allowed_sources(sources)?;
        }
        Ok(addresses.put_load_balancer(app, name, balancer))
    };
    change.commit(edit).await
}

pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.loadbalancer.delete", project)?;
    let change = AddressChange::new(&scope, key, "delete_load_balancer", &name)?;
    let edit = |addresses: &mut ProjectAddresses| {
        let (name, _) = addresses.load_balancer(name)?;
        addresses.record.load_balancers.remove(&name);
        Ok(())
    };
    change.commit(edit).await
}
