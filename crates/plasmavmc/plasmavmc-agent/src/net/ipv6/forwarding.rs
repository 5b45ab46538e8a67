//! Turns on IPv6 forwarding for guests, without making the host a router for anyone else.
//!
//! Linux forwards IPv6 only if `net.ipv6.conf.all.forwarding` is 1, and setting that also sets `forwarding`
//! on every interface and on `default`. The agent resets those to 0, and adds an nftables chain that limits
//! forwarding to guests' traffic. If the administrator or a program such as Docker later enables forwarding,
//! `default` becomes 1 again. The agent then treats the host as a router, and removes the chain.

use crate::net::error::NetError;
use crate::net::host::{Host, interfaces};
use crate::net::layout::{TAP_PREFIX, is_managed};
use crate::net::sysctl::{read_sysctl, write_sysctl};
use crate::net::table;

/// Returns the path of an interface's IPv6 setting under `/proc/sys`.
pub(super) fn setting(interface: &str, name: &str) -> String {
    format!("net/ipv6/conf/{interface}/{name}")
}

fn has_setting(interface: &str, name: &str, value: &str) -> bool {
    read_sysctl(&setting(interface, name)).is_some_and(|current| current == value)
}

/// Whether the kernel has IPv6.
pub(in crate::net) fn is_available() -> bool {
    read_sysctl(&setting("all", "forwarding")).is_some()
}

/// Whether the host forwards IPv6 for its own purposes.
fn is_router() -> bool {
    has_setting("default", "forwarding", "1")
}

/// Returns the interfaces that do not belong to the agent and have forwarding disabled.
fn non_forwarding_host_interfaces() -> Vec<String> {
    interfaces()
        .into_iter()
        .filter(|name| !is_managed(name) && has_setting(name, "forwarding", "0"))
        .collect()
}

/// Enables forwarding on one device, which the kernel needs to act as a router there.
pub(super) fn enable_on(host: &mut Host, device: &str) -> Result<(), NetError> {
    if has_setting(device, "forwarding", "1") {
        return Ok(());
    }
    keep_default_routes(host)?;
    if is_managed(device) {
        write_sysctl(&setting(device, "forwarding"), "1")
    } else {
        host.set(&setting(device, "forwarding"), "1")
    }
}

/// Changes `accept_ra` from 1 to 2 (accept even when forwarding) on the host's interfaces. Otherwise,
/// enabling forwarding on any interface makes the kernel delete the default routes that it has learned from
/// router advertisements.
fn keep_default_routes(host: &mut Host) -> Result<(), NetError> {
    let autoconfigured = non_forwarding_host_interfaces()
        .into_iter()
        .filter(|name| has_setting(name, "accept_ra", "1"));
    for name in autoconfigured {
        host.set(&setting(&name, "accept_ra"), "2")?;
    }
    Ok(())
}

/// Returns the script that removes the node's table. It adds the table first, in case there is none.
fn removal_script(node: &str) -> String {
    let table = table::name_of(node);
    format!("add table ip6 {table}\ndelete table ip6 {table}\n")
}

/// Returns the script that replaces the node's table with one that forwards only guests' traffic.
fn rules(node: &str) -> String {
    // Accept packets that leave through the interface on which they arrived: they reach nothing new, and
    // br_netfilter presents bridged frames that way. Names that nft has no way to quote are left out.
    let same_interface_rules: String = interfaces()
        .into_iter()
        .filter(|name| !is_managed(name) && !name.contains(['"', '\\', '*']))
        .map(|name| format!("iifname \"{name}\" oifname \"{name}\" accept\n"))
        .collect();
    let removal = removal_script(node);
    let table = table::name_of(node);
    // `hv*` are guests' taps, `hx*` are tunnels, and `hbf*` are the bridges that filter bridged guests'
    // frames.
    format!(
        "{removal}\
         table ip6 {table} {{\n\
             chain guests_only {{\n\
                 type filter hook forward priority 0; policy accept;\n\
                 iifname \"hv*\" accept\n\
                 oifname \"hv*\" accept\n\
                 iifname \"hx*\" accept\n\
                 oifname \"hx*\" accept\n\
                 iifname \"hbf*\" accept\n\
                 ct status dnat accept\n\
                 {same_interface_rules}\
                 counter drop\n\
             }}\n\
         }}\n"
    )
}

/// IPv6 forwarding on the host.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    /// The script that was applied last.
    applied_script: Option<String>,
}

impl Forwarding {
    /// Enables forwarding if it is off, and updates the rule that limits it.
    pub(super) async fn enable(&mut self, host: &mut Host) -> Result<(), NetError> {
        // Another agent on this host may set `all` at any moment, which turns forwarding on for every
        // interface. The interfaces to reset are therefore listed before `all` is checked.
        let mut to_reset = non_forwarding_host_interfaces();
        let is_disabled = has_setting("all", "forwarding", "0");
        if !is_disabled {
            return self.limit(host).await;
        }

        host.record_ipv6_forwarding(true);
        self.apply_script(rules(host.node())).await?;
        keep_default_routes(host)?;
        write_sysctl(&setting("all", "forwarding"), "1")?;

        // Undo the side effect of that write on the single interfaces.
        to_reset.extend(["default", "lo"].map(str::to_owned));
        for name in &to_reset {
            if has_setting(name, "forwarding", "1") {
                write_sysctl(&setting(name, "forwarding"), "0")?;
            }
        }
        Ok(())
    }

    /// Disables forwarding again once no agent on this host has a dual-stack tap.
    pub(super) async fn release(&mut self, host: &mut Host) -> Result<(), NetError> {
        // Other agents' dual-stack taps are recognized by the settings that every agent gives them.
        let is_dual_stack = |name: &String| {
            name.starts_with(TAP_PREFIX)
                && has_setting(name, "disable_ipv6", "0")
                && has_setting(name, "accept_dad", "0")
        };
        if host.enabled_ipv6_forwarding() && !interfaces().iter().any(is_dual_stack) {
            self.applied_script = None;
            disable(host.node()).await?;
            host.record_ipv6_forwarding(false);
        }
        Ok(())
    }

    pub(super) fn invalidate_rules(&mut self) {
        self.applied_script = None;
    }

    /// Updates the rule that limits forwarding for the host's current interfaces, or removes it if the host
    /// has become a router.
    pub(super) async fn limit(&mut self, host: &Host) -> Result<(), NetError> {
        if !host.enabled_ipv6_forwarding() {
            return Ok(());
        }
        let script = if is_router() {
            removal_script(host.node())
        } else {
            rules(host.node())
        };
        self.apply_script(script).await
    }

    async fn apply_script(&mut self, script: String) -> Result<(), NetError> {
        if self.applied_script.as_ref() != Some(&script) {
            table::apply(&script).await?;
            self.applied_script = Some(script);
        }
        Ok(())
    }
}

/// Undoes [`Forwarding::enable`]. Forwarding stays on if the host has since become a router.
pub(super) async fn disable(node: &str) -> Result<(), NetError> {
    if !is_router() {
        write_sysctl(&setting("all", "forwarding"), "0")?;
    }
    table::apply(&removal_script(node)).await
}
