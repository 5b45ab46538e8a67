//! Who is asking, and whether they may.
//!
//! Two things are asked, and both must agree:
//! ```text
//!   how did it come in?   certificate, plain text, nothing  -> Rights (a fixed table, table.rs)
//!   which user is it?     token, common name, nobody        -> By     (replicated, chainfire_core::auth)
//! ```
//! The second counts once auth is switched on, and not for Hearth's own identities unless they send a token: then the
//! call has what both allow. A [`Caller`] is both together, judged by the auth state of one moment; who reads asks
//! afterwards whether auth is `Caller::unchanged`. A write is judged again by the state machine when it is applied, so
//! before it is proposed only the fixed table is asked: this member's users may be older than the log
//! ([`crate::node::Node::propose_for`]).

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
    auth::{Auth, By},
};
use hearth_service::tls::CommonName;
use http::Extensions;
use tonic::{Request, metadata::MetadataMap};

pub use password::Hasher;
pub(crate) use password::{COSTS, DEFAULT_COST};
pub(crate) use state::AuthState;
pub(crate) use table::Rights;
pub use tokens::TokenConfigProblem;
pub(crate) use tokens::{DEFAULT_TTL_S, TokenConfig, TokenProvider};

/// Metadata that carries a token; the second is what comes through an HTTP gateway.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];
/// What may stand before the token there.
const BEARER: &str = "Bearer ";

/// What a request shows of its caller. To be judged by [`crate::node::Node::caller`], for a stream again and again.
#[derive(Debug, Clone)]
pub struct Credential {
    rights: Rights,
    token: Option<String>,
    common_name: Option<String>,
    /// The caller asks to be kept out of the quota's reserve.
    is_outside_reserve: bool,
}

impl Credential {
    pub fn of<T>(request: &Request<T>) -> Credential {
        Credential::new(request.extensions(), request.metadata())
    }

    pub fn new(extensions: &Extensions, metadata: &MetadataMap) -> Credential {
        let token = TOKEN_KEYS.iter().find_map(|key| metadata.get(*key));
        Credential {
            rights: Rights::of(extensions),
            // A token that is no text is none that was given out; it must not count as absent.
            token: token.map(|token| {
                let token = token.to_str().unwrap_or_default();
                token.strip_prefix(BEARER).unwrap_or(token).to_owned()
            }),
            common_name: extensions.get::<CommonName>().map(|name| name.0.clone()),
            is_outside_reserve: metadata.contains_key(chainfire_client::OUTSIDE_RESERVE_KEY),
        }
    }

    /// The fixed part: what can be refused before anything is waited for.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }
}

/// The rights of a caller.
#[derive(Debug, Clone)]
pub struct Caller {
    credential: Credential,
    by: By,
    /// With a token: the user that it was given to is the one that came into being, or got its password, then.
    since: Option<u64>,
    /// What it was judged by.
    auth: Arc<Auth>,
    state: Arc<AuthState>,
}

impl Caller {
    /// On whose behalf a command is proposed.
    pub(crate) fn by(&self) -> &By {
        &self.by
    }

    /// What the request showed.
    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Whether the fixed table has nothing against the way in.
    fn enter(&self, auth: &Auth) -> Result<&Rights, OpError> {
        let rights = &self.credential.rights;
        if *rights == Rights::Anonymous && !auth.enabled() {
            // While auth is off nobody can say who they are, and this way in is no right by itself.
            return Err(OpError::PermissionDenied);
        }
        rights.known()?;
        Ok(rights)
    }

    /// Whether it may read every key of the range.
    pub fn read(&self, keys: &KeyRange) -> Result<(), OpError> {
        self.enter(&self.auth)?.read(keys)?;
        self.auth.may_read(&self.by, keys)
    }

    /// Whether it may do everything that a transaction names; for transactions that are not proposed.
    pub fn txn(&self, leases: &chainfire_core::Leases, txn: &Txn) -> Result<(), OpError> {
        self.enter(&self.auth)?.txn(txn)?;
        self.auth.may_txn(&self.by, leases, txn)
    }

    /// Whether it may do what concerns everybody: move the leader, change members, take a snapshot.
    pub fn administer(&self) -> Result<(), OpError> {
        self.enter(&self.auth)?.administer()?;
        self.auth.may_administer(&self.by)
    }

    /// Whether it may add and remove members.
    pub fn change_members(&self) -> Result<(), OpError> {
        self.enter(&self.auth)?.change_members()?;
        self.auth.may_administer(&self.by)
    }

    /// Whether it may ask for what concerns nobody's keys: members, status, leases.
    pub fn known(&self) -> Result<(), OpError> {
        self.enter(&self.auth)?;
        self.auth.known(&self.by)
    }

    /// Whether it may see a user's roles.
    pub fn see_user(&self, name: &str) -> Result<(), OpError> {
        self.enter(&self.auth)?.administer()?;
        self.auth.may_see_user(&self.by, name)
    }

    /// Whether it may see a role's permissions.
    pub fn see_role(&self, role: &str) -> Result<(), OpError> {
        self.enter(&self.auth)?.administer()?;
        self.auth.may_see_role(&self.by, role)
    }

    /// Whether it may renew a lease: whoever may write its keys.
    pub(crate) fn renew_lease(&self, leases: &chainfire_core::Leases, id: i64) -> Result<(), OpError> {
        self.known()?;
        self.auth.may_end_lease(&self.by, leases, id)
    }

    /// Whether it may see which leases there are.
    pub(crate) fn see_leases(&self, leases: &chainfire_core::Leases) -> Result<(), OpError> {
        self.enter(&self.auth)?;
        self.auth.may_see_leases(&self.by, leases)
    }

    /// The fixed part of the right to propose a write of these keys.
    pub(crate) fn propose_write(&self, keys: &KeyRange) -> Result<(), OpError> {
        self.enter(&self.auth)?.write(keys)
    }

    /// The fixed part of the right to propose a transaction.
    pub(crate) fn propose_txn(&self, txn: &Txn) -> Result<(), OpError> {
        self.enter(&self.auth)?.txn(txn)
    }

    /// The fixed part of the right to propose what concerns everybody.
    pub fn propose_administration(&self) -> Result<(), OpError> {
        self.enter(&self.auth)?.administer()
    }

    /// To be asked after a read: what was read may be newer than the rights that it was checked against. If auth has
    /// changed, judge anew and read again.
    pub(crate) fn unchanged(&self) -> bool {
        let now = self.state.current();
        (now.enabled(), now.revision()) == (self.auth.enabled(), self.auth.revision())
    }

    /// Whether a watcher of these keys that was let in may go on. The revision that it came in with does not matter:
    /// the user's rights of now do.
    pub(crate) fn still_reads(&self, keys: &KeyRange) -> Result<(), OpError> {
        let auth = self.state.current();
        self.enter(&auth)?.read(keys)?;
        let By::User { name, revision } = &self.by else {
            return Ok(());
        };
        if !auth.enabled() {
            return Ok(());
        }
        if *revision == 0 {
            return Err(OpError::UserEmpty);
        }
        let user = auth.user(name).ok_or(OpError::PermissionDenied)?;
        if self.since.is_some_and(|since| since != user.since) {
            return Err(OpError::InvalidAuthToken);
        }
        if auth.reads(name, keys) {
            Ok(())
        } else {
            Err(OpError::PermissionDenied)
        }
    }
}
