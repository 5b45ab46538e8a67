//! Index of all primary zones by ID, name and project. It uses persistent maps, so the cost of publishing a
//! change does not depend on the number of zones.

use std::{net::IpAddr, sync::Arc};

use flashdns_client::zones::CatalogScope;
use flashdns_core::{DnsName, primary::Audience};
use hearth_types::ProjectId;
use imbl::{OrdMap, OrdSet};

use super::{Head, PrimaryZone};
use crate::store::{maps, policy::TransferPolicy};

/// Resource usage of a set of zones.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub zones: usize,
    pub names: usize,
    pub stored_bytes: usize,
    /// Number of zones whose DNSSEC keys are unusable.
    pub(crate) unsignable: usize,
}

impl Usage {
    /// Subtracts the old version of a zone and adds the new one.
    fn replace(&mut self, old: Option<&PrimaryZone>, new: Option<&PrimaryZone>) {
        let adjust = |total: &mut usize, measure: fn(&PrimaryZone) -> usize| {
            *total = *total + new.map_or(0, measure) - old.map_or(0, measure);
        };
        adjust(&mut self.zones, |_| 1);
        adjust(&mut self.names, PrimaryZone::name_count);
        adjust(&mut self.stored_bytes, |zone| zone.head.stored_bytes());
        adjust(&mut self.unsignable, |zone| zone.unsignable.is_some().into());
    }
}

/// A project's usage, and the IDs of its zones and of its catalog zones.
#[derive(Clone, Debug, Default)]
struct ProjectIndex {
    usage: Usage,
    zones: OrdSet<String>,
    catalogs: OrdSet<String>,
}

/// A zone before and after a change; `None` if it does not exist at that point.
pub(crate) type ZoneChange<'a> = (Option<&'a Arc<PrimaryZone>>, Option<&'a Arc<PrimaryZone>>);

/// All primary zones that this server serves.
#[derive(Clone, Debug, Default)]
pub struct PrimaryZones {
    /// Chainfire's cluster ID.
    pub cluster: u64,
    /// Revision of the latest change of a VM or floating IP. A name in a zone may follow their addresses,
    /// so the zone may need an update when this revision moves.
    pub hosts_revision: i64,
    pub by_id: OrdMap<String, Arc<PrimaryZone>>,
    /// IDs of the zones that exist but cannot be loaded, each with its name if the zone was loaded before.
    pub unreadable: OrdMap<String, Option<DnsName>>,
    /// Zone IDs by [`DnsName::sort_key`].
    by_name: OrdMap<Vec<u8>, Vec<String>>,
    by_project: OrdMap<ProjectId, ProjectIndex>,
    pub(crate) total: Usage,
}

impl PrimaryZones {
    /// Adds a zone, or replaces its previous version.
    pub(crate) fn insert(&mut self, zone: Arc<PrimaryZone>) {
        let id = &zone.id;
        let head = &zone.head;
        // The indexes by name and project need no update if the previous version has the same place in them.
        let is_indexed = self.by_id.get(id).is_some_and(|old| {
            old.head.name == head.name
                && old.head.project == head.project
                && old.is_catalog() == zone.is_catalog()
        });
        if !is_indexed {
            self.remove(id);
            self.by_name
                .entry(head.name.sort_key())
                .or_default()
                .push(id.clone());
            let project = self.by_project.entry(head.project).or_default();
            project.zones.insert(id.clone());
            if zone.is_catalog() {
                project.catalogs.insert(id.clone());
            }
        }
        let old = self.by_id.insert(id.clone(), zone.clone());
        self.total.replace(old.as_deref(), Some(&zone));
        self.by_project
            .entry(head.project)
            .or_default()
            .usage
            .replace(old.as_deref(), Some(&zone));
    }

    pub(crate) fn remove(&mut self, id: &str) -> Option<Arc<PrimaryZone>> {
        self.unreadable.remove(id);
        let zone = self.by_id.remove(id)?;
        let key = zone.head.name.sort_key();
        let mut ids = self.by_name.remove(&key).unwrap_or_default();
        ids.retain(|other| other != id);
        if !ids.is_empty() {
            self.by_name.insert(key, ids);
        }
        self.total.replace(Some(&zone), None);
        let project = self.by_project.entry(zone.head.project).or_default();
        project.usage.replace(Some(&zone), None);
        project.catalogs.remove(id);
        project.zones.remove(id);
        if project.zones.is_empty() {
            self.by_project.remove(&zone.head.project);
        }
        Some(zone)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<PrimaryZone>> {
        self.by_id.values()
    }

    /// Returns the zones with this name: the public versions, and at most one private zone per project.
    pub fn named<'a>(&'a self, name: &DnsName) -> impl Iterator<Item = &'a Arc<PrimaryZone>> + use<'a> {
        self.by_name
            .get(&name.sort_key())
            .into_iter()
            .flatten()
            .filter_map(|id| self.by_id.get(id))
    }

    /// Returns the zone with this name that is neither private nor in a view.
    pub fn public(&self, name: &DnsName) -> Option<&Arc<PrimaryZone>> {
        self.named(name)
            .find(|zone| !zone.is_private() && zone.options().view.is_none())
    }

    /// Returns the zones with this name that are not private, in the order in which a client is matched
    /// against them. They all belong to one project.
    pub fn public_versions(&self, name: &DnsName) -> Vec<&Arc<PrimaryZone>> {
        let mut versions: Vec<_> = self.named(name).filter(|zone| !zone.is_private()).collect();
        versions.sort_by_key(|&zone| {
            let priority = zone.options().view.as_ref().map(|view| view.priority);
            // IDs sort by creation time.
            (priority.is_none(), priority, &zone.id)
        });
        versions
    }

    /// Returns the public version that a transfer or an update addresses: the one that `client` gets its
    /// answers from. If the request's key is meant for certain versions, the choice is among those, so that
    /// one host can reach several versions. The caller must still authorize the request.
    pub fn version_for(
        &self,
        name: &DnsName,
        client: IpAddr,
        is_named_by_key: impl Fn(&Arc<PrimaryZone>) -> bool,
    ) -> Option<&Arc<PrimaryZone>> {
        let versions = self.public_versions(name);
        let named = || versions.iter().copied().filter(|zone| is_named_by_key(zone));
        named()
            .find(|zone| zone.matches_client(client))
            .or_else(|| named().next())
            .or_else(|| versions.iter().copied().find(|zone| zone.matches_client(client)))
    }

    /// The zones at or below a name.
    pub fn within(&self, name: &DnsName) -> impl Iterator<Item = &Arc<PrimaryZone>> {
        maps::with_prefix(&self.by_name, name.sort_key())
            .flatten()
            .filter_map(|id| self.by_id.get(id))
    }

    pub fn of_project(&self, project: ProjectId) -> impl Iterator<Item = &Arc<PrimaryZone>> {
        let ids = self
            .by_project
            .get(&project)
            .into_iter()
            .flat_map(|project| &project.zones);
        ids.filter_map(|id| self.by_id.get(id))
    }

    pub fn usage(&self, project: ProjectId) -> Usage {
        self.by_project
            .get(&project)
            .map(|project| project.usage)
            .unwrap_or_default()
    }

    /// A project's catalog zones.
    pub fn catalogs(&self, project: ProjectId) -> impl Iterator<Item = &Arc<PrimaryZone>> {
        let ids = self
            .by_project
            .get(&project)
            .into_iter()
            .flat_map(|project| &project.catalogs);
        ids.filter_map(|id| self.by_id.get(id))
    }

    /// The catalog zones that list a zone.
    pub fn catalogs_of<'a>(&'a self, zone: &'a PrimaryZone) -> impl Iterator<Item = &'a Arc<PrimaryZone>> {
        self.catalogs(zone.head.project)
            .filter(|catalog| catalog.head.lists(zone))
    }

    /// Returns the zone's own transfer policy, followed by those of the catalog zones that list it.
    pub(crate) fn policies<'a>(&'a self, zone: &'a PrimaryZone) -> impl Iterator<Item = TransferPolicy<'a>> {
        std::iter::once(zone.policy()).chain(self.catalogs_of(zone).map(|catalog| catalog.policy()))
    }

    /// Returns the zones that differ from `old`, an earlier clone of this index.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> Vec<ZoneChange<'a>> {
        maps::changes(&old.by_id, &self.by_id)
            .into_iter()
            .map(|(_, old, new)| (old, new))
            .collect()
    }
}

/// A version is immutable, so versions are compared by identity.
impl PartialEq for PrimaryZone {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl PrimaryZone {
    pub fn is_catalog(&self) -> bool {
        self.options().producer().is_some()
    }

    /// Returns whether the cluster's secondary servers may transfer this zone. Those servers may also be
    /// resolvers, so the zone must be approved by an administrator or shared with everyone. These are the
    /// audiences from `Recursive` up. A restricted zone is left out, because they would answer every client.
    pub(crate) fn is_for_cluster_secondaries(&self) -> bool {
        self.served.audience >= Audience::Recursive && !self.is_catalog() && !self.options().is_restricted()
    }

    pub(crate) fn policy(&self) -> TransferPolicy<'_> {
        TransferPolicy {
            options: self.options(),
            key_owners: &self.head.key_owners,
        }
    }
}

impl Head {
    /// Whether this is a catalog zone that should list `member`.
    pub fn lists(&self, member: &PrimaryZone) -> bool {
        let is_eligible = member.head.project == self.project && !member.is_private() && !member.is_catalog();
        if !is_eligible || member.options().view.is_some() {
            return false;
        }
        let Some(scope) = self.options.producer() else {
            // This is not a catalog zone.
            return false;
        };
        match member.options().member_of() {
            Some(assigned_catalog) => assigned_catalog == self.name,
            // A catalog does not pass `allow_query` on, so a restricted zone is listed only on request.
            None => scope == CatalogScope::Project && !member.options().is_restricted(),
        }
    }
}
