//! The node's nftables tables: `inet` filters the guests' IP traffic, and `arp` filters their ARP packets.
//!
//! The tables consist of [`Part`]s, each with its own rule text. An update writes, in one transaction, only
//! the parts whose text has changed. Other parts and counters are not touched, and open connections are not
//! interrupted. Parts inherited from a previous agent process stay in place until this process has taken over
//! or removed their guests.
//!
//! A base chain `at_NAME` looks up a packet's device in a verdict map, and jumps to that device's chain
//! `DEVICE_MAP`. Maps and chains are named after what the guest does: `speaks` checks its packets for
//! spoofing, `calls` filters its traffic to the host, `answers` handles the host's packets to it, and
//! `receives` is its ingress filter. The header of `rules` has the full list.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use hearth_service::tasks::chain;
use ipnet::IpNet;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::error::NetError;
use super::layout;
use super::private_network::RESTORE_MARK_RULE;
use super::rules::{ARP_HOOK_POINT, DROP_REASONS, GuestRules, HOOK_POINTS, HookPoint};

const NFT_TIMEOUT: Duration = Duration::from_secs(30);
/// Name of the table that every transaction of an agent adds and deletes, so that `events` can recognize
/// these transactions.
pub(super) const MARKER_TABLE: &str = "hearth.transaction";

/// An independently updated part of the tables.
///
/// Later variants refer to earlier ones, so parts are created in sort order and removed in reverse order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// The IPv4 addresses of a security group's members.
    Members(String),
    /// The IPv6 addresses of a security group's members.
    Members6(String),
    /// The rules for connections to a security group's members.
    Ingress(String),
    /// The rules for connections from a security group's members.
    Egress(String),
    /// A security group's rules whose peer is `outside`, identified by the name of the group's ingress or
    /// egress chain.
    Outside(String),
    /// A guest's chains and counters, identified by its tap device.
    Guest(String),
    /// The chains of the tunnel to a network's guests on other nodes, identified by the tunnel device.
    Tunnel(String),
    /// A device that connects the nodes. Tunnel packets that arrive on any other device are dropped.
    Link(String),
}

/// Counts of dropped packets, by tap and reason.
pub(super) type Drops = BTreeMap<String, BTreeMap<&'static str, u64>>;

/// What the agent knows about the rules of a part.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Contents {
    /// The rule text that this process writes.
    Text(String),
    /// A previous agent process wrote the part, so its text is unknown.
    Inherited,
    /// The part was inherited, but its guest no longer exists. The next update removes the part.
    Obsolete,
}

type Parts = BTreeMap<Part, Contents>;

/// The agent's record of what the node's tables contain.
#[derive(Debug)]
pub(super) struct Table {
    name: String,
    /// The parts that are in the kernel.
    applied: Parts,
    /// Whether this process has created the base chains.
    has_base_chains: bool,
    /// Whether the kernel's rules may differ from `applied`, so that the next update must rewrite everything.
    needs_rewrite: bool,
}

/// Family and name of the verdict maps that dispatch packets to a tunnel's chains.
const TUNNEL_MAPS: [(&str, &str); 4] = [
    ("inet", "speaks"),
    ("inet", "answers"),
    ("inet", "calls"),
    ("arp", "speaks"),
];

/// Returns the name of a node's tables.
pub(super) fn name_of(node: &str) -> String {
    format!("hearth_{}", node.replace('-', "_"))
}

/// Returns the nft script of a guest's part: its drop counters, its chains, and the map entries that jump to
/// them. `groups` are the names of its security groups; `None` allows all traffic. `shared` are the address
/// ranges of the network that all projects share.
pub(super) fn guest_text(
    table: &str,
    guest: &GuestRules,
    groups: Option<&[String]>,
    shared: &[IpNet],
) -> String {
    let tap = &guest.tap;
    let mut inet_objects = String::new();
    let mut arp_objects = String::new();
    let mut map_elements = String::new();
    for reason in DROP_REASONS {
        let counters = if reason == "arp" {
            &mut arp_objects
        } else {
            &mut inet_objects
        };
        counters.push_str(&format!("counter {tap}_{reason} {{ }}\n"));
    }
    inet_objects.push_str(&format!(
        "chain {tap}_speaks6 {{\n{}}}\n",
        guest.anti_spoofing_rules6()
    ));
    for (map, rules) in guest.chains(groups, shared) {
        inet_objects.push_str(&format!("chain {tap}_{map} {{\n{rules}}}\n"));
        map_elements.push_str(&format!(
            "add element inet {table} {map} {{ \"{tap}\" : jump {tap}_{map} }}\n"
        ));
    }
    arp_objects.push_str(&format!("chain {tap}_speaks {{\n{}}}\n", guest.arp_rules()));
    format!(
        "table inet {table} {{\n{inet_objects}}}\ntable arp {table} {{\n{arp_objects}}}\n{map_elements}\
         add element arp {table} speaks {{ \"{tap}\" : jump {tap}_speaks }}\n"
    )
}

/// Returns the names of the verdict maps that dispatch packets to the guests' chains.
fn guest_maps() -> BTreeSet<&'static str> {
    HOOK_POINTS.iter().map(|point| point.map).collect()
}

impl Part {
    /// Returns the family and name of each chain that is flushed and refilled when this part is written.
    fn chains(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Members(_) | Self::Members6(_) => Vec::new(),
            Self::Outside(chain) => vec![("inet", format!("{chain}_outside"))],
            Self::Ingress(group) => vec![("inet", format!("{group}_ingress"))],
            Self::Egress(group) => vec![("inet", format!("{group}_egress"))],
            Self::Guest(tap) => {
                let mut chains = Vec::new();
                for map in guest_maps() {
                    chains.push(("inet", format!("{tap}_{map}")));
                }
                chains.push(("inet", format!("{tap}_speaks6")));
                chains.push(("arp", format!("{tap}_speaks")));
                chains
            }
            Self::Tunnel(device) => {
                let chains = TUNNEL_MAPS.map(|(family, map)| (family, format!("{device}_{map}")));
                chains.to_vec()
            }
            Self::Link(_) => Vec::new(),
        }
    }

    /// Returns the nft commands that create this part, or replace its contents with `text`.
    ///
    /// The form of `text` depends on the part: a list of addresses for members, the body of one chain for a
    /// group's rules, and a complete script for a guest or a tunnel. A link has no text.
    pub(super) fn write_script(&self, table: &str, text: &str) -> String {
        let mut script = String::new();
        for (family, chain) in self.chains() {
            script.push_str(&format!(
                "add chain {family} {table} {chain}\nflush chain {family} {table} {chain}\n"
            ));
        }
        match self {
            Self::Members(group) => {
                let set = format!("inet {table} {group}_members");
                script.push_str(&fill_set_script(&set, "ipv4_addr", text));
            }
            Self::Members6(group) => {
                let set = format!("inet {table} {group}_members6");
                script.push_str(&fill_set_script(&set, "ipv6_addr", text));
            }
            Self::Ingress(_) | Self::Egress(_) | Self::Outside(_) => {
                for (family, chain) in self.chains() {
                    script.push_str(&format!(
                        "table {family} {table} {{\nchain {chain} {{\n{text}}}\n}}\n"
                    ));
                }
            }
            Self::Guest(_) | Self::Tunnel(_) => script.push_str(text),
            Self::Link(device) => {
                script.push_str(&format!("add element inet {table} links {{ \"{device}\" }}\n"));
            }
        }
        script
    }

    /// Returns the nft commands that remove this part.
    fn removal_script(&self, table: &str) -> String {
        let mut script = String::new();
        // Sets and links have no chains. For the other parts, first remove the map entries that jump to their
        // chains.
        match self {
            Self::Members(group) => return format!("delete set inet {table} {group}_members\n"),
            Self::Members6(group) => return format!("delete set inet {table} {group}_members6\n"),
            Self::Ingress(_) | Self::Egress(_) | Self::Outside(_) => {}
            Self::Guest(tap) => {
                for map in guest_maps() {
                    script.push_str(&format!("delete element inet {table} {map} {{ \"{tap}\" }}\n"));
                }
                script.push_str(&format!("delete element arp {table} speaks {{ \"{tap}\" }}\n"));
            }
            Self::Tunnel(device) => {
                for (family, map) in TUNNEL_MAPS {
                    script.push_str(&format!(
                        "delete element {family} {table} {map} {{ \"{device}\" }}\n"
                    ));
                }
            }
            Self::Link(device) => {
                return format!("delete element inet {table} links {{ \"{device}\" }}\n");
            }
        }
        // Add each object before deleting it: an older agent version created fewer chains and counters, and
        // deleting a missing object would fail the transaction.
        for (family, chain) in self.chains() {
            script.push_str(&format!(
                "add chain {family} {table} {chain}\ndelete chain {family} {table} {chain}\n"
            ));
        }
        if let Self::Guest(tap) = self {
            for reason in DROP_REASONS {
                let family = if reason == "arp" { "arp" } else { "inet" };
                let counter = format!("counter {family} {table} {tap}_{reason}");
                script.push_str(&format!("add {counter}\ndelete {counter}\n"));
            }
        }
        script
    }
}

/// Returns the nft commands that create `set` if it is missing, and replace its contents with `elements`.
fn fill_set_script(set: &str, element_type: &str, elements: &str) -> String {
    let mut script = format!("add set {set} {{ type {element_type}; }}\nflush set {set}\n");
    if !elements.is_empty() {
        script.push_str(&format!("add element {set} {{ {elements} }}\n"));
    }
    script
}

/// Returns the nft commands that create the base chains and the maps that dispatch to the guests' chains.
fn base_chains_script(table: &str) -> String {
    let mut script = format!("add table inet {table}\nadd table arp {table}\n");
    let mut add_base_chain = |family: &str, point: HookPoint| {
        let HookPoint {
            name,
            hook,
            map_key,
            map,
        } = point;
        script.push_str(&format!(
            "add map {family} {table} {map} {{ type ifname : verdict; }}\n\
             add chain {family} {table} at_{name} {{ type {hook}; policy accept; }}\n\
             flush chain {family} {table} at_{name}\n\
             add rule {family} {table} at_{name} {map_key} vmap @{map}\n"
        ));
    };
    for point in HOOK_POINTS {
        add_base_chain("inet", point);
    }
    add_base_chain("arp", ARP_HOOK_POINT);
    // The gate (tc filters on each tap) blocks the guests' traffic unless these chains show that the table
    // exists.
    script += &super::gate::proof_of_presence(table);
    // The last rule drops tunnel packets that arrive on a device other than the links between the nodes.
    script += &format!(
        "add rule inet {table} at_marks {RESTORE_MARK_RULE}\n\
         add set inet {table} links {{ type ifname; }}\n\
         add rule inet {table} at_calls iifname != @links udp dport {} drop\n",
        layout::TUNNEL_PORT
    );
    script
}

/// Returns nft commands that remove the tables, and succeed even if the tables do not exist.
pub(super) fn removal_script(table: &str) -> String {
    ["inet", "arp"]
        .map(|family| format!("add table {family} {table}\ndelete table {family} {table}\n"))
        .concat()
}

impl Table {
    /// Loads the list of parts that a previous agent process left in the kernel.
    pub(super) async fn open(name: String) -> Result<Self, NetError> {
        let mut table = Self {
            applied: BTreeMap::new(),
            has_base_chains: false,
            needs_rewrite: false,
            name,
        };
        let listing = run(&["-j", "-t", "list", "table", "inet", &table.name], "").await?;
        let table_exists = listing.status.success();
        if table_exists {
            table.applied = parts_in(&listing.stdout)
                .into_iter()
                .map(|part| (part, Contents::Inherited))
                .collect();
            if table.applied.is_empty() {
                // No part was recognized, so the table is from an agent version with different chains.
                apply(&removal_script(&table.name)).await?;
            }
        }
        Ok(table)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the taps whose rules were inherited from a previous agent process and have been neither
    /// replaced nor marked for removal.
    pub(super) fn inherited_taps(&self) -> Vec<String> {
        let inherited = self
            .applied
            .iter()
            .filter(|(_, contents)| **contents == Contents::Inherited);
        inherited
            .filter_map(|(part, _)| match part {
                Part::Guest(tap) => Some(tap.clone()),
                _ => None,
            })
            .collect()
    }

    /// Returns the taps that have rules.
    pub(super) fn taps(&self) -> BTreeSet<String> {
        let taps = self.applied.keys().filter_map(|part| match part {
            Part::Guest(tap) => Some(tap.clone()),
            _ => None,
        });
        taps.collect()
    }

    /// Records that a tap's guest no longer exists, so that the next update also removes inherited rules for
    /// the tap.
    pub(super) fn mark_removed(&mut self, tap: &str) {
        if let Some(contents) = self.applied.get_mut(&Part::Guest(tap.to_owned()))
            && *contents == Contents::Inherited
        {
            *contents = Contents::Obsolete;
        }
    }

    /// Records that another program has removed rules, so that the next update rewrites everything.
    pub(super) fn invalidate(&mut self) {
        self.needs_rewrite = true;
    }

    /// Atomically updates the tables to contain the given parts.
    pub(super) async fn set(&mut self, desired: BTreeMap<Part, String>) -> Result<(), NetError> {
        let desired: Parts = desired
            .into_iter()
            .map(|(part, text)| (part, Contents::Text(text)))
            .collect();
        if self.needs_rewrite {
            return self.rewrite(desired).await;
        }
        let next = self.with_inherited_parts(desired.clone());
        let script = self.diff_script(&next);
        if script.is_empty() {
            return Ok(());
        }
        if let Err(error) = apply(&script).await {
            // Another program may have flushed the host's ruleset, so retry with a full rewrite.
            tracing::warn!(error = %chain(&error), "the guests' rules could not be changed; writing them anew");
            return self.rewrite(desired).await;
        }
        self.has_base_chains = !next.is_empty();
        self.applied = next;
        Ok(())
    }

    /// Replaces the tables entirely, whatever they contain. After a failure, the next update is a rewrite
    /// too.
    async fn rewrite(&mut self, desired: Parts) -> Result<(), NetError> {
        self.needs_rewrite = true;
        self.applied.clear();
        self.has_base_chains = false;
        apply(&(removal_script(&self.name) + &self.diff_script(&desired))).await?;
        self.has_base_chains = !desired.is_empty();
        self.applied = desired;
        self.needs_rewrite = false;
        Ok(())
    }

    /// Adds the parts of inherited guests that this process has not taken over yet. While such a guest
    /// exists, all existing non-guest parts are retained too, because its chains may refer to any security
    /// group.
    fn with_inherited_parts(&self, mut desired: Parts) -> Parts {
        let is_guest = |part: &Part| matches!(part, Part::Guest(_));
        let has_inherited_guest = self.applied.iter().any(|(part, contents)| {
            is_guest(part) && *contents == Contents::Inherited && !desired.contains_key(part)
        });
        if has_inherited_guest {
            for (part, contents) in &self.applied {
                if !is_guest(part) || *contents == Contents::Inherited {
                    desired.entry(part.clone()).or_insert_with(|| contents.clone());
                }
            }
        }
        desired
    }

    /// Returns the nft commands that change the tables from their recorded state to `next`.
    fn diff_script(&self, next: &Parts) -> String {
        if next.is_empty() {
            return if self.applied.is_empty() {
                String::new()
            } else {
                removal_script(&self.name)
            };
        }
        let mut script = String::new();
        for (part, contents) in next {
            if let Contents::Text(text) = contents
                && self.applied.get(part) != Some(contents)
            {
                script.push_str(&part.write_script(&self.name, text));
            }
        }
        for part in self.applied.keys().rev().filter(|part| !next.contains_key(part)) {
            script.push_str(&part.removal_script(&self.name));
        }
        if !script.is_empty() && !self.has_base_chains {
            script.insert_str(0, &base_chains_script(&self.name));
        }
        script
    }

    /// Whether the tables contain any part.
    pub(super) fn is_used(&self) -> bool {
        !self.applied.is_empty()
    }

    /// Returns the counts of dropped packets, or `None` if another program has removed a guest's rules.
    ///
    /// `recent` holds counters that the caller has just read. They are read again if a guest is missing from
    /// them.
    pub(super) async fn drops(&self, recent: Option<Drops>) -> Result<Option<Drops>, NetError> {
        if !self.is_used() {
            return Ok(Some(Drops::new()));
        }
        // A guest's rules count as present if each table has one of its counters: `mac` in the `inet` table
        // and `arp` in the `arp` table. The other counters are not required, because rules inherited from an
        // older agent version lack some of them.
        let is_complete = |drops: &Drops| {
            self.applied.keys().all(|part| match part {
                Part::Guest(tap) => drops
                    .get(tap)
                    .is_some_and(|counters| counters.contains_key("mac") && counters.contains_key("arp")),
                _ => true,
            })
        };
        if let Some(recent) = recent
            && is_complete(&recent)
        {
            return Ok(Some(recent));
        }
        let current = counters(&self.name).await?;
        if is_complete(&current) {
            Ok(Some(current))
        } else {
            Ok(None)
        }
    }
}

/// Reads the drop counters of the tables named `table`.
pub(super) async fn counters(table: &str) -> Result<Drops, NetError> {
    let listing = run(&["-j", "list", "counters"], "").await?;
    let listing: Value = serde_json::from_slice(&listing.stdout)
        .map_err(|error| NetError::Nft(format!("the counters cannot be read: {error}")))?;
    let mut drops = Drops::new();
    for counter in objects(&listing, "counter").filter(|counter| string_field(counter, "table") == table) {
        // A counter is named `TAP_REASON`.
        let Some((tap, name)) = string_field(counter, "name").split_once('_') else {
            continue;
        };
        let reason = DROP_REASONS.into_iter().find(|reason| *reason == name);
        if let (Some(reason), Some(packets)) = (reason, counter.get("packets").and_then(Value::as_u64)) {
            drops.entry(tap.to_owned()).or_default().insert(reason, packets);
        }
    }
    Ok(drops)
}

/// Iterates over the objects of one kind in the JSON output of `nft`.
pub(super) fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let entries = listing.get("nftables").and_then(Value::as_array);
    entries
        .into_iter()
        .flatten()
        .filter_map(move |object| object.get(kind))
}

/// Returns a string field of a JSON object, or an empty string if it is missing.
pub(super) fn string_field<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Identifies the parts in a JSON listing of the `inet` table by the names of their chains and sets.
fn parts_in(listing: &[u8]) -> BTreeSet<Part> {
    let Ok(parsed) = serde_json::from_slice::<Value>(listing) else {
        return BTreeSet::new();
    };
    let chains = objects(&parsed, "chain").filter_map(|chain| {
        let (owner, suffix) = string_field(chain, "name").split_once('_')?;
        match suffix {
            "ingress" => Some(Part::Ingress(owner.to_owned())),
            "egress" => Some(Part::Egress(owner.to_owned())),
            "ingress_outside" => Some(Part::Outside(format!("{owner}_ingress"))),
            "egress_outside" => Some(Part::Outside(format!("{owner}_egress"))),
            // Each guest is recognized by its `receives` chain, and each tunnel by its `answers` chain.
            // `at_receives` is a base chain, not a guest's.
            "receives" if owner != "at" => Some(Part::Guest(owner.to_owned())),
            "answers" if owner.starts_with(layout::TUNNEL_PREFIX) => Some(Part::Tunnel(owner.to_owned())),
            _ => None,
        }
    });
    let sets = objects(&parsed, "set").filter_map(|set| {
        let (group, suffix) = string_field(set, "name").split_once('_')?;
        match suffix {
            "members" => Some(Part::Members(group.to_owned())),
            "members6" => Some(Part::Members6(group.to_owned())),
            _ => None,
        }
    });
    chains.chain(sets).collect()
}

/// Prefixes a script with [`MARKER_TABLE`], so that it is not mistaken for another program's change.
pub(super) fn with_marker(script: &str) -> String {
    format!("add table inet {MARKER_TABLE}\ndelete table inet {MARKER_TABLE}\n{script}")
}

/// Returns the family and name of each table on the host.
pub(super) async fn list() -> Result<Vec<(String, String)>, NetError> {
    let listing = super::ip::run("nft list tables", "").await?;
    let tables = listing
        .lines()
        .filter_map(|line| line.strip_prefix("table ")?.split_once(' '));
    Ok(tables
        .map(|(family, name)| (family.to_owned(), name.to_owned()))
        .collect())
}

/// Runs an nft script as one atomic transaction.
pub(super) async fn apply(script: &str) -> Result<(), NetError> {
    let output = run(&["-f", "-"], &with_marker(script)).await?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(NetError::Nft(
        text.lines().next().unwrap_or("no message").to_owned(),
    ))
}

/// Runs `nft` with `input` on its standard input. The caller must check the exit status.
pub(super) async fn run(arguments: &[&str], input: &str) -> Result<Output, NetError> {
    let io_error = |action| move |source: io::Error| NetError::Io { action, source };
    let mut child = Command::new("nft")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(io_error("start `nft` (package nftables)"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin
            .write_all(input.as_bytes())
            .await
            .map_err(io_error("talk to `nft`"))?;
    }
    tokio::time::timeout(NFT_TIMEOUT, child.wait_with_output())
        .await
        .map_err(|_| NetError::TimedOut {
            command: "nft".to_owned(),
            limit: NFT_TIMEOUT,
        })?
        .map_err(io_error("wait for `nft`"))
}
