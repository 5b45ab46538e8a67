//! Resolves the zone that a request names, and checks that the caller may use it.
//!
//! *Built-in* zones exist without being created: the cluster's domain, its reverse zones, and one zone per
//! project. Projects also create *primary* zones, which are public or private. Several projects may each have
//! a private zone of the same name, so a request can name a zone as `NAME@PROJECT`. Only `NAME@PROJECT:VIEW`
//! selects a zone in a view. *Secondary* zones are read-only copies from other servers, so opening one here is
//! an error.

use std::sync::Arc;

use flashdns_core::{DnsName, Rtype, user_input};
use flashdns_nameserver::store::{keys::KnownKey, primary::PrimaryZone};
use hearth_service::error::ApiError;
use hearth_types::{Name, ProjectId};
use iam_client::{Denied, OpContext, ResourceRef};

use super::app::{App, invalid};

/// A zone whose records are stored in this cluster and can be changed through the API.
#[derive(Clone, Debug)]
pub(crate) enum ZoneRef {
    /// The cluster's domain, or one of its reverse zones.
    Cluster(DnsName),
    /// A project's built-in zone, `PROJECT.DOMAIN`.
    Project(DnsName),
    /// A zone that a project has created. The value is a snapshot from the time it was opened.
    Primary(Arc<PrimaryZone>),
}

impl ZoneRef {
    pub(crate) fn name(&self) -> &DnsName {
        match self {
            Self::Cluster(name) | Self::Project(name) => name,
            Self::Primary(zone) => &zone.head.name,
        }
    }

    /// Returns the zone's ID in the API: its name, `NAME@PROJECT` for a private zone, or `NAME@PROJECT:VIEW`.
    pub(crate) fn id(&self) -> String {
        self.primary()
            .map_or_else(|| self.name().to_string(), PrimaryZone::reference)
    }

    pub(crate) fn primary(&self) -> Option<&PrimaryZone> {
        match self {
            Self::Primary(zone) => Some(zone),
            _ => None,
        }
    }

    pub(crate) fn is_project(&self) -> bool {
        matches!(self, Self::Project(_))
    }

    /// Returns the key segment under which the zone's history is stored. A primary zone uses its unique ID,
    /// so a zone that is created again under the same name starts with an empty history.
    pub(crate) fn history_scope(&self) -> String {
        self.primary()
            .map_or_else(|| self.name().to_string(), |zone| zone.id.clone())
    }
}

pub(super) fn parse_zone(name: &str) -> Result<DnsName, ApiError> {
    user_input::parse_zone(name).map_err(|error| invalid(format!("invalid zone name `{name}`: {error}")))
}

/// Like [`parse_zone`], but also accepts names that only older releases allowed for new zones.
pub(super) fn parse_existing_zone(name: &str) -> Result<DnsName, ApiError> {
    parse_zone(name).or_else(|error| name.parse().map_err(|_| error))
}

/// Splits `NAME`, `NAME@PROJECT` or `NAME@PROJECT:VIEW`.
fn parse_reference(text: &str) -> Result<(DnsName, Option<Name>, Option<Name>), ApiError> {
    if let Some((name, qualifier)) = text.rsplit_once('@') {
        let (project, view) = match qualifier.split_once(':') {
            Some((project, view)) => (project, Some(view)),
            None => (qualifier, None),
        };
        if let Ok(project) = project.parse::<Name>()
            && let Ok(view) = view.map(str::parse::<Name>).transpose()
        {
            return Ok((parse_existing_zone(name)?, Some(project), view));
        }
    }
    Ok((parse_existing_zone(text)?, None, None))
}

impl App {
    /// Returns the IAM resource on which permissions for `owner`'s data are checked. That is the root if the
    /// data has no owning project, or if the project has been deleted.
    pub(crate) fn resource(&self, owner: Option<ProjectId>) -> ResourceRef {
        let project = owner.filter(|id| self.authorizer.project_by_id(*id).is_some());
        project.map_or(ResourceRef::Root, ResourceRef::Project)
    }

    /// Returns the live project whose built-in zone is `zone`.
    pub(super) fn project_at(&self, zone: &DnsName) -> Option<ProjectId> {
        let project = self.authorizer.project(&self.zones.project_of_zone(zone)?)?;
        Some(project.id)
    }

    /// Returns the project that owns `zone`. Returns `None` for the cluster's own zones, and for a built-in
    /// zone whose project no longer exists.
    pub(crate) fn owner(&self, zone: &ZoneRef) -> Option<ProjectId> {
        match zone {
            ZoneRef::Cluster(_) => None,
            ZoneRef::Project(name) => self.project_at(name),
            ZoneRef::Primary(zone) => Some(zone.head.project),
        }
    }

    /// Returns the zone that `reference` (see [`ZoneRef::id`]) selects, if the caller may perform `action` on
    /// it. A zone that is invisible to the caller is reported as not found.
    pub(crate) fn open_zone(
        &self,
        ctx: &OpContext,
        action: &'static str,
        reference: &str,
    ) -> Result<ZoneRef, ApiError> {
        let (mut name, project, view) = parse_reference(reference)?;
        let check = |zone: &PrimaryZone| ctx.check(action, &self.resource(Some(zone.head.project)));
        let is_visible = |zone: &PrimaryZone| check(zone) != Err(Denied::Invisible);
        let primaries = self.primaries.load();

        // A network such as `192.0.2.0/24` is parsed as the name of its reverse zone, but older releases took
        // that text as the zone's literal name. If the caller can see such an old zone, it takes precedence.
        let name_text = reference.split('@').next().unwrap_or(reference);
        if let Ok(literal_name) = name_text.parse::<DnsName>()
            && literal_name != name
            && primaries.named(&literal_name).any(|zone| is_visible(zone))
        {
            name = literal_name;
        }

        let is_in_named_project = |zone: &PrimaryZone| {
            project
                .as_ref()
                .is_none_or(|project| zone.head.project_name == *project)
        };
        let mut candidates: Vec<&Arc<PrimaryZone>> = primaries
            .named(&name)
            .filter(|zone| is_in_named_project(zone) && is_visible(zone))
            .filter(|zone| zone.options().view_name() == view.as_ref())
            .collect();
        if project.is_some() {
            // `NAME@PROJECT` prefers the private zone, so sort it to the front.
            candidates.sort_by_key(|zone| !zone.is_private());
        } else {
            // A plain name prefers the public zone, so sort the private zones to the back.
            candidates.sort_by_key(|zone| zone.is_private());
        }

        let explain = |error: ApiError| {
            let permitted = primaries.named(&name).filter(|zone| check(zone).is_ok());
            super::views::explain_missing_version(error, reference, permitted)
        };

        // Without a public zone, a plain name selects a built-in or secondary zone before a private one.
        let has_public = candidates.iter().any(|zone| !zone.is_private());
        if project.is_none() && !has_public {
            let has_private = !candidates.is_empty();
            match self.open_builtin(ctx, action, &name) {
                Err(error) if error.kind == hearth_types::ErrorKind::NotFound && has_private => {
                    // Fall back to the private zone, provided that there is only one.
                    if candidates.len() > 1 {
                        return Err(invalid(format!("several projects have a private zone `{name}`"))
                            .hint(format!("select one as `{name}@PROJECT`")));
                    }
                }
                builtin => return builtin.map_err(explain),
            }
        }
        let zone = candidates
            .first()
            .ok_or_else(|| explain(Denied::Invisible.into()))?;
        check(zone)?;
        Ok(ZoneRef::Primary(Arc::clone(zone)))
    }

    /// Opens a cluster's or project's built-in zone. A secondary zone is reported as `FailedPrecondition`.
    fn open_builtin(
        &self,
        ctx: &OpContext,
        action: &'static str,
        name: &DnsName,
    ) -> Result<ZoneRef, ApiError> {
        if self.zones.has_apex(name) {
            ctx.check(action, &ResourceRef::Root)?;
            return Ok(ZoneRef::Cluster(name.clone()));
        }
        if let Some(secondary_error) = self.secondary_zone_error(name) {
            let permission = ctx.check(action, &ResourceRef::Root);

            // A caller without permission for secondary zones may mean a private zone of the same name.
            // Reporting the secondary zone as not found lets `open_zone` fall back to that private zone.
            let has_private = || self.primaries.load().named(name).next().is_some();
            return Err(match permission {
                Ok(_) => secondary_error,
                Err(Denied::Forbidden { .. }) if has_private() => Denied::Invisible.into(),
                Err(denied) => denied.into(),
            });
        }
        let project = self.zones.project_of_zone(name).ok_or(Denied::Invisible)?;
        ctx.authorizer().check_project(ctx.actor(), action, &project)?;
        Ok(ZoneRef::Project(name.clone()))
    }

    /// Opens a zone for [`Self::change_names`], which authorizes each name separately.
    ///
    /// Opening the cluster's domain needs no permission. DNS tools find a name's zone by looking up the SOA,
    /// and a project's built-in zone is served under the domain's SOA. These tools therefore send changes of
    /// a project's names to the domain.
    pub(crate) fn open_zone_for_change(&self, ctx: &OpContext, reference: &str) -> Result<ZoneRef, ApiError> {
        let is_domain = reference
            .parse::<DnsName>()
            .is_ok_and(|name| name == self.zones.domain);
        if is_domain {
            return Ok(ZoneRef::Cluster(self.zones.domain.clone()));
        }
        // Either permission is enough. If both are missing, the error for the first is returned.
        let create_error = match self.open_zone(ctx, "dns.record.create", reference) {
            Ok(zone) => return Ok(zone),
            Err(error) => error,
        };
        self.open_zone(ctx, "dns.record.delete", reference)
            .map_err(|_| create_error)
    }

    /// Returns whether the key's scope allows access to `zone`.
    pub(crate) fn key_allows_zone(&self, key: &KnownKey, zone: &ZoneRef) -> bool {
        let scope = &key.scope;
        scope.allows_owner(self.owner(zone))
            && scope.allows_zone(&zone.id())
            && scope.may_match_in_zone(zone.name())
    }

    /// Checks that `name` is within `zone`, and does not belong to another built-in zone below it.
    pub(super) fn check_name(&self, zone: &ZoneRef, name: &DnsName) -> Result<(), ApiError> {
        let apex = zone.name();
        check_within_zone(apex, name)?;
        if matches!(zone, ZoneRef::Cluster(_))
            && let Some(other) = self.zones.zone_of(name)
            && other != *apex
            && self.zones.has_apex(&other)
        {
            return Err(invalid(format!("`{name}` belongs to the zone `{other}`")));
        }
        Ok(())
    }

    /// Parses a fully qualified name, and checks that it belongs to `zone`. In a reverse zone, an IP address
    /// stands for the name of its PTR record.
    pub(super) fn parse_name_in_zone(&self, zone: &ZoneRef, name: &str) -> Result<DnsName, ApiError> {
        let parsed = user_input::parse_owner(name, zone.name())
            .or_else(|_| name.parse())
            .map_err(|error| invalid(format!("`{name}`: {error}")))?;
        self.check_name(zone, &parsed)?;
        Ok(parsed)
    }

    /// Checks that records of type `rtype` may be stored at `name`. The error is the reason: the server
    /// generates such records itself, or cannot serve them at that name.
    pub(crate) fn check_record_allowed(
        &self,
        zone: &ZoneRef,
        name: &DnsName,
        rtype: Rtype,
    ) -> Result<(), String> {
        self.check_name(zone, name).map_err(|error| error.message)?;
        let is_primary = zone.primary().is_some();
        check_record_type(zone.name(), is_primary, name, rtype)
    }
}

/// The type rules of [`App::check_record_allowed`], for a name that is known to be in the zone.
pub(super) fn check_record_type(
    apex: &DnsName,
    is_primary: bool,
    name: &DnsName,
    rtype: Rtype,
) -> Result<(), String> {
    let is_apex = name == apex;
    let reason = match rtype {
        Rtype::SOA if !is_apex => "an SOA belongs at the zone apex; create a zone for this name instead",
        Rtype::RRSIG | Rtype::NSEC | Rtype::NSEC3 | Rtype::NSEC3PARAM => {
            "RRSIG and NSEC records are generated by the server for signed zones; leave them out"
        }
        Rtype::DNSKEY | Rtype::CDS | Rtype::CDNSKEY if is_apex => {
            "keys at the zone apex are managed by the server; see `hearth dns sign`"
        }
        Rtype::CNAME | Rtype::DS if is_apex => {
            return Err(format!("cannot add CNAME or DS at the apex of the zone `{name}`"));
        }
        Rtype::DNAME if is_apex && !is_primary => {
            return Err(format!("cannot add a DNAME at the apex of the zone `{name}`"));
        }
        Rtype::NS | Rtype::DS if name.is_wildcard() => "a wildcard cannot be delegated (RFC 4592, 4.2)",
        Rtype::DNAME if name.is_wildcard() => "a wildcard cannot have a DNAME (RFC 6672, 3.3)",
        _ => return Ok(()),
    };
    Err(reason.to_owned())
}

pub(super) fn check_within_zone(apex: &DnsName, name: &DnsName) -> Result<(), ApiError> {
    if !name.is_within(apex) {
        return Err(invalid(format!("`{name}` is not in the zone `{apex}`"))
            .hint(format!("use the fully qualified name, such as `www.{apex}`")));
    }
    Ok(())
}
