//! Checks which names and options a project may give a primary zone. No zone may shadow another tenant's
//! names.
//!
//! A *private* zone answers only its project's guests (VMs), so its name need not be unique. *Built-in* zones
//! exist by configuration. A zone's *head* is the stored entry with its name, project and options.
//!
//! The *registry* is one Chainfire key that serializes the checks of names; see [`App::guard_names`].

use std::sync::Arc;

use chainfire_client::{Compare, Op};
use flashdns_client::zones::{MAX_LIST_ENTRIES, MAX_VIEWS, Visibility};
use flashdns_core::{DnsName, Rtype};
use flashdns_nameserver::{
    model::ZoneOptions,
    store::primary::{Head, PrimaryZone, REGISTRY_KEY, write::Commit},
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef, Subject};

use super::app::{App, invalid, store_error};

pub(super) const APPROVE: &str = "dns.zone.approve";
const MAX_ZONES: usize = 100_000;
const MAX_METADATA_BYTES: usize = 32 << 10;

fn already_exists(name: &DnsName) -> ApiError {
    ApiError::new(
        ErrorKind::AlreadyExists,
        format!("the zone `{name}` already exists"),
    )
}

/// Checks that a zone may join `others`, the versions that its project already has of its name.
fn check_further_version(head: &Head, others: &[&Arc<PrimaryZone>]) -> Result<(), ApiError> {
    let view = head.options.view_name();
    if let Some(same) = others.iter().find(|zone| zone.options().view_name() == view) {
        let message = format!("the zone `{}` already exists", same.reference());
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("a further version needs a `--view` of its own; a private zone can have any name"));
    }
    let view_count = others.iter().filter(|zone| zone.options().view.is_some()).count();
    if view.is_some() && view_count >= MAX_VIEWS {
        return Err(ApiError::new(
            ErrorKind::ResourceExhausted,
            format!("a zone has at most {MAX_VIEWS} views"),
        ));
    }
    Ok(())
}

/// Requires the caller to be a cluster administrator. The closure explains why, for the error message.
pub(super) fn require_approval(ctx: &OpContext, reason: impl FnOnce() -> String) -> Result<(), ApiError> {
    match ctx.check(APPROVE, &ResourceRef::Root) {
        Ok(_) => Ok(()),
        // This server's permissions are out of date, so the caller may well be an administrator.
        Err(denied @ iam_client::Denied::Stale) => Err(denied.into()),
        Err(_) => Err(ApiError::new(
            ErrorKind::PermissionDenied,
            format!("permission denied: {}", reason()),
        )
        .hint(format!(
            "this needs `{APPROVE}` at the root; ask a cluster administrator"
        ))),
    }
}

impl App {
    /// Waits until this server has loaded the current set of zones, and returns the revision at which that
    /// set last changed.
    pub(super) async fn load_registry(&self) -> Result<i64, ApiError> {
        let entry = self.store.get(REGISTRY_KEY).await.map_err(store_error)?;
        let revision = entry.map_or(0, |kv| kv.mod_revision);
        // Without a registry key the revision is 0, which any server has reached. Wait for revision 1
        // instead, which proves that this server has loaded its state.
        if !self.wait_until_zone_served(revision.max(1)).await {
            return Err(
                ApiError::new(ErrorKind::Unavailable, "this server has not loaded all zones")
                    .hint("try again"),
            );
        }
        Ok(revision)
    }

    /// Loads the current set of zones, and makes the commit fail if that set changes. The commit also writes
    /// the registry key, so two concurrent commits cannot both pass the name checks and create conflicting
    /// zones.
    pub(super) async fn guard_names(&self, commit: &mut Commit) -> Result<(), ApiError> {
        let revision = self.load_registry().await?;
        commit
            .when
            .push(Compare::mod_revision(REGISTRY_KEY).equal(revision));
        commit.then.push(Op::put(REGISTRY_KEY, ""));
        Ok(())
    }

    /// Checks that the zone `id` may have the name and visibility in `head`. `promotes` means that the zone
    /// replaces a secondary zone of the same name.
    pub(super) fn check_placement(
        &self,
        ctx: &OpContext,
        id: &str,
        head: &Head,
        promotes: bool,
    ) -> Result<(), ApiError> {
        let name = &head.name;
        if *name == DnsName::root() || name.labels().any(|label| label == b"*") {
            return Err(invalid(format!("`{name}` cannot be the name of a zone")));
        }
        if !name.labels().all(<[u8]>::is_ascii) {
            return Err(invalid(format!("`{name}` is not ASCII"))
                .hint("give an internationalized name in its `xn--` form"));
        }
        let is_builtin_name = self.zones.all().contains(name);
        if is_builtin_name {
            return Err(already_exists(name));
        }
        let primaries = self.primaries.load();
        let is_new_zone = !primaries.by_id.contains_key(id);
        if is_new_zone && primaries.by_id.len() >= MAX_ZONES {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the limit of {MAX_ZONES} zones per cluster is reached"),
            ));
        }

        // A private zone conflicts only with another private zone of its project.
        if head.options.visibility == Visibility::Private {
            let exists = primaries
                .named(name)
                .any(|zone| zone.id != id && zone.is_private() && zone.head.project == head.project);
            return if exists { Err(already_exists(name)) } else { Ok(()) };
        }

        // Any other zone needs a name that no other project has, not even in a view.
        let secondaries = self.secondaries.load();
        let mut versions = primaries.public_versions(name);
        versions.retain(|zone| zone.id != id);
        let is_taken_by_primary = versions.iter().any(|zone| zone.head.project != head.project);
        let is_taken_by_secondary = !promotes && secondaries.get(name).is_some();
        if is_taken_by_primary || is_taken_by_secondary {
            return Err(already_exists(name)
                .hint("public zone names are unique in the cluster; a private zone can have any name"));
        }
        if !versions.is_empty() {
            // The checks below have already granted the name to this project.
            return check_further_version(head, &versions);
        }
        self.check_cluster_overlap(ctx, head)?;
        if name.labels().count() == 1 {
            require_approval(ctx, || format!("`{name}` is a top-level domain"))?;
        }

        // Check the public zones of other projects that are directly above this zone or anywhere below it.
        let closest_above = std::iter::successors(name.parent(), DnsName::parent)
            .map(|ancestor| primaries.public_versions(&ancestor))
            .find(|versions| !versions.is_empty());
        let below = primaries.within(name).filter(|zone| !zone.is_private());
        let neighbours = closest_above.into_iter().flatten().chain(below);
        for other in neighbours.filter(|zone| zone.head.project != head.project) {
            self.check_neighbour(ctx, name, other)?;
        }
        Ok(())
    }

    /// Checks a zone that is above or below a built-in or secondary zone.
    fn check_cluster_overlap(&self, ctx: &OpContext, head: &Head) -> Result<(), ApiError> {
        let name = &head.name;
        // Within `PROJECT.DOMAIN`, a project's built-in zone, only that project may create zones.
        if let Some(zone) = self.zones.project_zone_of(name)
            && let Some(project) = self.project_at(&zone)
        {
            if zone == *name {
                return Err(already_exists(name));
            }
            if project != head.project {
                return Err(invalid(format!(
                    "`{name}` lies in the zone `{zone}` of another project"
                )));
            }
        }

        // Any overlap with a zone of the cluster needs an administrator.
        let secondaries = self.secondaries.load();
        let secondary_above = name.parent().and_then(|parent| secondaries.enclosing(&parent));
        let secondary_below = || secondaries.within(name).find(|other| other.name != *name);
        let secondary_overlap = secondary_above.or_else(secondary_below).map(|zone| &zone.name);
        let builtin_overlap = self.zones.overlap(name);
        match builtin_overlap.or(secondary_overlap) {
            Some(other) => {
                require_approval(ctx, || format!("`{name}` overlaps the cluster's zone `{other}`"))
            }
            None => Ok(()),
        }
    }

    /// Checks a zone that is above or below another project's zone. The caller must also be allowed to create
    /// zones in that project, and the zone must not hide any of the other zone's names.
    fn check_neighbour(&self, ctx: &OpContext, name: &DnsName, other: &PrimaryZone) -> Result<(), ApiError> {
        let apex = &other.head.name;
        if ctx
            .check("dns.zone.create", &self.resource(Some(other.head.project)))
            .is_err()
        {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                format!("permission denied: `{name}` overlaps the zone `{apex}` of another project"),
            )
            .hint("an administrator of both projects can create it; a private zone can have any name"));
        }
        // A zone below `other` hides the names that `other` has there, unless `other` delegates them.
        let is_delegated = || other.get(name).set(Rtype::NS).is_some();
        let has_names_there = || !other.tree().names_within(name).is_empty();
        if name.is_within(apex) && !is_delegated() && has_names_there() {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("the zone `{apex}` of another project has records at or below `{name}`"),
            )
            .hint(format!("delegate `{name}` there with an NS record first")));
        }
        Ok(())
    }

    /// Checks the options that differ from `old`, and records the owners of the TSIG keys that the options
    /// name.
    pub(super) fn check_options(
        &self,
        ctx: &OpContext,
        old: &ZoneOptions,
        new: &ZoneOptions,
        key_owners: &mut Vec<Subject>,
    ) -> Result<(), ApiError> {
        let list_lengths = [
            new.allow_transfer.len(),
            new.transfer_keys.len(),
            new.notify.len(),
        ];
        if list_lengths.iter().any(|&length| length > MAX_LIST_ENTRIES) {
            return Err(invalid(format!(
                "a list in a zone's options has at most {MAX_LIST_ENTRIES} entries"
            )));
        }

        // The server itself stores the addresses of ALIAS targets in the metadata. They do not count towards
        // the limit.
        let mut metadata = new.metadata.clone();
        metadata.remove(flashdns_nameserver::store::inputs::ALIAS_TARGETS);
        if serde_json::to_vec(&metadata).is_ok_and(|json| json.len() > MAX_METADATA_BYTES) {
            return Err(invalid("the metadata of a zone must not exceed 32 KiB"));
        }

        if new.visibility == Visibility::Private && !new.allow_transfer.is_empty() {
            return Err(invalid("a private zone can be transferred only with a key")
                .hint("zones of several projects can have its name, and the key tells them apart"));
        }
        if new.visibility == Visibility::Private && new.notifies_nameservers() {
            return Err(invalid("a private zone cannot notify its name servers")
                .hint("list its secondaries in `notify`"));
        }

        super::views::check_options(new)?;
        Self::check_effects_beyond_project(ctx, old, new)?;
        self.update_key_owners(ctx, old, new, key_owners)
    }

    /// Requires an administrator for new options that affect other projects or the nodes, and validates new
    /// NOTIFY targets.
    fn check_effects_beyond_project(
        ctx: &OpContext,
        old: &ZoneOptions,
        new: &ZoneOptions,
    ) -> Result<(), ApiError> {
        if new.visibility == Visibility::Shared && old.visibility != Visibility::Shared {
            require_approval(ctx, || {
                "a shared zone changes what other projects' guests resolve".to_owned()
            })?;
        }
        if new.approved && !old.approved {
            require_approval(ctx, || {
                "an approved zone changes what the cluster's nodes resolve".to_owned()
            })?;
        }
        for target in new.notify.iter().filter(|target| !old.notify.contains(target)) {
            let address = target.ip().to_canonical();
            if address.is_unspecified() || address.is_multicast() || target.port() == 0 {
                return Err(invalid(format!("`{target}` is not the address of a server")));
            }
            let is_link_local = matches!(address, std::net::IpAddr::V4(v4) if v4.is_link_local());
            if address.is_loopback() || is_link_local {
                require_approval(ctx, || format!("`{target}` is local to the cluster's nodes"))?;
            }
        }
        Ok(())
    }

    /// Sets `key_owners` to the owners of the TSIG keys that `new` names. A key grants access to the zone
    /// only if its owner is in that list, so nobody gains access by creating a key with the name of a deleted
    /// one.
    ///
    /// The caller must manage each key, unless the zone already trusts it.
    fn update_key_owners(
        &self,
        ctx: &OpContext,
        old: &ZoneOptions,
        new: &ZoneOptions,
        key_owners: &mut Vec<Subject>,
    ) -> Result<(), ApiError> {
        let keyring = self.keys.load();
        let old_keys = old.secondary_key_names();
        let mut owners = Vec::new();
        for name in new.secondary_key_names() {
            let was_listed = old_keys.contains(&name);
            if was_listed
                && let Some(key) = keyring.get(&name)
                && key_owners.contains(&key.owner)
            {
                // The zone already trusts this key.
                owners.push(key.owner.clone());
                continue;
            }
            match self.find_managed_key(ctx, &name) {
                Ok(key) => owners.push(key.owner),
                // A key that was deleted must not block other changes.
                Err(_) if was_listed => {}
                Err(error) => {
                    return Err(invalid(error.message).hint("create it with `hearth dns key create`"));
                }
            }
        }
        owners.dedup();
        *key_owners = owners;
        Ok(())
    }
}
