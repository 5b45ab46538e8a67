//! What the REST interface does. Nothing here runs without the caller's [`OpContext`].

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use axum::extract::FromRef;
use chainfire_client::{Client, TableError};
use flashdns_client::types::{Zone, ZoneKind, ZoneList};
use flashdns_core::{DnsName, RrSet, Rtype, Snapshot, dnssec::roll::Timing, rr::same_record, text};
use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_client::{Authorizer, Denied, OpContext, ResourceRef};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::wire::{NewRecord, Record, RecordList, RecordSet, Source};
use crate::{
    clock::Clock,
    config::Zones,
    store::{
        history::Author,
        keys::Keyring,
        record,
        seal::Sealer,
        secondary::SecondaryZones,
        state::{Listed, NamePage},
        state_task::Event,
    },
};

/// Names on a page of records.
const DEFAULT_PAGE: u32 = 500;
/// Longest wait for this server to serve what was written; the write stands either way.
const SERVE_DEADLINE: Duration = Duration::from_secs(1);
/// Stored names of one zone, so that a tenant cannot fill the store.
pub(crate) const MAX_NAMES_PER_ZONE: usize = 10_000;
/// Types at one name.
pub(crate) const MAX_SETS_PER_NAME: usize = 64;

/// Files read at once, in memory and processor time.
const MAX_READERS: usize = 2;

/// What the handlers share.
#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) zones: Arc<Zones>,
    pub(crate) store: Client,
    pub(crate) state_task: mpsc::Sender<Event>,
    pub(crate) published: Arc<ArcSwap<Snapshot>>,
    pub(crate) authorizer: Authorizer,
    /// Places for zone files that are read.
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) keys: Arc<ArcSwap<Keyring>>,
    /// Zones that are kept elsewhere.
    pub(crate) copies: Arc<ArcSwap<SecondaryZones>>,
    /// Seals secrets; none: there are no keys.
    pub(crate) sealer: Option<Arc<Sealer>>,
    pub(crate) clock: Clock,
    /// Raised when secondaries are to be told again.
    pub(crate) renotify: watch::Sender<u64>,
    /// How long the lives of zones' keys take.
    pub(crate) timing: Timing,
}

impl App {
    pub(crate) fn readers() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(MAX_READERS))
    }
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.authorizer.clone()
    }
}

/// Who asks, and what for.
pub(super) fn author(ctx: &OpContext, what: &'static str) -> Author {
    Author {
        actor: ctx.actor().name().to_owned(),
        request: ctx.request_id().to_owned(),
        what,
        undoes: None,
    }
}

pub(super) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

fn parse_zone(name: &str) -> Result<DnsName, ApiError> {
    name.parse()
        .map_err(|error| invalid(format!("invalid zone name `{name}`: {error}")))
}

/// A compare-and-swap loop gave up. Nothing was written.
pub(super) fn contended(zone: &DnsName) -> ApiError {
    ApiError::new(
        ErrorKind::Conflict,
        format!("too many concurrent changes to `{zone}`; nothing was changed"),
    )
    .hint("try again")
}

pub(super) fn store_error(error: chainfire_client::Error) -> ApiError {
    let message = match error {
        chainfire_client::Error::UnknownOutcome { .. } => {
            "Chainfire did not confirm the change; list the records before retrying"
        }
        _ => "Chainfire is not accepting writes; DNS queries are still answered",
    };
    let kind = match error.kind() {
        ErrorKind::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        ErrorKind::Unavailable => ErrorKind::Unavailable,
        _ => return ApiError::internal("changing the record", error),
    };
    ApiError::new(kind, message)
        .hint("check Chainfire with `hearth status`")
        .source(error)
}

impl App {
    pub(super) fn list_zones(&self, ctx: &OpContext) -> Result<ZoneList, ApiError> {
        let serial = self.published.load().serial();
        let zone = |name: &DnsName, kind, project| Zone {
            name: name.to_string(),
            kind,
            project,
            serial,
            copy: None,
        };
        let may = |resource: &ResourceRef| match ctx.check("dns.zone.list", resource) {
            Ok(_) => Ok(true),
            Err(Denied::Stale) => Err(ApiError::from(Denied::Stale)),
            Err(Denied::Forbidden { .. } | Denied::Invisible) => Ok(false),
        };
        let mut zones = Vec::new();
        if may(&ResourceRef::Root)? {
            zones.push(zone(&self.zones.domain, ZoneKind::Domain, None));
            zones.extend(
                self.zones
                    .reverse
                    .iter()
                    .map(|name| zone(name, ZoneKind::Reverse, None)),
            );
            zones.extend(self.secondary_zones());
        }
        for project in ctx.authorizer().projects_visible_to(ctx.actor()) {
            // A project whose zone's name would be too long for DNS has none.
            if let Ok(name) = self.zones.project_zone(&project.name)
                && may(&ResourceRef::Project(project.id))?
            {
                zones.push(zone(&name, ZoneKind::Project, Some(project.name)));
            }
        }
        zones.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ZoneList { zones })
    }

    pub(super) fn get_zone(&self, ctx: &OpContext, name: &str) -> Result<Zone, ApiError> {
        let name = parse_zone(name)?.to_string();
        let found = self
            .list_zones(ctx)?
            .zones
            .into_iter()
            .find(|zone| zone.name == name);
        found.ok_or_else(|| Denied::Invisible.into())
    }

    /// The zone of that name, when the caller may do `action` in it.
    pub(super) fn zone(
        &self,
        ctx: &OpContext,
        action: &'static str,
        name: &str,
    ) -> Result<DnsName, ApiError> {
        let zone = parse_zone(name)?;
        if zone == self.zones.domain || self.zones.reverse.contains(&zone) {
            ctx.check(action, &ResourceRef::Root)?;
            return Ok(zone);
        }
        if let Some(refused) = self.refuse_copy(&zone) {
            ctx.check(action, &ResourceRef::Root)?;
            return Err(refused);
        }
        let project = self.zones.project_of_zone(&zone).ok_or(Denied::Invisible)?;
        ctx.authorizer().check_project(ctx.actor(), action, &project)?;
        Ok(zone)
    }

    /// Asks the state task for names of a zone.
    pub(crate) async fn names(
        &self,
        zone: &DnsName,
        after: Option<String>,
        limit: usize,
    ) -> Result<NamePage, ApiError> {
        let (reply, answer) = oneshot::channel();
        let question = Event::List {
            zone: zone.clone(),
            after,
            limit,
            reply,
        };
        let stopping = || ApiError::new(ErrorKind::Unavailable, "the server is stopping");
        self.state_task.send(question).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    pub(super) async fn list_records(
        &self,
        ctx: &OpContext,
        zone: &str,
        page: Pagination,
    ) -> Result<RecordList, ApiError> {
        let zone = self.zone(ctx, "dns.record.list", zone)?;
        let limit = usize::try_from(page.limit.unwrap_or(DEFAULT_PAGE)).unwrap_or(usize::MAX);
        let page = self.names(&zone, page.after().map(str::to_owned), limit).await?;
        let last = page.names.last().map(|listed| listed.name.to_string());
        let next_page = last
            .filter(|_| page.more)
            .map(|last| PageToken::after(&last))
            .transpose();
        Ok(RecordList {
            records: page.names.iter().flat_map(records).collect(),
            next_page: next_page.map_err(|error| ApiError::internal("paging", error))?,
        })
    }

    /// Reads from Chainfire, because the result is the basis of `If-Match`.
    pub(super) async fn get_record_set(
        &self,
        ctx: &OpContext,
        zone: &str,
        name: &str,
        rtype: &str,
    ) -> Result<RecordSet, ApiError> {
        let zone = self.zone(ctx, "dns.record.list", zone)?;
        let name = self.name_in(&zone, name)?;
        let rtype = text::parse_type(rtype).map_err(|error| invalid(error.to_string()))?;
        let found = self
            .store
            .get(record::key(&zone, &name))
            .await
            .map_err(TableError::from)?;
        let sets = found.map(|kv| record::parse_value(&kv.value)).transpose();
        let mut sets = sets
            .map_err(|error| ApiError::internal("reading the stored name", error))?
            .unwrap_or_default();
        sets.retain(|set| set.rtype() == rtype);
        if sets.is_empty() {
            let message = format!("`{name}` has no stored {} records", text::show_type(rtype));
            return Err(ApiError::new(ErrorKind::NotFound, message));
        }
        let listed = Listed {
            name,
            sets,
            is_vm: false,
        };
        Ok(RecordSet {
            records: records(&listed).collect(),
        })
    }

    pub(super) async fn create_record(
        &self,
        ctx: &OpContext,
        zone: &str,
        new: NewRecord,
    ) -> Result<Record, ApiError> {
        let zone = self.zone(ctx, "dns.record.create", zone)?;
        let name = self.name_in(&zone, &new.name)?;
        let rtype = text::parse_type(&new.rtype).map_err(|error| invalid(error.to_string()))?;
        self.refuse_impossible(&zone, &name, rtype)?;
        let rdata = text::parse_rdata(rtype, &new.data).map_err(|error| invalid(error.to_string()))?;
        let data = text::show_rdata(rtype, &rdata);
        let revision = self
            .change(&author(ctx, "record added"), &zone, &name, |sets| {
                add(sets, &name, rtype, new.ttl_s, rdata.clone())
            })
            .await?;
        let rtype = text::show_type(rtype);
        tracing::info!(
            actor = ctx.actor().name(), request = ctx.request_id(), %name, rtype, data, revision,
            "record created"
        );
        self.served(revision).await;
        Ok(Record {
            name: name.to_string(),
            rtype,
            ttl_s: new.ttl_s,
            data,
            source: Source::Stored,
        })
    }

    pub(super) async fn delete_record(
        &self,
        ctx: &OpContext,
        zone: &str,
        name: &str,
        rtype: &str,
        data: Option<&str>,
    ) -> Result<(), ApiError> {
        let zone = self.zone(ctx, "dns.record.delete", zone)?;
        let name = self.name_in(&zone, name)?;
        let rtype = text::parse_type(rtype).map_err(|error| invalid(error.to_string()))?;
        let rdata = data.map(|data| text::parse_rdata(rtype, data)).transpose();
        let rdata = rdata.map_err(|error| invalid(error.to_string()))?;
        let revision = self
            .change(&author(ctx, "record deleted"), &zone, &name, |sets| {
                remove(sets, &name, rtype, rdata.as_deref())
            })
            .await?;
        let rtype = text::show_type(rtype);
        tracing::info!(
            actor = ctx.actor().name(), request = ctx.request_id(), %name, rtype, data, revision,
            "record deleted"
        );
        self.served(revision).await;
        Ok(())
    }

    /// A name that belongs to this zone and no other.
    pub(super) fn name_in(&self, zone: &DnsName, name: &str) -> Result<DnsName, ApiError> {
        let parsed: DnsName = name
            .parse()
            .map_err(|error| invalid(format!("`{name}`: {error}")))?;
        match self.zones.zone_of(&parsed) {
            Some(owner) if owner == *zone => Ok(parsed),
            Some(owner) if parsed.is_within(zone) || *zone == self.zones.domain => {
                Err(invalid(format!("`{parsed}` belongs to the zone `{owner}`"))
                    .hint("names two or more labels below the domain belong to a project's zone"))
            }
            _ => Err(invalid(format!("`{parsed}` is not in the zone `{zone}`"))
                .hint(format!("use the fully qualified name, such as `www.{zone}`"))),
        }
    }

    /// Refuses records that the server makes itself or that cannot be answered with.
    fn refuse_impossible(&self, zone: &DnsName, name: &DnsName, rtype: Rtype) -> Result<(), ApiError> {
        self.zones.refuse(zone, name, rtype).map_err(invalid)
    }

    /// Changes a name's sets; returns the revision of the change.
    async fn change(
        &self,
        author: &Author,
        zone: &DnsName,
        name: &DnsName,
        edit: impl Fn(&mut Vec<RrSet>) -> Result<(), ApiError>,
    ) -> Result<i64, ApiError> {
        let names = std::iter::once(name.clone()).collect();
        let done = self.change_names(author, zone, &names, |names| {
            names.get_mut(name).map_or(Ok(()), &edit)
        });
        let done = done.await?;
        // Whoever edits one name adds a record or takes one away.
        Ok(done.map_or(0, |done| done.revision))
    }

    /// Waits a moment for this server to serve a revision, so that whoever wrote can look.
    pub(crate) async fn served(&self, revision: i64) {
        let (reply, served) = oneshot::channel();
        if self
            .state_task
            .send(Event::Served { revision, reply })
            .await
            .is_ok()
        {
            // Late or not: the write stands, and every server follows.
            let _ = tokio::time::timeout(SERVE_DEADLINE, served).await;
        }
    }
}

fn records(listed: &Listed) -> impl Iterator<Item = Record> {
    let source = if listed.is_vm { Source::Vm } else { Source::Stored };
    listed.sets.iter().flat_map(move |set| {
        set.rdatas().iter().map(move |rdata| Record {
            name: listed.name.to_string(),
            rtype: text::show_type(set.rtype()),
            ttl_s: set.ttl_s(),
            data: text::show_rdata(set.rtype(), rdata),
            source,
        })
    })
}

fn add(
    sets: &mut Vec<RrSet>,
    name: &DnsName,
    rtype: Rtype,
    ttl_s: u32,
    rdata: Box<[u8]>,
) -> Result<(), ApiError> {
    let shown = text::show_type(rtype);
    let at = sets.iter().position(|set| set.rtype() == rtype);
    let mut rdatas = at
        .and_then(|at| sets.get(at))
        .map_or_else(Vec::new, |set| set.rdatas().to_vec());
    if rdatas.iter().any(|known| same_record(rtype, known, &rdata)) {
        return Err(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("`{name}` already has this {shown} record"),
        ));
    }
    let has_alias = sets.iter().any(|set| set.rtype() == Rtype::CNAME);
    if (rtype == Rtype::CNAME && !sets.is_empty()) || (has_alias && rtype != Rtype::CNAME) {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("a CNAME cannot coexist with other records at `{name}`"),
        )
        .hint("delete the existing records first (RFC 1034, 3.6.2)"));
    }
    rdatas.push(rdata);
    let set = RrSet::new(rtype, ttl_s, rdatas).map_err(|error| {
        invalid(format!(
            "this {shown} record cannot be added to `{name}`: {error}"
        ))
    })?;
    if at.is_none() && sets.len() >= MAX_SETS_PER_NAME {
        return Err(invalid(format!(
            "`{name}` has reached the limit of {MAX_SETS_PER_NAME} record types"
        )));
    }
    sets.retain(|old| old.rtype() != rtype);
    sets.push(set);
    Ok(())
}

fn remove(sets: &mut Vec<RrSet>, name: &DnsName, rtype: Rtype, rdata: Option<&[u8]>) -> Result<(), ApiError> {
    let missing = || {
        let shown = text::show_type(rtype);
        ApiError::new(
            ErrorKind::NotFound,
            format!("`{name}` has no such stored {shown} record"),
        )
        .hint("a VM's records are removed when the VM stops")
    };
    let at = sets
        .iter()
        .position(|set| set.rtype() == rtype)
        .ok_or_else(missing)?;
    let old = sets.swap_remove(at);
    let Some(rdata) = rdata else { return Ok(()) };
    let mut rdatas = old.rdatas().to_vec();
    let found = rdatas
        .iter()
        .position(|known| same_record(rtype, known, rdata))
        .ok_or_else(missing)?;
    rdatas.swap_remove(found);
    if !rdatas.is_empty() {
        let rest = RrSet::new(rtype, old.ttl_s(), rdatas);
        sets.push(rest.map_err(|error| ApiError::internal("deleting the record", error))?);
    }
    Ok(())
}
