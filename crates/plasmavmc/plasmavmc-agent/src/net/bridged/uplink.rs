//! Moves a host interface into a bridge and back out, without cutting the host off the network. Such an
//! interface is called an uplink.
//!
//! ```text
//! record (pending) ─> move ─> probe ─┬─ neighbors reply ─> record (done)
//!                                    └─ they do not, or the agent dies or hangs ─> roll back
//! ```
//!
//! A separate shell process performs the move and the rollback, so that they finish even if the agent dies.
//! If both processes are killed, the next agent finds the pending record and rolls back. When several agents
//! share a host, the first one moves the interface and the last one moves it back.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use hearth_service::format::Format;
use plasmavmc_hypervisor::host_boot_id;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use super::addressing::Addressing;
use super::probe::Connectivity;
use super::sharing::{Lock, Users};
use crate::net::error::NetError;
use crate::net::sysctl::{read_sysctl, write_sysctl};
use crate::net::{ip, layout, stored};

const FILE: &str = "uplinks.json";
const FORMAT: Format = Format::new("the record of bridged uplinks", 1);
/// The sysctls that are copied from the interface to the bridge.
const COPIED_SYSCTLS: [(&str, &str); 6] = [
    ("ipv4", "rp_filter"),
    ("ipv4", "arp_ignore"),
    ("ipv4", "arp_announce"),
    ("ipv6", "disable_ipv6"),
    ("ipv6", "accept_ra"),
    ("ipv6", "autoconf"),
];
/// Shell script that makes a change, and undoes it unless the agent confirms it. Line by line:
///
/// 1. Ignore the signals that the agent's death may cause.
/// 2. The uplink lock was inherited as standard error. Keep it open as descriptor 3, and discard messages.
/// 3. Run the `ip` commands in `$1`.
/// 4. Print `done`, or the first line of the errors.
/// 5. Unless `keep` arrives on standard input within a minute, run the rollback commands in `$2`.
const GUARDED_CHANGE: &str = r#"trap '' PIPE HUP TERM
exec 3<&2 2>/dev/null
errors=$(printf %s "$1" | ip -batch - 2>&1) && errors=done
printf '%s\n' "$errors" | head -n 1
[ "$(timeout -s KILL 60 head -n 1)" = keep ] || printf %s "$2" | ip -force -batch -"#;

/// The record of an interface that is in an agent-managed bridge.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Uplink {
    /// The addresses and routes that a rollback gives back to the interface.
    addressing: Addressing,
    /// Whether the interface was up before the move.
    was_up: bool,
    /// Whether a move into or out of the bridge is in progress.
    pending: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    boot_id: String,
    uplinks: BTreeMap<String, Uplink>,
}

/// The node's uplinks.
#[derive(Debug)]
pub(in crate::net) struct Uplinks {
    node: String,
    path: PathBuf,
    record: Record,
}

/// Returns the name of an uplink's bridge.
pub(super) fn bridge_of(interface: &str) -> String {
    // An interface name has at most 15 bytes, of which the prefix takes 4.
    if interface.len() <= 11 {
        format!("hbr-{interface}")
    } else {
        format!("hbr-{}", hex::encode(ip::digest::<5>(interface)))
    }
}

impl Uplink {
    /// Returns the commands that undo the move, whichever step it reached. Some of them are expected to fail.
    fn rollback_commands(&self, interface: &str) -> String {
        let addresses = self.addressing.add_addresses(interface);
        let routes = self.addressing.add_routes(interface);
        let bridge = bridge_of(interface);
        let state = if self.was_up { "up" } else { "down" };
        format!("link set dev {interface} nomaster {state}\n{addresses}link delete dev {bridge}\n{routes}")
    }
}

fn io_error(source: std::io::Error) -> NetError {
    NetError::Io {
        action: "run the shell that moves an uplink",
        source,
    }
}

/// Starts [`GUARDED_CHANGE`]. Closing the child's standard input triggers the rollback.
fn start_change(change: &str, rollback: &str, lock: &Lock) -> Result<Child, NetError> {
    Command::new("sh")
        .args(["-c", GUARDED_CHANGE, "hearth-uplink", change, rollback])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(lock.to_stdio()?)
        .process_group(0)
        .spawn()
        .map_err(io_error)
}

/// Returns the reason why an interface must not be bridged, if there is one. Its addresses and routes are
/// checked separately.
async fn rejection_reason(interface: &str, link: &Value) -> Result<Option<String>, NetError> {
    if let Some(master) = link["master"].as_str() {
        return Ok(Some(format!(
            "it is a port of `{master}`, which you can offer instead"
        )));
    }
    if link["linkinfo"]["info_kind"] == "bridge" {
        return Ok(Some("it is a bridge already".to_owned()));
    }
    if link["link_type"] != "ether" || layout::is_managed(interface) {
        return Ok(Some("it is not an Ethernet interface of the host".to_owned()));
    }
    // Firewall rules that name the interface would not apply to the bridge, and a probe from this host cannot
    // show whether inbound connections still work.
    let rules = ip::run("nft --terse list ruleset", "").await?;
    let quoted_name = format!("\"{interface}\"");
    // Each table in the listing starts with `table FAMILY NAME {`, and ends with `}` on a line of its own.
    for table in rules.split("\n}\n") {
        let heading = table.split(" {").next().unwrap_or_default().trim();
        let is_our_table = heading.contains(" hearth_");
        if !is_our_table && table.contains(&quoted_name) {
            return Ok(Some(format!(
                "the firewall's {heading} refers to it by name, and would not apply to the bridge"
            )));
        }
    }
    Ok(None)
}

impl Uplinks {
    /// Reads the record, and rolls back any move that a previous agent process left unfinished. A record from
    /// before the last boot is ignored.
    pub(in crate::net) async fn open(node: &str, data_dir: &Path) -> Result<Self, NetError> {
        let path = data_dir.join(FILE);
        let record = stored::read::<Record>(&path, FORMAT)?.filter(|record| record.boot_id == host_boot_id());
        let record = record.unwrap_or_else(|| Record {
            boot_id: host_boot_id(),
            ..Record::default()
        });
        let mut uplinks = Self {
            node: node.to_owned(),
            path,
            record,
        };
        for (interface, uplink) in uplinks.record.uplinks.clone() {
            if uplink.pending {
                uplinks.release(&interface).await?;
            }
        }
        Ok(uplinks)
    }

    /// Sets the entry of an interface, and stores the record.
    fn remember(&mut self, interface: &str, uplink: Uplink) -> Result<(), NetError> {
        self.record.uplinks.insert(interface.to_owned(), uplink);
        stored::write(&self.path, Some(&self.record))
    }

    /// Removes the entry of an interface, and stores the record. The file is removed with the last entry.
    fn forget(&mut self, interface: &str) -> Result<(), NetError> {
        self.record.uplinks.remove(interface);
        let record = if self.record.uplinks.is_empty() {
            None
        } else {
            Some(&self.record)
        };
        stored::write(&self.path, record)
    }

    pub(in crate::net) fn interfaces(&self) -> Vec<String> {
        self.record.uplinks.keys().cloned().collect()
    }

    pub(super) fn is_bridged(&self, interface: &str) -> bool {
        let uplink = self.record.uplinks.get(interface);
        uplink.is_some_and(|uplink| !uplink.pending) && ip::exists(&bridge_of(interface))
    }

    /// Repairs an uplink that is no longer a port of its bridge. Returns whether the uplink was reset, in
    /// which case the caller must start over with [`Self::bridge`].
    ///
    /// Normally the interface is just put back into the bridge. The move is undone only if the bridge is
    /// gone, or if another program has given the interface addresses or routes.
    pub(super) async fn reset_if_broken(&mut self, interface: &str) -> Result<bool, NetError> {
        let Some(mut uplink) = self.record.uplinks.get(interface).cloned() else {
            return Ok(false);
        };
        let is_detached = |link: Option<Value>| link.is_some_and(|link| link["master"].is_null());
        if !is_detached(ip::link(interface).await?) {
            return Ok(false);
        }
        let bridge = bridge_of(interface);
        let lock = Lock::acquire().await?;
        // Check again under the lock. If another agent on this host has repaired the uplink meanwhile, only
        // this agent's entry is outdated.
        if !is_detached(ip::link(interface).await?) {
            self.forget(interface)?;
            return Ok(true);
        }

        if ip::exists(&bridge) {
            let (addressing, unmovable_reason) = Addressing::of(interface).await?;
            let is_unconfigured = addressing == Addressing::default() && unmovable_reason.is_none();
            if is_unconfigured {
                ip::batch(&format!("link set dev {interface} master {bridge}\n")).await?;
                return Ok(false);
            }
            uplink.addressing = movable_addressing(&bridge).await?;
        }
        uplink.pending = true;
        self.roll_back(interface, &uplink, &lock).await?;
        Ok(true)
    }

    /// Moves an interface into its bridge, or leaves it unchanged on failure. `peers` are other nodes'
    /// addresses, which are probed to verify the move.
    pub(super) async fn bridge(&mut self, interface: &str, peers: &[IpAddr]) -> Result<(), NetError> {
        let bridge = bridge_of(interface);
        let lock = Lock::acquire().await?;
        let link = ip::link(interface).await?;
        let link = link.ok_or_else(|| NetError::Host(format!("the node has no interface `{interface}`")))?;
        if link["master"] == bridge.as_str()
            && let Some(users) = Users::of(&bridge, &lock).await?
        {
            return self.share(interface, users, &lock).await;
        }

        let (addressing, unmovable_reason) = Addressing::of(interface).await?;
        let name_conflict = ip::exists(&bridge).then(|| format!("a device `{bridge}` exists already"));
        let rejection = rejection_reason(interface, &link).await?;
        if let Some(reason) = rejection.or(unmovable_reason).or(name_conflict) {
            return Err(NetError::Host(format!(
                "`{interface}` cannot be an uplink: {reason}; create a bridge in the host's network configuration, and offer it with --bridge"
            )));
        }

        // Measure which neighbors respond, and record how to undo the move before it starts.
        let before = Connectivity::measure(interface, &addressing.gateways, peers).await?;
        let mut uplink = Uplink {
            addressing,
            was_up: link["flags"]
                .as_array()
                .is_some_and(|flags| flags.contains(&"UP".into())),
            pending: true,
        };
        self.remember(interface, uplink.clone())?;

        if let Err(error) = self
            .move_and_verify(interface, &link, &uplink, &before, &lock)
            .await
        {
            self.roll_back(interface, &uplink, &lock).await?;
            return Err(NetError::Host(format!(
                "bridging `{interface}` was rolled back: {error}"
            )));
        }
        tracing::info!(
            interface,
            bridge,
            "moved the uplink's addresses and routes to its bridge"
        );
        uplink.pending = false;
        self.remember(interface, uplink)
    }

    /// Moves the interface, and keeps the move only if the neighbors that responded `before` still do.
    async fn move_and_verify(
        &self,
        interface: &str,
        link: &Value,
        uplink: &Uplink,
        before: &Connectivity,
        lock: &Lock,
    ) -> Result<(), NetError> {
        let bridge = bridge_of(interface);
        let mut shell = start_move(interface, link, uplink, lock).await?;
        let confirm = async {
            finish_move(&mut shell).await?;
            before.wait_until_restored(&bridge).await?;
            let users = Users {
                was_up: uplink.was_up,
                nodes: [self.node.clone()].into(),
            };
            users.store(&bridge, lock).await?;
            if let Some(input) = &mut shell.stdin {
                input.write_all(b"keep\n").await.map_err(io_error)?;
            }
            Ok::<_, NetError>(())
        };
        let outcome = confirm.await;
        // Unless it was sent `keep`, the shell now rolls back.
        shell.wait().await.map_err(io_error)?;
        outcome
    }

    /// Starts using a bridge that another agent on this host has created.
    async fn share(&mut self, interface: &str, mut users: Users, lock: &Lock) -> Result<(), NetError> {
        let bridge = bridge_of(interface);
        let uplink = Uplink {
            addressing: movable_addressing(&bridge).await?,
            was_up: users.was_up,
            pending: false,
        };
        // Write the record first: after a crash, a node that is listed as a user but has no record would
        // never release the bridge.
        self.remember(interface, uplink)?;
        users.nodes.insert(self.node.clone());
        let stored = users.store(&bridge, lock).await;
        if stored.is_err() {
            self.forget(interface)?;
        }
        stored
    }

    /// Stops using an uplink. The last user also moves the bridge's current addresses and routes back to the
    /// interface, and deletes the bridge.
    pub(in crate::net) async fn release(&mut self, interface: &str) -> Result<(), NetError> {
        let Some(mut uplink) = self.record.uplinks.get(interface).cloned() else {
            return Ok(());
        };
        let bridge = bridge_of(interface);
        let lock = Lock::acquire().await?;
        // The users are the agents on this host that share the bridge.
        let mut users = Users::of(&bridge, &lock).await?;
        if let Some(users) = &mut users {
            users.nodes.remove(&self.node);
            users.store(&bridge, &lock).await?;
        }
        let has_other_users = users.is_some_and(|users| !users.nodes.is_empty());
        if has_other_users {
            return self.forget(interface);
        }
        if self.is_bridged(interface) {
            uplink.addressing = movable_addressing(&bridge).await?;
            uplink.pending = true;
            // A full disk must not keep the host from getting its network back.
            if let Err(error) = self.remember(interface, uplink.clone()) {
                tracing::warn!(%error, interface, "cannot record the release of an uplink");
            }
        }
        self.roll_back(interface, &uplink, &lock).await
    }

    /// Gives the interface its addresses and routes back, deletes the bridge, and removes the record.
    async fn roll_back(&mut self, interface: &str, uplink: &Uplink, lock: &Lock) -> Result<(), NetError> {
        let bridge = bridge_of(interface);
        if uplink.pending || ip::exists(&bridge) {
            // The change is empty. Waiting closes the shell's input, so it runs only the rollback.
            let mut shell = start_change("", &uplink.rollback_commands(interface), lock)?;
            shell.wait().await.map_err(io_error)?;
        }
        if ip::exists(&bridge) {
            return Err(NetError::Host(format!("cannot delete the bridge `{bridge}`")));
        }
        self.forget(interface)
    }
}

/// Returns those addresses and routes of a bridge that can be moved back to its interface.
async fn movable_addressing(bridge: &str) -> Result<Addressing, NetError> {
    let (addressing, _unmovable_reason) = Addressing::of(bridge).await?;
    Ok(addressing)
}

/// Creates the bridge, and starts moving the interface there.
async fn start_move(interface: &str, link: &Value, uplink: &Uplink, lock: &Lock) -> Result<Child, NetError> {
    let bridge = bridge_of(interface);
    let addressing = &uplink.addressing;
    let mac = link["address"].as_str().unwrap_or_default();
    let mtu = &link["mtu"];
    ip::batch(&format!(
        "link add name {bridge} address {mac} mtu {mtu} type bridge mcast_snooping 0\n"
    ))
    .await?;
    for (family, setting) in COPIED_SYSCTLS {
        if let Some(value) = read_sysctl(&format!("net/{family}/conf/{interface}/{setting}")) {
            write_sysctl(&format!("net/{family}/conf/{bridge}/{setting}"), &value)?;
        }
    }
    // Add the addresses to the bridge before removing them from the interface. When the last copy of an
    // address is removed, the kernel also deletes other devices' routes that use it as their source.
    let change = format!(
        "link set dev {bridge} up\nlink set dev {interface} master {bridge} up\n{}{}{}",
        addressing.add_addresses(&bridge),
        addressing.remove(interface),
        addressing.add_routes(&bridge)
    );
    start_change(&change, &uplink.rollback_commands(interface), lock)
}

/// Waits for the shell to report the result of the move.
async fn finish_move(shell: &mut Child) -> Result<(), NetError> {
    let mut line = String::new();
    if let Some(output) = &mut shell.stdout {
        BufReader::new(output)
            .read_line(&mut line)
            .await
            .map_err(io_error)?;
    }
    match line.trim() {
        "done" => Ok(()),
        error => Err(NetError::Host(format!("`ip` failed: {error}"))),
    }
}
