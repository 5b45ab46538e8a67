//! Decides which secondary zones exist, and which zones are served under each name. No I/O.
//!
//! The inputs are the primary zones, the settings of the secondary zones, and the members of the catalogs.
//! When an input changes, only the names that it affects are recomputed.
//!
//! A *catalog* is a secondary zone that lists further zones to transfer, its *members* (RFC 9432). The
//! `onward` settings say who may transfer a secondary zone from this server.
//!
//! Transferred records are not stored in Chainfire, so the table is retained when Chainfire is listed again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use flashdns_core::{DnsName, primary::Primaries, secondary::SecondaryTree};

use super::{
    maps,
    primary::PrimaryZones,
    secondary::{
        Exclusion, MAX_ZONES, Members, RefreshHandle, RefreshedZone, SecondaryConfig, SecondaryZone,
        SecondaryZones, Settings,
    },
};
use crate::config::Zones;

#[derive(Debug)]
pub(crate) struct ZoneTable {
    built_in: Arc<Zones>,
    /// Maximum number of secondary zones. Catalog members beyond it are excluded.
    limit: usize,
    /// Whether all catalogs have been loaded at least once.
    is_initial_load_done: bool,
    primaries: PrimaryZones,
    settings: Settings,
    /// The members of each catalog; `None` until it is loaded.
    catalogs: BTreeMap<DnsName, Option<Members>>,
    pub(crate) secondaries: SecondaryZones,
    /// The index that queries use: the primary and secondary zones under each name, in order of precedence.
    pub(crate) served: Primaries,
}

impl ZoneTable {
    pub(crate) fn new(built_in: Arc<Zones>) -> Self {
        Self {
            built_in,
            limit: MAX_ZONES,
            is_initial_load_done: false,
            primaries: PrimaryZones::default(),
            settings: Settings::default(),
            catalogs: BTreeMap::new(),
            secondaries: SecondaryZones::default(),
            served: Primaries::default(),
        }
    }

    /// Applies the changes to primary zones and secondary zone settings since the last call.
    pub(crate) fn update(&mut self, primaries: &PrimaryZones, settings: &Settings) {
        let mut names = BTreeSet::new();
        for (old, new) in primaries.changes_since(&self.primaries) {
            names.extend(old.into_iter().chain(new).map(|zone| zone.head.name.clone()));
        }

        let old = std::mem::replace(&mut self.settings, settings.clone());
        let configured = maps::changes(&old.zones, &settings.zones)
            .into_iter()
            .map(|(name, ..)| name);
        let onward = maps::changes(&old.onward, &settings.onward)
            .into_iter()
            .map(|(name, ..)| name);
        for name in configured.chain(onward) {
            let members = self.catalogs.remove(name).flatten();
            names.insert(name.clone());
            // Members inherit their catalog's settings, so they change with it.
            if let Some(members) = &members {
                names.extend(members.keys().cloned());
            }
            // The entry was removed above. Put it back if the zone is a catalog under the new settings.
            if settings.zones.get(name).is_some_and(|config| config.is_catalog) {
                self.catalogs.insert(name.clone(), members);
            }
        }
        self.primaries = primaries.clone();
        self.recompute_all(&names);
    }

    /// Serves a zone's new records, unless it has been deleted meanwhile.
    pub(crate) fn install(&mut self, refreshed: RefreshedZone) {
        let name = refreshed.records.served().apex.clone();
        // A zone that was deleted and created again has a new refresh handle.
        let is_same_zone = self
            .secondaries
            .get(&name)
            .is_some_and(|zone| Arc::ptr_eq(&zone.refresh, &refreshed.refresh));
        if !is_same_zone {
            return;
        }
        self.recompute(&name, Some(refreshed.records));
        if let (Some(members), Some(current_members)) = (refreshed.members, self.catalogs.get_mut(&name)) {
            let old = current_members.replace(members.clone()).unwrap_or_default();
            let changed_members: BTreeSet<DnsName> = maps::changes(&old, &members)
                .into_iter()
                .map(|(name, ..)| name.clone())
                .collect();
            self.recompute_all(&changed_members);
        }
    }

    /// Recomputes each name. If that frees capacity in a full table, the excluded zones are tried again.
    fn recompute_all(&mut self, names: &BTreeSet<DnsName>) {
        let mut was_full = false;
        for name in names {
            was_full |= self.secondaries.count() >= self.limit;
            self.recompute(name, None);
        }
        if was_full && self.secondaries.count() < self.limit {
            for name in self.secondaries.excluded.clone().keys() {
                self.recompute(name, None);
            }
        }
        self.secondaries.is_complete = self.catalogs.values().all(Option::is_some);
        self.is_initial_load_done |= self.secondaries.is_complete;
    }

    /// Recomputes the secondary zone, the exclusions and the query index for one name. `records`, if given,
    /// replaces the zone's records.
    fn recompute(&mut self, name: &DnsName, records: Option<Arc<SecondaryTree>>) {
        let (config, excluded) = self.choose_config(name);
        if excluded.is_empty() {
            self.secondaries.excluded.remove(name);
        } else if self.secondaries.excluded.get(name) != Some(&excluded) {
            for (source, reason) in &excluded {
                tracing::warn!(zone = %name, %source, %reason, "a secondary zone is left out");
            }
            self.secondaries.excluded.insert(name.clone(), excluded);
        }
        self.set_secondary(name, config, records);
        // A project's guests see its private zone first. A secondary zone takes precedence over any tenant's
        // public zone.
        let private = self
            .primaries
            .named(name)
            .filter(|zone| zone.is_private())
            .map(|zone| &zone.served);
        let secondary = self.secondaries.get(name).map(|zone| zone.records.served());
        let public = self.primaries.public(name).map(|zone| &zone.served);
        self.served
            .set(name, private.chain(secondary).chain(public).cloned().collect());
    }

    /// Returns the configuration that the zone is transferred with, or `None` if the name is to have no
    /// secondary zone. The zone's own configuration takes precedence over any catalog's.
    ///
    /// Also returns the rejected requests for the zone. Each has the name of the catalog that lists the zone,
    /// or the zone's own name if it is configured directly, and the reason.
    fn choose_config(&self, name: &DnsName) -> (Option<SecondaryConfig>, Vec<(DnsName, Exclusion)>) {
        if let Some(config) = self.settings.zones.get(name) {
            if self.built_in.is_reserved(name) {
                return (None, vec![(name.clone(), Exclusion::Reserved)]);
            }
            return (Some(config.clone()), Vec::new());
        }

        let mut chosen: Option<SecondaryConfig> = None;
        let mut excluded = Vec::new();
        // If several catalogs list the zone, the catalog that already provides it keeps it (RFC 9432, 5.2).
        // During the initial load, catalogs arrive in any order, so the oldest configuration wins instead.
        let current = match self.secondaries.get(name) {
            Some(zone) if self.is_initial_load_done => zone.definition.catalog.as_ref(),
            _ => None,
        };
        let mut catalogs = Vec::from_iter(&self.catalogs);
        catalogs.sort_by_key(|(catalog, _)| {
            let is_current = Some(*catalog) == current;
            let generation = self.settings.zones.get(*catalog).map(|config| config.generation);
            // `false` sorts first, so the current catalog comes before all others.
            (!is_current, generation)
        });
        for (catalog, members) in catalogs {
            let Some(node) = members.as_ref().and_then(|members| members.get(name)) else {
                continue;
            };
            if let Some(winner) = chosen.as_ref().and_then(|config| config.catalog.clone()) {
                excluded.push((catalog.clone(), Exclusion::OtherCatalog(winner)));
            } else if let Some(reason) = self.exclusion(name) {
                excluded.push((catalog.clone(), reason));
            } else if let Some(config) = self.settings.zones.get(catalog) {
                chosen = Some(config.member_config(catalog, node));
            }
        }
        (chosen, excluded)
    }

    /// Returns why a catalog member must not be served, if there is a reason.
    fn exclusion(&self, member: &DnsName) -> Option<Exclusion> {
        if self.built_in.is_reserved(member) {
            return Some(Exclusion::Reserved);
        }
        // A member can be promoted to an approved primary zone. It then stays a primary zone although its
        // catalog still lists it.
        if self
            .primaries
            .public(member)
            .is_some_and(|zone| zone.options().approved)
        {
            return Some(Exclusion::Primary);
        }
        // Another server's operator must not be able to take over the names of VMs.
        if let Some(zone) = self
            .built_in
            .all()
            .into_iter()
            .find(|zone| member.is_within(zone))
        {
            return Some(Exclusion::InsideBuiltIn(zone));
        }
        if self.secondaries.count() >= self.limit && self.secondaries.get(member).is_none() {
            return Some(Exclusion::Limit);
        }
        None
    }

    /// Creates or updates a secondary zone, or deletes it if `config` is `None`, and tells its refresh task.
    /// If `records` is `None`, the zone keeps its current records.
    fn set_secondary(
        &mut self,
        name: &DnsName,
        config: Option<SecondaryConfig>,
        records: Option<Arc<SecondaryTree>>,
    ) {
        let old = self.secondaries.get(name).cloned();
        self.secondaries.names -= old.as_ref().map_or(0, |old| old.records.tree().names());
        let Some(config) = config else {
            if let Some(old) = old {
                self.secondaries.by_name.remove(&name.sort_key());
                old.refresh.config.send_replace(None);
            }
            return;
        };
        let refresh = old
            .as_ref()
            .map_or_else(|| Arc::new(RefreshHandle::new()), |old| old.refresh.clone());
        if old.as_ref().is_none_or(|old| old.definition != config) {
            refresh.update_status(|status| status.problem = None);
            refresh.config.send_replace(Some(config.clone()));
        }
        let records = match (records, old) {
            (Some(records), _) => records,
            (None, Some(old)) => old.records.clone(),
            (None, None) => Arc::new(SecondaryTree::empty(name)),
        };
        // A member uses the onward settings of its catalog.
        let settings_zone = config.catalog.as_ref().unwrap_or(name);
        let onward = self
            .settings
            .onward
            .get(settings_zone)
            .cloned()
            .unwrap_or_default();
        let zone = SecondaryZone {
            name: name.clone(),
            onward,
            definition: config,
            records,
            refresh,
            sorted: OnceLock::new(),
        };
        self.secondaries.names += zone.records.tree().names();
        self.secondaries.by_name.insert(name.sort_key(), Arc::new(zone));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::secondary;

    fn name(text: &str) -> DnsName {
        text.parse().unwrap()
    }

    /// Sets a catalog's members, and returns all exclusions as text.
    fn set_members(table: &mut ZoneTable, catalog: &str, members: &[&str]) -> Vec<String> {
        let zone = table.secondaries.get(&name(catalog)).unwrap().clone();
        table.install(RefreshedZone {
            refresh: zone.refresh.clone(),
            records: zone.records.clone(),
            members: Some(
                members
                    .iter()
                    .map(|member| (name(member), name(member)))
                    .collect(),
            ),
        });
        let excluded = table.secondaries.excluded.iter();
        excluded
            .map(|(zone, reasons)| {
                let (_catalog, reason) = &reasons[0];
                format!("{zone} {reason}")
            })
            .collect()
    }

    #[test]
    fn every_member_is_served_or_excluded_with_a_reason() {
        let mut table = ZoneTable::new(Arc::new(Zones {
            domain: name("h.i"),
            reverse: Vec::new(),
            servers: Vec::new(),
            catalog: None,
            includes_primaries: false,
        }));
        table.limit = 6;
        let mut settings = Settings::default();
        for (zone, is_catalog) in [("one", true), ("two", true), ("own.a", false)] {
            let value = format!(r#"{{"version":1,"primaries":[],"key":null,"catalog":{is_catalog}}}"#);
            settings
                .set(
                    secondary::key(&name(zone)).as_bytes(),
                    Some((value.as_bytes(), 1)),
                )
                .unwrap();
        }
        table.update(&PrimaryZones::default(), &settings);
        // The three configured zones leave room for three members: `a`, `b.a` and `i`. `own.a` keeps its own
        // configuration, and `h.i` is the built-in domain.
        assert_eq!(
            set_members(&mut table, "one", &["a", "b.a", "i", "own.a", "h.i", "z"]),
            [
                "h.i. it is the root, or has the name of a built-in zone",
                "z. the limit of secondary zones is reached"
            ]
        );
        assert_eq!(
            table.secondaries.get(&name("own.a")).unwrap().definition.catalog,
            None
        );

        // Dropping `i` makes room for `z`.
        assert!(set_members(&mut table, "one", &["a", "b.a", "z"]).is_empty());
        assert!(table.secondaries.get(&name("z")).is_some());

        // The table is incomplete until `two` is loaded. `two` also lists `a`, which `one` keeps.
        assert!(!table.secondaries.is_complete);
        assert_eq!(
            set_members(&mut table, "two", &["a"]),
            ["a. it is transferred as a member of `one.`"]
        );

        // When `one` drops `a`, the zone moves to `two` with its records, and then stays there.
        let before = table.secondaries.get(&name("a")).unwrap().clone();
        assert!(set_members(&mut table, "one", &[]).is_empty());
        let moved = table.secondaries.get(&name("a")).unwrap();
        assert_eq!(moved.definition.catalog, Some(name("two")));
        assert!(Arc::ptr_eq(&moved.records, &before.records));
        assert_eq!(
            set_members(&mut table, "one", &["a"]),
            ["a. it is transferred as a member of `two.`"]
        );
    }
}
