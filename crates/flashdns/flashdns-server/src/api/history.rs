//! A zone's change history, and undoing a change.

use std::collections::BTreeSet;

use flashdns_client::types::{ChangedName, UndoResult, ZoneChange};
use flashdns_core::{DnsName, RrSet, serial, text};
use flashdns_nameserver::{
    model::{Edit, NameData, Names},
    store::history::{self, Change},
};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_client::OpContext;

use super::{
    app::{App, invalid, store_error},
    change::{CREATE, DELETE, Editor, LIST},
    wire::{ChangePage, HistoryQuery},
};

/// Default and maximum number of changes on one page of the history.
const DEFAULT_PAGE_SIZE: u32 = 20;
const MAX_PAGE_SIZE: u32 = 100;
const CHANGE_ID_HEX_DIGITS: usize = 20;

impl App {
    /// Lists a zone's changes, newest first.
    pub(super) async fn history(
        &self,
        ctx: &OpContext,
        zone: &str,
        query: HistoryQuery,
    ) -> Result<ChangePage, ApiError> {
        let zone = self.open_zone(ctx, LIST, zone)?;
        let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE);
        if !(1..=MAX_PAGE_SIZE).contains(&limit) {
            return Err(invalid(format!("`limit` must be 1 to {MAX_PAGE_SIZE}")));
        }
        // A page token holds the ID of the previous page's last change. It takes precedence over `before`.
        let page_position = query.page_token.as_ref().map(PageToken::position);
        let before = page_position.or(query.before.as_deref());
        if let Some(before) = before {
            check_id(before)?;
        }
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let (changes, continue_from_id) = history::list(&self.store, &zone.history_scope(), before, limit)
            .await
            .map_err(store_error)?;
        Ok(ChangePage {
            next_page_token: continue_from_id.and_then(|id| PageToken::after(&id).ok()),
            changes: changes.into_iter().map(change_view).collect(),
        })
    }

    /// Reverts a change by restoring each name's previous data. Fails if any of the names has been changed
    /// since.
    pub(super) async fn undo(&self, ctx: &OpContext, zone: &str, id: &str) -> Result<UndoResult, ApiError> {
        // An undo may both add and remove records, so it needs both permissions.
        self.open_zone(ctx, CREATE, zone)?;
        let zone = self.open_zone(ctx, DELETE, zone)?;
        check_id(id)?;
        let entry = history::find(&self.store, &zone.history_scope(), id)
            .await
            .map_err(store_error)?;
        let entry = entry.ok_or_else(|| {
            ApiError::new(
                ErrorKind::NotFound,
                format!("the zone `{}` has no change `{id}` in its history", zone.name()),
            )
            .hint("list changes with `hearth dns history ZONE`; the last 1000 are retained")
        })?;
        let change = entry.map_err(|error| ApiError::internal("reading the history", error))?;
        let Some(edits) = change.edits else {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("the change `{id}` cannot be undone: it was too large to record in full"),
            ));
        };

        let names: BTreeSet<DnsName> = edits.iter().map(|edit| edit.name.clone()).collect();
        let mut editor = Editor::new(ctx, "undone");
        editor.author.undoes = Some(id.to_owned());
        // An undo also restores which VM's addresses each name follows.
        editor.manages_follows = true;
        let committed = self
            .change_names(&editor, &zone, &names, &|names| revert_edits(names, &edits, id))
            .await?;
        let committed =
            committed.ok_or_else(|| invalid("that change had no effect, so there is nothing to undo"))?;
        Ok(UndoResult { id: committed.id })
    }
}

/// Compares data while ignoring the SOA serial, which every change increases.
fn is_same_ignoring_serial(a: &NameData, b: &NameData) -> bool {
    let comparable = |data: &NameData| {
        let mut data = data.clone();
        for set in &mut data.sets {
            *set = serial::with_serial(set, 0);
        }
        data.normalize();
        data
    };
    comparable(a) == comparable(b)
}

fn revert_edits(names: &mut Names, edits: &[Edit], id: &str) -> Result<(), ApiError> {
    for edit in edits {
        let current = names.entry(edit.name.clone()).or_default();
        if !is_same_ignoring_serial(current, &edit.after) {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("`{}` was changed again after the change `{id}`", edit.name),
            )
            .hint("undo the later changes first, or edit the records directly; nothing was changed"));
        }
        current.clone_from(&edit.before);
    }
    Ok(())
}

fn check_id(id: &str) -> Result<(), ApiError> {
    if id.len() == CHANGE_ID_HEX_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    Err(invalid(format!("invalid change ID `{id}`")).hint("list change IDs with `hearth dns history ZONE`"))
}

fn change_view(change: Change) -> ZoneChange {
    let edits = change.edits.as_deref().unwrap_or(&[]);
    ZoneChange {
        can_undo: change.edits.is_some(),
        changed: edits
            .iter()
            .map(|edit| ChangedName {
                name: edit.name.to_string(),
                before: record_lines(&edit.before.sets),
                after: record_lines(&edit.after.sets),
            })
            .collect(),
        id: change.id,
        when_s: change.timestamp_ms / 1000,
        actor: change.actor,
        request: change.request,
        what: change.summary,
        undoes: change.undoes,
        names: change.name_count,
    }
}

/// Formats each record as `TTL TYPE DATA`.
fn record_lines(sets: &[RrSet]) -> Vec<String> {
    let mut lines = Vec::new();
    for set in sets {
        let rtype = text::format_type(set.rtype());
        for rdata in set.rdatas() {
            let data = text::format_rdata(set.rtype(), rdata);
            lines.push(format!("{} {rtype} {data}", set.ttl_s()));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use flashdns_core::Rtype;

    use super::*;

    fn address(host: u8, ttl_s: u32) -> NameData {
        let rdata = vec![192, 0, 2, host];
        NameData::from(vec![RrSet::new(Rtype::A, ttl_s, vec![rdata.into()]).unwrap()])
    }

    #[test]
    fn undo_fails_if_a_name_has_changed_since() {
        let name: DnsName = "www.example.".parse().unwrap();
        let edits = [Edit {
            name: name.clone(),
            before: address(1, 60),
            after: address(2, 60),
        }];
        for (current, is_undone) in [
            (address(2, 60), true),
            (address(3, 60), false),
            (address(2, 61), false),
            (NameData::default(), false),
        ] {
            let mut names = Names::from([(name.clone(), current.clone())]);
            assert_eq!(revert_edits(&mut names, &edits, "id").is_ok(), is_undone);
            let expected = if is_undone { address(1, 60) } else { current };
            assert_eq!(names[&name], expected);
        }
    }

    #[test]
    fn a_change_id_is_twenty_hexadecimal_digits() {
        assert!(check_id("0123456789abcdef0123").is_ok());
        for id in [
            "",
            "0123456789abcdef012",
            "0123456789abcdef01234",
            "0123456789/bcdef0123",
        ] {
            assert!(check_id(id).is_err(), "{id}");
        }
    }
}
