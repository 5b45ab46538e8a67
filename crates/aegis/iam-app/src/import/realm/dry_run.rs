//! The state of a realm import's dry run. The modules beside this one add its steps.

use std::collections::{BTreeMap, HashMap, HashSet};

use hearth_types::{Name, PrincipalId};
use iam_client::wire::people::ImportedItem;
use iam_client::{OpContext, Snapshot};

use super::file::{Realm, User};
use super::groups::Groups;
use super::skipped::Skipped;
use super::users::ImportedAccount;
use crate::mutate::WithRevision;
use crate::openid::clients::Client;
use crate::store::realm_records::{ClientScopeRecord, RealmRecord};
use crate::store::user_records::ImportRecord;

/// A client scope of the file. It is written unless the outcome in `item` is "unchanged".
pub(super) struct ScopeWrite {
    pub(super) scope: ClientScopeRecord,
    /// The revision of the stored scope; 0 if there is none.
    pub(super) revision: i64,
    pub(super) item: ImportedItem,
}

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
    /// The users by which Keycloak represents clients, by client ID.
    pub(super) service_accounts: HashMap<&'a str, &'a User>,
    /// The stored realms, by name.
    pub(super) existing_realms: HashMap<String, WithRevision<RealmRecord>>,
    /// The stored client scopes that the file may have too, by key.
    pub(super) existing_scopes: HashMap<String, WithRevision<ClientScopeRecord>>,
    /// The number of stored and planned client scopes of each realm, and of the cluster.
    pub(super) scope_counts: HashMap<Option<String>, usize>,
    /// The names of the stored and the planned clients.
    pub(super) taken_client_names: HashSet<Name>,
    /// Each has the revision of the stored record, or 0.
    pub(super) realm_writes: Vec<WithRevision<RealmRecord>>,
    /// By key.
    pub(super) scope_writes: BTreeMap<String, ScopeWrite>,
    pub(super) client_writes: Vec<Client>,
}
