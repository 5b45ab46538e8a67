//! Finds out whether another firewall on the host drops guests' traffic, and says what to allow.
//!
//! In nftables a packet must be accepted by every table, so the agent's own rules cannot override such a firewall.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde_json::{Value, json};
use tokio::process::Command;

use super::error::NetError;
use super::table::{self, objects, text};

/// nftables' own limit on nested jumps.
const MAX_DEPTH: usize = 16;

/// A fault in the host's network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostFinding {
    pub(crate) check: &'static str,
    pub(crate) cause: String,
    pub(crate) cure: String,
}

/// The first packet of a connection from or to a guest.
#[derive(Debug, Clone, Copy)]
struct Probe {
    hook: &'static str,
    /// The prefix of the interface's name.
    device: &'static str,
    /// The match on the guest's interface, and that on its address.
    interface: &'static str,
    address: &'static str,
    /// The same in iptables' and ufw's syntax.
    iptables: &'static str,
    ufw: &'static str,
}

/// The prefixes of taps, and of the bridges that filter the frames of bridged ports.
const TAP: &str = "hv";
const FILTER_BRIDGE: &str = "hbf";

const PROBES: [Probe; 4] = [
    Probe {
        hook: "forward",
        device: TAP,
        interface: "iifname",
        address: "saddr",
        iptables: "-i",
        ufw: "route allow in",
    },
    Probe {
        hook: "forward",
        device: TAP,
        interface: "oifname",
        address: "daddr",
        iptables: "-o",
        ufw: "route allow out",
    },
    Probe {
        hook: "input",
        device: TAP,
        interface: "iifname",
        address: "saddr",
        iptables: "-i",
        ufw: "allow in",
    },
    // Frames in both directions enter and leave through that bridge.
    Probe {
        hook: "forward",
        device: FILTER_BRIDGE,
        interface: "iifname",
        address: "saddr",
        iptables: "-i",
        ufw: "route allow in",
    },
];

/// Firewalls that drop the traffic of a guest, which has the address `guest` if one is known. With `bridged`, those that
/// drop the traffic of bridged ports count too.
pub(super) async fn findings(guest: Option<Ipv4Addr>, bridged: bool) -> Result<Vec<HostFinding>, NetError> {
    let probes: Vec<Probe> = PROBES
        .into_iter()
        .filter(|probe| bridged || probe.device == TAP)
        .collect();
    let chains = list(&["chains"]).await?;
    let tables: BTreeSet<(&str, &str)> = objects(&chains, "chain")
        .filter(|chain| matches!(text(chain, "hook"), "forward" | "input"))
        .map(|chain| (text(chain, "family"), text(chain, "table")))
        .filter(|(family, table)| matches!(*family, "ip" | "inet") && !table.starts_with("hearth_"))
        .collect();
    let mut found = Vec::new();
    for (family, table) in tables {
        found.extend(in_table(&list(&["table", family, table]).await?, &probes, guest));
    }
    // Listing a legacy table that is not loaded would load it.
    let legacy = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    if legacy.lines().any(|table| table == "filter")
        && let Ok(listed) = Command::new("iptables-legacy").arg("-S").output().await
    {
        found.extend(in_legacy_table(&String::from_utf8_lossy(&listed.stdout), &probes));
    }
    Ok(found)
}

async fn list(what: &[&str]) -> Result<Value, NetError> {
    let listed = table::run(&[&["-j", "-t", "list"], what].concat(), "").await?;
    serde_json::from_slice(&listed.stdout)
        .map_err(|error| NetError::Nft(format!("cannot read the host's firewall: {error}")))
}

fn finding(firewall: &str, hook: &str, mut commands: Vec<String>) -> Option<HostFinding> {
    commands.dedup();
    let (check, lost) = match hook {
        "forward" => ("forward-drop", "guests' traffic to and from other hosts"),
        _ => ("input-drop", "guests' DHCP, DNS and metadata requests"),
    };
    (!commands.is_empty()).then(|| HostFinding {
        check,
        cause: format!("{firewall} drops {lost}"),
        cure: format!("run: {}", commands.join("; ")),
    })
}

fn in_table(listing: &Value, probes: &[Probe], guest: Option<Ipv4Addr>) -> Vec<HostFinding> {
    let has_chain =
        |prefix: &str| objects(listing, "chain").any(|chain| text(chain, "name").starts_with(prefix));
    let findings = objects(listing, "chain").filter_map(|chain| {
        let [family, table, name, hook] = ["family", "table", "name", "hook"].map(|key| text(chain, key));
        let dropped = probes.iter().filter(|probe| {
            let accepts = || verdict(listing, name, probe, guest, MAX_DEPTH);
            probe.hook == hook && !accepts().unwrap_or(text(chain, "policy") != "drop")
        });
        let commands = |command: &dyn Fn(&Probe) -> String| dropped.clone().map(command).collect();
        let iptables = |chain: &str| {
            commands(&|probe| {
                format!(
                    "iptables -I {chain} {} {}+ -j ACCEPT",
                    probe.iptables, probe.device
                )
            })
        };
        let (firewall, commands) = if table == "firewalld" {
            ("firewalld".to_owned(), commands(&firewalld))
        } else if has_chain("ufw-") {
            (
                "ufw".to_owned(),
                commands(&|probe| format!("ufw {} on {}+", probe.ufw, probe.device)),
            )
        } else if hook == "forward" && has_chain("DOCKER-USER") {
            ("Docker's FORWARD chain".to_owned(), iptables("DOCKER-USER"))
        } else if table == "filter" && name == hook.to_uppercase() {
            (format!("the {name} chain of iptables"), iptables(name))
        } else {
            let chain = format!("{family} {table} {name}");
            let insert = |probe: &Probe| {
                format!(
                    "nft 'insert rule {chain} {} \"{}*\" accept'",
                    probe.interface, probe.device
                )
            };
            (format!("the nftables chain `{chain}`"), commands(&insert))
        };
        finding(&firewall, hook, commands)
    });
    findings.collect()
}

fn firewalld(probe: &Probe) -> String {
    let trust = format!(
        "firewall-cmd --permanent --zone=trusted --add-interface={}+",
        probe.device
    );
    let policy = "firewall-cmd --permanent --policy=hearth";
    match probe.interface {
        "iifname" => format!("{trust}; firewall-cmd --reload"),
        _ => format!(
            "firewall-cmd --permanent --new-policy=hearth; {policy} --add-ingress-zone=ANY; \
             {policy} --add-egress-zone=trusted; {policy} --set-target=ACCEPT; firewall-cmd --reload"
        ),
    }
}

/// Whether a chain accepts or drops every packet like the probe; `None` if it returns.
fn verdict(
    listing: &Value,
    chain: &str,
    probe: &Probe,
    guest: Option<Ipv4Addr>,
    depth: usize,
) -> Option<bool> {
    let depth = depth.checked_sub(1)?;
    for rule in objects(listing, "rule").filter(|rule| text(rule, "chain") == chain) {
        let statements = rule["expr"].as_array().into_iter().flatten();
        let statements = statements.map(|statement| mapped(statement, probe, guest).unwrap_or(statement));
        for (kind, value) in statements.filter_map(|statement| statement.as_object()?.iter().next()) {
            let target = || verdict(listing, text(value, "target"), probe, guest, depth);
            match kind.as_str() {
                "accept" => return Some(true),
                "drop" | "reject" => return Some(false),
                "xt" if text(value, "name") == "REJECT" => return Some(false),
                "return" => return None,
                "goto" => return target(),
                "jump" => {
                    if let Some(accepted) = target() {
                        return Some(accepted);
                    }
                }
                "counter" | "log" => {}
                "match" if always_matches(value, probe, guest) => {}
                // The rest of the chain may not see the guests' packets.
                _ if rule["expr"].as_array()?.last()?.get("return").is_some() => return None,
                // The rule applies to some of the guests' packets at most.
                _ => break,
            }
        }
    }
    None
}

/// The verdict that a verdict map has for the probe.
fn mapped<'a>(statement: &'a Value, probe: &Probe, guest: Option<Ipv4Addr>) -> Option<&'a Value> {
    let map = statement.get("vmap")?;
    let is_for_probe = |entry: &&Value| {
        always_matches(
            &json!({ "op": "==", "left": map["key"], "right": entry[0] }),
            probe,
            guest,
        )
    };
    map["data"]["set"].as_array()?.iter().find(is_for_probe)?.get(1)
}

fn always_matches(condition: &Value, probe: &Probe, guest: Option<Ipv4Addr>) -> bool {
    let (left, right) = (&condition["left"], &condition["right"]);
    let mut values = right["set"]
        .as_array()
        .map_or(std::slice::from_ref(right), Vec::as_slice)
        .iter();
    if !matches!(text(condition, "op"), "==" | "in") {
        false
    } else if left["meta"]["key"] == probe.interface {
        let mut prefixes = values.filter_map(|name| name.as_str()?.strip_suffix('*'));
        prefixes.any(|prefix| probe.device.starts_with(prefix))
    } else if left["ct"]["key"] == "state" {
        let mut states = right.as_array().into_iter().flatten().chain(values);
        states.any(|state| state == "new")
    } else if left["payload"]["field"] == probe.address && probe.device == TAP {
        values.any(|value| {
            let network = format!("{}/{}", text(&value["prefix"], "addr"), value["prefix"]["len"]);
            let network = network.parse::<Ipv4Net>().ok();
            network
                .zip(guest)
                .is_some_and(|(network, guest)| network.contains(&guest))
        })
    } else {
        false
    }
}

/// Judges the output of `iptables-legacy -S` by its policies.
fn in_legacy_table(rules: &str, probes: &[Probe]) -> Vec<HostFinding> {
    let findings = ["forward", "input"].into_iter().filter_map(|hook| {
        let chain = hook.to_uppercase();
        let drops = rules.lines().any(|rule| rule == format!("-P {chain} DROP"));
        let missing = probes.iter().filter(|probe| drops && probe.hook == hook);
        let commands = missing
            .map(|probe| format!("{} {}+ -j ACCEPT", probe.iptables, probe.device))
            .filter(|allow| {
                let in_hook = |rule: &&str| rule.to_lowercase().contains("input") == (hook == "input");
                !rules.lines().filter(in_hook).any(|rule| rule.ends_with(allow))
            })
            .map(|allow| format!("iptables-legacy -I {chain} {allow}"));
        finding(
            &format!("the {chain} chain of iptables-legacy"),
            hook,
            commands.collect(),
        )
    });
    findings.collect()
}
