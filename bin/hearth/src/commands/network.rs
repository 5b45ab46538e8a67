//! Networks of a project's own.

use anyhow::Result;
use plasmavmc_client::types::{Network, NetworkCreate};

use super::Env;
use crate::cli::Network as Command;
use crate::output::{Row, note};

impl Row for Network {
    const HEADER: &'static [&'static str] = &["name", "subnet", "gateway"];

    fn cells(&self) -> Vec<String> {
        vec![self.name.to_string(), self.subnet.clone(), self.gateway.clone()]
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.context.project(env.global.project.as_ref())?;
    match command {
        Command::List => env.out.list(&client.list_networks(&project).await?.items),
        Command::Show { name } => show(env, &client.get_network(&project, &name).await?),
        Command::Create { name, subnet } => {
            let network = NetworkCreate { name, subnet };
            show(env, &client.create_network(&project, &network).await?)
        }
        Command::Trace {
            from,
            to,
            traffic,
            ipv6,
        } => {
            let mut packet = plasmavmc_client::trace::TraceRequest::new(from, to, traffic);
            packet.ipv6 = ipv6;
            super::network_trace::show(
                env,
                &packet.traffic,
                &client.trace_packet(&project, &packet).await?,
            )
        }
        Command::Delete { name } => {
            client.delete_network(&project, &name).await?;
            note(format!("deleted the network `{name}`"));
            Ok(())
        }
    }
}

fn show(env: &Env, network: &Network) -> Result<()> {
    let people = [
        ("name", network.name.to_string()),
        ("subnet", network.subnet.clone()),
        ("gateway", network.gateway.clone()),
        ("vms", network.vms.join(", ")),
        ("created", network.created_at.clone()),
    ];
    env.out.one(network, &people)
}
