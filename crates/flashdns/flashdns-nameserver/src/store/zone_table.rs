//! Decides which secondary zones exist, and which zones are served under each name. No I/O.
//!
//! The inputs are the primary zones, the settings of the secondary zones, and the members of the catalogs.
//! When an input changes, only the names that it affects are recomputed.
//!
//! A *catalog* is a secondary zone that lists further zones to transfer, its *members* (RFC 9432). The
//! `onward` settings say who may transfer a secondary zone from this server.
//!
//! The *built-in* zones are those that the cluster's configuration defines, such as the domain of its VMs.
//!
//! The inputs are read from Chainfire, the cluster's store, but transferred records are not stored there. The
//! table is therefore retained when all inputs are read again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use flashdns_core::{
    DnsName,
    primary::{OwnTreeZone, OwnTreeZones},
    secondary::SecondaryTree,
};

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
    pub(crate) served: OwnTreeZones,
}

/// What happens to a secondary zone's records when its name is recomputed.
enum RecordsUpdate {
    Keep,
    Replace(Arc<SecondaryTree>),
}

/// The decision about the secondary zone of one name.
struct Choice {
    /// The configuration that the zone is transferred with, or `None` if the name gets no secondary zone.
    config: Option<SecondaryConfig>,
    /// The rejected requests for the zone, each with its source and the reason. The source is the catalog
    /// that lists the zone, or the zone's own name if it is configured directly.
    excluded: Vec<(DnsName, Exclusion)>,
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
            served: OwnTreeZones::default(),
        }
    }

    /// Applies the changes to primary zones and secondary zone settings since the last call.
    pub(crate) fn update(&mut self, primaries: &PrimaryZones, settings: &Settings) {
        let mut affected_names = BTreeSet::new();
        for (old, new) in primaries.changes_since(&self.primaries) {
            affected_names.extend(old.into_iter().chain(new).map(|zone| zone.head.name.clone()));
        }

        let old_settings = std::mem::replace(&mut self.settings, settings.clone());
        let with_changed_config = maps::changes(&old_settings.zones, &settings.zones)
            .into_iter()
            .map(|(name, ..)| name);
        let with_changed_onward = maps::changes(&old_settings.onward, &settings.onward)
            .into_iter()
            .map(|(name, ..)| name);
        for name in with_changed_config.chain(with_changed_onward) {
            affected_names.insert(name.clone());
            // Members inherit their catalog's settings, so they change with it.
            if let Some(Some(members)) = self.catalogs.get(name) {
                affected_names.extend(members.keys().cloned());
            }
            let is_catalog = settings.zones.get(name).is_some_and(|config| config.is_catalog);
            if is_catalog {
                // A new catalog starts as not loaded, and an existing one keeps its members.
                self.catalogs.entry(name.clone()).or_default();
            } else {
                self.catalogs.remove(name);
            }
        }
        self.primaries = primaries.clone();
        self.recompute_all(&affected_names);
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
        self.recompute(&name, RecordsUpdate::Replace(refreshed.records));

        // If the zone is a catalog with a new list of members, recompute the members that differ.
        if let Some(new_members) = refreshed.members
            && let Some(stored_members) = self.catalogs.get_mut(&name)
        {
            let old_members = stored_members.replace(new_members.clone()).unwrap_or_default();
            let changed_members: BTreeSet<DnsName> = maps::changes(&old_members, &new_members)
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
            self.recompute(name, RecordsUpdate::Keep);
        }
        if was_full && self.secondaries.count() < self.limit {
            for name in self.secondaries.excluded.clone().keys() {
                self.recompute(name, RecordsUpdate::Keep);
            }
        }
        self.secondaries.is_complete = self.catalogs.values().all(Option::is_some);
        self.is_initial_load_done |= self.secondaries.is_complete;
    }

    /// Recomputes the exclusions, the secondary zone and the query index for one name.
    fn recompute(&mut self, name: &DnsName, records: RecordsUpdate) {
        let Choice { config, excluded } = self.choose_config(name);
        if excluded.is_empty() {
            self.secondaries.excluded.remove(name);
        } else if self.secondaries.excluded.get(name) != Some(&excluded) {
            for (source, reason) in &excluded {
                tracing::warn!(zone = %name, %source, %reason, "a secondary zone is left out");
            }
            self.secondaries.excluded.insert(name.clone(), excluded);
        }
        match config {
            Some(config) => self.set_secondary(name, config, records),
            None => self.remove_secondary(name),
        }
        self.update_query_index(name);
    }

    fn update_query_index(&mut self, name: &DnsName) {
        // A project's VMs see its private zone first. A secondary zone takes precedence over any project's
        // public zone.
        let private = self
            .primaries
            .named(name)
            .filter(|zone| zone.is_private())
            .map(|zone| zone.served.clone());
        let secondary = self.secondaries.get(name).map(|zone| {
            let served = zone.records.served();
            match zone.onward.options.allowed_clients() {
                None => served.clone(),
                allow_query => Arc::new(OwnTreeZone {
                    allow_query,
                    ..OwnTreeZone::clone(served)
                }),
            }
        });
        let versions = self.primaries.public_versions(name);
        let public = versions.iter().map(|zone| zone.served.clone());
        self.served
            .set(name, private.chain(secondary).chain(public).collect());
    }

    /// Decides whether the name gets a secondary zone. Its own configuration takes precedence over any
    /// catalog's.
    fn choose_config(&self, name: &DnsName) -> Choice {
        let Some(own_config) = self.settings.zones.get(name) else {
            return self.choose_catalog(name);
        };
        if self.built_in.is_reserved(name) {
            return Choice {
                config: None,
                excluded: vec![(name.clone(), Exclusion::Reserved)],
            };
        }
        Choice {
            config: Some(own_config.clone()),
            excluded: Vec::new(),
        }
    }

    /// Decides which of the catalogs that list the name provides its zone, if any.
    fn choose_catalog(&self, name: &DnsName) -> Choice {
        let mut chosen: Option<SecondaryConfig> = None;
        let mut excluded = Vec::new();
        // If several catalogs list the zone, the catalog that already provides it keeps it (RFC 9432, 5.2).
        // During the initial load, catalogs arrive in any order, so the oldest configuration wins instead.
        let current_catalog = match self.secondaries.get(name) {
            Some(zone) if self.is_initial_load_done => zone.definition.catalog.as_ref(),
            _ => None,
        };
        let mut catalogs = Vec::from_iter(&self.catalogs);
        catalogs.sort_by_key(|(catalog, _)| {
            let is_current = Some(*catalog) == current_catalog;
            // A catalog's generation is the revision at which it was configured.
            let configured_at = self.settings.zones.get(*catalog).map(|config| config.generation);
            // `false` sorts first, so the current catalog comes before all others.
            (!is_current, configured_at)
        });
        for (catalog, members) in catalogs {
            // The member node is the name under which the catalog lists the zone.
            let Some(member_node) = members.as_ref().and_then(|members| members.get(name)) else {
                continue;
            };
            if let Some(winner) = chosen.as_ref().and_then(|config| config.catalog.clone()) {
                excluded.push((catalog.clone(), Exclusion::OtherCatalog(winner)));
            } else if let Some(reason) = self.exclusion(name) {
                excluded.push((catalog.clone(), reason));
            } else if let Some(config) = self.settings.zones.get(catalog) {
                chosen = Some(config.member_config(catalog, member_node));
            }
        }
        Choice {
            config: chosen,
            excluded,
        }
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
            .public_versions(member)
            .iter()
            .any(|zone| zone.options().approved)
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

    /// Deletes a secondary zone if it exists, and tells its refresh task to stop.
    fn remove_secondary(&mut self, name: &DnsName) {
        if let Some(old) = self.secondaries.get(name).cloned() {
            self.secondaries.names -= old.records.tree().names();
            self.secondaries.by_name.remove(&name.sort_key());
            old.refresh.config.send_replace(None);
        }
    }

    /// Creates or updates a secondary zone, and passes a changed configuration to its refresh task.
    fn set_secondary(&mut self, name: &DnsName, config: SecondaryConfig, records: RecordsUpdate) {
        let old = self.secondaries.get(name).cloned();
        self.secondaries.names -= old.as_ref().map_or(0, |old| old.records.tree().names());
        let refresh = old
            .as_ref()
            .map_or_else(|| Arc::new(RefreshHandle::new()), |old| old.refresh.clone());
        if old.as_ref().is_none_or(|old| old.definition != config) {
            refresh.update_status(|status| status.problem = None);
            refresh.config.send_replace(Some(config.clone()));
        }
        let records = match (records, old) {
            (RecordsUpdate::Replace(records), _) => records,
            (RecordsUpdate::Keep, Some(old)) => old.records.clone(),
            (RecordsUpdate::Keep, None) => Arc::new(SecondaryTree::empty(name)),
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
