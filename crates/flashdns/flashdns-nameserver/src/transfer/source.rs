//! Authorizes a transfer request, and selects the zone that it gets.
//!
//! Several zones can have the requested name: private zones of projects, the versions of a public primary
//! zone, a secondary zone, and a built-in zone of the cluster. A project's part of the cluster's domain,
//! `PROJECT.DOMAIN`, can also be transferred as if it were a zone.

use std::{
    net::IpAddr,
    sync::{Arc, PoisonError},
};

use flashdns_core::{
    Catalog, DnsName, Rtype, Snapshot, answer::soa_query_name, journal::JournalStep,
    transfer::TransferRequest, update::rcode,
};
use hearth_types::ProjectId;
use iam_client::ResourceRef;

use super::peer_keys::PeerKeyList;
use crate::{
    client::own_address,
    context::ServerContext,
    store::{
        keys::KnownKey,
        primary::{PrimaryZone, PrimaryZones},
        secondary::SecondaryZone,
    },
};

/// A snapshot that contains the zone, and the journal steps since the client's serial if they are available.
pub(super) type TransferSource = (Snapshot, Option<Vec<Arc<JournalStep>>>);

/// Returns whether the key may be used for transfers and its scope includes the zone. `project` is `None` for
/// a zone of the cluster. `reference` is the zone's ID in the API.
fn key_covers(key: &KnownKey, project: Option<ProjectId>, reference: &str) -> bool {
    key.may_transfer && key.scope.allows_owner(project) && key.scope.allows_zone(reference)
}

/// Returns whether the key is still valid and its owner may read the project's zones. The zones of a deleted
/// project are treated as the cluster's.
fn owner_may_read(shared: &ServerContext, key: &KnownKey, project: Option<ProjectId>) -> bool {
    let Some(authorizer) = shared.authorizer.get() else {
        return false;
    };
    let resource = match project {
        Some(id) if authorizer.project_by_id(id).is_some() => ResourceRef::Project(id),
        _ => ResourceRef::Root,
    };
    key.may_read(authorizer, &resource)
}

/// Returns whether the key authorizes the transfer of a primary zone. Either the zone or one of its catalog
/// zones must list the key, or the key's own scope must cover the zone.
fn key_authorizes(shared: &ServerContext, key: &KnownKey, client: IpAddr, zone: &PrimaryZone) -> bool {
    let is_listed = shared
        .primaries
        .load()
        .policies(zone)
        .any(|policy| policy.lists_key(key, client));
    // Several projects can have a private zone of the same name, and a key without a scope does not tell
    // which of them is meant. Nor does it ask for a view.
    let is_ambiguous = (zone.is_private() || zone.options().view.is_some()) && key.scope.is_unlimited();
    let project = Some(zone.head.project);
    let key_applies = is_listed || (!is_ambiguous && key_covers(key, project, &zone.reference()));
    key_applies && owner_may_read(shared, key, project)
}

/// A client that requests a transfer. Either its address or its TSIG key can authorize it.
struct Requester<'a> {
    shared: &'a ServerContext,
    key: Option<&'a KnownKey>,
    address: IpAddr,
    /// The address is in one of the server's configured transfer networks.
    is_trusted: bool,
}

impl Requester<'_> {
    fn may_transfer_primary(&self, zone: &PrimaryZone, primaries: &PrimaryZones) -> bool {
        if self
            .key
            .is_some_and(|key| key_authorizes(self.shared, key, self.address, zone))
        {
            return true;
        }
        // An address authorizes only the version that it gets its answers from. A guest's synthetic address is
        // used here, because a tenant can choose the VM's own.
        if zone.is_private() || !zone.matches_client(self.address) {
            return false;
        }
        (self.is_trusted && zone.options().view.is_none())
            || primaries
                .policies(zone)
                .any(|policy| policy.lists_address(self.address))
    }

    /// Returns the public version of a zone that this client addresses.
    ///
    /// The cluster's secondaries publish what they get, and no tenant controls them. If one is among the clients of a
    /// view that does not allow it, it therefore gets the version without a view. A request whose key selects a
    /// view never gets another version, as in BIND.
    fn public_version<'z>(
        &self,
        name: &DnsName,
        primaries: &'z PrimaryZones,
    ) -> Option<&'z Arc<PrimaryZone>> {
        let chosen = primaries.version_for(name, own_address(self.address), |zone| {
            self.key_names(zone, primaries)
        })?;
        if self.key_names(chosen, primaries) {
            return Some(chosen);
        }
        let versions = primaries.public_versions(name);
        let mut earlier_versions = versions.into_iter().take_while(|zone| zone.id != chosen.id);
        if let Some(view) = earlier_versions.find(|zone| self.key_selects_view(zone)) {
            return Some(view);
        }
        let has_cluster_key = self
            .key
            .is_some_and(|key| key.may_transfer && key.scope.is_unlimited());
        let is_cluster_secondary = self.is_trusted || has_cluster_key;
        if is_cluster_secondary && !self.may_transfer_primary(chosen, primaries) {
            return primaries.public(name);
        }
        Some(chosen)
    }

    /// Whether the key is meant for this version of a zone in particular.
    fn key_names(&self, zone: &PrimaryZone, primaries: &PrimaryZones) -> bool {
        self.key.is_some_and(|key| {
            key.scope.zones.contains(&zone.reference())
                || primaries
                    .policies(zone)
                    .any(|policy| policy.lists_key(key, self.address))
        })
    }

    /// Whether a view lists the key for addresses that are not among its clients. Only the key can lead those to the
    /// view, so the key selects the view from every other address too.
    fn key_selects_view(&self, zone: &PrimaryZone) -> bool {
        let Some(clients) = &zone.served.view else {
            return false;
        };
        let Some(key) = self.key.filter(|key| zone.policy().trusts(key)) else {
            return false;
        };
        let peers = zone.options().peer_keys(PeerKeyList::Transfer);
        let mut peers_with_key = peers
            .iter()
            .filter(|peer| peer.key.as_ref() == Some(key.key.name()));
        peers_with_key.any(|peer| !clients.contains_network(peer.network.into()))
    }

    fn may_transfer_secondary(&self, zone: &SecondaryZone) -> bool {
        if self.is_trusted || zone.policy().lists_address(self.address) {
            return true;
        }
        let Some(key) = self.key else {
            return false;
        };
        // Secondary zones belong to the cluster.
        let project = None;
        let key_applies =
            zone.policy().lists_key(key, self.address) || key_covers(key, project, &zone.name.to_string());
        key_applies && owner_may_read(self.shared, key, project)
    }

    /// `owner` is set if the zone is a project's part of the domain.
    fn may_transfer_built_in(&self, zone: &DnsName, owner: Option<ProjectId>) -> bool {
        if self.is_trusted {
            return true;
        }
        let Some(key) = self.key else {
            return false;
        };
        key_covers(key, owner, &zone.to_string()) && owner_may_read(self.shared, key, owner)
    }
}

/// Finds the zone that the client may transfer under the requested name. The error is the RCODE to respond
/// with.
pub(super) fn find(
    shared: &ServerContext,
    request: &TransferRequest,
    key: Option<&KnownKey>,
    client: IpAddr,
) -> Result<TransferSource, u16> {
    let requester = Requester {
        shared,
        key,
        address: client,
        is_trusted: shared
            .transfer_networks
            .iter()
            .any(|network| network.contains(client)),
    };
    let primaries = shared.primaries.load();
    let built_in = Snapshot::clone(&shared.published.load());
    let is_built_in = built_in
        .sets(&request.zone)
        .iter()
        .any(|set| set.rtype() == Rtype::SOA);
    let secondary = shared.secondaries.load().get(&request.zone).cloned();

    // First, try the primary zones. A built-in or secondary zone hides a public zone of the same name. If the
    // client may transfer several zones, a zone that lists the key wins, and then the public zone.
    let lists_key = |zone: &PrimaryZone| key.is_some_and(|key| zone.policy().lists_key(key, client));
    let is_public_zone_shadowed = is_built_in || secondary.is_some();
    let public = requester
        .public_version(&request.zone, &primaries)
        .filter(|_| !is_public_zone_shadowed);
    let zones = primaries
        .named(&request.zone)
        .filter(|zone| zone.is_private())
        .chain(public)
        .filter(|zone| requester.may_transfer_primary(zone, &primaries));
    if let Some(zone) = zones.max_by_key(|zone| (lists_key(zone), !zone.is_private())) {
        let steps = request
            .client_serial
            .and_then(|from| zone.journal.between(from, zone.serial()));
        return Ok((zone.tree().clone(), steps));
    }

    // Next, try the secondary zone.
    if let Some(zone) = secondary {
        if !requester.may_transfer_secondary(&zone) {
            return Err(rcode::REFUSED);
        }
        let steps = request
            .client_serial
            .and_then(|from| zone.records.steps_since(from));
        return Ok((zone.records.tree().clone(), steps));
    }

    // What remains is a built-in zone, or a project's part of the internal domain.
    let project = if is_built_in {
        None
    } else {
        shared.zones.project_of_zone(&request.zone)
    };
    find_built_in(&requester, request, built_in, project, &primaries)
}

/// Returns the zone that answers a signed query for the SOA of a name with views or `allow_query`, if the
/// client may transfer it. A secondary compares serials before each transfer, so it must get the SOA of the
/// version that it transfers.
pub(crate) fn for_soa_query(
    shared: &ServerContext,
    query: &[u8],
    key: &KnownKey,
    client: IpAddr,
) -> Option<Snapshot> {
    let zone = soa_query_name(query)?;
    let is_restricted = match shared.secondaries.load().get(&zone) {
        Some(secondary) => secondary.onward.options.is_restricted(),
        None => shared
            .primaries
            .load()
            .named(&zone)
            .any(|zone| zone.options().is_restricted()),
    };
    // A transfer of a project's part of the domain builds a zone, which is too slow for a query.
    if !is_restricted || shared.zones.project_of_zone(&zone).is_some() {
        return None;
    }
    let request = TransferRequest {
        zone,
        client_serial: None,
    };
    let (tree, _) = find(shared, &request, Some(key), client).ok()?;
    Some(tree)
}

/// Authorizes and returns a built-in zone or, if `project` is set, that project's part of the domain.
fn find_built_in(
    requester: &Requester<'_>,
    request: &TransferRequest,
    built_in: Snapshot,
    project: Option<hearth_types::Name>,
    primaries: &PrimaryZones,
) -> Result<TransferSource, u16> {
    let shared = requester.shared;
    let owner = project
        .as_ref()
        .and_then(|name| Some(shared.authorizer.get()?.project(name)?.id));
    if !requester.may_transfer_built_in(&request.zone, owner) {
        return Err(rcode::REFUSED);
    }
    // The catalog zone may lack the primary zones that cannot be loaded, and secondaries would then delete
    // their copies. Fail the transfer instead.
    let is_catalog_zone = shared.zones.catalog.as_ref() == Some(&request.zone);
    if is_catalog_zone && shared.zones.includes_primaries && !primaries.unreadable.is_empty() {
        return Err(rcode::SERVFAIL);
    }
    if project.is_some() {
        // This zone is built on demand and has no journal.
        let tree = project_zone(shared, &built_in, &request.zone).ok_or(rcode::NOTAUTH)?;
        return Ok((tree, None));
    }

    // The journal uses the serial that all built-in zones share. A stored SOA may add an offset to a zone's
    // serial, so that offset is subtracted from the client's serial.
    let offset = built_in
        .zone_serial(&request.zone)
        .wrapping_sub(built_in.serial());
    let steps = request.client_serial.and_then(|from| {
        let journal = shared.journal.lock().unwrap_or_else(PoisonError::into_inner);
        journal.between(from.wrapping_sub(offset), built_in.serial())
    });
    Ok((built_in, steps))
}

/// Builds a separate zone from a project's part of the domain, for tools that read a zone by AXFR. It is
/// never signed. Returns `None` until the server has loaded its state.
fn project_zone(shared: &ServerContext, built_in: &Snapshot, apex: &DnsName) -> Option<Snapshot> {
    // Before the state is loaded, an empty zone would make such tools create every record again.
    if built_in.names() == 0 {
        return None;
    }
    let mut catalog = Catalog::small();
    catalog.add_zone(&shared.zones.settings(apex).ok()?).ok()?;
    for name in built_in.names_within(apex) {
        catalog.set_records(&name, built_in.sets(&name));
    }
    Some(catalog.snapshot(built_in.zone_serial(&shared.zones.domain)))
}

impl ServerContext {
    /// Returns whether any client may be allowed to transfer a primary zone, or a built-in zone if `zone` is
    /// `None`.
    pub fn may_be_transferred(&self, zone: Option<&PrimaryZone>) -> bool {
        let names_recipients = |zone: &PrimaryZone| {
            !zone.options().allow_transfer.is_empty()
                || !zone.options().transfer_keys.is_empty()
                || !zone.options().peer_keys(PeerKeyList::Transfer).is_empty()
                || self.primaries.load().catalogs_of(zone).next().is_some()
        };
        let covers = |key: &KnownKey| match zone {
            Some(zone) => key_covers(key, Some(zone.head.project), &zone.reference()),
            None => key.may_transfer && key.scope.allows_owner(None),
        };
        !self.transfer_networks.is_empty()
            || zone.is_some_and(names_recipients)
            || self.keys.load().values().any(covers)
    }
}
