//! The agent's changes to the host's own interfaces. Each change is recorded before it is made, so that the
//! `restore` module can undo it.
//!
//! The agent never writes the global switch `net.ipv4.ip_forward`. While the switch is 0, the agent enables
//! forwarding interface by interface, and an nftables chain limits forwarding to guests' traffic. Once the
//! administrator or a program such as Docker sets the switch to 1, that chain is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use hearth_disk::durable;
use hearth_service::format::Format;
use plasmavmc_hypervisor::host_boot_id;
use serde::{Deserialize, Serialize};

use super::error::NetError;
use super::layout::{BALANCED_MARK, Subnet, is_hairpin, is_managed};
use super::sysctl::{read_sysctl, write_sysctl};
use super::table;

const FILE_NAME: &str = "host-changes.json";
const FORMAT: Format = Format::new("the record of host network changes", 1);

/// The route to the guests on other hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GuestRoute {
    pub(super) network: Ipv4Addr,
    pub(super) prefix: u8,
    pub(super) interface: String,
}

/// What the agent has changed since the host booted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Changes {
    boot_id: String,
    pub(super) node: String,
    /// The interfaces on which the agent enabled forwarding.
    pub(super) forwarding: BTreeSet<String>,
    /// The original values of other settings, by their path below `/proc/sys`.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) route: Option<GuestRoute>,
    /// The agent has turned IPv6 forwarding on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) ipv6_forwarding: bool,
}

impl Changes {
    pub(super) fn path(data_dir: &Path) -> PathBuf {
        data_dir.join(FILE_NAME)
    }

    /// Reads the record in `data_dir`. Returns `None` if there is none, or if the host has rebooted since,
    /// which undid the changes.
    pub(super) fn read(data_dir: &Path) -> Result<Option<Self>, NetError> {
        let path = Self::path(data_dir);
        let read_record = || -> io::Result<Self> {
            let fields: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
            let version = fields["version"].as_u64().unwrap_or(1);
            FORMAT.check(path.display(), version).map_err(io::Error::other)?;
            Ok(Self::deserialize(fields)?)
        };
        match read_record() {
            Ok(changes) if changes.boot_id == host_boot_id() => Ok(Some(changes)),
            Ok(_from_earlier_boot) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(NetError::Io {
                action: "read `host-changes.json` in the agent's data directory",
                source,
            }),
        }
    }
}

/// Changes the host's network settings, and keeps the record of those changes.
#[derive(Debug)]
pub(super) struct Host {
    path: PathBuf,
    changes: Changes,
    /// The nftables script that was applied last.
    applied_rules: Option<String>,
}

/// Whether the host forwards packets for its own purposes.
pub(super) fn is_router() -> bool {
    read_sysctl("net/ipv4/ip_forward").is_some_and(|value| value != "0")
}

pub(super) fn forwarding_setting(interface: &str) -> String {
    format!("net/ipv4/conf/{interface}/forwarding")
}

/// The interfaces of this network namespace, without loopback.
pub(super) fn interfaces() -> BTreeSet<String> {
    let entries = fs::read_dir("/proc/sys/net/ipv4/conf").into_iter().flatten();
    entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| !matches!(name.as_str(), "all" | "default" | "lo"))
        .collect()
}

/// Builds the nftables script that replaces the node's table. The table drops packets that arrive on
/// `interfaces` to be forwarded, unless they are for a guest. `guests` is the address range of the guests on
/// all hosts. If `interfaces` is empty, the script only removes the table.
pub(super) fn rules(node: &str, interfaces: &BTreeSet<String>, guests: Option<Subnet>) -> String {
    let table = format!("ip {}", table::name_of(node));
    // Adding the table first keeps the deletion from failing if the table does not exist.
    let removal = format!("add table {table}\ndelete table {table}\n");
    if interfaces.is_empty() {
        return removal;
    }
    let accept_guest_range = guests.map_or_else(String::new, |(network, prefix)| {
        format!("ip daddr {network}/{prefix} accept\n")
    });
    // A packet that leaves through the interface on which it arrived is not dropped. It reaches no new
    // network, and br_netfilter presents bridged frames that way.
    let drops: Vec<String> = interfaces
        .iter()
        .map(|name| format!("iifname \"{name}\" oifname != \"{name}\" counter drop\n"))
        .collect();
    let drops = drops.concat();
    // `hv*` are guests' taps and `hx*` are tunnels. The mark identifies a load balancer's packets.
    format!(
        "{removal}\
         table {table} {{\n\
             chain guests_only {{\n\
                 type filter hook forward priority 0; policy accept;\n\
                 oifname \"hv*\" accept\n\
                 oifname \"hx*\" accept\n\
                 meta mark {BALANCED_MARK} accept\n\
                 {accept_guest_range}\
                 {drops}\
             }}\n\
         }}\n"
    )
}

impl Host {
    /// Loads the record of an earlier agent, or starts a new one. Does not change the host.
    pub(super) fn open(node: &str, data_dir: &Path) -> Result<Self, NetError> {
        Ok(Self {
            path: Changes::path(data_dir),
            changes: Changes::read(data_dir)?.unwrap_or_else(|| Changes {
                boot_id: host_boot_id(),
                node: node.to_owned(),
                ..Changes::default()
            }),
            applied_rules: None,
        })
    }

    /// Returns the address range of all guests, if this host has peers.
    pub(super) fn guests(&self) -> Option<Subnet> {
        let route = self.changes.route.as_ref()?;
        Some((route.network, route.prefix))
    }

    /// Applies `change` to the record, and writes the record to disk if it has changed or its file is
    /// missing.
    fn record(&mut self, change: impl FnOnce(&mut Changes)) {
        let before = self.changes.clone();
        change(&mut self.changes);
        if self.changes == before && self.path.exists() {
            return;
        }
        let bytes = serde_json::to_vec(&self.changes).map_err(io::Error::other);
        // A failed write is only logged, because a full disk must not keep guests off the network.
        if let Err(error) = bytes.and_then(|bytes| durable::write(&self.path, &bytes, 0o600)) {
            tracing::warn!(%error, "cannot record a change of the host's network; only a reboot will undo it");
        }
    }

    /// Changes a setting of one of the host's interfaces. The first change records the original value.
    pub(super) fn set(&mut self, setting: &str, value: &str) -> Result<(), NetError> {
        if let Some(original) = read_sysctl(setting).filter(|original| original != value) {
            self.record(|changes| {
                changes.settings.entry(setting.to_owned()).or_insert(original);
            });
        }
        write_sysctl(setting, value)
    }

    pub(super) fn node(&self) -> &str {
        &self.changes.node
    }

    pub(super) const fn enabled_ipv6_forwarding(&self) -> bool {
        self.changes.ipv6_forwarding
    }

    pub(super) fn record_ipv6_forwarding(&mut self, enabled: bool) {
        self.record(|changes| changes.ipv6_forwarding = enabled);
    }

    pub(super) fn record_route(&mut self, route: GuestRoute) {
        self.record(|changes| changes.route = Some(route));
    }

    /// Enables forwarding on every host interface, including new ones, so that replies can reach guests. The
    /// rules that restrict forwarding to guest traffic are applied first.
    pub(super) async fn forward_for_guests(&mut self) -> Result<(), NetError> {
        // A router forwards on every interface already, and must not be restricted.
        let candidates = if is_router() {
            BTreeSet::new()
        } else {
            interfaces()
        };
        // The agent's own devices are left out, and so are names that nft has no way to quote.
        let needs_enabling = |name: &&String| {
            !is_managed(name)
                && !is_hairpin(name)
                && !name.contains(['"', '\\', '*'])
                && read_sysctl(&forwarding_setting(name)).is_some_and(|value| value == "0")
        };
        let to_enable: Vec<String> = candidates.iter().filter(needs_enabling).cloned().collect();
        self.record(|changes| {
            changes.forwarding.retain(|name| candidates.contains(name));
            changes.forwarding.extend(to_enable.iter().cloned());
        });

        let script = rules(&self.changes.node, &self.changes.forwarding, self.guests());
        if self.applied_rules.as_ref() != Some(&script) {
            table::apply(&script).await?;
            self.applied_rules = Some(script);
        }
        if to_enable.is_empty() {
            return Ok(());
        }

        // Forwarding may be off because someone has set `ip_forward` to 0. That also turns it off on the
        // agent's taps and tunnels, so those are enabled again as well.
        let agent_devices = candidates.iter().filter(|name| is_managed(name));
        for name in to_enable.iter().chain(agent_devices) {
            let setting = forwarding_setting(name);
            if let Err(error) = write_sysctl(&setting, "1") {
                let interface_still_exists = read_sysctl(&setting).is_some();
                if interface_still_exists {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Forces the next [`Self::forward_for_guests`] to rewrite its table.
    pub(super) fn invalidate_rules(&mut self) {
        self.applied_rules = None;
    }
}
