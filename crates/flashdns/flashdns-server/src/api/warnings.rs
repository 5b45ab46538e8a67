//! Warnings about a zone's data: records that it holds but does not serve, records for which secondaries reject
//! the zone, and excluded catalog members.

use std::collections::BTreeSet;

use flashdns_core::{DnsName, Rtype, Snapshot, limits::MAX_PORTABLE_SET_RECORDS, primary::Audience, text};
use flashdns_nameserver::store::{primary::PrimaryZone, secondary::SecondaryZone};

use super::{app::App, zone_ref::ZoneRef};

const MAX_WARNINGS: usize = 100;
/// Maximum number of names that are checked for each kind of warning.
const MAX_CHECKED_NAMES: usize = 10_000;

fn truncate_warnings(mut warnings: impl Iterator<Item = String>) -> Vec<String> {
    let mut retained: Vec<String> = warnings.by_ref().take(MAX_WARNINGS).collect();
    let rest = warnings.count();
    if rest > 0 {
        retained.push(format!("and {rest} more"));
    }
    retained
}

/// Returns a warning for each reason that the records at `name` give a secondary to reject the zone `apex`.
fn rejection_warnings_at(tree: &Snapshot, apex: &DnsName, name: &DnsName) -> Vec<String> {
    let sets = tree.sets(name);
    let mut warnings = Vec::new();
    if tree.has_dname(name) {
        if tree.has_names_below(name) {
            warnings.push(format!(
                "the DNAME at `{name}` hides names below it, so Knot secondaries reject the zone; delete those \
                 names or the DNAME"
            ));
        }
        if name != apex && sets.iter().any(|set| set.rtype() == Rtype::NS) {
            warnings.push(format!(
                "`{name}` has both a DNAME and NS records, so Knot secondaries reject the zone; delete one of them"
            ));
        }
    }
    for set in &sets {
        let count = set.rdatas().len();
        if count > MAX_PORTABLE_SET_RECORDS {
            let rtype = text::format_type(set.rtype());
            warnings.push(format!(
                "`{name}` has {count} {rtype} records, so BIND secondaries reject the zone; keep at most \
                 {MAX_PORTABLE_SET_RECORDS}, or raise their `max-records-per-type`"
            ));
        }
    }
    warnings
}

/// Returns warnings about the records at or below `apex` for which a secondary rejects the zone.
fn rejection_warnings(tree: &Snapshot, apex: &DnsName) -> impl Iterator<Item = String> {
    tree.transfer_hazards()
        .filter(move |name| name.is_within(apex))
        .take(MAX_CHECKED_NAMES)
        .flat_map(move |name| rejection_warnings_at(tree, apex, name))
}

/// Returns a warning for each ALIAS target for which the lookup on behalf of transfers and the signer found nothing.
fn alias_target_warnings(tree: &Snapshot) -> impl Iterator<Item = String> {
    let targets = tree.inputs().into_iter().flat_map(|inputs| &inputs.targets);
    let unresolved = targets.filter(|(_, addresses)| addresses.is_empty());
    unresolved.map(|(target, _)| {
        format!(
            "the ALIAS target `{target}` has no public address, so secondaries get none, and a signed zone signs \
             each denial for its query; correct the target, or use address records"
        )
    })
}

impl App {
    pub(super) fn warnings(&self, zone: &ZoneRef) -> Vec<String> {
        match zone.primary() {
            Some(primary) => self.primary_warnings(primary),
            None => truncate_warnings(rejection_warnings(&self.published.load(), zone.name())),
        }
    }

    /// Returns the names of the zones below `apex` that the clients of the zone at `apex` can see. `zone` is
    /// that zone if it is a primary zone. Zones of other kinds are never private.
    pub(super) fn zones_below(&self, apex: &DnsName, zone: Option<&PrimaryZone>) -> BTreeSet<DnsName> {
        let is_visible = |other: &PrimaryZone| match zone {
            // The clients of a private zone are its project's VMs. They see the project's own zones, and the
            // zones that are served to everyone.
            Some(zone) if zone.is_private() => {
                other.head.project == zone.head.project || other.served.audience == Audience::Everyone
            }
            _ => !other.is_private(),
        };
        // Collect the built-in, secondary and primary zones.
        let mut below: BTreeSet<DnsName> = self
            .zones
            .all()
            .into_iter()
            .filter(|other| other.is_within(apex))
            .collect();
        below.extend(
            self.secondaries
                .load()
                .within(apex)
                .map(|other| other.name.clone()),
        );
        below.extend(
            self.primaries
                .load()
                .within(apex)
                .filter(|other| is_visible(other))
                .map(|other| other.head.name.clone()),
        );
        below.remove(apex);
        below
    }

    /// Returns a warning for each zone in `below` that hides records of `tree`.
    fn hidden_record_warnings(
        &self,
        below: BTreeSet<DnsName>,
        tree: &Snapshot,
    ) -> impl Iterator<Item = String> {
        below
            .into_iter()
            .filter(|other| tree.has_undelegated(other))
            .map(|other| {
                let alternative = if self.zones.reverse.contains(&other) {
                    ", or remove its network from `flashdns.reverse_networks`"
                } else {
                    ""
                };
                format!(
                    "the zone `{other}` hides the records at and below its name; move them there{alternative}"
                )
            })
    }

    fn primary_warnings(&self, zone: &PrimaryZone) -> Vec<String> {
        let name = &zone.head.name;
        if !zone.is_private() && self.secondaries.load().get(name).is_some() {
            return vec!["a secondary zone of the same name is served instead".to_owned()];
        }
        // A primary server replaces an ALIAS with address records when it transfers a zone. A zone that came
        // from such a server still has these records, and they take precedence over an ALIAS at the same
        // name.
        let has_addresses = |name: &&DnsName| {
            zone.tree()
                .sets(name)
                .iter()
                .any(|set| matches!(set.rtype(), Rtype::A | Rtype::AAAA))
        };
        let aliases = zone
            .tree()
            .aliases()
            .take(MAX_CHECKED_NAMES)
            .filter(has_addresses);
        let alias_warnings = aliases.map(|name| {
            format!(
                "the address records at `{name}` hide those of its ALIAS; delete them to follow the target"
            )
        });
        let below = self.zones_below(name, Some(zone));
        let hidden = self.hidden_record_warnings(below, zone.tree());
        let lacks_nameservers = !zone.is_private() && zone.get(name).set(Rtype::NS).is_none();
        let nameserver_warning = lacks_nameservers.then(|| {
            "the zone has no NS records, so BIND secondaries reject it; add its name servers".to_owned()
        });
        let rejections = nameserver_warning
            .into_iter()
            .chain(rejection_warnings(zone.tree(), name));
        truncate_warnings(
            rejections
                .chain(hidden)
                .chain(alias_warnings)
                .chain(alias_target_warnings(zone.tree())),
        )
    }

    pub(super) fn secondary_warnings(&self, zone: &SecondaryZone) -> Vec<String> {
        let secondaries = self.secondaries.load();
        // If the zone is a catalog, report the members that it lists but that this server leaves out.
        let excluded = secondaries.excluded.iter().filter_map(|(member, reasons)| {
            let (_, reason) = reasons.iter().find(|(catalog, _)| *catalog == zone.name)?;
            Some(format!("the member `{member}` is left out: {reason}"))
        });
        let below = self.zones_below(&zone.name, None);
        let hidden = self.hidden_record_warnings(below, zone.records.tree());
        let rejections = rejection_warnings(zone.records.tree(), &zone.name);
        truncate_warnings(excluded.chain(hidden).chain(rejections))
    }
}
