//! `hearth load-balancer`: manages TCP and UDP load balancers and their health checks.

use anyhow::Result;
use plasmavmc_client::edge::{
    BackendHealth, HealthCheckProtocol, LoadBalancer, LoadBalancerBackend, LoadBalancerCreate,
    LoadBalancerHealthCheck, LoadBalancerUpdate,
};

use crate::cli::network::edge::{BalancerSettings, LoadBalancer as Command};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::format_labels;
use crate::output::time::date_and_age;
use crate::output::{Row, note};

fn format_listeners(balancer: &LoadBalancer) -> String {
    let listeners = balancer.listeners.iter().map(|listener| {
        let protocol = listener.protocol;
        let port = listener.port;
        match listener.target_port {
            Some(target) if target != port => format!("{protocol}:{port}:{target}"),
            _ => format!("{protocol}:{port}"),
        }
    });
    listeners.collect::<Vec<_>>().join(", ")
}

impl Row for LoadBalancer {
    const HEADER: &'static [&'static str] = &["name", "address", "listeners", "healthy", "node"];

    fn cells(&self) -> Vec<String> {
        let healthy = self
            .backends
            .iter()
            .filter(|backend| backend.health == BackendHealth::Healthy);
        vec![
            self.name.clone(),
            self.address.clone(),
            format_listeners(self),
            format!("{} of {}", healthy.count(), self.backends.len()),
            self.node.clone().unwrap_or_default(),
        ]
    }
}

/// Returns the health check that results from applying the command-line options to `current`.
fn merge_health_check(
    settings: &BalancerSettings,
    current: &LoadBalancerHealthCheck,
) -> LoadBalancerHealthCheck {
    let mut check = settings.check.as_ref().unwrap_or(current).clone();
    // A disabled check does not inherit the current intervals and thresholds.
    let is_enabled = check.protocol != HealthCheckProtocol::None;
    let choose = |requested: Option<u32>, current: Option<u32>| {
        if is_enabled {
            requested.or(current)
        } else {
            requested
        }
    };
    check.interval_s = choose(settings.check_interval, current.interval_s);
    check.timeout_s = choose(settings.check_timeout, current.timeout_s);
    check.healthy_threshold = choose(settings.healthy_threshold, current.healthy_threshold);
    check.unhealthy_threshold = choose(settings.unhealthy_threshold, current.unhealthy_threshold);
    check
}

/// Turns the empty list of an omitted option into `None`, which leaves the setting unchanged in an update.
fn non_empty<T>(values: Vec<T>) -> Option<Vec<T>> {
    (!values.is_empty()).then_some(values)
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                Ok(client.list_load_balancers(project).await?.items)
            })
            .await
        }
        Command::Show { name } => show(env, &client.get_load_balancer(&project, &name).await?),
        Command::Create {
            name,
            source,
            settings,
            labels,
        } => {
            let mut balancer = LoadBalancerCreate::default();
            balancer.name = name;
            balancer.labels = labels.parse()?;
            balancer.pool = source.pool;
            balancer.address = source.address;
            balancer.health_check = merge_health_check(&settings, &LoadBalancerHealthCheck::default());
            balancer.selector = settings.selector.into_iter().collect();
            balancer.listeners = settings.listen;
            balancer.allowed_sources = settings.allow_from;
            show(env, &client.create_load_balancer(&project, &balancer).await?)
        }
        Command::Update {
            name,
            settings,
            labels,
        } => {
            // A client remembers the fields of a response that this release does not know, and writes them
            // back in an update. `--check` replaces the whole health check, so the unknown fields of the old
            // check must not come back. In that case a separate client reads the old check.
            let reader = if settings.check.is_some() {
                env.plasmavmc().await?
            } else {
                client.clone()
            };
            let before = reader.get_load_balancer(&project, &name).await?;
            let env = &env.comparing(async |env| show(env, &before)).await;
            let mut update = LoadBalancerUpdate::default();
            update.health_check = Some(merge_health_check(&settings, &before.health_check));
            update.selector = non_empty(settings.selector).map(|labels| labels.into_iter().collect());
            update.labels = labels.patch()?;
            update.listeners = non_empty(settings.listen);
            update.allowed_sources = non_empty(settings.allow_from);
            show(env, &client.update_load_balancer(&project, &name, &update).await?)
        }
        Command::Delete { name } => {
            client.delete_load_balancer(&project, &name).await?;
            note(format!("deleted the load balancer `{name}`"));
            Ok(())
        }
    }
}

fn describe_check(check: &LoadBalancerHealthCheck) -> String {
    let Some(port) = check.port else {
        return "none".to_owned();
    };
    let kind = match &check.path {
        Some(path) => format!("http:{port}{path}"),
        None => format!("tcp:{port}"),
    };
    let interval = check.interval_s.unwrap_or_default();
    let timeout = check.timeout_s.unwrap_or_default();
    let rise = check.healthy_threshold.unwrap_or_default();
    let fall = check.unhealthy_threshold.unwrap_or_default();
    format!("{kind} every {interval} s, timeout {timeout} s, healthy after {rise}, unhealthy after {fall}")
}

fn describe_backend(backend: &LoadBalancerBackend) -> String {
    let health = match backend.health {
        BackendHealth::Healthy => "healthy",
        BackendHealth::Unhealthy => "unhealthy",
        BackendHealth::Stopped => "stopped",
        _ => "unknown",
    };
    let reason = backend.reason.as_ref().map(|reason| format!(" ({reason})"));
    format!("{}: {health}{}", backend.vm, reason.unwrap_or_default())
}

fn show(env: &Env, balancer: &LoadBalancer) -> Result<()> {
    let selector: Vec<String> = balancer
        .selector
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let mut fields = vec![
        ("name", balancer.name.clone()),
        ("address", balancer.address.clone()),
        ("dns name", balancer.dns_name.clone()),
        ("pool", balancer.pool.clone()),
        ("listeners", format_listeners(balancer)),
        ("allowed from", balancer.allowed_sources.join(", ")),
        ("selector", selector.join(", ")),
        ("health check", describe_check(&balancer.health_check)),
        ("node", balancer.node.clone().unwrap_or_default()),
        ("labels", format_labels(&balancer.labels)),
        ("created", date_and_age(&balancer.created_at)),
    ];
    if let Some(problem) = balancer.problem.clone() {
        fields.push(("problem", problem));
    }

    fields.extend(
        balancer
            .backends
            .iter()
            .map(|backend| ("backend", describe_backend(backend))),
    );
    env.out.show(balancer, &fields)
}
