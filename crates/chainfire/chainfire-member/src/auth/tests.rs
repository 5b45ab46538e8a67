//! Tests of authorization across connection types, users and operations, with auth enabled and disabled.

use bytes::Bytes;
use chainfire_core::{
    Command, Leases, Op, Range, Reply, Store,
    auth::{Access, AuthCommand, Permission},
    storage::MemoryStore,
};

use super::*;

/// The log index at which the tests publish a changed auth state. Its value does not matter.
const ANY_LOG_INDEX: u64 = 1;

fn key(text: &'static str) -> KeyRange {
    KeyRange::single(Bytes::from_static(text.as_bytes()))
}

fn range(from: &'static str, to: &'static str) -> KeyRange {
    KeyRange::new(
        Bytes::from_static(from.as_bytes()),
        Bytes::from_static(to.as_bytes()),
    )
}

/// Builds an auth state in which `root` has the root role, and `alice` may read `a..c` and `/aegis/` and
/// write `a`.
fn auth_state(enabled: bool) -> Arc<AuthState> {
    let mut store = Store::new(MemoryStore::default());
    let user = |name: &str| AuthCommand::UserAdd {
        name: name.into(),
        password: Bytes::new(),
        no_password: true,
    };
    let grant = |user: &str, role: &str| AuthCommand::UserGrantRole {
        user: user.into(),
        role: role.into(),
    };
    let permit = |access, key: &'static str, end: &'static str| AuthCommand::RoleGrantPermission {
        role: "r".into(),
        permission: Some(Permission {
            access,
            key: Bytes::from_static(key.as_bytes()),
            range_end: Bytes::from_static(end.as_bytes()),
        }),
    };
    let mut commands = vec![
        user("root"),
        user("alice"),
        AuthCommand::RoleAdd { name: "r".into() },
        grant("root", "root"),
        grant("alice", "r"),
        permit(Access::Read, "a", "c"),
        permit(Access::Write, "a", ""),
        permit(Access::Read, "/aegis/", "/aegis0"),
    ];
    if enabled {
        commands.push(AuthCommand::Enable);
    }
    for command in &commands {
        let applied = store.apply(&Command::Auth(command.clone())).unwrap();
        assert_eq!(applied.reply, Reply::Auth, "{command:?}");
    }
    Arc::new(AuthState::new(store.auth().clone(), 0))
}

fn auth_enabled() -> Arc<AuthState> {
    auth_state(true)
}

fn auth_disabled() -> Arc<AuthState> {
    auth_state(false)
}

/// Makes `caller` prove its user with a certificate. Only a token has a credential revision.
fn switch_to_certificate(caller: &mut Caller) {
    caller.credential_revision = None;
}

/// Builds a caller that connected as `access` and, if `user` is given, signed in as that user.
fn caller(access: &AccessClass, user: Option<&str>, state: &Arc<AuthState>) -> Caller {
    let auth = state.current();
    let principal = match user {
        None if access.is_hearth_identity() => Principal::System,
        None => Principal::ANONYMOUS,
        Some(_) if !auth.enabled() => Principal::ANONYMOUS,
        Some(name) => Principal::User {
            name: name.into(),
            revision: auth.revision(),
        },
    };
    Caller {
        credential: Credential {
            must_avoid_reserve: false,
            access: access.clone(),
            token: None,
            common_name: None,
        },
        principal,
        credential_revision: None,
        auth,
        live_state: state.clone(),
    }
}

/// Authorizes a write in both stages: the access table before the proposal, then users and roles as at apply
/// time.
fn authorize_write(caller: &Caller, keys: &KeyRange) -> Result<(), OpError> {
    caller.check_propose_write(keys)?;
    caller.auth.may_write(&caller.principal, keys)
}

/// Attempts a fixed set of operations, and returns the name and result of each.
fn attempt_operations(caller: &Caller) -> Vec<(&'static str, Result<(), OpError>)> {
    vec![
        ("read a", caller.check_read(&key("a"))),
        ("read b", caller.check_read(&key("b"))),
        ("read a..c", caller.check_read(&range("a", "c"))),
        ("read a..d", caller.check_read(&range("a", "d"))),
        ("read /aegis/x", caller.check_read(&key("/aegis/x"))),
        ("write a", authorize_write(caller, &key("a"))),
        ("write b", authorize_write(caller, &key("b"))),
        ("write a..c", authorize_write(caller, &range("a", "c"))),
        ("write /aegis/x", authorize_write(caller, &key("/aegis/x"))),
        ("write /flashdns/x", authorize_write(caller, &key("/flashdns/x"))),
        ("keyless request", caller.check_authenticated()),
        ("administer", caller.check_admin()),
        ("view user", caller.check_view_user("alice")),
        ("view role", caller.check_view_role("r")),
    ]
}

/// What a caller is expected to be allowed.
#[derive(Clone, Copy)]
enum Rights {
    All,
    /// Everything except writes to the prefixes of Hearth's services.
    AllButServiceWrites,
    /// What alice's role permits; see [`auth_state`].
    Alice,
    /// The FlashDNS service's own prefix, and requests that name no keys.
    FlashDns,
    /// Only requests that name no keys, such as the member list.
    KeylessOnly,
    /// Nothing, because the caller has not named a user.
    MustSignIn,
    /// Only requests that name no keys, because the caller's user does not exist.
    UnknownUser,
    Nothing,
}

impl Rights {
    /// `operation` is a name from [`attempt_operations`].
    fn expected_result(self, operation: &str) -> Result<(), OpError> {
        let denied = Err(OpError::PermissionDenied);
        match self {
            Rights::All => Ok(()),
            Rights::AllButServiceWrites => match operation {
                "write /aegis/x" | "write /flashdns/x" => denied,
                _ => Ok(()),
            },
            Rights::Alice => match operation {
                "read a" | "read b" | "read a..c" | "read /aegis/x" | "write a" | "keyless request"
                | "view user" | "view role" => Ok(()),
                _ => denied,
            },
            Rights::FlashDns => match operation {
                "write /flashdns/x" | "keyless request" => Ok(()),
                _ => denied,
            },
            Rights::KeylessOnly => match operation {
                "keyless request" => Ok(()),
                _ => denied,
            },
            Rights::MustSignIn => match operation {
                // The access table refuses these before the user is looked at.
                "write /aegis/x" | "write /flashdns/x" => denied,
                _ => Err(OpError::UserEmpty),
            },
            Rights::UnknownUser => match operation {
                "keyless request" => Ok(()),
                // etcd returns this when a user who does not exist attempts an administrative call.
                "administer" | "view user" | "view role" => Err(OpError::UserNotFound),
                _ => denied,
            },
            Rights::Nothing => denied,
        }
    }
}

#[test]
fn authorization_matrix() {
    let operator = AccessClass::from_identity("operator/root");
    let flashdns = AccessClass::from_identity("service/flashdns");
    let node = AccessClass::from_identity("node/n1");
    let tool = AccessClass::Tool;
    let no_certificate = AccessClass::Anonymous;
    let unknown_identity = AccessClass::Denied;
    let disabled = auth_disabled();
    let enabled = auth_enabled();

    for (access, user, while_disabled, while_enabled) in [
        (&operator, None, Rights::All, Rights::All),
        (&operator, Some("alice"), Rights::All, Rights::Alice),
        (&operator, Some("root"), Rights::All, Rights::All),
        (&flashdns, None, Rights::FlashDns, Rights::FlashDns),
        (&flashdns, Some("alice"), Rights::FlashDns, Rights::KeylessOnly),
        (&node, None, Rights::KeylessOnly, Rights::KeylessOnly),
        (&tool, None, Rights::AllButServiceWrites, Rights::MustSignIn),
        (&tool, Some("alice"), Rights::AllButServiceWrites, Rights::Alice),
        (
            &tool,
            Some("root"),
            Rights::AllButServiceWrites,
            Rights::AllButServiceWrites,
        ),
        (
            &tool,
            Some("mallory"),
            Rights::AllButServiceWrites,
            Rights::UnknownUser,
        ),
        (&no_certificate, None, Rights::Nothing, Rights::MustSignIn),
        (&no_certificate, Some("alice"), Rights::Nothing, Rights::Alice),
        (&unknown_identity, None, Rights::Nothing, Rights::Nothing),
        (&unknown_identity, Some("root"), Rights::Nothing, Rights::Nothing),
    ] {
        for (state, rights) in [(&disabled, while_disabled), (&enabled, while_enabled)] {
            let is_enabled = state.current().enabled();
            for (operation, result) in attempt_operations(&caller(access, user, state)) {
                assert_eq!(
                    result,
                    rights.expected_result(operation),
                    "{operation} by {access:?} as {user:?}, auth enabled: {is_enabled}"
                );
            }
        }
    }
}

#[test]
fn watcher_is_rejected_when_it_loses_permission() {
    let state = auth_enabled();
    let mut watcher = caller(&AccessClass::Tool, Some("alice"), &state);
    // The watcher holds a token that was issued for alice's current password.
    watcher.credential_revision = state.current().user("alice").map(|user| user.credential_revision);
    let allowed_range = range("a", "c");
    let denied_range = range("a", "d");
    assert_eq!(watcher.recheck_read(&allowed_range), Ok(()));
    assert_eq!(
        watcher.recheck_read(&denied_range),
        Err(OpError::PermissionDenied)
    );

    // Each change is applied to a copy of the auth state, and then published to the watcher.
    let mut store = Store::new(MemoryStore::default());
    store.restore_auth(state.current().as_ref().clone());
    let mut change = |command| {
        store.apply(&Command::Auth(command)).unwrap();
        state.publish(store.auth(), ANY_LOG_INDEX);
    };

    // An unrelated change does not affect the watcher, although its auth revision is now stale.
    change(AuthCommand::RoleAdd { name: "x".into() });
    assert_eq!(watcher.recheck_read(&allowed_range), Ok(()));
    assert!(!watcher.is_auth_unchanged(), "a reader must be resolved again");

    // A new password invalidates the token.
    change(AuthCommand::UserChangePassword {
        name: "alice".into(),
        password: Bytes::new(),
    });
    assert_eq!(
        watcher.recheck_read(&allowed_range),
        Err(OpError::InvalidAuthToken)
    );

    switch_to_certificate(&mut watcher);
    assert_eq!(
        watcher.recheck_read(&allowed_range),
        Ok(()),
        "a certificate is unaffected by a password change"
    );

    // Losing the role ends the access. Disabling auth then permits every range.
    change(AuthCommand::UserRevokeRole {
        user: "alice".into(),
        role: "r".into(),
    });
    assert_eq!(
        watcher.recheck_read(&allowed_range),
        Err(OpError::PermissionDenied)
    );
    change(AuthCommand::Disable);
    assert_eq!(watcher.recheck_read(&denied_range), Ok(()));
}

#[test]
fn token_is_read_from_either_metadata_key() {
    let token_from = |name: &'static str, value: &'static str| {
        let mut request = Request::new(());
        request.metadata_mut().insert(name, value.parse().unwrap());
        Credential::from_request(&request).token
    };
    assert_eq!(token_from("token", "abc.1"), Some("abc.1".into()));
    assert_eq!(token_from("authorization", "Bearer abc.1"), Some("abc.1".into()));
    assert_eq!(token_from("authorization", "abc.1"), Some("abc.1".into()));
    assert_eq!(token_from("other", "abc.1"), None);
}

#[test]
fn enabling_auth_rejects_readers_and_watchers_without_a_user() {
    let state = auth_disabled();
    let tool = caller(&AccessClass::Tool, None, &state);
    assert!(tool.is_auth_unchanged());
    assert_eq!(tool.recheck_read(&key("a")), Ok(()));
    // Enabling auth does not increment the auth revision.
    state.publish(&auth_enabled().current(), ANY_LOG_INDEX);
    assert!(!tool.is_auth_unchanged());
    assert_eq!(tool.recheck_read(&key("a")), Err(OpError::UserEmpty));
}

#[test]
fn disabling_auth_invalidates_tokens_and_rejects_anonymous_watchers() {
    let state = auth_enabled();
    let watcher = caller(&AccessClass::Anonymous, Some("alice"), &state);
    assert_eq!(watcher.recheck_read(&key("a")), Ok(()));
    state.publish(&auth_disabled().current(), ANY_LOG_INDEX);
    assert_eq!(watcher.recheck_read(&key("a")), Err(OpError::PermissionDenied));

    // Applying the change that disables auth clears the token table.
    let now = std::time::Instant::now();
    let credential_revision = 1;
    state
        .tokens
        .insert("t.1".into(), "alice".into(), credential_revision, now);
    assert!(state.tokens.lookup_and_refresh("t.1", now).is_some());
    state.apply_token_changes(ANY_LOG_INDEX + 1, &[chainfire_core::auth::AuthChange::Disabled]);
    assert!(state.tokens.lookup_and_refresh("t.1", now).is_none());
}

#[test]
fn transactions_and_member_changes_check_both_access_class_and_user() {
    let state = auth_enabled();
    let leases = Leases::default();
    // Neither alice's role nor the FlashDNS service may read `z`.
    let read = Txn {
        success: vec![Op::Range(Range::for_keys(key("z")))],
        ..Txn::default()
    };
    let service = AccessClass::from_identity("service/flashdns");
    for (access, user, expected) in [
        (&AccessClass::Unlimited, "root", Ok(())),
        (&AccessClass::Unlimited, "alice", Err(OpError::PermissionDenied)),
        (&service, "root", Err(OpError::PermissionDenied)),
    ] {
        let caller = caller(access, Some(user), &state);
        assert_eq!(caller.check_txn(&leases, &read), expected, "{access:?} {user}");
        assert_eq!(caller.check_change_members(), expected, "{access:?} {user}");
        assert_eq!(caller.recheck_read(&key("z")), expected, "{access:?} {user}");
    }
}
