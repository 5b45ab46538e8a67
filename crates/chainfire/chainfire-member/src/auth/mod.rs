//! Authentication and authorization of client requests.
//!
//! A request must pass two independent checks:
//!
//! 1. The fixed access table (`table.rs`) maps the connection (certificate, plain text or anonymous) to its
//!    [`AccessClass`].
//! 2. etcd's replicated users and roles (`chainfire_core::auth`) apply to the user that a token or a
//!    certificate's common name identifies ([`Principal`]).
//!
//! The second check applies only while auth is enabled. Hearth's own services, nodes and operator skip it,
//! unless they send a token. A call with a token may do only what both checks allow.
//!
//! A [`Caller`] holds the access class, the principal and one snapshot of the auth state. That snapshot may
//! be behind the log, so:
//!
//! - a read is followed by `Caller::is_auth_unchanged`, and is repeated if auth has changed;
//! - a write is checked only against the access table before it is proposed. The state machine checks users
//!   and roles when it applies the write ([`crate::node::Node::propose_for`]).
//!
//! The *auth revision* counts the changes to users, roles and permissions.

mod authenticate;
mod jwt;
pub(crate) mod local_user;
mod password;
pub mod record;
mod state;
mod table;
#[cfg(test)]
mod tests;
pub mod tokens;

use std::sync::Arc;

use chainfire_core::{
    KeyRange, OpError, Txn,
    auth::{Auth, Principal},
};
use hearth_service::tls::CommonName;
use http::Extensions;
use tonic::{Request, metadata::MetadataMap};

pub use password::Hasher;
pub(crate) use password::{DEFAULT_COST, VALID_COSTS};
pub(crate) use state::AuthState;
pub(crate) use table::AccessClass;
pub use tokens::TokenConfigError;
pub(crate) use tokens::{DEFAULT_TTL_S, TokenConfig, TokenProvider};

/// Metadata keys that may carry a token. HTTP gateways use the second.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];
/// Optional prefix of a token in the metadata.
const BEARER: &str = "Bearer ";

/// The unverified credentials of a request. [`crate::node::Node::caller`] resolves them to a [`Caller`]. A
/// stream keeps its credentials and resolves them repeatedly.
#[derive(Debug, Clone)]
pub struct Credential {
    access: AccessClass,
    token: Option<String>,
    common_name: Option<String>,
    /// The caller has asked that its writes be refused in the reserve, the last fifth of the storage quota.
    must_avoid_reserve: bool,
}

impl Credential {
    pub fn from_request<T>(request: &Request<T>) -> Credential {
        Credential::new(request.extensions(), request.metadata())
    }

    pub fn new(extensions: &Extensions, metadata: &MetadataMap) -> Credential {
        let token = TOKEN_KEYS.iter().find_map(|key| metadata.get(*key));
        Credential {
            access: AccessClass::from_extensions(extensions),
            // A token that is not valid text becomes an empty, invalid token. It must not count as absent.
            token: token.map(|token| {
                let token = token.to_str().unwrap_or_default();
                token.strip_prefix(BEARER).unwrap_or(token).to_owned()
            }),
            common_name: extensions.get::<CommonName>().map(|name| name.0.clone()),
            must_avoid_reserve: metadata.contains_key(chainfire_client::OUTSIDE_RESERVE_KEY),
        }
    }

    /// The connection's entry in the fixed access table. Checking it needs no auth state, so it can reject a
    /// request without waiting for the log.
    pub fn access(&self) -> &AccessClass {
        &self.access
    }
}

/// An authenticated caller, with the auth state that its requests are checked against.
#[derive(Debug, Clone)]
pub struct Caller {
    credential: Credential,
    principal: Principal,
    /// For token callers: the auth revision at which the user was created or last changed password. If it
    /// changes, the token is no longer valid.
    credential_revision: Option<u64>,
    /// Snapshot of the auth state at the time of authentication.
    auth: Arc<Auth>,
    /// The member's live auth state, for detecting changes since the snapshot.
    live_state: Arc<AuthState>,
}

impl Caller {
    /// The principal on whose behalf commands are proposed.
    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }

    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Checks that the connection is admitted at all, and returns its entry in the access table.
    fn admitted_access(&self, auth: &Auth) -> Result<&AccessClass, OpError> {
        let access = &self.credential.access;
        if *access == AccessClass::Anonymous && !auth.enabled() {
            // While auth is disabled no user can be identified, and an anonymous connection has no
            // permissions of its own.
            return Err(OpError::PermissionDenied);
        }
        access.check_known_identity()?;
        Ok(access)
    }

    /// Checks that the caller may read every key in the range.
    pub fn check_read(&self, keys: &KeyRange) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_read(keys)?;
        self.auth.may_read(&self.principal, keys)
    }

    /// Checks every key that a transaction names. Used for transactions that are served without a proposal.
    pub fn check_txn(&self, leases: &chainfire_core::Leases, txn: &Txn) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_txn(txn)?;
        self.auth.may_txn(&self.principal, leases, txn)
    }

    /// Checks that the caller may run cluster-wide operations, such as moving the leader or taking a
    /// snapshot.
    pub fn check_admin(&self) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_admin()?;
        self.auth.may_administer(&self.principal)
    }

    /// Checks that the caller may add and remove members.
    pub fn check_change_members(&self) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_change_members()?;
        self.auth.may_administer(&self.principal)
    }

    /// Checks that the caller may make requests that name no keys: member list, status and leases.
    pub fn check_authenticated(&self) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?;
        self.auth.require_authenticated(&self.principal)
    }

    /// Checks that the caller may view a user's roles.
    pub fn check_view_user(&self, name: &str) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_admin()?;
        self.auth.may_see_user(&self.principal, name)
    }

    /// Checks that the caller may view a role's permissions.
    pub fn check_view_role(&self, role: &str) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_admin()?;
        self.auth.may_see_role(&self.principal, role)
    }

    /// Checks that the caller may renew a lease, which requires write permission on its keys.
    pub(crate) fn check_renew_lease(&self, leases: &chainfire_core::Leases, id: i64) -> Result<(), OpError> {
        self.check_authenticated()?;
        self.auth.may_end_lease(&self.principal, leases, id)
    }

    /// Checks that the caller may list leases.
    pub(crate) fn check_list_leases(&self, leases: &chainfire_core::Leases) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?;
        self.auth.may_see_leases(&self.principal, leases)
    }

    /// Checks a write against the access table only. The state machine checks users and roles.
    pub(crate) fn check_propose_write(&self, keys: &KeyRange) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_write(keys)
    }

    /// Checks a transaction against the access table only. The state machine checks users and roles.
    pub(crate) fn check_propose_txn(&self, txn: &Txn) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_txn(txn)
    }

    /// Checks a cluster-wide operation against the access table only. The state machine checks users and
    /// roles.
    pub fn check_propose_admin(&self) -> Result<(), OpError> {
        self.admitted_access(&self.auth)?.check_admin()
    }

    /// Whether the auth state is still the one that this caller was resolved against.
    ///
    /// Call it after a read, because the data may be newer than the permissions that were checked. If it
    /// returns false, resolve the caller again and repeat the read.
    pub(crate) fn is_auth_unchanged(&self) -> bool {
        let latest = self.live_state.current();
        latest.enabled() == self.auth.enabled() && latest.revision() == self.auth.revision()
    }

    /// Checks that an established watcher may still read `keys`. Only the user's current permissions count,
    /// not the auth revision at which the watch started.
    pub(crate) fn recheck_read(&self, keys: &KeyRange) -> Result<(), OpError> {
        let auth = self.live_state.current();
        self.admitted_access(&auth)?.check_read(keys)?;
        // Hearth's own identities have no user, so the access table alone decides.
        let Principal::User { name, revision } = &self.principal else {
            return Ok(());
        };
        if !auth.enabled() {
            return Ok(());
        }
        let was_created_without_user = *revision == 0;
        if was_created_without_user {
            // The watcher dates from when auth was disabled.
            return Err(OpError::UserEmpty);
        }
        let user = auth.user(name).ok_or(OpError::PermissionDenied)?;
        if let Some(at_sign_in) = self.credential_revision
            && at_sign_in != user.credential_revision
        {
            return Err(OpError::InvalidAuthToken);
        }
        if auth.user_can_read(name, keys) {
            Ok(())
        } else {
            Err(OpError::PermissionDenied)
        }
    }
}
