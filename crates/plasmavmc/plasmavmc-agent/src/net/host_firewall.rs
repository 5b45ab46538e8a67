//! Detects whether another firewall on the host drops guest traffic, and suggests the commands that allow it.
//!
//! In nftables a packet must be accepted by every table, so the agent's own rules cannot override such a
//! firewall.
//!
//! No packets are sent. Each kind of guest traffic is modelled as a [`Probe`], and the firewall's rules are
//! interpreted for that model. Routed guests are attached through taps, and bridged guests through bridges.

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
    /// The address of any guest on the shared network, for rules that select guests by subnet.
    pub(super) guest: Option<Ipv4Addr>,
    /// The host's bridges of bridged networks.
    pub(super) bridges: BTreeSet<String>,
    pub(super) has_balancers: bool,
    pub(super) has_ipv6: bool,
    pub(super) has_bridged_ipv6: bool,
}

/// Whether a packet enters or leaves through an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    In,
    Out,
}

impl Side {
    const fn nft_key(self) -> &'static str {
        match self {
            Self::In => "iifname",
            Self::Out => "oifname",
        }
    }
}

/// A model of the first packet of a connection from or to a guest, which is evaluated against the host's
/// firewall rules.
#[derive(Debug, Clone)]
struct Probe {
    /// The netfilter hook that sees the packet: `forward` or `input`.
    hook: &'static str,
    /// The packet's interfaces, each with its name or a pattern. Empty for a load balancer's packet to
    /// another node, which may use any interface and is identified by its mark.
    interfaces: Vec<(Side, String)>,
}

const TAP_PATTERN: &str = "hv*";
/// The bridges that filter the frames of bridged ports. Frames in both directions enter and leave through
/// them.
const FILTER_BRIDGE_PATTERN: &str = "hbf*";

impl Probe {
    fn new(hook: &'static str, sides: &[Side], device: &str) -> Self {
        Self {
            hook,
            interfaces: sides.iter().map(|side| (*side, device.to_owned())).collect(),
        }
    }

    fn load_balancer() -> Self {
        Self {
            hook: "forward",
            interfaces: Vec::new(),
        }
    }

    /// Whether this models a load balancer's packet to another node.
    fn is_load_balancer(&self) -> bool {
        self.interfaces.is_empty()
    }

    /// Formats the interfaces as command-line arguments of iptables or ufw, whose wildcard is `+`.
    fn interface_args(&self, input_option: &str, output_option: &str) -> String {
        let mut args = Vec::new();
        for (side, device) in &self.interfaces {
            let option = match side {
                Side::In => input_option,
                Side::Out => output_option,
            };
            args.push(format!("{option} {}", device.replace('*', "+")));
        }
        args.join(" ")
    }

    /// Returns the iptables arguments that accept the packet.
    fn iptables(&self) -> String {
        if self.is_load_balancer() {
            return format!("-m mark --mark {BALANCED_MARK:#x} -j ACCEPT");
        }
        self.interface_args("-i", "-o") + " -j ACCEPT"
    }

    /// Returns the nft expression that matches the packet.
    fn nft(&self) -> String {
        if self.is_load_balancer() {
            return format!("meta mark {BALANCED_MARK:#x}");
        }
        let matches: Vec<String> = self
            .interfaces
            .iter()
            .map(|(side, device)| format!("{} \"{device}\"", side.nft_key()))
            .collect();
        matches.join(" ")
    }

    /// Returns the command that makes ufw accept the packet.
    fn ufw(&self) -> String {
        if self.is_load_balancer() {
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
            probes.extend([
                Probe::new("forward", &[Side::In], TAP_PATTERN),
                Probe::new("forward", &[Side::Out], TAP_PATTERN),
                Probe::new("input", &[Side::In], TAP_PATTERN),
            ]);
        }
        if !self.bridges.is_empty() && (is_ipv4 || self.has_bridged_ipv6) {
            probes.push(Probe::new("forward", &[Side::In], FILTER_BRIDGE_PATTERN));
            // Docker and Kubernetes turn this setting on. It passes the frames of every bridge to the
            // firewall.
            if read_sysctl(&format!("net/bridge/bridge-nf-call-{program}")).as_deref() == Some("1") {
                probes.extend(
                    self.bridges
                        .iter()
                        .map(|bridge| Probe::new("forward", &[Side::In, Side::Out], bridge)),
                );
            }
        }
        if is_ipv4 && self.has_balancers {
            probes.push(Probe::load_balancer());
        }
        probes
    }
}

fn program_of(family: &str) -> &'static str {
    if family == "ip6" { "ip6tables" } else { "iptables" }
}

/// Returns a finding for each firewall chain that drops some of `traffic`.
pub(super) async fn findings(traffic: &Traffic) -> Result<Vec<HostFinding>, NetError> {
    // First the nftables tables, other than the agent's own, that filter forwarded or incoming packets.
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
            let listing = nft_list(&["table", family, table]).await?;
            findings.extend(check_table(&listing, &probes, traffic.guest));
        }
    }

    // Then the tables of iptables-legacy, which nft does not show.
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

/// Runs `nft list` with JSON output (`-j`) and without the contents of sets (`-t`).
async fn nft_list(args: &[&str]) -> Result<Value, NetError> {
    let output = table::run(&[&["-j", "-t", "list"], args].concat(), "").await?;
    serde_json::from_slice(&output.stdout)
        .map_err(|error| NetError::Nft(format!("cannot read the host's firewall: {error}")))
}

/// Builds a finding whose remedy is `commands`. Without commands nothing is dropped, so there is no finding.
fn build_finding(firewall: &str, hook: &str, mut commands: Vec<String>) -> Option<HostFinding> {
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
    let mut findings = Vec::new();
    for chain in objects(listing, "chain") {
        let hook = string_field(chain, "hook");
        let dropped: Vec<&Probe> = probes
            .iter()
            .filter(|probe| probe.hook == hook && chain_drops(listing, chain, probe, guest))
            .collect();
        let (firewall, commands) = identify_firewall(listing, chain, &dropped);
        findings.extend(build_finding(&firewall, hook, commands));
    }
    findings
}

/// Whether a base chain drops the probe, by a rule or by its policy.
fn chain_drops(listing: &Value, chain: &Value, probe: &Probe, guest: Option<Ipv4Addr>) -> bool {
    match evaluate_chain(listing, string_field(chain, "name"), probe, guest, MAX_DEPTH) {
        Some(Verdict::Accept) => false,
        Some(Verdict::Drop) => true,
        None => string_field(chain, "policy") == "drop",
    }
}

/// Recognizes the firewall that owns `chain` by its table and chain names. Returns the firewall's name, and
/// the commands in its own syntax that accept the `dropped` probes.
fn identify_firewall(listing: &Value, chain: &Value, dropped: &[&Probe]) -> (String, Vec<String>) {
    let family = string_field(chain, "family");
    let table = string_field(chain, "table");
    let name = string_field(chain, "name");
    let hook = string_field(chain, "hook");
    let program = program_of(family);
    let has_chain =
        |prefix: &str| objects(listing, "chain").any(|other| string_field(other, "name").starts_with(prefix));
    let insert_with_iptables = |target_chain: &str| -> Vec<String> {
        dropped
            .iter()
            .map(|probe| format!("{program} -I {target_chain} {}", probe.iptables()))
            .collect()
    };

    if table == "firewalld" {
        let commands = dropped.iter().copied().map(firewalld_commands).collect();
        ("firewalld".to_owned(), commands)
    } else if has_chain("ufw-") || has_chain("ufw6-") {
        let commands = dropped.iter().copied().map(Probe::ufw).collect();
        ("ufw".to_owned(), commands)
    } else if hook == "forward" && has_chain("DOCKER-USER") {
        (
            "Docker's FORWARD chain".to_owned(),
            insert_with_iptables("DOCKER-USER"),
        )
    } else if table == "filter" && name == hook.to_uppercase() {
        (
            format!("the {name} chain of {program}"),
            insert_with_iptables(name),
        )
    } else {
        let full_name = format!("{family} {table} {name}");
        let commands = dropped
            .iter()
            .map(|probe| format!("nft 'insert rule {full_name} {} accept'", probe.nft()))
            .collect();
        (format!("the nftables chain `{full_name}`"), commands)
    }
}

/// Returns the commands that make firewalld accept the probe.
fn firewalld_commands(probe: &Probe) -> String {
    let [(side, device)] = probe.interfaces.as_slice() else {
        // Only the probes of the agent's own devices have exactly one interface. The others, for a host
        // bridge or a load balancer, use the host's interfaces. Adding those to the trusted zone would open
        // the host itself to the LAN, so a plain nft rule is suggested instead.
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
    // A zone covers only traffic from its interfaces. Traffic to them needs a policy.
    match side {
        Side::In => format!("{trust}; firewall-cmd --reload"),
        Side::Out => format!(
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
fn evaluate_chain(
    listing: &Value,
    chain: &str,
    probe: &Probe,
    guest: Option<Ipv4Addr>,
    remaining_depth: usize,
) -> Option<Verdict> {
    if remaining_depth == 0 {
        return None;
    }
    for rule in objects(listing, "rule").filter(|rule| string_field(rule, "chain") == chain) {
        let statements = rule["expr"].as_array().map(Vec::as_slice).unwrap_or_default();
        let ends_with_return = statements.last().is_some_and(|last| last.get("return").is_some());
        for statement in statements {
            let statement = lookup_verdict_map(statement, probe, guest).unwrap_or(statement);
            // A statement is an object whose only key is its kind.
            let Some((kind, value)) = statement.as_object().and_then(|object| object.iter().next()) else {
                continue;
            };
            let evaluate_target = || {
                evaluate_chain(
                    listing,
                    string_field(value, "target"),
                    probe,
                    guest,
                    remaining_depth - 1,
                )
            };
            match kind.as_str() {
                "accept" => return Some(Verdict::Accept),
                "drop" | "reject" => return Some(Verdict::Drop),
                "xt" if string_field(value, "name") == "REJECT" => return Some(Verdict::Drop),
                "return" => return None,
                "goto" => return evaluate_target(),
                "jump" => {
                    if let Some(target_verdict) = evaluate_target() {
                        return Some(target_verdict);
                    }
                }
                "counter" | "log" => {}
                "match" if always_matches(value, probe, guest) => {}
                _ => {
                    // This condition holds only for some of the probe's packets, or for none.
                    if ends_with_return {
                        // Those packets may return here, so the rest of the chain is not conclusive.
                        return None;
                    }
                    // The rule does not decide the verdict. Go on with the next rule.
                    break;
                }
            }
        }
    }
    None
}

/// If `statement` is a verdict map, returns the verdict of its entry for the probe.
fn lookup_verdict_map<'a>(statement: &'a Value, probe: &Probe, guest: Option<Ipv4Addr>) -> Option<&'a Value> {
    let map = statement.get("vmap")?;
    // Each entry is a pair `[value, verdict]`. It applies if the map's key equals that value.
    for entry in map["data"]["set"].as_array()? {
        let condition = json!({ "op": "==", "left": map["key"], "right": entry[0] });
        if always_matches(&condition, probe, guest) {
            return entry.get(1);
        }
    }
    None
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

    for (side, device) in &probe.interfaces {
        if left["meta"]["key"] == side.nft_key() {
            let mut patterns = values.iter().filter_map(Value::as_str);
            return patterns.any(|pattern| matches_interface(pattern, device));
        }
    }
    if left["meta"]["key"] == "mark" {
        return probe.is_load_balancer() && *right == BALANCED_MARK;
    }
    if left["ct"]["key"] == "status" {
        return probe.is_load_balancer() && right == "dnat";
    }
    if left["ct"]["key"] == "state" {
        // Several states are listed either as a plain array or as a set.
        let mut states = right.as_array().into_iter().flatten().chain(values);
        return states.any(|state| state == "new");
    }

    // A rule may also select routed guests by their subnet.
    if let [(side, device)] = probe.interfaces.as_slice()
        && device == TAP_PATTERN
        && let Some(guest) = guest
    {
        let guest_field = match side {
            Side::In => "saddr",
            Side::Out => "daddr",
        };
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
    let mut findings = Vec::new();
    for hook in ["forward", "input"] {
        let chain = hook.to_uppercase();
        let drops_by_default = rules.lines().any(|rule| rule == format!("-P {chain} DROP"));
        if !drops_by_default {
            continue;
        }
        // An accepting rule may be in a sub-chain, so its hook is guessed: a rule that contains the word
        // `input` belongs to the input hook, and any other rule to the forward hook.
        let is_in_hook = |rule: &str| rule.to_lowercase().contains("input") == (hook == "input");
        let mut commands = Vec::new();
        for probe in probes.iter().filter(|probe| probe.hook == hook) {
            let accept_args = probe.iptables();
            let is_accepted = rules
                .lines()
                .any(|rule| is_in_hook(rule) && rule.ends_with(&accept_args));
            if !is_accepted {
                commands.push(format!("{program} -I {chain} {accept_args}"));
            }
        }
        findings.extend(build_finding(
            &format!("the {chain} chain of {program}"),
            hook,
            commands,
        ));
    }
    findings
}
