//! `hearth vm nic`: manages a VM's network interfaces.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::nics::{Nic, NicCreate, NicUpdate};

use super::Env;
use super::vm::{parse_vm_name, wait_and_show};
use crate::cli::nic::{Nic as Command, format_rate};
use crate::output::Row;

fn network(nic: &Nic) -> String {
    nic.network.clone().unwrap_or_else(|| "(shared)".to_owned())
}

fn addresses(nic: &Nic) -> String {
    let ipv4 = nic.address.map(|address| address.to_string());
    let addresses: Vec<String> = ipv4
        .into_iter()
        .chain(nic.ipv6_address.map(|address| address.to_string()))
        .collect();
    if addresses.is_empty() {
        "-".to_owned()
    } else {
        addresses.join(",")
    }
}

pub(super) fn vlans(vlans: &[u16]) -> String {
    Vec::from_iter(vlans.iter().map(u16::to_string)).join(",")
}

impl Row for Nic {
    const HEADER: &'static [&'static str] = &["index", "network", "mac", "address", "security groups"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.index.to_string(),
            network(self),
            self.mac.clone(),
            addresses(self),
            if self.unfiltered {
                "(unfiltered)".to_owned()
            } else {
                self.security_groups.join(",")
            },
        ]
    }
}

/// Returns one `hearth vm show` field per NIC.
pub(super) fn rows(nics: &[Nic]) -> impl Iterator<Item = (&'static str, String)> {
    nics.iter().map(|nic| {
        (
            "nic",
            format!("{}: {} {} {}", nic.index, network(nic), nic.mac, addresses(nic)),
        )
    })
}

fn show(env: &Env, nic: &Nic) -> Result<()> {
    let allowed = nic.allowed_addresses.iter().map(|allowed| match &allowed.mac {
        Some(mac) => format!("{}@{mac}", allowed.address),
        None => allowed.address.clone(),
    });
    let limit = |rate: Option<u64>| rate.map(format_rate).unwrap_or_default();
    let fields = [
        ("index", nic.index.to_string()),
        ("network", network(nic)),
        ("mac", nic.mac.clone()),
        ("address", addresses(nic)),
        ("security groups", nic.security_groups.join(", ")),
        ("allowed addresses", allowed.collect::<Vec<_>>().join(", ")),
        ("mtu", nic.mtu.map(|mtu| mtu.to_string()).unwrap_or_default()),
        ("trunk vlans", vlans(&nic.trunk_vlans)),
        ("unfiltered", if nic.unfiltered { "yes" } else { "" }.to_owned()),
        ("ingress limit", limit(nic.ingress_bits_per_second)),
        ("egress limit", limit(nic.egress_bits_per_second)),
    ];
    env.out.show(nic, &fields)
}

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    let (vm, wait) = match command {
        Command::List { vm } => {
            return env
                .out
                .list(&client.list_nics(project, &parse_vm_name(&vm)?).await?.items);
        }
        Command::Show { vm, index } => {
            return show(env, &client.get_nic(project, &parse_vm_name(&vm)?, index).await?);
        }
        Command::Add {
            vm,
            network,
            index,
            ipv6_address,
            address,
            mac,
            options,
            wait,
        } => {
            let mut nic = NicCreate::default();
            nic.index = index;
            nic.network = network;
            nic.address = address;
            nic.mac = mac;
            nic.security_groups = options.security_group;
            nic.allowed_addresses = options.allow_address;
            nic.ipv6_address = ipv6_address;
            nic.trunk_vlans = options.trunk_vlan;
            nic.unfiltered = options.unfiltered.unwrap_or(false);
            nic.mtu = options.mtu.filter(|mtu| *mtu > 0);
            nic.ingress_bits_per_second = options.ingress_limit;
            nic.egress_bits_per_second = options.egress_limit;
            (client.add_nic(project, &parse_vm_name(&vm)?, &nic).await?, wait)
        }
        Command::Update {
            vm,
            index,
            options,
            clear_trunk_vlans,
            clear_allowed_addresses,
            wait,
        } => {
            let mut update = NicUpdate::default();
            update.security_groups = Some(options.security_group).filter(|groups| !groups.is_empty());
            if clear_allowed_addresses || !options.allow_address.is_empty() {
                update.allowed_addresses = Some(options.allow_address);
            }
            update.mtu = options.mtu;
            if clear_trunk_vlans || !options.trunk_vlan.is_empty() {
                update.trunk_vlans = Some(options.trunk_vlan);
            }
            update.unfiltered = options.unfiltered;
            update.ingress_bits_per_second = options.ingress_limit;
            update.egress_bits_per_second = options.egress_limit;
            (
                client
                    .update_nic(project, &parse_vm_name(&vm)?, index, &update)
                    .await?,
                wait,
            )
        }
        Command::Remove { vm, index, wait } => (
            client.remove_nic(project, &parse_vm_name(&vm)?, index).await?,
            wait,
        ),
    };
    wait_and_show(env, client, vm, &wait).await
}
