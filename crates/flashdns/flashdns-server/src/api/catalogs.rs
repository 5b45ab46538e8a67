//! Projects' catalog zones (RFC 9432). A catalog is a primary zone whose member records the server maintains,
//! so it has serials, IXFR and a history like any other zone.
//!
//! Each member zone has a generated name in the catalog, its *node*, whose PTR record names the member. A
//! primary zone's *head* is the stored entry with its name, owner and options.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flashdns_client::zones::Visibility;
use flashdns_core::{DnsName, Rtype};
use flashdns_nameserver::{
    catalog_zone,
    model::{Names, ZoneOptions},
    store::primary::{Head, PrimaryZone, PrimaryZones},
    zones::ZoneError,
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;

use super::{
    app::{App, invalid},
    change::Editor,
    placement::require_approval,
    zone_ref::ZoneRef,
    zones::INITIAL_SERIAL,
};

/// Maximum number of catalog zones per project. Every change of a zone is checked against all of them.
const MAX_CATALOGS: usize = 16;
/// Maximum number of NOTIFY targets across a project's catalogs without an administrator's approval. Each
/// target uses memory for every member.
const MAX_TARGETS: usize = 16;

fn name_too_long(_: ZoneError) -> ApiError {
    invalid("the catalog's name is too long for the names of its members")
}

/// Returns whether a catalog should list a zone. `is_listed` says whether the catalog lists it now.
fn should_list(zones: &PrimaryZones, catalog: &PrimaryZone, member: &DnsName, is_listed: bool) -> bool {
    let Some(zone) = zones.public(member) else {
        // The member may be among the zones that this server cannot load. It then stays listed, so that
        // secondaries do not delete it.
        let may_still_exist = !zones.unreadable.is_empty();
        return is_listed && may_still_exist;
    };
    match zones.by_id.get(&catalog.id) {
        Some(current_catalog) => current_catalog.head.lists(zone),
        // The catalog is no longer loaded, so leave its members as they are.
        None => is_listed,
    }
}

/// Returns the zones that a catalog currently lists.
pub(super) fn listed_members(catalog: &PrimaryZone) -> Vec<DnsName> {
    let member = |node: &DnsName| {
        let data = catalog.get(node);
        let target = data.set(Rtype::PTR)?.rdatas().first()?;
        DnsName::from_wire(target).ok()
    };
    catalog
        .names()
        .iter()
        .filter(|node| catalog_zone::is_generated(&catalog.head.name, node))
        .filter_map(member)
        .collect()
}

impl App {
    /// Adds the generated records to a new catalog. It must list its members from the start: an empty catalog
    /// would make the secondaries of an earlier catalog with this name delete their zones.
    pub(super) fn fill_catalog(&self, head: &Head, names: &mut Names) -> Result<(), ApiError> {
        let apex = &head.name;

        // Check that a member's node fits below the apex, even if there are no members yet. The apex stands
        // in for a member here.
        catalog_zone::member(apex, apex).map_err(name_too_long)?;

        // Replace any generated names that the caller supplied with the version record and the actual
        // members.
        names.retain(|name, _| !catalog_zone::is_generated(apex, name));
        let zones = self.primaries.load();
        let members = zones.of_project(head.project).filter(|zone| head.lists(zone));
        let member_records = members.map(|zone| catalog_zone::member(apex, &zone.head.name));
        for record in member_records.chain([catalog_zone::version(apex)]) {
            let (name, set) = record.map_err(name_too_long)?;
            names.entry(name).or_default().put(set);
        }

        // RFC 9432 requires an NS record, although a catalog is never queried.
        let data = names.entry(apex.clone()).or_default();
        if data.set(Rtype::NS).is_none() {
            let servers = Vec::from_iter(catalog_zone::NAMESERVER.parse().ok());
            let defaults = self.default_apex(apex, servers, INITIAL_SERIAL)?;
            data.sets
                .extend(defaults.into_iter().filter(|set| set.rtype() == Rtype::NS));
        }
        Ok(())
    }

    /// Validates a zone's catalog options, as a catalog (a "producer") or as a member. `head` has the new
    /// options, and `old` is `None` for a new zone.
    pub(super) fn check_catalog_options(
        &self,
        ctx: &OpContext,
        old: Option<&ZoneOptions>,
        head: &Head,
    ) -> Result<(), ApiError> {
        let new = &head.options;
        let zones = self.primaries.load();
        let is_catalog = new.producer().is_some();
        let member_of = new.member_of();

        // A zone can be a catalog only from its creation.
        if is_catalog && old.is_some_and(|old| old.producer().is_none()) {
            return Err(invalid(format!("`{}` cannot become a catalog zone", head.name))
                .hint("create one with `hearth dns zone create NAME --producer`"));
        }
        if is_catalog && old.is_none() && zones.catalogs(head.project).count() >= MAX_CATALOGS {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("a project has at most {MAX_CATALOGS} catalog zones"),
            ));
        }

        // Adding a NOTIFY target needs approval if the project's catalogs then have too many in total.
        let others = zones
            .catalogs(head.project)
            .filter(|other| other.head.name != head.name);
        let targets: BTreeSet<_> = others
            .flat_map(|other| &other.options().notify)
            .chain(&new.notify)
            .collect();
        let is_new_target = |target| old.is_none_or(|old| !old.notify.contains(target));
        let adds_target = new.notify.iter().any(is_new_target);
        if is_catalog && adds_target && targets.len() > MAX_TARGETS {
            require_approval(ctx, || {
                format!("the project's catalogs would notify more than {MAX_TARGETS} addresses")
            })?;
        }

        if new.visibility == Visibility::Private && (is_catalog || member_of.is_some()) {
            return Err(invalid(
                "a private zone cannot be a catalog zone or a member of one",
            ));
        }

        // Membership is checked only when it changes.
        let Some(catalog) = member_of else {
            return Ok(());
        };
        let was_member_of = old.and_then(ZoneOptions::member_of);
        if was_member_of.as_ref() == Some(&catalog) {
            return Ok(());
        }
        if is_catalog {
            return Err(invalid("a catalog zone cannot be a member of another one"));
        }
        let catalog_exists = zones.catalogs(head.project).any(|zone| zone.head.name == catalog);
        if !catalog_exists {
            return Err(
                invalid(format!("the project has no catalog zone `{catalog}`")).hint(format!(
                    "create it with `hearth dns zone create {catalog} --producer=assigned`"
                )),
            );
        }
        Ok(())
    }

    /// Adds or removes the member record of each of the `candidates`, according to whether it belongs in the
    /// catalog.
    pub(super) async fn sync_catalog(
        &self,
        catalog: &Arc<PrimaryZone>,
        candidates: &[DnsName],
    ) -> Result<(), ApiError> {
        // Find the member records that look wrong in this server's state. If there are none, nothing is
        // written.
        let zones = self.primaries.load_full();
        let mut mismatched = BTreeMap::new();
        for member in candidates {
            let (node, record) = catalog_zone::member(&catalog.head.name, member).map_err(name_too_long)?;
            let is_listed = catalog.get(&node).set(Rtype::PTR).is_some();
            if should_list(&zones, catalog, member, is_listed) != is_listed {
                mismatched.insert(node, (member, record));
            }
        }
        if mismatched.is_empty() {
            return Ok(());
        }

        let edit = |names: &mut Names| {
            // Decide again, because the first decision may have used outdated zones. Before this edit runs,
            // the server has loaded the catalog's latest change, and so every zone that the writer of that
            // change knew. A lagging server therefore cannot undo a newer update.
            let zones = self.primaries.load();
            for (node, (member, record)) in &mismatched {
                let data = names.entry(node.clone()).or_default();
                let is_listed = data.set(Rtype::PTR).is_some();
                if should_list(&zones, catalog, member, is_listed) {
                    data.put(record.clone());
                } else {
                    data.remove(Rtype::PTR);
                }
            }
            Ok(())
        };
        let editor = Editor::system("catalog members changed");
        let nodes = mismatched.keys().cloned().collect();
        self.change_names(&editor, &ZoneRef::Primary(catalog.clone()), &nodes, &edit)
            .await?;
        Ok(())
    }
}
