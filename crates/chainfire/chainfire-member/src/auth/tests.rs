//! Tests of authorization across connection types, users and operations, with auth enabled and disabled.

use bytes::Bytes;
use chainfire_core::{
    Store,
    auth::{Access, AuthCommand, Permission},
    storage::MemoryStore,
};

use super::*;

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
    let commands = [
        user("root"),
        user("alice"),
        AuthCommand::RoleAdd { name: "r".into() },
        grant("root", "root"),
        grant("alice", "r"),
        permit(Access::Read, "a", "c"),
        permit(Access::Write, "a", ""),
        permit(Access::Read, "/aegis/", "/aegis0"),
        AuthCommand::Enable,
    ];
    // The last command enables auth.
    let command_count = if enabled {
        commands.len()
    } else {
        commands.len() - 1
    };
    for command in &commands[..command_count] {
        let applied = store
            .apply(&chainfire_core::Command::Auth(command.clone()))
            .unwrap();
        assert_eq!(applied.reply, chainfire_core::Reply::Auth, "{command:?}");
    }
    Arc::new(AuthState::new(store.auth().clone(), 0))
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
            is_outside_reserve: false,
            access: access.clone(),
            token: None,
            common_name: None,
        },
        principal,
        credential_revision: None,
        auth,
        state: state.clone(),
    }
}

/// Encodes a result as one character: `y` allowed, `-` denied, `?` no user given, `n` user not found.
fn result_char(result: Result<(), OpError>) -> char {
    match result {
        Ok(()) => 'y',
        Err(OpError::PermissionDenied) => '-',
        Err(OpError::UserEmpty) => '?',
        // etcd returns this when a user who does not exist attempts an administrative call.
        Err(OpError::UserNotFound) => 'n',
        Err(error) => panic!("{error}"),
    }
}

/// Authorizes a write in both stages: the access table before the proposal, then users and roles as at apply
/// time.
fn authorize_write(caller: &Caller, keys: &KeyRange) -> Result<(), OpError> {
    caller.check_propose_write(keys)?;
    caller.auth.may_write(&caller.principal, keys)
}

#[test]
fn authorization_matrix() {
    let flashdns = AccessClass::from_identity("service/flashdns");
    let node = AccessClass::from_identity("node/n1");
    let root = AccessClass::from_identity("operator/root");
    let callers: [(&str, &AccessClass, Option<&str>); 14] = [
        ("operator/root", &root, None),
        ("operator/root + alice", &root, Some("alice")),
        ("operator/root + root", &root, Some("root")),
        ("service/flashdns", &flashdns, None),
        ("service/flashdns + alice", &flashdns, Some("alice")),
        ("node/n1", &node, None),
        ("tool", &AccessClass::Tool, None),
        ("tool + alice", &AccessClass::Tool, Some("alice")),
        ("tool + root", &AccessClass::Tool, Some("root")),
        ("tool + unknown user", &AccessClass::Tool, Some("mallory")),
        ("no certificate", &AccessClass::Anonymous, None),
        ("no certificate + alice", &AccessClass::Anonymous, Some("alice")),
        ("unknown identity", &AccessClass::Denied, None),
        ("unknown identity + root", &AccessClass::Denied, Some("root")),
    ];
    // One row per caller, with auth disabled and enabled. The three groups of characters are:
    // - read: a, b, a..c, a..d, /aegis/x
    // - write: a, b, a..c, /aegis/x, /flashdns/x
    // - keyless requests, administration, view user alice, view role r
    let expected_rows = [
        // operator/root: alone, as alice, as root
        ("yyyyy yyyyy yyyy", "yyyyy yyyyy yyyy"),
        ("yyyyy yyyyy yyyy", "yyy-y y---- y-yy"),
        ("yyyyy yyyyy yyyy", "yyyyy yyyyy yyyy"),
        // service/flashdns: alone, as alice
        ("----- ----y y---", "----- ----y y---"),
        ("----- ----y y---", "----- ----- y---"),
        // node/n1
        ("----- ----- y---", "----- ----- y---"),
        // tool: alone, as alice, as root, as an unknown user
        ("yyyyy yyy-- yyyy", "????? ???-- ????"),
        ("yyyyy yyy-- yyyy", "yyy-y y---- y-yy"),
        ("yyyyy yyy-- yyyy", "yyyyy yyy-- yyyy"),
        ("yyyyy yyy-- yyyy", "----- ----- ynnn"),
        // no certificate: alone, as alice
        ("----- ----- ----", "????? ???-- ????"),
        ("----- ----- ----", "yyy-y y---- y-yy"),
        // unknown identity: alone, as root
        ("----- ----- ----", "----- ----- ----"),
        ("----- ----- ----", "----- ----- ----"),
    ];
    let states = [auth_state(false), auth_state(true)];
    for ((name, access, user), (off, on)) in callers.into_iter().zip(expected_rows) {
        for (state, expected) in states.iter().zip([off, on]) {
            let caller = caller(access, user, state);
            let reads = [
                key("a"),
                key("b"),
                range("a", "c"),
                range("a", "d"),
                key("/aegis/x"),
            ];
            let writes = [
                key("a"),
                key("b"),
                range("a", "c"),
                key("/aegis/x"),
                key("/flashdns/x"),
            ];
            let read: String = reads
                .iter()
                .map(|keys| result_char(caller.check_read(keys)))
                .collect();
            let write: String = writes
                .iter()
                .map(|keys| result_char(authorize_write(&caller, keys)))
                .collect();
            let rest: String = [
                caller.check_authenticated(),
                caller.check_admin(),
                caller.check_view_user("alice"),
                caller.check_view_role("r"),
            ]
            .into_iter()
            .map(result_char)
            .collect();
            let enabled = state.current().enabled();
            assert_eq!(
                format!("{read} {write} {rest}"),
                expected,
                "{name}, auth {enabled}"
            );
        }
    }
}

#[test]
fn watcher_is_rejected_when_it_loses_permission() {
    let state = auth_state(true);
    let mut watcher = caller(&AccessClass::Tool, Some("alice"), &state);
    watcher.credential_revision = state.current().user("alice").map(|user| user.credential_revision);
    let allowed_range = range("a", "c");
    let denied_range = range("a", "d");
    assert_eq!(watcher.recheck_read(&allowed_range), Ok(()));
    assert_eq!(
        watcher.recheck_read(&denied_range),
        Err(OpError::PermissionDenied)
    );
    let mut store = Store::new(MemoryStore::default());
    store.restore_auth(state.current().as_ref().clone());
    let mut change = |command| {
        store.apply(&chainfire_core::Command::Auth(command)).unwrap();
        state.publish(store.auth(), 1);
    };
    // An unrelated change does not affect the watcher, although its auth revision is now stale.
    change(AuthCommand::RoleAdd { name: "x".into() });
    assert_eq!(watcher.recheck_read(&allowed_range), Ok(()));
    assert!(!watcher.is_auth_unchanged(), "a reader must be resolved again");
    change(AuthCommand::UserChangePassword {
        name: "alice".into(),
        password: Bytes::new(),
    });
    assert_eq!(
        watcher.recheck_read(&allowed_range),
        Err(OpError::InvalidAuthToken)
    );
    watcher.credential_revision = None;
    assert_eq!(
        watcher.recheck_read(&allowed_range),
        Ok(()),
        "a certificate is unaffected by a password change"
    );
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
    let credential = |name: &'static str, value: &'static str| {
        let mut request = Request::new(());
        request.metadata_mut().insert(name, value.parse().unwrap());
        Credential::from_request(&request).token
    };
    assert_eq!(credential("token", "abc.1"), Some("abc.1".into()));
    assert_eq!(credential("authorization", "Bearer abc.1"), Some("abc.1".into()));
    assert_eq!(credential("authorization", "abc.1"), Some("abc.1".into()));
    assert_eq!(credential("other", "abc.1"), None);
}

#[test]
fn enabling_auth_rejects_readers_and_watchers_without_a_user() {
    let state = auth_state(false);
    let tool = caller(&AccessClass::Tool, None, &state);
    assert!(tool.is_auth_unchanged());
    assert_eq!(tool.recheck_read(&key("a")), Ok(()));
    // Enabling auth does not increment the auth revision.
    state.publish(&auth_state(true).current(), 1);
    assert!(!tool.is_auth_unchanged());
    assert_eq!(tool.recheck_read(&key("a")), Err(OpError::UserEmpty));
}

#[test]
fn disabling_auth_invalidates_tokens_and_rejects_anonymous_watchers() {
    let state = auth_state(true);
    let watcher = caller(&AccessClass::Anonymous, Some("alice"), &state);
    assert_eq!(watcher.recheck_read(&key("a")), Ok(()));
    state.publish(&auth_state(false).current(), 1);
    assert_eq!(watcher.recheck_read(&key("a")), Err(OpError::PermissionDenied));

    let now = std::time::Instant::now();
    state.tokens.insert("t.1".into(), "alice".into(), 1, now);
    assert!(state.tokens.lookup_and_refresh("t.1", now).is_some());
    state.apply_token_changes(2, &[chainfire_core::auth::AuthChange::Disabled]);
    assert!(state.tokens.lookup_and_refresh("t.1", now).is_none());
}

#[test]
fn transactions_and_member_changes_check_both_access_class_and_user() {
    let state = auth_state(true);
    let leases = chainfire_core::Leases::default();
    let read = Txn {
        success: vec![chainfire_core::Op::Range(chainfire_core::Range::for_keys(key(
            "z",
        )))],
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
