//! Formats NICs for `hearth vm nic` and `hearth vm show`.

use anyhow::Result;
use plasmavmc_client::nics::Nic;

use crate::cli::vm::hardware::format_setting;
use crate::cli::vm::nic::format_rate;
use crate::commands::env::Env;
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

pub(crate) fn vlans(vlans: &[u16]) -> String {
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
pub(crate) fn rows(nics: &[Nic]) -> impl Iterator<Item = (&'static str, String)> {
    nics.iter().map(|nic| {
        (
            "nic",
            format!("{}: {} {} {}", nic.index, network(nic), nic.mac, addresses(nic)),
        )
    })
}

pub(super) fn show(env: &Env, nic: &Nic) -> Result<()> {
    env.out.show(nic, &fields(nic))
}

pub(super) fn fields(nic: &Nic) -> Vec<(&'static str, String)> {
    let allowed = nic.allowed_addresses.iter().map(|allowed| match &allowed.mac {
        Some(mac) => format!("{}@{mac}", allowed.address),
        None => allowed.address.clone(),
    });
    let limit = |rate: Option<u64>| rate.map(format_rate).unwrap_or_default();
    vec![
        ("index", nic.index.to_string()),
        ("network", network(nic)),
        ("mac", nic.mac.clone()),
        ("address", addresses(nic)),
        ("security groups", nic.security_groups.join(", ")),
        ("allowed addresses", allowed.collect::<Vec<_>>().join(", ")),
        ("model", format_setting(&nic.model)),
        ("pci address", format_setting(&nic.pci_address)),
        ("boot index", format_setting(&nic.boot_index)),
        ("mtu", nic.mtu.map(|mtu| mtu.to_string()).unwrap_or_default()),
        ("trunk vlans", vlans(&nic.trunk_vlans)),
        ("unfiltered", if nic.unfiltered { "yes" } else { "" }.to_owned()),
        ("ingress limit", limit(nic.ingress_bits_per_second)),
        ("egress limit", limit(nic.egress_bits_per_second)),
    ]
}
