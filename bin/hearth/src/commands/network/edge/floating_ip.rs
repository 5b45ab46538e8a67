//! `hearth floating-ip` and `hearth floating-ip port-forward`.

use anyhow::Result;
use plasmavmc_client::edge::{
    FloatingIp, FloatingIpAttach, FloatingIpCreate, FloatingIpUpdate, PortForward, PortForwardCreate,
};
use serde::Serialize;

use crate::cli::network::edge::{FloatingIp as Command, PortForward as ForwardCommand};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::format_labels;
use crate::output::time::date_and_age;
use crate::output::{Row, note};

/// A port forward with the floating IP that it belongs to.
#[derive(Serialize)]
struct ForwardRow<'a> {
    floating_ip: &'a str,
    address: &'a str,
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    forward: &'a PortForward,
}

fn format_ports(forward: &PortForward) -> String {
    let protocol = forward.protocol;
    let first = forward.port;
    let last = forward.last_port;
    if first == last {
        format!("{protocol}:{first}")
    } else {
        format!("{protocol}:{first}-{last}")
    }
}

/// Formats a NIC as `VM/INDEX`. The VM's name alone stands for its first NIC.
fn format_nic(vm: &str, index: u8) -> String {
    if index == 0 {
        vm.to_owned()
    } else {
        format!("{vm}/{index}")
    }
}

/// Formats the NIC that a forward leads to. The target port is shown only for a single port, not for a range.
fn format_target(forward: &PortForward) -> String {
    let nic = format_nic(&forward.vm, forward.nic);
    if forward.port == forward.last_port {
        format!("{nic}:{}", forward.target_port)
    } else {
        nic
    }
}

/// Formats the NIC that the address is attached to. The text is empty for a detached address.
fn format_attachment(ip: &FloatingIp) -> String {
    match &ip.vm {
        Some(vm) => format_nic(vm, ip.nic.unwrap_or(0)),
        None => String::new(),
    }
}

impl Row for FloatingIp {
    const HEADER: &'static [&'static str] = &["name", "address", "pool", "vm", "forwards", "node"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.address.clone(),
            self.pool.clone(),
            format_attachment(self),
            self.forwards.len().to_string(),
            self.node.clone().unwrap_or_default(),
        ]
    }
}

impl Row for ForwardRow<'_> {
    const HEADER: &'static [&'static str] = &["floating ip", "address", "ports", "target"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.floating_ip.to_owned(),
            self.address.to_owned(),
            format_ports(self.forward),
            format_target(self.forward),
        ]
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                Ok(client.list_floating_ips(project).await?.items)
            })
            .await
        }
        Command::Show { name } => show(env, &client.get_floating_ip(&project, &name).await?),
        Command::Create {
            name,
            source,
            vm,
            nic,
            description,
            labels,
        } => {
            let mut ip = FloatingIpCreate::default();
            ip.name = name;
            ip.pool = source.pool;
            ip.address = source.address;
            ip.vm = vm;
            ip.labels = labels.parse()?;
            ip.nic = nic.unwrap_or(0);
            ip.description = description.unwrap_or_default();
            show(env, &client.create_floating_ip(&project, &ip).await?)
        }
        Command::Update {
            name,
            description,
            labels,
        } => {
            let mut update = FloatingIpUpdate::default();
            update.description = description;
            update.labels = labels.patch()?;
            let env = &env
                .comparing(async |env| show(env, &client.get_floating_ip(&project, &name).await?))
                .await;
            show(env, &client.update_floating_ip(&project, &name, &update).await?)
        }
        Command::Attach { name, vm, nic } => {
            let mut attach = FloatingIpAttach::default();
            attach.vm = vm;
            attach.nic = nic;
            show(env, &client.attach_floating_ip(&project, &name, &attach).await?)
        }
        Command::Detach { name } => show(env, &client.detach_floating_ip(&project, &name).await?),
        Command::Delete { name } => {
            client.delete_floating_ip(&project, &name).await?;
            note(format!("released the floating IP `{name}`"));
            Ok(())
        }
    }
}

pub(crate) async fn run_forward(env: &Env, command: ForwardCommand) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        ForwardCommand::List { floating_ip } => {
            let ips = match floating_ip {
                Some(name) => vec![client.get_floating_ip(&project, &name).await?],
                None => client.list_floating_ips(&project).await?.items,
            };
            let rows = ips.iter().flat_map(|ip| {
                ip.forwards.iter().map(move |forward| ForwardRow {
                    floating_ip: &ip.name,
                    address: &ip.address,
                    forward,
                })
            });
            env.out.list(&rows.collect::<Vec<_>>())
        }
        ForwardCommand::Create {
            floating_ip,
            ports: range,
            target: (vm, target_port),
            nic,
        } => {
            let mut forward = PortForwardCreate::default();
            forward.protocol = range.protocol;
            forward.port = range.first;
            forward.last_port = range.last;
            forward.vm = vm;
            forward.nic = nic;
            forward.target_port = target_port;
            let created = client
                .create_port_forward(&project, &floating_ip, &forward)
                .await?;
            let fields = [
                ("floating ip", floating_ip.to_string()),
                ("ports", format_ports(&created)),
                ("target", format_target(&created)),
            ];
            env.out.show(&created, &fields)
        }
        ForwardCommand::Delete {
            floating_ip,
            ports: range,
        } => {
            client
                .delete_port_forward(&project, &floating_ip, range.protocol, range.first)
                .await?;
            note(format!(
                "deleted the port forward {}:{} of `{floating_ip}`",
                range.protocol, range.first
            ));
            Ok(())
        }
    }
}

fn show(env: &Env, ip: &FloatingIp) -> Result<()> {
    let mut fields = vec![
        ("name", ip.name.clone()),
        ("address", ip.address.clone()),
        ("dns name", ip.dns_name.clone()),
        ("pool", ip.pool.clone()),
        ("description", ip.description.clone()),
        ("vm", format_attachment(ip)),
        ("node", ip.node.clone().unwrap_or_default()),
        ("labels", format_labels(&ip.labels)),
        ("created", date_and_age(&ip.created_at)),
    ];
    if let Some(problem) = ip.problem.clone() {
        fields.push(("problem", problem));
    }
    for forward in &ip.forwards {
        let text = format!("{} to {}", format_ports(forward), format_target(forward));
        fields.push(("forward", text));
    }
    env.out.show(ip, &fields)
}
