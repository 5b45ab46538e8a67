//! Protobuf encodings of auth commands in the Raft log, and of auth state in the engine.
//!
//! The `auth` keyspace holds one record per user, one per role, and one for the settings.

use bytes::Bytes;
use chainfire_client::wire::{authpb, etcdserverpb as pb};
use chainfire_core::{
    OpError,
    auth::{Access, Auth, AuthChange, AuthCommand, Permission, Principal, Role, User},
};
use prost::Message;

/// The user who proposed a log entry. It is absent for the members' own proposals and for callers that are
/// exempt from auth.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CallerRecord {
    /// Empty for an unauthenticated caller.
    #[prost(string, tag = "1")]
    pub(crate) user: String,
    #[prost(uint64, tag = "2")]
    pub(crate) auth_revision: u64,
}

impl CallerRecord {
    pub(crate) fn from_principal(principal: &Principal) -> Option<CallerRecord> {
        match principal {
            Principal::System => None,
            Principal::User { name, revision } => Some(CallerRecord {
                user: name.clone(),
                auth_revision: *revision,
            }),
        }
    }

    pub(crate) fn to_principal(record: Option<CallerRecord>) -> Principal {
        record.map_or(Principal::System, |record| Principal::User {
            name: record.user,
            revision: record.auth_revision,
        })
    }
}

/// An auth command in the Raft log.
#[derive(Clone, PartialEq, Message)]
pub struct AuthRecord {
    #[prost(oneof = "AuthBody", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub body: Option<AuthBody>,
}

/// The payload of an [`AuthRecord`]. Passwords are hashed before they reach the log.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum AuthBody {
    #[prost(message, tag = "1")]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = "2")]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = "3")]
    Authenticate(AuthenticateRecord),
    #[prost(message, tag = "4")]
    UserAdd(PasswordRecord),
    #[prost(message, tag = "5")]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "6")]
    UserChangePassword(PasswordRecord),
    #[prost(message, tag = "7")]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "8")]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "9")]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "10")]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "11")]
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "12")]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

#[derive(Clone, PartialEq, Message)]
pub struct AuthenticateRecord {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The random part of the token.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The auth revision at which the password was verified.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct PasswordRecord {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub hash: Bytes,
    #[prost(bool, tag = "3")]
    pub no_password: bool,
}

/// Converts a log record to the command that the state machine applies.
pub(crate) fn command(record: AuthRecord) -> Result<AuthCommand, OpError> {
    Ok(match record.body.ok_or(OpError::InvalidAuthMgmt)? {
        AuthBody::Enable(_) => AuthCommand::Enable,
        AuthBody::Disable(_) => AuthCommand::Disable,
        AuthBody::Authenticate(message) => AuthCommand::Authenticate {
            name: message.name,
            token: message.token,
            revision: message.revision,
        },
        AuthBody::UserAdd(message) => AuthCommand::UserAdd {
            name: message.name,
            password: message.hash,
            no_password: message.no_password,
        },
        AuthBody::UserDelete(message) => AuthCommand::UserDelete { name: message.name },
        AuthBody::UserChangePassword(message) => AuthCommand::UserChangePassword {
            name: message.name,
            password: message.hash,
        },
        AuthBody::UserGrantRole(message) => AuthCommand::UserGrantRole {
            user: message.user,
            role: message.role,
        },
        AuthBody::UserRevokeRole(message) => AuthCommand::UserRevokeRole {
            user: message.name,
            role: message.role,
        },
        AuthBody::RoleAdd(message) => AuthCommand::RoleAdd { name: message.name },
        AuthBody::RoleDelete(message) => AuthCommand::RoleDelete { name: message.role },
        AuthBody::RoleGrantPermission(message) => AuthCommand::RoleGrantPermission {
            role: message.name,
            permission: message.perm.map(permission).transpose()?,
        },
        AuthBody::RoleRevokePermission(message) => AuthCommand::RoleRevokePermission {
            role: message.role,
            key: message.key,
            range_end: message.range_end,
        },
    })
}

/// Converts a permission from its wire form. The Auth service also calls this to validate it before
/// proposing.
pub fn permission(message: authpb::Permission) -> Result<Permission, OpError> {
    let access = match authpb::permission::Type::try_from(message.perm_type) {
        Ok(authpb::permission::Type::Read) => Access::Read,
        Ok(authpb::permission::Type::Write) => Access::Write,
        Ok(authpb::permission::Type::Readwrite) => Access::ReadWrite,
        Err(_) => return Err(OpError::InvalidAuthMgmt),
    };
    Ok(Permission {
        access,
        key: message.key,
        range_end: message.range_end,
    })
}

pub fn permission_message(permission: &Permission) -> authpb::Permission {
    let kind = match permission.access {
        Access::Read => authpb::permission::Type::Read,
        Access::Write => authpb::permission::Type::Write,
        Access::ReadWrite => authpb::permission::Type::Readwrite,
    };
    authpb::Permission {
        perm_type: kind.into(),
        key: permission.key.clone(),
        range_end: permission.range_end.clone(),
    }
}

/// Stored at [`SETTINGS_KEY`].
#[derive(Clone, PartialEq, Message)]
struct SettingsRecord {
    #[prost(bool, tag = "1")]
    enabled: bool,
    #[prost(uint64, tag = "2")]
    revision: u64,
}

/// Stored at [`USER_PREFIX`] followed by the user's name.
#[derive(Clone, PartialEq, Message)]
struct UserRecord {
    #[prost(bytes = "bytes", tag = "1")]
    password: Bytes,
    #[prost(bool, tag = "2")]
    no_password: bool,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    // The auth revision at which the user was created or last changed password.
    #[prost(uint64, tag = "4")]
    since: u64,
}

/// Stored at [`ROLE_PREFIX`] followed by the role's name.
#[derive(Clone, PartialEq, Message)]
struct RoleRecord {
    #[prost(message, repeated, tag = "1")]
    permissions: Vec<authpb::Permission>,
}

const SETTINGS_KEY: &[u8] = b"s";
const USER_PREFIX: &[u8] = b"u/";
const ROLE_PREFIX: &[u8] = b"r/";

/// Encodes an auth change as a write to the keyspace: `(key, Some(value))` for a put, and `(key, None)` for a
/// delete. Returns `None` for a change that is not persisted.
pub(crate) fn encode_change(auth: &Auth, change: &AuthChange) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    Some(match change {
        AuthChange::Settings => {
            let record = SettingsRecord {
                enabled: auth.enabled(),
                revision: auth.revision(),
            };
            (SETTINGS_KEY.to_vec(), Some(record.encode_to_vec()))
        }
        AuthChange::User(name) => {
            let record = auth.user(name).map(|user| UserRecord {
                password: user.password.clone(),
                no_password: user.no_password,
                roles: user.roles.clone(),
                since: user.credential_revision,
            });
            let key = [USER_PREFIX, name.as_bytes()].concat();
            (key, record.map(|record| record.encode_to_vec()))
        }
        AuthChange::UserDeleted(name) => ([USER_PREFIX, name.as_bytes()].concat(), None),
        AuthChange::Role(name) => {
            let record = auth.role(name).map(|role| RoleRecord {
                permissions: role.permissions.iter().map(permission_message).collect(),
            });
            let key = [ROLE_PREFIX, name.as_bytes()].concat();
            (key, record.map(|record| record.encode_to_vec()))
        }
        AuthChange::RoleDeleted(name) => ([ROLE_PREFIX, name.as_bytes()].concat(), None),
        AuthChange::Disabled | AuthChange::Token { .. } => return None,
    })
}

/// Rebuilds the auth state from all records in the keyspace. Returns `None` if any record is malformed.
pub fn restore(records: impl IntoIterator<Item = (Bytes, Bytes)>) -> Option<Auth> {
    // These are the settings of a store that has no settings record yet.
    let mut settings = SettingsRecord {
        enabled: false,
        revision: 1,
    };
    let mut users = Vec::new();
    let mut roles = Vec::new();
    for (key, value) in records {
        let name_after = |prefix: &[u8]| {
            let name = key.strip_prefix(prefix)?;
            String::from_utf8(name.to_vec()).ok()
        };
        if key == SETTINGS_KEY {
            settings = SettingsRecord::decode(value).ok()?;
        } else if let Some(name) = name_after(USER_PREFIX) {
            let record = UserRecord::decode(value).ok()?;
            users.push(User {
                name,
                password: record.password,
                no_password: record.no_password,
                roles: record.roles,
                credential_revision: record.since,
            });
        } else if let Some(name) = name_after(ROLE_PREFIX) {
            let record = RoleRecord::decode(value).ok()?;
            let permissions = record.permissions.into_iter().map(permission);
            roles.push(Role {
                name,
                permissions: permissions.collect::<Result<_, _>>().ok()?,
            });
        } else {
            return None;
        }
    }
    Some(Auth::restore(settings.enabled, settings.revision, users, roles))
}
