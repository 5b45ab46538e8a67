//! The state of a realm import's dry run. The modules `users`, `groups` and `clients` add its steps.

use std::collections::{HashMap, HashSet};

use hearth_types::PrincipalId;
use iam_client::{OpContext, Snapshot};

use super::file::Realm;
use super::groups::Groups;
use super::skipped::Skipped;
use super::users::ImportedAccount;
use crate::store::user_records::ImportRecord;

/// The state of an import's dry run against a copy of the policy. It is also the plan for the real import.
pub(super) struct DryRun<'a> {
    pub(super) context: &'a OpContext,
    pub(super) realm: &'a Realm,
    /// The copy of the policy, to which each planned change is applied.
    pub(super) snapshot: Snapshot,
    pub(super) skipped: Skipped,
    /// The records of earlier imports. Planning a user removes that user's record.
    pub(super) previous_imports: HashMap<PrincipalId, ImportRecord>,
    /// IDs that a role binding, a deny policy or a client refers to, so that a new principal cannot have
    /// them.
    pub(super) reserved_ids: HashSet<PrincipalId>,
    /// The users that the import manages.
    pub(super) accounts: Vec<ImportedAccount<'a>>,
    /// The IDs of the file's users so far, to detect duplicates.
    pub(super) seen_ids: HashSet<PrincipalId>,
    pub(super) groups: Groups,
}
