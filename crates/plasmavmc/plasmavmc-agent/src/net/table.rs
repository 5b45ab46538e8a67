//! The node's nftables tables: `inet` for what guests send and receive, `arp` for what they say of themselves.
//!
//! They are made of parts with a text each. What differs from the text that was written last is written, in one
//! transaction; the rest is not touched, and neither are conversations under way, nor the counters. A part that an earlier
//! agent has left is kept until its guest is known to this one.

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
use super::own::RETURNS;
use super::rules::{GuestRules, PLACES, REASONS};

const LIMIT: Duration = Duration::from_secs(30);
/// The table by which `events` recognizes an agent's transactions.
pub(super) const MARKER: &str = "hearth.transaction";

/// Something in the tables. In this order they can be made, and in the opposite one removed: what comes later refers to
/// what comes earlier.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// The IPv4 addresses of a security group's members.
    Members(String),
    /// Their IPv6 addresses.
    Members6(String),
    /// What may begin a conversation with a member of a security group.
    Ingress(String),
    /// What a member may begin.
    Egress(String),
    /// The rules for the peer `outside`, by the name of the group's ingress or egress chain.
    Outside(String),
    /// A guest, by its tap.
    Guest(String),
    /// The way to a network's guests on other machines, by its device.
    Tunnel(String),
    /// The link that joins the machines, by its device: tunnels come by no other one.
    Link(String),
}

/// Packets dropped, by tap and reason.
pub(super) type Drops = BTreeMap<String, BTreeMap<&'static str, u64>>;

/// The tables of one node, as far as they are known.
#[derive(Debug)]
pub(super) struct Table {
    name: String,
    /// Text of each part as it was written; none: an earlier agent wrote it.
    written: BTreeMap<Part, Option<String>>,
    /// The base chains stand.
    founded: bool,
    /// What stands there is not known any more.
    lost: bool,
}

/// The maps by which packets of a tunnel are found.
const TUNNEL_MAPS: [(&str, &str); 4] = [
    ("inet", "speaks"),
    ("inet", "answers"),
    ("inet", "calls"),
    ("arp", "speaks"),
];

/// The name of a node's tables.
pub(super) fn name_of(node: &str) -> String {
    format!("hearth_{}", node.replace('-', "_"))
}

/// The text of a guest's part.
pub(super) fn guest_text(
    table: &str,
    guest: &GuestRules,
    groups: Option<&[String]>,
    shared: &[IpNet],
) -> String {
    let tap = &guest.tap;
    let mut inet = String::new();
    let mut arp = String::new();
    let mut last = String::new();
    for reason in REASONS {
        let counters = if reason == "arp" { &mut arp } else { &mut inet };
        counters.push_str(&format!("counter {tap}_{reason} {{ }}\n"));
    }
    inet.push_str(&format!("chain {tap}_speaks6 {{\n{}}}\n", guest.speaks6()));
    for (place, rules) in guest.chains(groups, shared) {
        inet.push_str(&format!("chain {tap}_{place} {{\n{rules}}}\n"));
        last.push_str(&format!(
            "add element inet {table} {place} {{ \"{tap}\" : jump {tap}_{place} }}\n"
        ));
    }
    arp.push_str(&format!("chain {tap}_speaks {{\n{}}}\n", guest.arp()));
    format!(
        "table inet {table} {{\n{inet}}}\ntable arp {table} {{\n{arp}}}\n{last}\
         add element arp {table} speaks {{ \"{tap}\" : jump {tap}_speaks }}\n"
    )
}

/// The maps that lead to guests' chains.
fn maps() -> BTreeSet<&'static str> {
    PLACES.iter().map(|place| place.map).collect()
}

impl Part {
    /// The chains that are filled anew with it.
    fn chains(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Members(_) | Self::Members6(_) => Vec::new(),
            Self::Outside(chain) => vec![("inet", format!("{chain}_outside"))],
            Self::Ingress(group) => vec![("inet", format!("{group}_ingress"))],
            Self::Egress(group) => vec![("inet", format!("{group}_egress"))],
            Self::Guest(tap) => {
                let chains = maps().into_iter().map(|map| ("inet", format!("{tap}_{map}")));
                chains
                    .chain([
                        ("inet", format!("{tap}_speaks6")),
                        ("arp", format!("{tap}_speaks")),
                    ])
                    .collect()
            }
            Self::Tunnel(device) => {
                let chains = TUNNEL_MAPS.map(|(family, map)| (family, format!("{device}_{map}")));
                chains.to_vec()
            }
            Self::Link(_) => Vec::new(),
        }
    }

    pub(super) fn write(&self, table: &str, text: &str) -> String {
        let mut script = String::new();
        for (family, chain) in self.chains() {
            script.push_str(&format!(
                "add chain {family} {table} {chain}\nflush chain {family} {table} {chain}\n"
            ));
        }
        match self {
            Self::Members(group) | Self::Members6(group) => {
                let (suffix, kind) = if matches!(self, Self::Members(_)) {
                    ("", "ipv4_addr")
                } else {
                    ("6", "ipv6_addr")
                };
                let set = format!("inet {table} {group}_members{suffix}");
                script.push_str(&format!("add set {set} {{ type {kind}; }}\nflush set {set}\n"));
                if !text.is_empty() {
                    script.push_str(&format!("add element {set} {{ {text} }}\n"));
                }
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

    fn remove(&self, table: &str) -> String {
        let mut script = String::new();
        match self {
            Self::Members(group) => return format!("delete set inet {table} {group}_members\n"),
            Self::Members6(group) => return format!("delete set inet {table} {group}_members6\n"),
            Self::Ingress(_) | Self::Egress(_) | Self::Outside(_) => {}
            Self::Guest(tap) => {
                for map in maps() {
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
        // Each is added first, because an older agent has made fewer chains and counters.
        for (family, chain) in self.chains() {
            script.push_str(&format!(
                "add chain {family} {table} {chain}\ndelete chain {family} {table} {chain}\n"
            ));
        }
        if let Self::Guest(tap) = self {
            for reason in REASONS {
                let family = if reason == "arp" { "arp" } else { "inet" };
                let counter = format!("counter {family} {table} {tap}_{reason}");
                script.push_str(&format!("add {counter}\ndelete {counter}\n"));
            }
        }
        script
    }
}

/// The base chains and the maps by which they find guests.
fn foundation(table: &str) -> String {
    let mut script = format!("add table inet {table}\nadd table arp {table}\n");
    let mut chain = |family: &str, name: &str, hook: &str, device: &str, map: &str| {
        script.push_str(&format!(
            "add map {family} {table} {map} {{ type ifname : verdict; }}\n\
             add chain {family} {table} at_{name} {{ type {hook}; policy accept; }}\n\
             flush chain {family} {table} at_{name}\n\
             add rule {family} {table} at_{name} {device} vmap @{map}\n"
        ));
    };
    for place in PLACES {
        chain("inet", place.name, place.hook, place.device, place.map);
    }
    chain(
        "arp",
        "speaks",
        "filter hook input priority 0",
        "iifname",
        "speaks",
    );
    script
        + &super::gate::proof_of_presence(table)
        + &format!(
            "add rule inet {table} at_marks {RETURNS}\n\
             add set inet {table} links {{ type ifname; }}\n\
             add rule inet {table} at_calls iifname != @links udp dport {} drop\n",
            layout::TUNNEL_PORT
        )
}

/// Removes the tables, whether or not they are there.
pub(super) fn removal(table: &str) -> String {
    ["inet", "arp"]
        .map(|family| format!("add table {family} {table}\ndelete table {family} {table}\n"))
        .concat()
}

impl Table {
    /// Looks at what an earlier agent has left of the tables.
    pub(super) async fn open(name: String) -> Result<Self, NetError> {
        let mut table = Self {
            written: BTreeMap::new(),
            founded: false,
            lost: false,
            name,
        };
        let listed = run(&["-j", "-t", "list", "table", "inet", &table.name], "").await?;
        if listed.status.success() {
            table.written = parts_in(&listed.stdout)
                .into_iter()
                .map(|part| (part, None))
                .collect();
            if table.written.is_empty() {
                // Nothing in there is known: it is of a version that had other chains.
                apply(&removal(&table.name)).await?;
            }
        }
        Ok(table)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Taps that an earlier agent has left rules for, and that nobody has spoken of since.
    pub(super) fn strangers(&self) -> Vec<String> {
        let left = self.written.iter().filter(|(_, text)| text.is_none());
        left.filter_map(|(part, _)| match part {
            Part::Guest(tap) => Some(tap.clone()),
            _ => None,
        })
        .collect()
    }

    /// The taps that have rules.
    pub(super) fn taps(&self) -> BTreeSet<String> {
        let taps = self.written.keys().filter_map(|part| match part {
            Part::Guest(tap) => Some(tap.clone()),
            _ => None,
        });
        taps.collect()
    }

    /// The guest of a tap is gone: if an earlier agent has left rules for it, they go with the next change.
    pub(super) fn forget(&mut self, tap: &str) {
        if let Some(text) = self.written.get_mut(&Part::Guest(tap.to_owned())) {
            text.get_or_insert_default();
        }
    }

    /// Somebody has removed rules: the next change writes all of them.
    pub(super) fn lost(&mut self) {
        self.lost = true;
    }

    /// Makes the tables what is wanted; all of it or nothing.
    pub(super) async fn set(&mut self, wanted: BTreeMap<Part, String>) -> Result<(), NetError> {
        let wanted: BTreeMap<Part, Option<String>> = wanted
            .into_iter()
            .map(|(part, text)| (part, Some(text)))
            .collect();
        if self.lost {
            return self.rewrite(wanted).await;
        }
        let next = self.with_strangers(wanted.clone());
        let script = self.script(&next);
        if script.is_empty() {
            return Ok(());
        }
        if let Err(error) = apply(&script).await {
            // Somebody may have flushed the machine's rules: then all of it is written anew.
            tracing::warn!(error = %chain(&error), "the guests' rules could not be changed; writing them anew");
            return self.rewrite(wanted).await;
        }
        self.founded = !next.is_empty();
        self.written = next;
        Ok(())
    }

    /// Writes everything, whatever is there.
    async fn rewrite(&mut self, wanted: BTreeMap<Part, Option<String>>) -> Result<(), NetError> {
        self.lost = true;
        self.written.clear();
        self.founded = false;
        apply(&(removal(&self.name) + &self.script(&wanted))).await?;
        self.founded = !wanted.is_empty();
        self.written = wanted;
        self.lost = false;
        Ok(())
    }

    /// With what an earlier agent has left for guests that this one does not know yet. Their chains may refer to any of
    /// the groups.
    fn with_strangers(&self, mut wanted: BTreeMap<Part, Option<String>>) -> BTreeMap<Part, Option<String>> {
        let guest = |part: &Part| matches!(part, Part::Guest(_));
        let strangers = self
            .written
            .iter()
            .filter(|(part, text)| guest(part) && text.is_none());
        if strangers.clone().any(|(part, _)| !wanted.contains_key(part)) {
            for (part, text) in &self.written {
                if !guest(part) || text.is_none() {
                    wanted.entry(part.clone()).or_insert_with(|| text.clone());
                }
            }
        }
        wanted
    }

    fn script(&self, next: &BTreeMap<Part, Option<String>>) -> String {
        if next.is_empty() {
            return if self.written.is_empty() {
                String::new()
            } else {
                removal(&self.name)
            };
        }
        let mut script = String::new();
        for (part, text) in next {
            if let Some(text) = text
                && self.written.get(part) != Some(&Some(text.clone()))
            {
                script.push_str(&part.write(&self.name, text));
            }
        }
        for part in self.written.keys().rev().filter(|part| !next.contains_key(part)) {
            script.push_str(&part.remove(&self.name));
        }
        if !script.is_empty() && !self.founded {
            script.insert_str(0, &foundation(&self.name));
        }
        script
    }

    /// Whether it has anything in it.
    pub(super) fn is_used(&self) -> bool {
        !self.written.is_empty()
    }

    /// Packets dropped so far, by tap and reason. `None`: somebody has removed rules of guests. `recent` are counters that were
    /// just read; they are read again if a guest is missing in them.
    pub(super) async fn drops(&self, recent: Option<Drops>) -> Result<Option<Drops>, NetError> {
        if !self.is_used() {
            return Ok(Some(Drops::new()));
        }
        // One counter of each table. The rules of an older agent lack some of the others.
        let is_whole = |drops: &Drops| {
            self.written.keys().all(|part| match part {
                Part::Guest(tap) => drops
                    .get(tap)
                    .is_some_and(|counters| counters.contains_key("mac") && counters.contains_key("arp")),
                _ => true,
            })
        };
        match recent.filter(is_whole) {
            Some(recent) => Ok(Some(recent)),
            None => Ok(Some(counters(&self.name).await?).filter(is_whole)),
        }
    }
}

/// Reads the counters of the tables `table`.
pub(super) async fn counters(table: &str) -> Result<Drops, NetError> {
    let listed = run(&["-j", "list", "counters"], "").await?;
    let listed: Value = serde_json::from_slice(&listed.stdout)
        .map_err(|error| NetError::Nft(format!("the counters cannot be read: {error}")))?;
    let mut drops = Drops::new();
    for counter in objects(&listed, "counter").filter(|counter| text(counter, "table") == table) {
        let Some((tap, name)) = text(counter, "name").split_once('_') else {
            continue;
        };
        let reason = REASONS.into_iter().find(|reason| *reason == name);
        if let (Some(reason), Some(packets)) = (reason, counter.get("packets").and_then(Value::as_u64)) {
            drops.entry(tap.to_owned()).or_default().insert(reason, packets);
        }
    }
    Ok(drops)
}

pub(super) fn objects<'a>(listed: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = listed.get("nftables").and_then(Value::as_array);
    all.into_iter()
        .flatten()
        .filter_map(move |object| object.get(kind))
}

pub(super) fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// The parts that a listing of the table `inet` has, by the names of their chains and sets.
fn parts_in(listing: &[u8]) -> BTreeSet<Part> {
    let Ok(listed) = serde_json::from_slice::<Value>(listing) else {
        return BTreeSet::new();
    };
    let chains = objects(&listed, "chain").filter_map(|chain| {
        let (owner, rest) = text(chain, "name").split_once('_')?;
        match rest {
            "ingress" => Some(Part::Ingress(owner.to_owned())),
            "egress" => Some(Part::Egress(owner.to_owned())),
            "ingress_outside" => Some(Part::Outside(format!("{owner}_ingress"))),
            "egress_outside" => Some(Part::Outside(format!("{owner}_egress"))),
            "receives" if owner != "at" => Some(Part::Guest(owner.to_owned())),
            "answers" if owner.starts_with(layout::TUNNEL_PREFIX) => Some(Part::Tunnel(owner.to_owned())),
            _ => None,
        }
    });
    let sets = objects(&listed, "set").filter_map(|set| match text(set, "name").split_once('_')? {
        (group, "members") => Some(Part::Members(group.to_owned())),
        (group, "members6") => Some(Part::Members6(group.to_owned())),
        _ => None,
    });
    chains.chain(sets).collect()
}

/// A script that does not count as another program's change.
pub(super) fn marked(script: &str) -> String {
    format!("add table inet {MARKER}\ndelete table inet {MARKER}\n{script}")
}

/// The family and name of each table of the host.
pub(super) async fn list() -> Result<Vec<(String, String)>, NetError> {
    let listed = super::ip::run("nft list tables", "").await?;
    let tables = listed
        .lines()
        .filter_map(|line| line.strip_prefix("table ")?.split_once(' '));
    Ok(tables
        .map(|(family, name)| (family.to_owned(), name.to_owned()))
        .collect())
}

/// Runs a script; all of it or nothing.
pub(super) async fn apply(script: &str) -> Result<(), NetError> {
    let output = run(&["-f", "-"], &marked(script)).await?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(NetError::Nft(
        text.lines().next().unwrap_or("no message").to_owned(),
    ))
}

pub(super) async fn run(arguments: &[&str], input: &str) -> Result<Output, NetError> {
    let io = |action| move |source: io::Error| NetError::Io { action, source };
    let mut child = Command::new("nft")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(io("start `nft` (package nftables)"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin
            .write_all(input.as_bytes())
            .await
            .map_err(io("talk to `nft`"))?;
    }
    tokio::time::timeout(LIMIT, child.wait_with_output())
        .await
        .map_err(|_| NetError::Nft(format!("not done after {} s", LIMIT.as_secs())))?
        .map_err(io("wait for `nft`"))
}
