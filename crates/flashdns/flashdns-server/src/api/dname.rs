//! Refuses changes that break the rules of RFC 6672: no name below a DNAME has records (2.4), and only a
//! zone's apex has both a DNAME and NS records (2.3). Knot rejects such a zone, and with it every later change.
//!
//! Only *new* conflicts are refused. A zone that already has one, because an earlier release accepted it or
//! because it was promoted from a secondary zone, stays editable. `warnings` reports those conflicts.

use std::collections::{BTreeMap, BTreeSet};

use flashdns_core::{DnsName, Rtype, Snapshot};
use flashdns_nameserver::{
    model::{Edit, NameData, Names},
    store::primary::PrimaryZone,
};
use hearth_service::error::{ApiError, ErrorKind};

use super::change::Editor;

/// The state of a zone before a change.
pub(super) struct ZoneState<'a> {
    apex: &'a DnsName,
    tree: &'a Snapshot,
    /// The names whose data is more recent than that in `tree`.
    newer: &'a Names,
    /// The zone, if it is a primary zone. Only those have names that follow a VM.
    primary: Option<&'a PrimaryZone>,
}

fn has_dname(data: &NameData) -> bool {
    data.set(Rtype::DNAME).is_some()
}

/// Whether a name has records, or gets them when the VM that it follows starts.
fn is_in_use(data: &NameData) -> bool {
    !data.sets.is_empty() || data.follows.is_some()
}

pub(super) fn adds_dname(edit: &Edit) -> bool {
    !has_dname(&edit.before) && has_dname(&edit.after)
}

pub(super) fn adds_name(edit: &Edit) -> bool {
    !is_in_use(&edit.before) && is_in_use(&edit.after)
}

/// Returns the names above `name`, up to and including `apex`.
pub(super) fn ancestors(name: &DnsName, apex: &DnsName) -> impl Iterator<Item = DnsName> {
    let apex_length = apex.wire().len();
    std::iter::successors(name.parent(), DnsName::parent)
        .take_while(move |ancestor| ancestor.wire().len() >= apex_length)
}

fn conflict(message: String, hint: &str) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint)
}

pub(super) fn names_below_error(owner: &DnsName) -> ApiError {
    conflict(
        format!("cannot add a DNAME at `{owner}`: it would hide the names below it (RFC 6672, 2.4)"),
        "delete those names first, or in the same change",
    )
}

/// Checks an edit of a primary zone. `uncommitted` holds the earlier edits of the same batch.
pub(super) fn check_primary(
    editor: &Editor,
    zone: &PrimaryZone,
    uncommitted: &Names,
    edits: &[Edit],
) -> Result<(), ApiError> {
    // FlashDNS updates many names in one change, and one conflict must not stop the others.
    if editor.is_system() {
        return Ok(());
    }
    let state = ZoneState {
        primary: Some(zone),
        ..ZoneState::new(&zone.head.name, zone.tree(), uncommitted)
    };
    state.check(edits)
}

/// Checks all names of a zone that is being created.
pub(super) fn check_new_zone(apex: &DnsName, names: &Names) -> Result<(), ApiError> {
    if !names.values().any(has_dname) {
        return Ok(());
    }
    let to_edit = |(name, data): (&DnsName, &NameData)| Edit {
        name: name.clone(),
        before: NameData::default(),
        after: data.clone(),
    };
    let edits: Vec<Edit> = names.iter().map(to_edit).collect();
    ZoneState::new(apex, &Snapshot::default(), &Names::new()).check(&edits)
}

impl<'a> ZoneState<'a> {
    pub(super) fn new(apex: &'a DnsName, tree: &'a Snapshot, newer: &'a Names) -> Self {
        Self {
            apex,
            tree,
            newer,
            primary: None,
        }
    }

    /// Checks the result of `edits`, so that one change can replace names with a DNAME, or the reverse.
    pub(super) fn check(&self, edits: &[Edit]) -> Result<(), ApiError> {
        self.check_delegations(edits)?;
        self.check_new_names(edits)?;
        self.check_new_dnames(edits)
    }

    fn check_delegations(&self, edits: &[Edit]) -> Result<(), ApiError> {
        let has_both = |data: &NameData| has_dname(data) && data.set(Rtype::NS).is_some();
        for Edit { name, before, after } in edits {
            if name != self.apex && has_both(after) && !has_both(before) {
                return Err(conflict(
                    format!("a DNAME cannot coexist with NS records at `{name}` (RFC 6672, 2.3)"),
                    "keep one of them, or put the DNAME at the apex of the delegated zone",
                ));
            }
        }
        Ok(())
    }

    /// Refuses a new name below a DNAME.
    fn check_new_names(&self, edits: &[Edit]) -> Result<(), ApiError> {
        let edited_dnames: BTreeMap<&DnsName, &NameData> = edits
            .iter()
            .filter(|edit| has_dname(&edit.before) || has_dname(&edit.after))
            .map(|edit| (&edit.name, &edit.after))
            .collect();
        let will_have_dname = |name: &DnsName| {
            let data = edited_dnames.get(name).copied().or_else(|| self.newer.get(name));
            data.map_or_else(|| self.tree.has_dname(name), has_dname)
        };
        for Edit { name, .. } in edits.iter().filter(|edit| adds_name(edit)) {
            if let Some(owner) = ancestors(name, self.apex).find(will_have_dname) {
                return Err(conflict(
                    format!(
                        "cannot add records at `{name}`: the DNAME at `{owner}` hides it (RFC 6672, 2.4)"
                    ),
                    "add them below the DNAME's target, or delete the DNAME",
                ));
            }
        }
        Ok(())
    }

    /// Refuses a new DNAME above a name that remains in use.
    fn check_new_dnames(&self, edits: &[Edit]) -> Result<(), ApiError> {
        let owners: BTreeSet<&DnsName> = edits
            .iter()
            .filter(|edit| adds_dname(edit))
            .map(|edit| &edit.name)
            .collect();
        if owners.is_empty() {
            return Ok(());
        }
        let new_dname_above =
            |name: &DnsName| ancestors(name, self.apex).find(|above| owners.contains(above));

        // The tree is outdated for the changed names, so they are judged by their final data.
        let mut changed: BTreeMap<&DnsName, &NameData> = self.newer.iter().collect();
        changed.extend(edits.iter().map(|edit| (&edit.name, &edit.after)));
        let mut deleted = Vec::new();
        for (&name, data) in &changed {
            match new_dname_above(name) {
                Some(owner) if is_in_use(data) => return Err(names_below_error(&owner)),
                Some(_) => deleted.push(name),
                None => {}
            }
        }

        let remaining = self.tree.without_names(deleted);
        if let Some(owner) = owners.iter().find(|owner| remaining.has_names_below(owner)) {
            return Err(names_below_error(owner));
        }

        // A name that follows a stopped VM has no records, so the tree lacks it.
        let followers = self.primary.into_iter().flat_map(PrimaryZone::followers);
        let mut unchanged_followers = followers.filter(|(name, _)| !changed.contains_key(name));
        match unchanged_followers.find_map(|(name, _)| new_dname_above(name)) {
            Some(owner) => Err(names_below_error(&owner)),
            None => Ok(()),
        }
    }
}
