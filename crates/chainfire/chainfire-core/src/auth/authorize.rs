//! Authorization checks. The same checks run before a read and while a write is applied.
//!
//! The *auth revision* counts the changes to users, roles and permissions. Credentials that were checked
//! before the latest change are refused.

use crate::{
    Command, KeyRange, Leases, Op, OpError, Put, Txn,
    auth::{Auth, AuthCommand, ROOT, User},
};

/// The identity on whose behalf a request is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Principal {
    /// A member itself, or a service whose permissions are fixed outside of this module.
    System,
    /// An etcd user. An empty name with revision 0 is anonymous.
    User {
        name: String,
        /// The auth revision at which the user's credentials were checked.
        revision: u64,
    },
}

impl Principal {
    /// An unauthenticated client, which is allowed only while auth is disabled.
    pub const ANONYMOUS: Principal = Principal::User {
        name: String::new(),
        revision: 0,
    };
}

impl Auth {
    /// Returns the user whose permissions apply, or `None` if everything is allowed. Fails if the principal
    /// is anonymous, or was authenticated at an older auth revision.
    fn user_to_check<'a>(&self, principal: &'a Principal) -> Result<Option<&'a str>, OpError> {
        let Principal::User { name, revision } = principal else {
            return Ok(None);
        };
        if !self.enabled {
            return Ok(None);
        }
        if *revision == 0 || name.is_empty() {
            return Err(OpError::UserEmpty);
        }
        if *revision < self.revision {
            return Err(OpError::AuthOldRevision);
        }
        Ok(Some(name))
    }

    /// Checks only that the principal is authenticated, for requests that involve no keys.
    pub fn require_authenticated(&self, principal: &Principal) -> Result<(), OpError> {
        self.user_to_check(principal).map(|_| ())
    }

    /// Checks that the principal may read every key in the range.
    pub fn may_read(&self, principal: &Principal, keys: &KeyRange) -> Result<(), OpError> {
        let Some(name) = self.user_to_check(principal)? else {
            return Ok(());
        };
        allow(self.user_can_read(name, keys))
    }

    /// Checks that the principal may write every key in the range.
    pub fn may_write(&self, principal: &Principal, keys: &KeyRange) -> Result<(), OpError> {
        let Some(name) = self.user_to_check(principal)? else {
            return Ok(());
        };
        allow(self.user_can_write(name, keys))
    }

    /// Checks that the principal has the root role, for operations that affect the whole cluster.
    pub fn may_administer(&self, principal: &Principal) -> Result<(), OpError> {
        let Some(name) = self.user_to_check(principal)? else {
            return Ok(());
        };
        if self.user(name).is_none() {
            return Err(OpError::UserNotFound);
        }
        allow(self.is_root(name))
    }

    /// Checks that the principal is the user `name`, or an administrator.
    pub fn may_see_user(&self, principal: &Principal, name: &str) -> Result<(), OpError> {
        match principal {
            Principal::User { name: own_name, .. } if own_name == name => {
                self.require_authenticated(principal)
            }
            _ => self.may_administer(principal),
        }
    }

    /// Checks that the principal has the role, or is an administrator.
    pub fn may_see_role(&self, principal: &Principal, role: &str) -> Result<(), OpError> {
        match principal {
            Principal::User { name, .. } if self.user(name).is_some_and(|user| user.has_role(role)) => {
                self.require_authenticated(principal)
            }
            _ => self.may_administer(principal),
        }
    }

    /// Whether the user `name` may currently read the range, regardless of the auth revision at which it
    /// authenticated.
    pub fn user_can_read(&self, name: &str, keys: &KeyRange) -> bool {
        self.is_root(name)
            || self
                .permitted_ranges(name)
                .is_some_and(|permitted| permitted.read.covers(keys))
    }

    fn user_can_write(&self, name: &str, keys: &KeyRange) -> bool {
        self.is_root(name)
            || self
                .permitted_ranges(name)
                .is_some_and(|permitted| permitted.write.covers(keys))
    }

    fn is_root(&self, name: &str) -> bool {
        self.user(name).is_some_and(|user: &User| user.has_role(ROOT))
    }

    /// Checks that the principal may write every key attached to a lease, because ending the lease deletes
    /// them.
    pub fn may_end_lease(&self, principal: &Principal, leases: &Leases, id: i64) -> Result<(), OpError> {
        if !self.enabled {
            return Ok(());
        }
        let Some(lease) = leases.get(id) else {
            return Ok(());
        };
        for key in &lease.keys {
            self.may_write(principal, &KeyRange::single(key.clone()))?;
        }
        Ok(())
    }

    /// Checks that the principal may read every key attached to any lease.
    pub fn may_see_leases(&self, principal: &Principal, leases: &Leases) -> Result<(), OpError> {
        let Some(name) = self.user_to_check(principal)? else {
            return Ok(());
        };
        if self.is_root(name) {
            return Ok(());
        }
        let keys = leases.iter().flat_map(|(_, lease)| &lease.keys);
        for key in keys {
            allow(self.user_can_read(name, &KeyRange::single(key.clone())))?;
        }
        Ok(())
    }

    /// Checks every comparison and operation of a transaction, on both branches.
    pub fn may_txn(&self, principal: &Principal, leases: &Leases, txn: &Txn) -> Result<(), OpError> {
        for compare in &txn.compare {
            self.may_read(principal, &compare.keys)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.may_read(principal, &range.keys)?,
                Op::Put(put) => self.may_put(principal, leases, put)?,
                Op::Delete(delete) => self.may_delete(principal, &delete.keys, delete.prev_kv)?,
                Op::Txn(txn) => self.may_txn(principal, leases, txn)?,
                Op::Unset => {}
            }
        }
        Ok(())
    }

    fn may_put(&self, principal: &Principal, leases: &Leases, put: &Put) -> Result<(), OpError> {
        let key = KeyRange::single(put.key.clone());
        self.may_write(principal, &key)?;
        // Attaching a key to a lease requires permission to end that lease, and so to write its other keys.
        self.may_end_lease(principal, leases, put.lease)?;
        if put.prev_kv {
            self.may_read(principal, &key)?;
        }
        Ok(())
    }

    fn may_delete(&self, principal: &Principal, keys: &KeyRange, prev_kv: bool) -> Result<(), OpError> {
        self.may_write(principal, keys)?;
        if prev_kv {
            self.may_read(principal, keys)?;
        }
        Ok(())
    }

    /// Checks that the principal may apply `command`.
    pub(crate) fn authorize(
        &self,
        principal: &Principal,
        leases: &Leases,
        command: &Command,
    ) -> Result<(), OpError> {
        match command {
            Command::Put(put) => self.may_put(principal, leases, put),
            Command::Delete(delete) => self.may_delete(principal, &delete.keys, delete.prev_kv),
            Command::Txn(txn) => self.may_txn(principal, leases, txn),
            // A compaction needs the root role, but that is checked by the member that proposes it. The check
            // here cannot be tightened, because members of all releases must apply the log identically.
            Command::Compact { .. } | Command::LeaseGrant { .. } => self.require_authenticated(principal),
            Command::LeaseRevoke { id } => {
                self.require_authenticated(principal)?;
                self.may_end_lease(principal, leases, *id)
            }
            Command::LeaseExpire { .. } | Command::LeaseCheckpoint { .. } | Command::Alarm(_) => {
                self.may_administer(principal)
            }
            // A client that requests a token is not authenticated yet.
            Command::Auth(AuthCommand::Authenticate { .. }) => Ok(()),
            Command::Auth(_) => self.may_administer(principal),
        }
    }
}

fn allow(allowed: bool) -> Result<(), OpError> {
    if allowed {
        Ok(())
    } else {
        Err(OpError::PermissionDenied)
    }
}
