//! Makes the guest firewall fail closed: the gate drops guests' traffic while the node's ruleset is missing
//! or outdated, even when no agent is running.
//!
//! ```text
//! from a guest:  tc marks the packet ──> nftables clears the mark ──> a routing rule drops what is still marked
//!                                                                     (on a bridged port, tc on its veth)
//! to a guest:                            nftables stamps the packet ──> tc drops what has no stamp
//! ```
//!
//! Marks and stamps carry a generation number, which increases with every change of the firewall. The tc
//! filters read the current generation from an eBPF map, which is not part of any ruleset. An outdated
//! ruleset that is loaded from a saved copy therefore passes nothing. The stamp is stored in the packet's
//! priority, because the mark is needed to select the routing table for ICMP errors.
//!
//! The gate's nftables rules are in tables of their own, which could outlive the firewall's tables. The
//! firewall therefore gives a *proof of presence*: it sets each packet's priority to the tap's device group.
//! The gate clears the mark, or writes the stamp, only on packets with that proof.
//!
//! The filters are attached to a tap's root and ingress qdiscs, and not to a `clsact` qdisc, for the sake of
//! downgrades. An older agent that supports rate limits deletes those two qdiscs, and the filters with them.
//! An agent without rate limits leaves both the filters and the gate's tables in place.

mod blackhole;
mod bpf;

use std::collections::BTreeSet;
use std::io;

use nix::net::if_::if_nametoindex;

use super::error::NetError;
use super::kernel::{self, Fact, Hook, Links};
use super::layout::{GATE_MARK, TAP_PREFIX};
use super::{ip, shaping, table};
use bpf::{Map, Programs};

pub(super) const TABLE_SUFFIX: &str = "gate";
/// The highest byte of the device group that every agent assigns to its taps.
const GROUP_PREFIX: u8 = 0x48;

/// The taps whose firewall rules are in place.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ports {
    pub(super) routed: BTreeSet<String>,
    pub(super) bridged: BTreeSet<String>,
}

/// The ports that the gate's tables admit.
#[derive(Debug, PartialEq, Eq)]
enum AdmittedPorts {
    Known(Ports),
    /// A previous agent process wrote the tables.
    Unknown,
}

impl AdmittedPorts {
    fn are_known_to_be(&self, ports: &Ports) -> bool {
        matches!(self, Self::Known(admitted) if admitted == ports)
    }
}

#[derive(Debug)]
pub(super) struct Gate {
    table: String,
    /// The device group of this node's taps. It identifies a tap's owner: after a failover between agents on
    /// one host, two nodes have rules for the same tap.
    group: u32,
    /// The eBPF programs, or the reason why they cannot be used on this host.
    programs: Result<Programs, String>,
    /// The generation of the gate's tables.
    generation: u16,
    ports: AdmittedPorts,
    /// The nftables families in which the gate's table exists.
    table_families: BTreeSet<String>,
}

/// Returns the device group of the node that owns this table.
pub(super) fn group_of(table: &str) -> u32 {
    // A node's tables are named `BASE` or `BASE.SUFFIX`, and all of them yield the same group.
    let base = table.split_once('.').map_or(table, |(base, _)| base);
    let [high, middle, low] = ip::digest(base);
    u32::from_be_bytes([GROUP_PREFIX, high, middle, low])
}

/// Returns the chains that the firewall adds to its `table` for routed ports. They prove to the gate that
/// this table exists, by setting a packet's priority to the tap's device group.
pub(super) fn proof_of_presence(table: &str) -> String {
    let group = group_of(table);
    let mut script = String::new();
    for (hook, priority, group_field) in [("prerouting", -470, "iifgroup"), ("postrouting", 450, "oifgroup")]
    {
        let chain = format!("inet {table} at_{hook}");
        script += &format!(
            "add chain {chain} {{ type filter hook {hook} priority {priority}; }}\n\
             flush chain {chain}\n\
             add rule {chain} {group_field} {group} meta priority set {group}\n"
        );
    }
    script
}

/// Returns the generation that a chain of the gate's tables records in its name, if it is that chain.
pub(super) fn generation_of_chain(name: &str) -> Option<u16> {
    name.strip_prefix("generation_")?.parse().ok()
}

fn is_agent_group(group: u32) -> bool {
    group >> 24 == u32::from(GROUP_PREFIX)
}

fn links() -> Result<Links, NetError> {
    Links::read().map_err(NetError::io("list the network devices"))
}

/// Returns the taps of a node, whether or not it has rules for them.
pub(super) fn taps_of(node: &str) -> Result<Vec<String>, NetError> {
    let group = group_of(&table::name_of(node));
    let Links(devices) = links()?;
    let node_taps = devices
        .into_iter()
        .filter(|(name, link)| name.starts_with(TAP_PREFIX) && link.group == group);
    Ok(node_taps.map(|(name, _)| name).collect())
}

/// Removes the blackhole routing rule, unless any agent on this host still has a tap.
pub(super) fn release() -> Result<(), NetError> {
    let Links(devices) = links()?;
    if devices.values().any(|link| is_agent_group(link.group)) {
        return Ok(());
    }
    blackhole::remove().map_err(NetError::io("delete the routing rule for unchecked packets"))
}

/// Opens the generation map that the gate's filter on this tap uses, if the tap has such a filter.
fn map_of_tap(tap: &str) -> Option<Map> {
    let index = if_nametoindex(tap).ok()?;
    let filter_names = kernel::filters(index, Hook::Root).ok()?;
    filter_names.iter().find_map(|name| Map::of_filter(name))
}

impl Gate {
    /// Takes over the gate of a previous agent process, or creates a new one. Also returns whether the
    /// firewall is current, which is false if the ruleset was replaced while no agent was running.
    pub(super) async fn resume(node: &str) -> Result<(Self, bool), NetError> {
        let existing_map = taps_of(node)?.iter().find_map(|tap| map_of_tap(tap));
        let map_generation = existing_map.as_ref().and_then(|map| map.get().ok());
        let programs = match existing_map {
            Some(map) => Programs::load(map),
            None => Map::create().and_then(Programs::load),
        };
        let mut gate = Self {
            table: format!("{}.{TABLE_SUFFIX}", table::name_of(node)),
            group: group_of(&table::name_of(node)),
            programs: programs.map_err(|error| format!("cannot load an eBPF program: {error}")),
            generation: map_generation.unwrap_or_else(rand::random),
            ports: AdmittedPorts::Known(Ports::default()),
            table_families: BTreeSet::new(),
        };
        let Some(map_generation) = map_generation else {
            // The gate is new, so there is no earlier ruleset that could be outdated.
            let is_firewall_current = true;
            return Ok((gate, is_firewall_current));
        };

        let table_generations = gate.read_table_generations().await?;
        // The previous agent may have died after writing the tables but before updating the map, so the
        // tables may be one generation ahead.
        let matching_generation = [map_generation, map_generation.wrapping_add(1)]
            .into_iter()
            .find(|generation| table_generations == [*generation]);
        if let Some(generation) = matching_generation {
            gate.generation = generation;
            gate.ports = AdmittedPorts::Unknown;
            gate.publish_generation()?;
        }
        let is_firewall_current = matching_generation.is_some();
        Ok((gate, is_firewall_current))
    }

    /// Reads the generation that the gate's table records in the name of an empty chain. There are several
    /// generations if a saved ruleset was loaded on top of the table.
    async fn read_table_generations(&self) -> Result<Vec<u16>, NetError> {
        let listing = table::run(&["-t", "list", "table", "inet", &self.table], "").await?;
        let listing = String::from_utf8_lossy(&listing.stdout);
        Ok(listing
            .split_whitespace()
            .filter_map(generation_of_chain)
            .collect())
    }

    /// Tests the filters on an unused tap, and disables the gate if the kernel rejects them.
    pub(super) async fn probe_filter_support(&mut self, tap: &str) -> Result<(), NetError> {
        let veth = None;
        match self.attach_filters(tap, veth).await {
            Ok(()) => {}
            Err(error) if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) => {
                return Err(NetError::io("attach a tc filter")(error));
            }
            Err(error) => self.programs = Err(format!("cannot attach a tc filter: {error}")),
        }
        Ok(())
    }

    /// Returns the reason why the firewall cannot fail closed on this host, if any.
    pub(super) fn unavailable_reason(&self) -> Option<&String> {
        self.programs.as_ref().err()
    }

    /// Whether a tap in this device group belongs to another agent on this host.
    pub(super) fn is_other_agents_group(&self, group: u32) -> bool {
        is_agent_group(group) && group != self.group
    }

    /// Records in which families the gate's table exists, given the family and name of each table on the
    /// host.
    pub(super) fn find_tables(&mut self, tables: &[(String, String)]) {
        let gate_tables = tables.iter().filter(|(_, name)| *name == self.table);
        self.table_families = gate_tables.map(|(family, _)| family.clone()).collect();
    }

    /// Whether the gate works on this host and may have ports.
    fn is_used(&self) -> bool {
        let has_no_ports = self.ports.are_known_to_be(&Ports::default());
        self.programs.is_ok() && !has_no_ports
    }

    pub(super) fn next_generation(&self) -> u16 {
        self.generation.wrapping_add(1)
    }

    /// Admits exactly these ports, without interrupting their traffic. If the ports or the firewall have
    /// changed, this moves to the next generation, which invalidates every saved ruleset. Fails if the
    /// kernel's ruleset is not the current one.
    ///
    /// `commit` may end only once the tables of [`Self::next_generation`] are in force.
    pub(super) async fn advance(
        &mut self,
        ports: Ports,
        firewall_has_changed: bool,
        commit: impl Future<Output = ()>,
    ) -> Result<(), NetError> {
        let has_tables_to_delete = !self.is_used() && !self.table_families.is_empty();
        if self.ports.are_known_to_be(&ports) && !firewall_has_changed && !has_tables_to_delete {
            return Ok(());
        }
        // Deleting the current generation's chain fails the whole transaction if another program has replaced
        // the ruleset.
        let mut precondition = String::new();
        if self.is_used() {
            precondition = format!(
                "delete chain inet {} generation_{}\n",
                self.table, self.generation
            );
        }
        self.replace_tables(&precondition, ports, self.next_generation(), commit)
            .await?;
        self.publish_generation()
    }

    /// Writes tables that pass nothing until [`Self::advance`] is called. If the ruleset is flushed in
    /// between, `advance` fails and the gate stays closed.
    pub(super) async fn close(&mut self, ports: Ports) -> Result<(), NetError> {
        // The tables pass packets only while they are at most one generation ahead of the map. The map is not
        // updated here, so tables that are two ahead pass nothing.
        let rejected_generation = self.generation.wrapping_add(2);
        let no_precondition = "";
        self.replace_tables(
            no_precondition,
            ports,
            rejected_generation,
            std::future::pending(),
        )
        .await
    }

    /// Stores the tables' generation in the map, so that the tc filters use it.
    fn publish_generation(&self) -> Result<(), NetError> {
        let Ok(programs) = &self.programs else {
            return Ok(());
        };
        let result = programs.map.set(self.generation);
        result.map_err(NetError::io("update the firewall's generation"))
    }

    /// Replaces the gate's tables with those of `generation`, in one transaction. Nothing changes if the nft
    /// commands in `precondition` fail.
    async fn replace_tables(
        &mut self,
        precondition: &str,
        ports: Ports,
        generation: u16,
        commit: impl Future<Output = ()>,
    ) -> Result<(), NetError> {
        let table = &self.table;
        let mut script = precondition.to_owned();
        for family in &self.table_families {
            script += &format!("add table {family} {table}\ndelete table {family} {table}\n");
        }
        let mut table_families = BTreeSet::new();
        for (family, taps) in [
            ("inet", &ports.routed),
            ("arp", &ports.routed),
            ("bridge", &ports.bridged),
        ] {
            // The generation is read from the `inet` table, so that table is needed even with only bridged
            // ports.
            let holds_generation = family == "inet" && !ports.bridged.is_empty();
            if self.programs.is_ok() && (holds_generation || !taps.is_empty()) {
                script += &self.table_text(family, taps, generation);
                table_families.insert(family.to_owned());
            }
        }
        if !script.is_empty() {
            // After the commit, `nft` cannot exit until the kernel has freed the old tables, which takes about 15 ms.
            // A starting guest need not wait for that.
            tokio::select! {
                result = table::apply(&script) => result?,
                () = commit => {}
            }
        }
        self.generation = generation;
        self.ports = AdmittedPorts::Known(ports);
        self.table_families = table_families;

        // Release the routing rule only when this call has removed the gate's last table.
        let has_removed_last_table = !self.is_used() && !script.is_empty();
        if has_removed_last_table {
            release()
        } else {
            self.ensure_blackhole_rule()
        }
    }

    /// Returns the gate's table for one family. It has these chains:
    ///
    /// - `outdated` drops a guest's packet whose mark is from another generation.
    /// - `checked` clears the mark of a packet from an admitted tap.
    /// - `stamp` stamps a packet to an admitted tap.
    /// - `outdated_stamp` erases a stamp from another generation.
    ///
    /// Loading a saved ruleset without a flush appends its rules to these. That fails closed too, because no
    /// mark or stamp passes the checks of both generations.
    fn table_text(&self, family: &str, taps: &BTreeSet<String>, generation: u16) -> String {
        let Self { table, group, .. } = self;
        let current = GATE_MARK | u32::from(generation);
        // The map is updated after the tables, so packets may still be marked with the previous generation.
        let previous = GATE_MARK | u32::from(generation.wrapping_sub(1));
        let is_marked = format!("meta mark and 0xffff0000 == {GATE_MARK} iifgroup {group}");
        let hook = if family == "arp" { "input" } else { "prerouting" };
        let quoted_taps: Vec<String> = taps.iter().map(|tap| format!("\"{tap}\"")).collect();
        let elements = if taps.is_empty() {
            String::new()
        } else {
            format!("elements = {{ {} }}", quoted_taps.join(", "))
        };

        // On a bridged port, `checked` must run after the anti-spoofing rules, whose priority is -300.
        let checked_priority = if family == "bridge" { -290 } else { -460 };
        // The set `strict` lists the taps whose packets need the proof of presence. It starts with every tap,
        // and `hand_over` empties it.
        let require_proof = |selector: &str| format!("{selector} @strict meta priority != {group} return\n");
        let (require_proof_in, require_proof_out) = match family {
            // On the way to a bridged guest, only IP packets pass the rules that give the proof.
            "bridge" => (
                require_proof("iifname"),
                require_proof("ether type { ip, ip6 } oifname"),
            ),
            "inet" => (require_proof("iifname"), require_proof("oifname")),
            // `arp`, whose packets carry no proof.
            _ => (String::new(), String::new()),
        };

        let mut text = format!(
            "table {family} {table} {{\n\
             set ports {{ type ifname; {elements} }}\n\
             set strict {{ type ifname; {elements} }}\n\
             chain generation_{generation} {{\n\
             }}\n\
             chain outdated {{\n\
               type filter hook {hook} priority -480;\n\
               {is_marked} meta mark != {previous} meta mark != {current} drop\n\
             }}\n\
             chain checked {{\n\
               type filter hook {hook} priority {checked_priority};\n\
               {require_proof_in}\
               {is_marked} iifname @ports meta mark set 0 meta priority set 0\n\
             }}\n"
        );
        // ARP packets to a guest need no stamp.
        if family != "arp" {
            text += &format!(
                "chain stamp {{\n\
                   type filter hook postrouting priority 460;\n\
                   {require_proof_out}\
                   oifgroup {group} oifname @ports meta priority set {current:#x}\n\
                 }}\n\
                 chain outdated_stamp {{\n\
                   type filter hook postrouting priority 461;\n\
                   oifgroup {group} meta priority != {current:#x} meta priority set 0\n\
                 }}\n"
            );
        }
        text + "}\n"
    }

    /// Prepares for the next agent process: stops requiring the [`proof_of_presence`], because that agent may
    /// be too old to write it.
    pub(super) async fn hand_over(&self) -> Result<(), NetError> {
        if !self.is_used() {
            return Ok(());
        }
        table::apply(&format!("flush set inet {} strict\n", self.table)).await
    }

    /// Adds the blackhole routing rule if it is needed and missing.
    pub(super) fn ensure_blackhole_rule(&self) -> Result<(), NetError> {
        if !self.is_used() {
            return Ok(());
        }
        blackhole::add().map_err(NetError::io("add the routing rule for unchecked packets"))
    }

    /// Puts a tap behind the gate. A bridged port's frames leave through `veth`.
    pub(super) async fn attach(&self, tap: &str, veth: Option<&str>) -> Result<(), NetError> {
        ip::batch(&format!("link set dev {tap} group {}\n", self.group)).await?;
        self.attach_filters(tap, veth)
            .await
            .map_err(NetError::io("attach the tc filters of a tap"))
    }

    async fn attach_filters(&self, tap: &str, veth: Option<&str>) -> io::Result<()> {
        let Ok(programs) = &self.programs else {
            return Ok(());
        };
        let mut script = shaping::qdiscs(tap);
        if let Some(veth) = veth {
            script += &format!("qdisc add dev {veth} clsact\n");
        }
        // Refusals are ignored, because the qdiscs may exist already.
        if let Err(error) = ip::run("tc -force -batch -", &script).await
            && error.is_timeout()
        {
            return Err(io::Error::new(io::ErrorKind::TimedOut, error));
        }
        for (device, hook) in hooks(tap, veth) {
            programs.attach(if_nametoindex(device)?, hook)?;
        }
        Ok(())
    }

    /// Returns the kernel state that [`Self::attach`] establishes.
    pub(super) fn facts(&self, tap: &str, veth: Option<&str>) -> Vec<Fact> {
        let mut facts = vec![Fact::Group(tap.to_owned(), self.group)];
        if let Ok(programs) = &self.programs {
            facts.extend(
                hooks(tap, veth)
                    .map(|(device, hook)| Fact::Filter(device.to_owned(), hook, programs.map.filter_name())),
            );
        }
        facts
    }
}

/// Returns each device and hook at which a port has one of the gate's filters.
fn hooks<'a>(tap: &'a str, veth: Option<&'a str>) -> impl Iterator<Item = (&'a str, Hook)> {
    [(tap, Hook::Root), (tap, Hook::Ingress)]
        .into_iter()
        .chain(veth.map(|veth| (veth, Hook::Egress)))
}
