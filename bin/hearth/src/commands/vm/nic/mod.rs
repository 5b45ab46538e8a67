//! `hearth vm nic`: manages a VM's network interfaces.

pub(crate) mod view;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::nics::{NicCreate, NicUpdate};

use self::view::show;
use super::name::parse_vm_name;
use super::show::comparing;
use super::wait::{wait_and_show, wait_for_operation};
use crate::cli::vm::nic::Nic as Command;
use crate::commands::env::Env;

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    match command {
        Command::List { vm } => {
            let nics = client.list_nics(project, &parse_vm_name(&vm)?).await?;
            env.out.list(&nics.items)
        }
        Command::Show { vm, index } => {
            let nic = client.get_nic(project, &parse_vm_name(&vm)?, index).await?;
            show(env, &nic)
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
            // `--mtu 0` asks for the network's MTU, which is the default for a new NIC.
            nic.mtu = options.mtu.filter(|mtu| *mtu > 0);
            nic.ingress_bits_per_second = options.ingress_limit;
            nic.egress_bits_per_second = options.egress_limit;
            nic.model = options.model;
            nic.pci_address = options.pci_address.filter(|address| !address.is_empty());
            nic.boot_index = options.boot_index.filter(|index| *index > 0);
            let env = &comparing(env, client, project, &parse_vm_name(&vm)?).await;
            let updated = client.add_nic(project, &parse_vm_name(&vm)?, &nic).await?;
            wait_and_show(env, client, updated, &wait).await
        }
        Command::Update {
            vm,
            index,
            addressing,
            options,
            clear_trunk_vlans,
            clear_allowed_addresses,
            wait,
        } => {
            let mut update = NicUpdate::default();
            update.network = addressing.network;
            update.address = addressing.address;
            update.ipv6_address = addressing.ipv6_address;
            update.mac = addressing.mac;
            if !options.security_group.is_empty() {
                update.security_groups = Some(options.security_group);
            }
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
            update.model = options.model;
            update.pci_address = options.pci_address;
            update.boot_index = options.boot_index;
            let vm = parse_vm_name(&vm)?;
            let env = &env
                .comparing(async |env| show(env, &client.get_nic(project, &vm, index).await?))
                .await;
            let mut updated = client.update_nic(project, &vm, index, &update).await?;
            if wait.wait {
                updated = wait_for_operation(client, updated, &wait).await?;
            }
            // JSON and YAML have the whole VM.
            let nic = updated.nics.iter().find(|nic| nic.index == index);
            env.out.show(&updated, &nic.map(view::fields).unwrap_or_default())
        }
        Command::Remove { vm, index, wait } => {
            let env = &comparing(env, client, project, &parse_vm_name(&vm)?).await;
            let updated = client.remove_nic(project, &parse_vm_name(&vm)?, index).await?;
            wait_and_show(env, client, updated, &wait).await
        }
    }
}
