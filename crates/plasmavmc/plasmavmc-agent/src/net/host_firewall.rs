//! Detects whether another firewall on the host drops guest traffic, and suggests the commands that allow it.
//!
//! In nftables a packet must be accepted by every table, so the agent's own rules cannot override such a
//! firewall.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde_json::{Value, json};
use tokio::process::Command;

use super::error::NetError;
use super::layout::BALANCED_MARK;
use super::sysctl::read_sysctl;
use super::table::{self, objects, string_field};

/// nftables' own limit on nested jumps.
const MAX_DEPTH: usize = 16;

/// A problem in the host's network configuration that affects guests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostFinding {
    /// The id of the check that found the problem.
    pub(crate) check: &'static str,
    pub(crate) cause: String,
    pub(crate) remedy: String,
    /// The project that can trigger the problem at will, if any.
    pub(crate) project: Option<String>,
}

/// The kinds of guest traffic that cross this host.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// An address of the shared network.
    pub(super) guest: Option<Ipv4Addr>,
    /// The host's bridges of bridged networks.
    pub(super) bridges: BTreeSet<String>,
    pub(super) has_balancers: bool,
    pub(super) has_ipv6: bool,
    pub(super) has_bridged_ipv6: bool,
}

/// A model of the first packet of a connection from or to a guest, which is evaluated against the host's
/// firewall rules.
#[derive(Debug, Clone)]
struct Probe {
    hook: &'static str,
    /// The packet's interfaces, as `iifname` or `oifname` with a name or a pattern. Empty for a load
    /// balancer's packet to another node, which may use any interface and is identified by its mark.
    interfaces: Vec<(&'static str, String)>,
}

const TAP_PATTERN: &str = "hv*";
/// The bridges that filter the frames of bridged ports. Frames in both directions enter and leave through them.
const FILTER_BRIDGE_PATTERN: &str = "hbf*";

impl Probe {
    fn new(hook: &'static str, keys: &[&'static str], device: &str) -> Self {
        Self {
            hook,
            interfaces: keys.iter().map(|key| (*key, device.to_owned())).collect(),
        }
    }

    /// Whether this models a load balancer's packet to another node.
    fn is_balanced(&self) -> bool {
        self.interfaces.is_empty()
    }

    /// Formats the interfaces as command-line arguments, with `input` and `output` as the option names and
    /// `+` as the wildcard.
    fn interface_args(&self, input: &str, output: &str) -> String {
        let words = self.interfaces.iter().map(|(key, device)| {
            format!(
                "{} {}",
                if *key == "iifname" { input } else { output },
                device.replace('*', "+")
            )
        });
        Vec::from_iter(words).join(" ")
    }

    /// Returns the iptables arguments that accept the packet.
    fn iptables(&self) -> String {
        if self.is_balanced() {
            return format!("-m mark --mark {BALANCED_MARK:#x} -j ACCEPT");
        }
        self.interface_args("-i", "-o") + " -j ACCEPT"
    }

    /// Returns the nft expression that matches the packet.
    fn nft(&self) -> String {
        if self.is_balanced() {
            return format!("meta mark {BALANCED_MARK:#x}");
        }
        Vec::from_iter(
            self.interfaces
                .iter()
                .map(|(key, device)| format!("{key} \"{device}\"")),
        )
        .join(" ")
    }

    /// Returns the command that makes ufw accept the packet.
    fn ufw(&self) -> String {
        if self.is_balanced() {
            return format!("iptables -I ufw-before-forward {}", self.iptables());
        }
        let route = if self.hook == "forward" { "route " } else { "" };
        format!("ufw {route}allow {}", self.interface_args("in on", "out on"))
    }
}

impl Traffic {
    /// Returns the probes for the address family of `program`, which is `iptables` or `ip6tables`.
    fn probes(&self, program: &str) -> Vec<Probe> {
        let is_ipv4 = program == "iptables";
        let mut probes = Vec::new();
        if is_ipv4 || self.has_ipv6 {
            let routed = [
                ("forward", "iifname"),
                ("forward", "oifname"),
                ("input", "iifname"),
            ];
            probes.extend(routed.map(|(hook, key)| Probe::new(hook, &[key], TAP_PATTERN)));
        }
        if !self.bridges.is_empty() && (is_ipv4 || self.has_bridged_ipv6) {
            probes.push(Probe::new("forward", &["iifname"], FILTER_BRIDGE_PATTERN));
            // Docker and Kubernetes pass the frames of every bridge to the firewall.
            if read_sysctl(&format!("net/bridge/bridge-nf-call-{program}")).as_deref() == Some("1") {
                probes.extend(
                    self.bridges
                        .iter()
                        .map(|bridge| Probe::new("forward", &["iifname", "oifname"], bridge)),
                );
            }
        }
        if is_ipv4 && self.has_balancers {
            // A probe without interfaces stands for a load balancer's packet.
            probes.push(Probe::new("forward", &[], ""));
        }
        probes
    }
}

fn program_of(family: &str) -> &'static str {
    if family == "ip6" { "ip6tables" } else { "iptables" }
}

/// Returns a finding for each firewall chain that drops some of `traffic`.
pub(super) async fn findings(traffic: &Traffic) -> Result<Vec<HostFinding>, NetError> {
    let chains = nft_list(&["chains"]).await?;
    let tables: BTreeSet<(&str, &str)> = objects(&chains, "chain")
        .filter(|chain| matches!(string_field(chain, "hook"), "forward" | "input"))
        .map(|chain| (string_field(chain, "family"), string_field(chain, "table")))
        .filter(|(family, table)| matches!(*family, "ip" | "ip6" | "inet") && !table.starts_with("hearth_"))
        .collect();
    let mut findings = Vec::new();
    for (family, table) in tables {
        let probes = traffic.probes(program_of(family));
        if !probes.is_empty() {
            findings.extend(check_table(
                &nft_list(&["table", family, table]).await?,
                &probes,
                traffic.guest,
            ));
        }
    }
    for family in ["ip", "ip6"] {
        // Listing a legacy table that is not loaded would load it.
        let loaded = std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"))
            .unwrap_or_default();
        let program = format!("{}-legacy", program_of(family));
        if loaded.lines().any(|table| table == "filter")
            && let Ok(output) = Command::new(&program).arg("-S").output().await
        {
            let probes = traffic.probes(program_of(family));
            findings.extend(check_legacy_table(
                &program,
                &String::from_utf8_lossy(&output.stdout),
                &probes,
            ));
        }
    }
    Ok(findings)
}

async fn nft_list(args: &[&str]) -> Result<Value, NetError> {
    let output = table::run(&[&["-j", "-t", "list"], args].concat(), "").await?;
    serde_json::from_slice(&output.stdout)
        .map_err(|error| NetError::Nft(format!("cannot read the host's firewall: {error}")))
}

/// Builds a finding whose remedy is `commands`. Without commands nothing is dropped, so there is no finding.
fn finding(firewall: &str, hook: &str, mut commands: Vec<String>) -> Option<HostFinding> {
    commands.dedup();
    let (check, dropped_traffic) = match hook {
        "forward" => ("forward-drop", "guests' traffic to and from other hosts"),
        _ => ("input-drop", "guests' DHCP, DNS and metadata requests"),
    };
    if commands.is_empty() {
        return None;
    }
    Some(HostFinding {
        check,
        project: None,
        cause: format!("{firewall} drops {dropped_traffic}"),
        remedy: format!("run: {}", commands.join("; ")),
    })
}

/// Evaluates each base chain of one nftables table, and returns a finding for each chain that drops a probe.
fn check_table(listing: &Value, probes: &[Probe], guest: Option<Ipv4Addr>) -> Vec<HostFinding> {
    let has_chain =
        |prefix: &str| objects(listing, "chain").any(|chain| string_field(chain, "name").starts_with(prefix));
    let findings = objects(listing, "chain").filter_map(|chain| {
        let [family, table, name, hook] =
            ["family", "table", "name", "hook"].map(|key| string_field(chain, key));
        let dropped = probes.iter().filter(|probe| {
            if probe.hook != hook {
                return false;
            }
            match verdict(listing, name, probe, guest, MAX_DEPTH) {
                Some(Verdict::Accept) => false,
                Some(Verdict::Drop) => true,
                None => string_field(chain, "policy") == "drop",
            }
        });

        // Identify the firewall by its table and chain names, to suggest commands in its own syntax.
        let commands = |command: &dyn Fn(&Probe) -> String| dropped.clone().map(command).collect();
        let program = program_of(family);
        let iptables = |chain: &str| commands(&|probe| format!("{program} -I {chain} {}", probe.iptables()));
        let (firewall, commands) = if table == "firewalld" {
            ("firewalld".to_owned(), commands(&firewalld_commands))
        } else if has_chain("ufw-") || has_chain("ufw6-") {
            ("ufw".to_owned(), commands(&Probe::ufw))
        } else if hook == "forward" && has_chain("DOCKER-USER") {
            ("Docker's FORWARD chain".to_owned(), iptables("DOCKER-USER"))
        } else if table == "filter" && name == hook.to_uppercase() {
            (format!("the {name} chain of {program}"), iptables(name))
        } else {
            let chain = format!("{family} {table} {name}");
            let insert = |probe: &Probe| format!("nft 'insert rule {chain} {} accept'", probe.nft());
            (format!("the nftables chain `{chain}`"), commands(&insert))
        };
        finding(&firewall, hook, commands)
    });
    findings.collect()
}

/// Returns the commands that make firewalld accept the probe.
fn firewalld_commands(probe: &Probe) -> String {
    let [(key, device)] = probe.interfaces.as_slice() else {
        // Trusting one of the host's own interfaces would open the host itself to the LAN.
        return format!(
            "nft 'insert rule inet firewalld filter_FORWARD {} accept'",
            probe.nft()
        );
    };
    let trust = format!(
        "firewall-cmd --permanent --zone=trusted --add-interface={}",
        device.replace('*', "+")
    );
    let policy = "firewall-cmd --permanent --policy=hearth";
    match *key {
        "iifname" => format!("{trust}; firewall-cmd --reload"),
        _ => format!(
            "firewall-cmd --permanent --new-policy=hearth; {policy} --add-ingress-zone=ANY; \
             {policy} --add-egress-zone=trusted; {policy} --set-target=ACCEPT; firewall-cmd --reload"
        ),
    }
}

/// What a chain does with all packets that match a probe.
enum Verdict {
    Accept,
    Drop,
}

/// Evaluates a chain for the probe. Returns `None` if the chain returns to its caller without a verdict.
fn verdict(
    listing: &Value,
    chain: &str,
    probe: &Probe,
    guest: Option<Ipv4Addr>,
    depth: usize,
) -> Option<Verdict> {
    let depth = depth.checked_sub(1)?;
    for rule in objects(listing, "rule").filter(|rule| string_field(rule, "chain") == chain) {
        let statements = rule["expr"].as_array().into_iter().flatten();
        let statements =
            statements.map(|statement| lookup_verdict_map(statement, probe, guest).unwrap_or(statement));
        for (kind, value) in statements.filter_map(|statement| statement.as_object()?.iter().next()) {
            let target = || verdict(listing, string_field(value, "target"), probe, guest, depth);
            match kind.as_str() {
                "accept" => return Some(Verdict::Accept),
                "drop" | "reject" => return Some(Verdict::Drop),
                "xt" if string_field(value, "name") == "REJECT" => return Some(Verdict::Drop),
                "return" => return None,
                "goto" => return target(),
                "jump" => {
                    if let Some(target_verdict) = target() {
                        return Some(target_verdict);
                    }
                }
                "counter" | "log" => {}
                "match" if always_matches(value, probe, guest) => {}
                // A conditional `return` may apply to guest packets, so the rest of the chain is not
                // conclusive.
                _ if rule["expr"].as_array()?.last()?.get("return").is_some() => return None,
                // The rule matches only some guest packets, or none, so it does not decide the verdict.
                _ => break,
            }
        }
    }
    None
}

/// If `statement` is a verdict map, returns the verdict of its entry for the probe.
fn lookup_verdict_map<'a>(statement: &'a Value, probe: &Probe, guest: Option<Ipv4Addr>) -> Option<&'a Value> {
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

/// Whether a `match` expression is true for every packet that the probe represents. An unsupported expression
/// counts as no match.
fn always_matches(condition: &Value, probe: &Probe, guest: Option<Ipv4Addr>) -> bool {
    if !matches!(string_field(condition, "op"), "==" | "in") {
        return false;
    }
    let left = &condition["left"];
    let right = &condition["right"];
    let values = match right["set"].as_array() {
        Some(set) => set.as_slice(),
        None => std::slice::from_ref(right),
    };

    for (key, device) in &probe.interfaces {
        if left["meta"]["key"] == *key {
            let mut patterns = values.iter().filter_map(Value::as_str);
            return patterns.any(|pattern| matches_interface(pattern, device));
        }
    }
    if left["meta"]["key"] == "mark" {
        return probe.is_balanced() && *right == BALANCED_MARK;
    }
    if left["ct"]["key"] == "status" {
        return probe.is_balanced() && right == "dnat";
    }
    if left["ct"]["key"] == "state" {
        let mut states = right.as_array().into_iter().flatten().chain(values);
        return states.any(|state| state == "new");
    }

    // A rule may also select routed guests by their subnet.
    if let [(key, device)] = probe.interfaces.as_slice()
        && device == TAP_PATTERN
        && let Some(guest) = guest
    {
        let guest_field = if *key == "iifname" { "saddr" } else { "daddr" };
        return left["payload"]["field"] == guest_field
            && values
                .iter()
                .any(|value| prefix_contains(&value["prefix"], guest));
    }
    false
}

fn matches_interface(pattern: &str, device: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => device.starts_with(prefix),
        None => pattern == device,
    }
}

fn prefix_contains(prefix: &Value, address: Ipv4Addr) -> bool {
    let network = format!("{}/{}", string_field(prefix, "addr"), prefix["len"]);
    network
        .parse::<Ipv4Net>()
        .is_ok_and(|network| network.contains(&address))
}

/// Checks the output of `iptables-legacy -S` for a DROP policy without a rule that accepts the probe.
fn check_legacy_table(program: &str, rules: &str, probes: &[Probe]) -> Vec<HostFinding> {
    let findings = ["forward", "input"].into_iter().filter_map(|hook| {
        let chain = hook.to_uppercase();
        let drops = rules.lines().any(|rule| rule == format!("-P {chain} DROP"));
        let missing = probes.iter().filter(|probe| drops && probe.hook == hook);
        let commands = missing
            .map(Probe::iptables)
            .filter(|allow| {
                // The accepting rule may be in a sub-chain, so guess its hook from the word `input`.
                let in_hook = |rule: &&str| rule.to_lowercase().contains("input") == (hook == "input");
                !rules.lines().filter(in_hook).any(|rule| rule.ends_with(allow))
            })
            .map(|allow| format!("{program} -I {chain} {allow}"));
        finding(
            &format!("the {chain} chain of {program}"),
            hook,
            commands.collect(),
        )
    });
    findings.collect()
}
