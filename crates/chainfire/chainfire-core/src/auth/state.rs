//! The auth state: users, roles, and the key ranges that each user may access.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use crate::{KeyRange, OpError, auth::RangeSet};

/// Name of the role that may do everything, and of the user that must have this role before auth can be
/// enabled.
pub const ROOT: &str = "root";

/// The kind of access that a permission grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
    ReadWrite,
}

/// Access to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    pub access: Access,
    /// First key.
    pub key: Bytes,
    /// As in a range request: empty for one key, `\0` for everything from `key` on.
    pub range_end: Bytes,
}

impl Permission {
    /// Returns read and write access to all keys, which is what the root role implies.
    pub fn everything() -> Permission {
        Permission {
            access: Access::ReadWrite,
            key: Bytes::new(),
            range_end: Bytes::from_static(b"\0"),
        }
    }

    /// Rejects an empty key or an empty range.
    pub(crate) fn check(&self) -> Result<(), OpError> {
        let keys = self.keys();
        if self.key.is_empty() || keys.is_empty() {
            return Err(OpError::InvalidAuthMgmt);
        }
        Ok(())
    }

    fn keys(&self) -> KeyRange {
        KeyRange::new(self.key.clone(), self.range_end.clone())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// The password hash. If it is empty, no password matches.
    pub password: Bytes,
    /// Whether the user can authenticate only with a certificate.
    pub no_password: bool,
    /// Names of the user's roles, sorted.
    pub roles: Vec<String>,
    /// Auth revision at which the user was created or last changed password. Tokens and watches from before
    /// it are not valid for this user.
    pub credential_revision: u64,
}

impl User {
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|name| name == role)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Role {
    pub name: String,
    /// Sorted by key. Permissions with the same key are in the order in which they were granted.
    pub permissions: Vec<Permission>,
}

/// The union of the permissions of all of a user's roles.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PermittedRanges {
    pub(crate) read: RangeSet,
    pub(crate) write: RangeSet,
}

/// The complete auth state. Clones share their users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    pub(crate) enabled: bool,
    pub(crate) revision: u64,
    pub(crate) users: BTreeMap<String, Arc<User>>,
    pub(crate) roles: BTreeMap<String, Arc<Role>>,
    /// The permitted ranges of each user, derived from `users` and `roles`.
    permitted_ranges: BTreeMap<String, Arc<PermittedRanges>>,
}

impl Default for Auth {
    fn default() -> Auth {
        Auth {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            permitted_ranges: BTreeMap::new(),
        }
    }
}

impl Auth {
    /// Rebuilds the state from persisted users and roles.
    pub fn restore(
        enabled: bool,
        revision: u64,
        users: impl IntoIterator<Item = User>,
        roles: impl IntoIterator<Item = Role>,
    ) -> Auth {
        let mut auth = Auth {
            enabled,
            revision,
            ..Auth::default()
        };
        auth.roles = roles
            .into_iter()
            .map(|role| (role.name.clone(), Arc::new(role)))
            .collect();
        for user in users {
            auth.set_user(user);
        }
        auth
    }

    /// Whether authentication and permissions are enforced.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision, which increases with each change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(Arc::as_ref)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name).map(Arc::as_ref)
    }

    /// Iterates over all users in order of name.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values().map(Arc::as_ref)
    }

    /// Iterates over all roles in order of name.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values().map(Arc::as_ref)
    }

    pub(crate) fn permitted_ranges(&self, user: &str) -> Option<&PermittedRanges> {
        self.permitted_ranges.get(user).map(Arc::as_ref)
    }

    pub(crate) fn set_user(&mut self, user: User) {
        let name = user.name.clone();
        self.users.insert(name.clone(), Arc::new(user));
        self.refresh(&name);
    }

    pub(crate) fn remove_user(&mut self, name: &str) {
        self.users.remove(name);
        self.permitted_ranges.remove(name);
    }

    pub(crate) fn set_role(&mut self, role: Role) {
        let name = role.name.clone();
        self.roles.insert(name.clone(), Arc::new(role));
        self.refresh_holders(&name);
    }

    /// Recomputes the permitted ranges of every user that has `role`.
    pub(crate) fn refresh_holders(&mut self, role: &str) {
        let holders: Vec<String> = self
            .users()
            .filter(|user| user.has_role(role))
            .map(|user| user.name.clone())
            .collect();
        for name in holders {
            self.refresh(&name);
        }
    }

    /// Recomputes the permitted ranges of the user `name`.
    fn refresh(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else { return };
        let mut read = Vec::new();
        let mut write = Vec::new();
        for role in user.roles.iter().filter_map(|role| self.roles.get(role)) {
            for permission in &role.permissions {
                if permission.access != Access::Write {
                    read.push(permission.keys());
                }
                if permission.access != Access::Read {
                    write.push(permission.keys());
                }
            }
        }
        let ranges = PermittedRanges {
            read: RangeSet::union(&read),
            write: RangeSet::union(&write),
        };
        self.permitted_ranges.insert(name.to_owned(), Arc::new(ranges));
    }
}
