//! `hearth network ip-pool`: manages the pools from which external addresses are allocated.
//!
//! A pool with a `node` holds that node's own address, which projects share by port.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::edge::{IpPool, IpPoolCreate, IpPoolUpdate};

use crate::cli::network::edge::{IpPool as Command, IpPoolChanges};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::failure::fail;
use crate::output::time::date_and_age;
use crate::output::{Row, note};

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

fn format_ranges(pool: &IpPool) -> String {
    let ranges = pool.ranges.join(", ");
    match &pool.node {
        Some(node) => format!("{ranges} ({node}, ports {})", pool.ports.join(",")),
        None => ranges,
    }
}

fn format_usage(pool: &IpPool) -> String {
    if pool.node.is_some() {
        return "shared".to_owned();
    }
    format!("{} of {}", pool.allocated, pool.size)
}

impl Row for IpPool {
    const HEADER: &'static [&'static str] = &["name", "ranges", "allocated", "default"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            format_ranges(self),
            format_usage(self),
            yes_or_no(self.default),
        ]
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = || env.project();
    match command {
        Command::List { all: true } => {
            listing::print(env, &client, async |client| {
                client.list_ip_pools().await.map(|list| list.items)
            })
            .await
        }
        Command::List { all: false } => env
            .out
            .list(&client.list_project_ip_pools(&project()?).await?.items),
        Command::Show { name } => show(env, &client.get_ip_pool(&name).await?),
        Command::Create {
            name,
            range,
            mut allow_project,
            all_projects,
            default,
            interface,
            node,
            ports,
        } => {
            if allow_project.is_empty() && !all_projects {
                allow_project.push(project()?.into());
            }
            let mut pool = IpPoolCreate::default();
            pool.name = name;
            pool.ranges = range;
            pool.interface = interface;
            pool.node = node;
            pool.ports = ports;
            pool.projects = allow_project;
            pool.all_projects = all_projects;
            pool.default = default;
            show(env, &client.create_ip_pool(&pool).await?)
        }
        Command::Update { name, changes } => {
            let env = &env
                .comparing(async |env| show(env, &client.get_ip_pool(&name).await?))
                .await;
            show(env, &update(&client, &name, changes).await?)
        }
        Command::Release { name, address } => {
            client.release_ip_pool_address(&name, address).await?;
            note(format!("released {address}"));
            Ok(())
        }
        Command::Delete { name } => {
            client.delete_ip_pool(&name).await?;
            note(format!("deleted the IP pool `{name}`"));
            Ok(())
        }
    }
}

async fn update(client: &PlasmaClient, name: &Name, changes: IpPoolChanges) -> Result<IpPool> {
    let mut update = IpPoolUpdate::default();
    // The request replaces the whole list of projects, so the changes are applied to the current list here.
    if !changes.allow_project.is_empty() || !changes.remove_project.is_empty() {
        let mut projects = client.get_ip_pool(name).await?.projects;
        if let Some(unknown) = changes
            .remove_project
            .iter()
            .find(|project| !projects.contains(project))
        {
            return Err(fail(
                ErrorKind::NotFound,
                format!("IP pool `{name}` does not name project `{unknown}`"),
                format!("`hearth network ip-pool show {name}` lists its projects"),
            ));
        }
        projects.retain(|project| !changes.remove_project.contains(project));
        projects.extend(changes.allow_project);
        update.projects = Some(projects);
    }
    if !changes.range.is_empty() {
        update.ranges = Some(changes.range);
    }
    if !changes.ports.is_empty() {
        update.ports = Some(changes.ports);
    }
    update.all_projects = changes.all_projects;
    update.default = changes.default;
    update.interface = changes.interface;
    Ok(client.update_ip_pool(name, &update).await?)
}

fn show(env: &Env, pool: &IpPool) -> Result<()> {
    let projects = if pool.all_projects {
        "all".to_owned()
    } else {
        pool.projects.join(", ")
    };
    let mut fields = vec![
        ("name", pool.name.clone()),
        ("ranges", format_ranges(pool)),
        ("projects", projects),
        ("default", yes_or_no(pool.default)),
        ("interface", pool.interface.clone().unwrap_or_default()),
        ("allocated", format_usage(pool)),
        ("created", date_and_age(&pool.created_at)),
    ];
    fields.extend(pool.allocations.iter().map(|allocation| {
        let kind = allocation.kind.replace('_', "-");
        (
            allocation.address.as_str(),
            format!("{kind} {}/{}", allocation.project, allocation.name),
        )
    }));
    env.out.show(pool, &fields)
}
