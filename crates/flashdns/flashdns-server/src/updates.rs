//! Dynamic updates (RFC 2136): turns a signed message into one transaction.
//!
//! ```text
//!   listener ── UpdateJob ──> per-key limits ── replay check ── find the zone ── prerequisites and changes as one edit
//! ```
//! A TSIG key acts with the permissions of the principal that created it, restricted to the key's scope and
//! checked for each name, so an update can do nothing that the API would refuse. An update is atomic, and its
//! reply is sent once this server serves the change.
//!
//! An update addresses either a primary zone that a project has created, or a *built-in* zone: the cluster's
//! domain, a reverse zone, or a project's `PROJECT.DOMAIN`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
    time::Instant,
};

use axum::http::StatusCode;
use flashdns_core::{
    DnsName, RrSet, Rtype,
    catalog::merge_records,
    transfer,
    update::{
        Update, is_update,
        policy::{self, Rule},
        rcode,
    },
};
use flashdns_nameserver::{
    client::own_address,
    context::{ReplyTo, ServerContext, UpdateJob},
    model::Names,
    store::{
        key_scope::{KeyScope, UPDATE_KEYS},
        keys::{CALL_DEADLINE, KnownKey},
    },
    update_limits::{KeyLimits, KeyLimitsTable, ReplayStatus},
    update_queue,
    update_sources::{self, UPDATE_SOURCES},
};
use hearth_api::audit::{self, AuditedCall, Outbox, RequestMetadata};
use hearth_service::SyncArc;
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, TaskError, Tasks};
use iam_client::OpContext;
use iam_client::access::{self, RequestAccess};
use tokio::sync::mpsc;

use crate::api::{App, CREATE, DELETE, Editor, LIST, REQUESTS_PREFIX, ZoneRef, update_access};

/// Maximum number of names in an update's audit record.
const MAX_AUDITED_NAMES: usize = 8;

/// A DNS response code: one of the constants in [`rcode`].
type Rcode = u16;

/// Returns the name of the TSIG key that signed the update.
fn key_name(job: &UpdateJob) -> &DnsName {
    job.key.key.name()
}

/// Processes updates until shutdown.
pub(crate) async fn run(
    app: App,
    shared: SyncArc<ServerContext>,
    mut jobs: mpsc::Receiver<UpdateJob>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let app = Arc::new(app);
    let mut limits_by_key = KeyLimitsTable::default();
    let outbox = Outbox::new(&app.store, REQUESTS_PREFIX, &tasks);
    loop {
        let job = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            job = jobs.recv() => job,
        };
        let Some(job) = job else { return Ok(()) };
        let limits = limits_by_key.get_or_insert(key_name(&job), now_s());
        // If the key has too many pending updates, drop this one. The sender will retry.
        let Ok(permit) = limits.pending.clone().try_acquire_owned() else {
            continue;
        };
        let app = app.clone();
        let shared = shared.clone();
        let outbox = outbox.clone();
        tasks.spawn("dns-update", Kind::Background, async move {
            process_job(&app, &outbox, &shared, &limits, job).await;
            drop(permit);
            Ok(())
        });
    }
}

/// Applies an update, records it in the audit log, and returns its response code.
async fn audited_update(app: &App, outbox: &Outbox, limits: &KeyLimits, job: &UpdateJob) -> Rcode {
    let origin = RequestMetadata {
        operation: "dynamic_update".to_owned(),
        address: Some(job.client),
        ..RequestMetadata::default()
    };
    let call = AuditedCall::new(outbox, RequestAccess::default(), origin);
    let code = match call.run_as_current(app.update(limits, job)).await {
        Ok(()) => rcode::NOERROR,
        Err(code) => code,
    };
    let status = match code {
        rcode::NOERROR => StatusCode::OK,
        rcode::REFUSED => StatusCode::FORBIDDEN,
        rcode::SERVFAIL => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    };
    // An update whose audit record cannot be stored is reported as failed.
    let is_audited = call.finish(status).await;
    if is_audited { code } else { rcode::SERVFAIL }
}

/// Sets the action, target and detail of the update's audit record.
fn describe_for_audit(job: &UpdateJob, update: &Update, project: Option<hearth_types::ProjectId>) {
    let names: Vec<String> = update
        .names()
        .into_iter()
        .take(MAX_AUDITED_NAMES)
        .map(ToString::to_string)
        .collect();
    let detail = format!("key {}: {}", key_name(job), names.join(" "));
    let target = format!("zone/{}", update.zone().to_string().trim_end_matches('.'));
    access::describe("dns.record.update", target, project, detail);
}

/// Applies an update unless it is a duplicate, and sends the signed reply.
async fn process_job(
    app: &App,
    outbox: &Outbox,
    shared: &ServerContext,
    limits: &KeyLimits,
    mut job: UpdateJob,
) {
    let started_s = now_s();
    let code = match limits.check_replay(job.signer.last_mac(), started_s) {
        // The message is a retransmission or a replay. Send the same reply without applying it again.
        ReplayStatus::Answered(code) => code,
        // The replay cache has no room to remember this update.
        ReplayStatus::Full => rcode::SERVFAIL,
        ReplayStatus::New => {
            let code = audited_update(app, outbox, limits, &job).await;
            // SERVFAIL is not remembered, so that a retransmission is tried again.
            if code != rcode::SERVFAIL {
                limits.record_response(job.signer.last_mac(), started_s, code);
            }
            code
        }
    };
    update_queue::count(shared, code);
    let mut reply = Vec::new();
    // `refuse` builds a reply with a code and no records, which is also the reply to a successful update.
    transfer::refuse(&job.message, code, &mut reply);
    job.signer.sign(&mut reply, now_s());
    match job.reply_to {
        // The send fails only if the client has disconnected.
        ReplyTo::Stream(reply_to) => {
            let _ = reply_to.send(reply);
        }
        ReplyTo::Datagram(socket, client) => {
            if socket.send_to(&reply, client).is_err() {
                shared.metrics.send_failures.inc();
            }
        }
    }
}

/// Logs why an update is not permitted, and returns REFUSED.
fn log_refusal(job: &UpdateJob, reason: &str) -> Rcode {
    log_failure(job, &ApiError::new(ErrorKind::PermissionDenied, reason))
}

/// Logs why an update failed, and returns its response code.
fn log_failure(job: &UpdateJob, error: &ApiError) -> Rcode {
    let key = key_name(job);
    let actor = &job.key.owner_name;
    let reason = &error.message;
    match error.kind {
        ErrorKind::InvalidArgument
        | ErrorKind::FailedPrecondition
        | ErrorKind::ResourceExhausted
        | ErrorKind::PermissionDenied
        | ErrorKind::Unauthenticated
        | ErrorKind::NotFound => {
            tracing::info!(%key, actor, client = %job.client, why = reason, "update refused");
            rcode::REFUSED
        }
        _ => {
            tracing::warn!(%key, actor, client = %job.client, why = reason, "an update failed");
            rcode::SERVFAIL
        }
    }
}

/// Returns the permissions that each name of an update requires, whether or not the update ends up changing
/// the name.
fn required_permissions(update: &Update) -> BTreeMap<DnsName, BTreeSet<&'static str>> {
    let mut required: BTreeMap<DnsName, BTreeSet<_>> = BTreeMap::new();
    for change in update.changes() {
        let action = if change.is_add() { CREATE } else { DELETE };
        required.entry(change.name().clone()).or_default().insert(action);
    }
    // A prerequisite reveals a name's records, so a name that appears only in prerequisites requires the
    // permission to list them.
    for name in update.names() {
        required.entry(name.clone()).or_insert_with(|| [LIST].into());
    }
    required
}

/// Returns the record sets that are served at a name, given those generated for it and those stored at it.
fn served_sets(mut generated: Vec<RrSet>, stored: &[RrSet]) -> Vec<RrSet> {
    // `stored` already has the effective SOA and NS, defaults included, so these replace the generated sets.
    generated.retain(|set| !matches!(set.rtype(), Rtype::SOA | Rtype::NS));
    if let Some(soa) = stored.iter().find(|set| set.rtype() == Rtype::SOA) {
        generated.push(soa.clone());
    }
    merge_records(generated, stored)
}

/// Checks the update's prerequisites against the served records, and then applies its changes to `names`.
/// The served records are those in `names`, merged with the `generated` records of running VMs.
fn check_and_apply(
    update: &Update,
    generated: &BTreeMap<DnsName, Vec<RrSet>>,
    names: &mut Names,
) -> Result<(), Rcode> {
    let mut sets: BTreeMap<DnsName, Vec<RrSet>> = names
        .iter()
        .map(|(name, data)| (name.clone(), data.sets.clone()))
        .collect();
    update.check(|name| {
        let stored = sets.get(name).map_or(&[][..], Vec::as_slice);
        served_sets(generated.get(name).cloned().unwrap_or_default(), stored)
    })?;
    update.apply(&mut sets)?;
    for (name, data) in names {
        data.sets = sets.remove(name).unwrap_or_default();
    }
    Ok(())
}

/// Returns the rules of the zone's update policy that name `key`.
fn policy_rules(zone: &ZoneRef, key: &KnownKey) -> Vec<Rule> {
    let rules = zone
        .primary()
        .map(|zone| update_access::rules_for(zone.options(), key.key.name()));
    rules.unwrap_or_default()
}

/// Checks each change against `rules`, which all name the update's key. A key without rules is not limited.
/// `names` are the current records, because deleting a name needs a grant for each of its types.
fn check_policy(job: &UpdateJob, rules: &[Rule], update: &Update, names: &Names) -> Result<(), Rcode> {
    if rules.is_empty() {
        return Ok(());
    }
    for change in update.changes() {
        let name = change.name();
        let existing_sets = names.get(name).into_iter().flat_map(|data| &data.sets);
        let types = match change.rtype() {
            Some(rtype) => vec![rtype],
            None => existing_sets.map(RrSet::rtype).collect(),
        };
        if !types
            .into_iter()
            .all(|rtype| policy::allows(rules, key_name(job), name, rtype))
        {
            return Err(log_refusal(
                job,
                &format!("the zone's update policy does not grant this change of `{name}`"),
            ));
        }
    }
    Ok(())
}

fn is_listed_for_updates(zone: &ZoneRef, key: &KnownKey) -> bool {
    let listed_keys = zone
        .primary()
        .and_then(|zone| zone.options().metadata.get(UPDATE_KEYS));
    let is_update_key = listed_keys
        .into_iter()
        .flatten()
        .any(|name| name.parse().as_ref() == Ok(key.key.name()));
    is_update_key || policy_rules(zone, key).iter().any(|rule| rule.is_grant)
}

/// Returns the key with its effective scope in `zone`. A key that was created through the PowerDNS API has
/// access only to the zones whose metadata lists it. If `zone` lists such a key, the returned key is scoped
/// to `zone`. Any other key is returned unchanged.
fn key_scoped_to(zone: &ZoneRef, key: &KnownKey) -> KnownKey {
    let is_listed = is_listed_for_updates(zone, key);
    let mut key = key.clone();
    if is_listed && *key.scope == KeyScope::only_zones_listing_key() {
        Arc::make_mut(&mut key.scope).zones = vec![zone.id()];
    }
    key
}

/// Checks the client's address against the zone's options, and the changed types against the key's scope.
fn check_source_and_types(job: &UpdateJob, update: &Update, zone: &ZoneRef) -> Result<(), String> {
    if let Some(primary) = zone.primary()
        && !update_sources::allows_source(primary.options(), job.client)
    {
        return Err(format!(
            "the client's address is not in the zone's {UPDATE_SOURCES}"
        ));
    }
    let mut types = update.changes().iter().filter_map(|change| change.rtype());
    if !types.all(|rtype| job.key.scope.allows_type(rtype)) {
        return Err("the key may not change records of this type".to_owned());
    }
    Ok(())
}

impl App {
    /// Authorizes an update and applies it.
    async fn update(&self, limits: &KeyLimits, job: &UpdateJob) -> Result<(), Rcode> {
        debug_assert!(is_update(&job.message));
        let update = Update::read(&job.message)?;

        // Act as the key's owner.
        let actor = job
            .key
            .actor(&self.authorizer)
            .map_err(|reason| log_refusal(job, &reason.to_string()))?;
        let request = format!("key {}", key_name(job));
        let ctx = OpContext::new(
            actor,
            &request,
            Instant::now() + CALL_DEADLINE,
            self.authorizer.clone(),
        );

        // Refuse the update while too many of this tenant's audit records are waiting to be delivered.
        audit::admit().await.map_err(|error| log_failure(job, &error))?;

        // Find the zone, and check that this client and key may update it. A refusal is audited too, so the
        // audit record is filled in before a failed lookup returns.
        let lookup = self.zone_of_update(&ctx, job, update.zone());
        let project = lookup.as_ref().ok().and_then(|zone| self.owner(zone));
        describe_for_audit(job, &update, project);
        let zone = lookup?;
        check_source_and_types(job, &update, &zone).map_err(|reason| log_refusal(job, &reason))?;

        let mut editor = Editor::new(&ctx, "updated by message").with_key(&key_scoped_to(&zone, &job.key));
        editor.required_permissions = required_permissions(&update);
        editor.audit = audit::current();
        let touched_names: BTreeSet<DnsName> = update.names().into_iter().cloned().collect();

        // In a built-in zone, a key may run only a few updates at once, and prerequisites must also see the
        // records that are generated for VMs.
        let is_built_in = zone.primary().is_none();
        let mut _running_permit = None;
        let mut generated = BTreeMap::new();
        if is_built_in {
            _running_permit = Some(limits.running.acquire().await);
            generated = self
                .generated_records(self.possible_vm_names(&touched_names))
                .await
                .map_err(|error| log_failure(job, &error))?;
        }
        self.commit_update(job, &update, &editor, &zone, &touched_names, &generated)
            .await
    }

    /// Returns `names` without the name server's name, whose addresses an edit sees as stored records.
    fn possible_vm_names(&self, names: &BTreeSet<DnsName>) -> Vec<DnsName> {
        names
            .iter()
            .filter(|name| !self.zones.is_nameserver(name))
            .cloned()
            .collect()
    }

    /// Runs [`check_and_apply`] on the stored records of `touched_names`, in one transaction.
    async fn commit_update(
        &self,
        job: &UpdateJob,
        update: &Update,
        editor: &Editor,
        zone: &ZoneRef,
        touched_names: &BTreeSet<DnsName>,
        generated: &BTreeMap<DnsName, Vec<RrSet>>,
    ) -> Result<(), Rcode> {
        // The edit can return only an `ApiError`, so it passes the RCODE of a failure through this variable.
        // The edit runs again after a conflict, so each run resets the variable first.
        let edit_rcode = AtomicU16::new(rcode::NOERROR);
        let rules = policy_rules(zone, &job.key);
        let edit = |names: &mut Names| {
            edit_rcode.store(rcode::NOERROR, Relaxed);
            let permitted = check_policy(job, &rules, update, names);
            permitted
                .and_then(|()| check_and_apply(update, generated, names))
                .map_err(|code| {
                    edit_rcode.store(code, Relaxed);
                    ApiError::new(ErrorKind::FailedPrecondition, "the update does not apply")
                })
        };
        // The store keeps some space in reserve for deletions, so that they work when it is full.
        let only_deletes = !update.changes().iter().any(|change| change.is_add());
        let result = chainfire_client::with_reserve(
            only_deletes,
            self.change_names(editor, zone, touched_names, &edit),
        )
        .await;
        let Err(error) = result else { return Ok(()) };
        let code = edit_rcode.load(Relaxed);
        let failed_in_edit = code != rcode::NOERROR && error.kind == ErrorKind::FailedPrecondition;
        if failed_in_edit {
            return Err(code);
        }
        Err(log_failure(job, &error))
    }

    /// Selects the zone that an update addresses. Several zones may have the same name. The order of
    /// precedence is: a zone of the cluster, a public primary zone, a project's built-in zone, a private
    /// primary zone.
    fn zone_of_update(&self, ctx: &OpContext, job: &UpdateJob, name: &DnsName) -> Result<ZoneRef, Rcode> {
        if self.zones.has_apex(name) {
            return Ok(ZoneRef::Cluster(name.clone()));
        }

        // Of the public versions of this name, the update addresses only one.
        let primaries = self.primaries.load();
        let public = primaries.version_for(name, own_address(job.client), |zone| {
            let zone = ZoneRef::Primary(zone.clone());
            is_listed_for_updates(&zone, &job.key) || job.key.scope.zones.contains(&zone.id())
        });
        let private = primaries.named(name).filter(|zone| zone.is_private());

        // Keep the zones that both the key and its owner may use.
        let mut candidates: Vec<ZoneRef> = private.chain(public).cloned().map(ZoneRef::Primary).collect();
        let is_private = |zone: &ZoneRef| zone.primary().is_some_and(|zone| zone.is_private());
        let public_zone_exists = candidates.iter().any(|zone| !is_private(zone));
        let owner_may_use = |zone: &ZoneRef| {
            let resource = self.resource(self.owner(zone));
            [CREATE, DELETE, LIST]
                .into_iter()
                .any(|action| ctx.check(action, &resource).is_ok())
        };
        candidates
            .retain(|zone| self.key_allows_zone(&key_scoped_to(zone, &job.key), zone) && owner_may_use(zone));
        if let Some(public_zone) = candidates.iter().find(|zone| !is_private(zone)) {
            return Ok(public_zone.clone());
        }
        let private_zones = candidates;

        // An existing project's built-in zone comes next, unless the key may use only a private zone of that
        // name.
        let is_project_zone_name = self.zones.project_of_zone(name).is_some();
        let project_zone = ZoneRef::Project(name.clone());
        let project_exists = is_project_zone_name && self.owner(&project_zone).is_some();
        if project_exists && (private_zones.is_empty() || self.key_allows_zone(&job.key, &project_zone)) {
            return Ok(project_zone);
        }

        // If only the private zones of others have this name, NOTAUTH ("no such zone") keeps them secret.
        let is_publicly_known = is_project_zone_name || public_zone_exists;
        match private_zones.as_slice() {
            [only] => Ok(only.clone()),
            [] if is_publicly_known => Err(log_refusal(job, "the key has no permission in the zone")),
            [] => Err(rcode::NOTAUTH),
            [_, _, ..] => Err(log_refusal(
                job,
                "several private zones have this name; limit the key to one with `--zone`",
            )),
        }
    }
}
