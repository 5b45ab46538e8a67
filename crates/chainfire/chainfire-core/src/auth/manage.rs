//! Applies the commands that manage users and roles, and that enable or disable auth. The checks and their
//! order are etcd's.
//!
//! The *auth revision* counts the changes to users and roles. The *proposer* is the member that received the
//! request and put the command into the log. Passwords are hashes here.

use bytes::Bytes;

use crate::{
    OpError,
    auth::{Auth, Permission, ROOT, Role, User},
};

/// An auth request that goes through the log. The variants mirror etcd's requests of the same names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthCommand {
    Enable,
    Disable,
    /// Issues a token. The proposer verified the password at the auth revision `revision`.
    Authenticate {
        name: String,
        token: String,
        revision: u64,
    },
    UserAdd {
        name: String,
        password: Bytes,
        no_password: bool,
    },
    UserDelete {
        name: String,
    },
    UserChangePassword {
        name: String,
        password: Bytes,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        name: String,
    },
    RoleDelete {
        name: String,
    },
    RoleGrantPermission {
        role: String,
        permission: Option<Permission>,
    },
    RoleRevokePermission {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
}

/// An effect of an auth command, which the caller must persist or pass on to the token store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthChange {
    /// The enabled flag or the auth revision changed.
    Settings,
    /// A user was created or changed.
    User(String),
    UserDeleted(String),
    /// A role was created or changed.
    Role(String),
    RoleDeleted(String),
    /// Auth was disabled, which invalidates every token.
    Disabled,
    /// A token was issued, and is valid from now on.
    Token {
        user: String,
        /// The user's [`User::credential_revision`].
        credential_revision: u64,
        /// The token, as it was proposed.
        token: String,
    },
}

type AuthResult = Result<Vec<AuthChange>, OpError>;

impl Auth {
    /// Applies a command that has already been authorized.
    pub(crate) fn apply(&mut self, command: &AuthCommand) -> AuthResult {
        use AuthCommand as C;
        let revision_before = self.revision;
        let result = match command {
            C::Enable => self.enable(),
            C::Disable => Ok(self.disable()),
            C::Authenticate {
                name,
                token,
                revision,
            } => self.authenticate(name, token, *revision),
            C::UserAdd {
                name,
                password,
                no_password,
            } => self.user_add(name, password, *no_password),
            C::UserDelete { name } => self.user_delete(name),
            C::UserChangePassword { name, password } => self.change_password(name, password),
            C::UserGrantRole { user, role } => self.grant_role(user, role),
            C::UserRevokeRole { user, role } => self.revoke_role(user, role),
            C::RoleAdd { name } => self.role_add(name),
            C::RoleDelete { name } => self.role_delete(name),
            C::RoleGrantPermission { role, permission } => self.grant_permission(role, permission.as_ref()),
            C::RoleRevokePermission { role, key, range_end } => self.revoke_permission(role, key, range_end),
        };
        let mut changes = result?;
        if self.revision != revision_before {
            changes.push(AuthChange::Settings);
        }
        Ok(changes)
    }

    fn enable(&mut self) -> AuthResult {
        if self.enabled {
            return Ok(Vec::new());
        }
        let root = self.user(ROOT).ok_or(OpError::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(OpError::RootRoleNotExist);
        }
        self.enabled = true;
        Ok(vec![AuthChange::Settings])
    }

    fn disable(&mut self) -> Vec<AuthChange> {
        if !self.enabled {
            return Vec::new();
        }
        self.enabled = false;
        self.revision += 1;
        vec![AuthChange::Disabled]
    }

    fn authenticate(&self, name: &str, token: &str, revision: u64) -> AuthResult {
        if !self.enabled {
            return Err(OpError::AuthNotEnabled);
        }
        let user = self.user(name).ok_or(OpError::AuthFailed)?;
        if user.no_password {
            return Err(OpError::AuthFailed);
        }
        // The password may have changed since it was verified, so the proposer has to verify it again.
        if revision != self.revision {
            return Err(OpError::AuthOldRevision);
        }
        Ok(vec![AuthChange::Token {
            user: user.name.clone(),
            credential_revision: user.credential_revision,
            token: token.to_owned(),
        }])
    }

    /// Stores a user and advances the auth revision.
    fn commit_user(&mut self, user: User) -> Vec<AuthChange> {
        let name = user.name.clone();
        self.revision += 1;
        self.set_user(user);
        vec![AuthChange::User(name)]
    }

    fn commit_role(&mut self, role: Role) -> Vec<AuthChange> {
        let name = role.name.clone();
        self.revision += 1;
        self.set_role(role);
        vec![AuthChange::Role(name)]
    }

    fn user_add(&mut self, name: &str, password: &Bytes, no_password: bool) -> AuthResult {
        if name.is_empty() {
            return Err(OpError::UserEmpty);
        }
        if self.user(name).is_some() {
            return Err(OpError::UserAlreadyExists);
        }
        let password = if no_password {
            Bytes::new()
        } else {
            Bytes::copy_from_slice(password)
        };
        let revision_after_commit = self.revision + 1;
        Ok(self.commit_user(User {
            name: name.to_owned(),
            password,
            no_password,
            roles: Vec::new(),
            credential_revision: revision_after_commit,
        }))
    }

    fn user_delete(&mut self, name: &str) -> AuthResult {
        if self.enabled && name == ROOT {
            return Err(OpError::InvalidAuthMgmt);
        }
        if self.user(name).is_none() {
            return Err(OpError::UserNotFound);
        }
        self.remove_user(name);
        self.revision += 1;
        Ok(vec![AuthChange::UserDeleted(name.to_owned())])
    }

    fn change_password(&mut self, name: &str, password: &Bytes) -> AuthResult {
        let mut user = self.user(name).ok_or(OpError::UserNotFound)?.clone();
        if !user.no_password {
            user.password = Bytes::copy_from_slice(password);
        }
        // This is the revision after the commit, so the user's earlier tokens become invalid.
        user.credential_revision = self.revision + 1;
        Ok(self.commit_user(user))
    }

    fn grant_role(&mut self, name: &str, role: &str) -> AuthResult {
        let mut user = self.user(name).ok_or(OpError::UserNotFound)?.clone();
        // The root role is built in, so it can be granted without having been added.
        if role != ROOT && self.role(role).is_none() {
            return Err(OpError::RoleNotFound);
        }
        // If the user already has the role, nothing changes, not even the revision.
        let Err(index) = user.roles.binary_search_by(|granted| granted.as_str().cmp(role)) else {
            return Ok(Vec::new());
        };
        user.roles.insert(index, role.to_owned());
        Ok(self.commit_user(user))
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> AuthResult {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(OpError::InvalidAuthMgmt);
        }
        let mut user = self.user(name).ok_or(OpError::UserNotFound)?.clone();
        if !user.has_role(role) {
            return Err(OpError::RoleNotGranted);
        }
        user.roles.retain(|granted| granted != role);
        Ok(self.commit_user(user))
    }

    fn role_add(&mut self, name: &str) -> AuthResult {
        if name.is_empty() {
            return Err(OpError::RoleEmpty);
        }
        if self.role(name).is_some() {
            return Err(OpError::RoleAlreadyExists);
        }
        Ok(self.commit_role(Role {
            name: name.to_owned(),
            permissions: Vec::new(),
        }))
    }

    fn role_delete(&mut self, name: &str) -> AuthResult {
        if self.enabled && name == ROOT {
            return Err(OpError::InvalidAuthMgmt);
        }
        if self.role(name).is_none() {
            return Err(OpError::RoleNotFound);
        }
        self.roles.remove(name);
        self.revision += 1;
        let mut changes = vec![AuthChange::RoleDeleted(name.to_owned())];

        // Revoke the role from every user that has it.
        let holders: Vec<User> = self.users().filter(|user| user.has_role(name)).cloned().collect();
        for mut user in holders {
            user.roles.retain(|granted| granted != name);
            changes.push(AuthChange::User(user.name.clone()));
            self.set_user(user);
        }
        Ok(changes)
    }

    fn grant_permission(&mut self, role: &str, permission: Option<&Permission>) -> AuthResult {
        let permission = permission.ok_or(OpError::PermissionNotGiven)?;
        permission.check()?;
        let mut role = self.role(role).ok_or(OpError::RoleNotFound)?.clone();
        let has_same_range = |existing: &&mut Permission| {
            existing.key == permission.key && existing.range_end == permission.range_end
        };
        // A grant for an existing range replaces its access. This differs from etcd, which looks only at the
        // first permission with the same key. If several share that key, etcd can add a second permission
        // for the range, and the wider access stays in force.
        match role.permissions.iter_mut().find(has_same_range) {
            Some(existing) => existing.access = permission.access,
            None => {
                let index = role
                    .permissions
                    .partition_point(|existing| existing.key <= permission.key);
                // Copy the bytes, so that they do not keep the whole request buffer alive.
                role.permissions.insert(
                    index,
                    Permission {
                        access: permission.access,
                        key: Bytes::copy_from_slice(&permission.key),
                        range_end: Bytes::copy_from_slice(&permission.range_end),
                    },
                );
            }
        }
        Ok(self.commit_role(role))
    }

    fn revoke_permission(&mut self, role: &str, key: &Bytes, range_end: &Bytes) -> AuthResult {
        let mut role = self.role(role).ok_or(OpError::RoleNotFound)?.clone();
        let count_before = role.permissions.len();
        role.permissions
            .retain(|permission| permission.key != key || permission.range_end != range_end);
        if role.permissions.len() == count_before {
            return Err(OpError::PermissionNotGranted);
        }
        Ok(self.commit_role(role))
    }
}
