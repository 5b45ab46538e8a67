//! `hearth network`: a project's private networks.

pub(super) mod bridge;
pub(super) mod edge;
pub(super) mod overlay;
pub(super) mod security_group;
mod trace;

use anyhow::Result;
use plasmavmc_client::networks::{NetworkConfig, NetworkDetails, NetworkUpdate};

use super::env::Env;
use super::listing;
use crate::cli::network::Network as Command;
use crate::output::format_labels;
use crate::output::time::date_and_age;
use crate::output::{Row, note};

impl Row for NetworkDetails {
    const HEADER: &'static [&'static str] = &["name", "subnet", "gateway"];

    fn cells(&self) -> Vec<String> {
        vec![self.name.to_string(), self.subnet.clone(), self.gateway.clone()]
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                client.list_network_details(project).await
            })
            .await
        }
        Command::Show { name } => show(env, &client.get_network_details(&project, &name).await?),
        Command::Create {
            name,
            subnet,
            ipv6_subnet,
            mtu,
            secondary_range,
            labels,
        } => {
            let mut network = NetworkConfig::default();
            network.name = name;
            network.subnet = subnet;
            network.ipv6_subnet = ipv6_subnet;
            network.mtu = mtu;
            network.labels = labels.parse()?;
            network.secondary_ranges = secondary_range;
            show(env, &client.create_network_from(&project, &network).await?)
        }
        Command::Update {
            name,
            subnet,
            ipv6_subnet,
            mtu,
            secondary_range,
            clear_secondary_ranges,
            labels,
        } => {
            let mut update = NetworkUpdate::default();
            update.subnet = subnet;
            update.ipv6_subnet = ipv6_subnet;
            update.mtu = mtu;
            update.labels = labels.patch()?;
            if clear_secondary_ranges || !secondary_range.is_empty() {
                update.secondary_ranges = Some(secondary_range);
            }
            let env = &env
                .comparing(async |env| show(env, &client.get_network_details(&project, &name).await?))
                .await;
            show(env, &client.update_network(&project, &name, &update).await?)
        }
        Command::Trace {
            from,
            to,
            traffic,
            ipv6,
        } => {
            let mut packet = plasmavmc_client::trace::TraceRequest::new(from, to, traffic);
            packet.ipv6 = ipv6;
            let trace = client.trace_packet(&project, &packet).await?;
            trace::show(env, &packet.traffic, &trace)
        }
        Command::Delete { name } => {
            client.delete_network(&project, &name).await?;
            note(format!("deleted the network `{name}`"));
            Ok(())
        }
    }
}

fn show(env: &Env, network: &NetworkDetails) -> Result<()> {
    let fields = [
        ("name", network.name.to_string()),
        ("subnet", network.subnet.clone()),
        ("gateway", network.gateway.clone()),
        ("ipv6 subnet", network.ipv6_subnet.clone().unwrap_or_default()),
        ("ipv6 gateway", network.ipv6_gateway.clone().unwrap_or_default()),
        ("mtu", network.mtu.map(|mtu| mtu.to_string()).unwrap_or_default()),
        ("secondary ranges", network.secondary_ranges.join(", ")),
        ("vms", network.vms.join(", ")),
        ("labels", format_labels(&network.labels)),
        ("created", date_and_age(&network.created_at)),
    ];
    env.out.show(network, &fields)
}
