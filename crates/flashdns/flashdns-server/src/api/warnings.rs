//! Warnings about data that a zone holds but does not serve: records that a more specific zone hides, and
//! excluded catalog members.

use std::collections::BTreeSet;

use flashdns_core::{DnsName, Rtype, Snapshot, primary::Audience};
use flashdns_nameserver::store::{primary::PrimaryZone, secondary::SecondaryZone};

use super::app::App;

const MAX_WARNINGS: usize = 100;
const MAX_CHECKED_ALIASES: usize = 10_000;

fn truncate_warnings(mut warnings: impl Iterator<Item = String>) -> Vec<String> {
    let mut retained: Vec<String> = warnings.by_ref().take(MAX_WARNINGS).collect();
    let rest = warnings.count();
    if rest > 0 {
        retained.push(format!("and {rest} more"));
    }
    retained
}

impl App {
    /// Returns the names of the zones below `apex` that are visible to the clients of `zone`. `None`
    /// stands for a zone that is not private.
    pub(super) fn zones_below(&self, apex: &DnsName, zone: Option<&PrimaryZone>) -> BTreeSet<DnsName> {
        let is_visible = |other: &PrimaryZone| match zone.filter(|zone| zone.is_private()) {
            Some(zone) => {
                other.head.project == zone.head.project || other.served.audience == Audience::Everyone
            }
            None => !other.is_private(),
        };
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

    pub(super) fn primary_warnings(&self, zone: &PrimaryZone) -> Vec<String> {
        let name = &zone.head.name;
        if !zone.is_private() && self.secondaries.load().get(name).is_some() {
            return vec!["a secondary zone of the same name is served instead".to_owned()];
        }
        // A promoted or transferred zone still has the address records that its primary expanded from the
        // ALIAS.
        let has_addresses = |name: &&DnsName| {
            zone.tree()
                .sets(name)
                .iter()
                .any(|set| matches!(set.rtype(), Rtype::A | Rtype::AAAA))
        };
        let aliases = zone
            .tree()
            .aliases()
            .take(MAX_CHECKED_ALIASES)
            .filter(has_addresses);
        let aliases = aliases.map(|name| {
            format!(
                "the address records at `{name}` hide those of its ALIAS; delete them to follow the target"
            )
        });
        let below = self.zones_below(name, Some(zone));
        let hidden = self.hidden_record_warnings(below, zone.tree());
        truncate_warnings(hidden.chain(aliases))
    }

    pub(super) fn secondary_warnings(&self, zone: &SecondaryZone) -> Vec<String> {
        let secondaries = self.secondaries.load();
        let excluded = secondaries.excluded.iter().filter_map(|(member, reasons)| {
            let (_, reason) = reasons.iter().find(|(catalog, _)| *catalog == zone.name)?;
            Some(format!("the member `{member}` is left out: {reason}"))
        });
        truncate_warnings(
            excluded
                .chain(self.hidden_record_warnings(self.zones_below(&zone.name, None), zone.records.tree())),
        )
    }
}
