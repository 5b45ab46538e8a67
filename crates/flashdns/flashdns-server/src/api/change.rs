//! Changes of records, noted in the zone's history in the same transaction; the history, and taking changes back.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, Op, Retry, Txn};
use flashdns_client::types::{ChangedName, Undone, ZoneChange};
use flashdns_core::{DnsName, RrSet, text};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_client::OpContext;

use super::{
    app::{App, MAX_NAMES_PER_ZONE, MAX_SETS_PER_NAME, author, contended, invalid, store_error},
    wire::{ChangePage, HistoryQuery},
};
use crate::store::{
    history::{self, Author, Change, Edit},
    record,
};

/// Names that one change may concern: one transaction of the store.
pub(super) const MAX_CHANGED_NAMES: usize = 120;
/// Keys and values of one change; the store takes requests of 1.5 MiB.
const MAX_BYTES: usize = 1 << 20;
/// Changes on a page of the history.
const DEFAULT_CHANGES: u32 = 20;
const MAX_CHANGES: u32 = 100;

/// Records by name.
pub(super) type Names = BTreeMap<DnsName, Vec<RrSet>>;

/// What came of a change.
pub(super) struct Done {
    /// The store's revision.
    pub(super) revision: i64,
    /// Its id in the history.
    pub(super) id: String,
}

impl App {
    /// What notes some edits, to be done in their transaction; and their id.
    pub(crate) fn noted(
        &self,
        edits: Vec<Edit>,
        author: &Author,
    ) -> Result<(Vec<Op>, String), history::HistoryError> {
        let mut zones: BTreeMap<DnsName, Vec<Edit>> = BTreeMap::new();
        for edit in edits {
            if let Some(zone) = self.zones.zone_of(&edit.name) {
                zones.entry(zone).or_default().push(edit);
            }
        }
        let (ops, mut ids): (Vec<Op>, Vec<String>) = history::note(zones, author)?.into_iter().unzip();
        Ok((ops, ids.pop().unwrap_or_default()))
    }

    /// Changes names of a zone in one transaction, by compare-and-swap. `None`: `edit` changed nothing.
    pub(super) async fn change_names(
        &self,
        author: &Author,
        zone: &DnsName,
        names: &BTreeSet<DnsName>,
        edit: impl Fn(&mut Names) -> Result<(), ApiError>,
    ) -> Result<Option<Done>, ApiError> {
        if names.len() > MAX_CHANGED_NAMES {
            return Err(invalid(format!(
                "a change may affect at most {MAX_CHANGED_NAMES} names; this one affects {}",
                names.len()
            )));
        }
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(|_| contended(zone))?;
            let (mut held, mut unchanged) = (Names::new(), Vec::with_capacity(names.len()));
            for name in names {
                let key = record::key(zone, name);
                let found = self.store.get(&key).await.map_err(store_error)?;
                unchanged
                    .push(Compare::mod_revision(&key).equal(found.as_ref().map_or(0, |kv| kv.mod_revision)));
                let sets = match &found {
                    Some(kv) => record::parse_value(&kv.value)
                        .map_err(|error| ApiError::internal("reading the stored name", error))?,
                    None => Vec::new(),
                };
                held.insert(name.clone(), sets);
            }
            let mut wanted = held.clone();
            edit(&mut wanted)?;
            let edits = edits(&held, wanted);
            if edits.is_empty() {
                return Ok(None);
            }
            let mut ops = self.ops(zone, &edits).await?;
            let noted = self.noted(edits, author);
            let (notes, id) = noted.map_err(|error| ApiError::internal("recording the change", error))?;
            ops.extend(notes);
            let done = self.store.txn(Txn::new().when(unchanged).then(ops)).await;
            let done = done.map_err(store_error)?;
            if done.succeeded {
                let revision = done.revision;
                return Ok(Some(Done { revision, id }));
            }
        }
    }

    /// The writes that make edits, when the zone may become so.
    async fn ops(&self, zone: &DnsName, edits: &[Edit]) -> Result<Vec<Op>, ApiError> {
        let (mut ops, mut size, mut added) = (Vec::with_capacity(edits.len() + 1), 0, 0);
        for edit in edits {
            let key = record::key(zone, &edit.name);
            if edit.after.is_empty() {
                ops.push(Op::delete(&key));
                continue;
            }
            if edit.after.len() > MAX_SETS_PER_NAME {
                return Err(invalid(format!(
                    "`{}` exceeds the limit of {MAX_SETS_PER_NAME} record types",
                    edit.name
                )));
            }
            let value = record::value(&edit.after);
            let value = value.map_err(|error| ApiError::internal("storing the name", error))?;
            size += value.len();
            added += usize::from(edit.before.is_empty());
            ops.push(Op::put(&key, value));
        }
        if size > MAX_BYTES {
            return Err(invalid("the records of one change must not exceed 1 MiB"));
        }
        if added > 0 && self.names(zone, None, 0).await?.stored + added > MAX_NAMES_PER_ZONE {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the zone `{zone}` has reached the limit of {MAX_NAMES_PER_ZONE} names"),
            )
            .hint("delete unused records"));
        }
        Ok(ops)
    }

    /// The changes of a zone, newest first.
    pub(super) async fn history(
        &self,
        ctx: &OpContext,
        zone: &str,
        query: HistoryQuery,
    ) -> Result<ChangePage, ApiError> {
        let zone = self.zone(ctx, "dns.record.list", zone)?;
        let limit = query.limit.unwrap_or(DEFAULT_CHANGES);
        if !(1..=MAX_CHANGES).contains(&limit) {
            return Err(invalid(format!("`limit` must be 1 to {MAX_CHANGES}")));
        }
        let before = query
            .page_token
            .as_ref()
            .map(PageToken::position)
            .or(query.before.as_deref());
        if let Some(before) = before {
            check_id(before)?;
        }
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let changes = history::list(&self.store, &zone, before, limit).await;
        let (changes, last) = changes.map_err(store_error)?;
        Ok(ChangePage {
            next_page_token: last.and_then(|id| PageToken::after(&id).ok()),
            changes: changes.into_iter().map(shown).collect(),
        })
    }

    /// Takes a change back: every name becomes what it was before it, when nobody has changed it since.
    pub(super) async fn undo(&self, ctx: &OpContext, zone: &str, id: &str) -> Result<Undone, ApiError> {
        let zone = self.zone(ctx, "dns.record.create", zone)?;
        self.zone(ctx, "dns.record.delete", &zone.to_string())?;
        check_id(id)?;
        let found = history::find(&self.store, &zone, id).await.map_err(store_error)?;
        let found = found.ok_or_else(|| {
            ApiError::new(
                ErrorKind::NotFound,
                format!("the zone `{zone}` has no change `{id}` in its history"),
            )
            .hint("list changes with `hearth dns history ZONE`; the last 1000 are retained")
        })?;
        let change = found.map_err(|error| ApiError::internal("reading the history", error))?;
        let Some(edits) = change.edits else {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("the change `{id}` cannot be undone: it was too large to record in full"),
            ));
        };
        let names: BTreeSet<DnsName> = edits.iter().map(|edit| edit.name.clone()).collect();
        let author = Author {
            undoes: Some(id.to_owned()),
            ..author(ctx, "undone")
        };
        let done = self.change_names(&author, &zone, &names, |names| back(names, &edits, id));
        let done = done
            .await?
            .ok_or_else(|| invalid("that change had no effect, so there is nothing to undo"))?;
        tracing::info!(
            actor = ctx.actor().name(), request = ctx.request_id(), %zone, undone = id, id = done.id,
            revision = done.revision, "change undone"
        );
        self.served(done.revision).await;
        Ok(Undone { id: done.id })
    }
}

/// What differs.
fn edits(held: &Names, wanted: Names) -> Vec<Edit> {
    let differs = |(name, after): (DnsName, Vec<RrSet>)| {
        let before = held.get(&name).cloned().unwrap_or_default();
        let edit = Edit { name, before, after };
        (!is_same(&edit.before, &edit.after)).then_some(edit)
    };
    wanted.into_iter().filter_map(differs).collect()
}

/// Whether sets are the same, in whatever order.
fn is_same(some: &[RrSet], others: &[RrSet]) -> bool {
    some.len() == others.len() && some.iter().all(|set| others.contains(set))
}

fn back(names: &mut Names, edits: &[Edit], id: &str) -> Result<(), ApiError> {
    for edit in edits {
        let now = names.entry(edit.name.clone()).or_default();
        if !is_same(now, &edit.after) {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("`{}` was changed again after the change `{id}`", edit.name),
            )
            .hint("undo the later changes first, or edit the records directly; nothing was changed"));
        }
        now.clone_from(&edit.before);
    }
    Ok(())
}

fn check_id(id: &str) -> Result<(), ApiError> {
    if id.len() == 20 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    Err(invalid(format!("invalid change ID `{id}`")).hint("list change IDs with `hearth dns history ZONE`"))
}

fn shown(change: Change) -> ZoneChange {
    let records = |sets: &[RrSet]| -> Vec<String> {
        let lines = sets.iter().flat_map(|set| {
            set.rdatas().iter().map(move |rdata| {
                let (rtype, data) = (text::show_type(set.rtype()), text::show_rdata(set.rtype(), rdata));
                format!("{} {rtype} {data}", set.ttl_s())
            })
        });
        lines.collect()
    };
    let names = change.edits.as_deref().unwrap_or(&[]).iter();
    ZoneChange {
        can_undo: change.edits.is_some(),
        changed: names
            .map(|edit| ChangedName {
                name: edit.name.to_string(),
                before: records(&edit.before),
                after: records(&edit.after),
            })
            .collect(),
        id: change.id,
        when_s: change.when_ms / 1000,
        actor: change.actor,
        request: change.request,
        what: change.what,
        undoes: change.undoes,
        names: change.names,
    }
}
