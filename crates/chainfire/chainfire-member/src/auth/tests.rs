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
fn auth(enabled: bool) -> Arc<AuthState> {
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
    let wanted = if enabled {
        commands.len()
    } else {
        commands.len() - 1
    };
    for command in &commands[..wanted] {
        let applied = store
            .apply(&chainfire_core::Command::Auth(command.clone()))
            .unwrap();
        assert_eq!(applied.reply, chainfire_core::Reply::Auth, "{command:?}");
    }
    Arc::new(AuthState::new(store.auth().clone(), 0))
}

fn caller(rights: &Rights, user: Option<&str>, state: &Arc<AuthState>) -> Caller {
    let auth = state.current();
    let by = match user {
        _ if !auth.enabled() && (user.is_some() || !rights.is_house()) => By::NOBODY,
        None if rights.is_house() => By::System,
        None => By::NOBODY,
        Some(name) => By::User {
            name: name.into(),
            revision: auth.revision(),
        },
    };
    Caller {
        credential: Credential {
            is_outside_reserve: false,
            rights: rights.clone(),
            token: None,
            common_name: None,
        },
        by,
        since: None,
        auth,
        state: state.clone(),
    }
}

/// Encodes a result as one character: `y` allowed, `-` denied, `?` no user given, `n` user not found.
fn letter(answer: Result<(), OpError>) -> char {
    match answer {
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
fn write(caller: &Caller, keys: &KeyRange) -> Result<(), OpError> {
    caller.propose_write(keys)?;
    caller.auth.may_write(&caller.by, keys)
}

#[test]
fn every_caller_and_every_operation() {
    let flashdns = Rights::identity("service/flashdns");
    let node = Rights::identity("node/n1");
    let root = Rights::identity("operator/root");
    let ways: [(&str, &Rights, Option<&str>); 14] = [
        ("operator/root", &root, None),
        ("operator/root + alice", &root, Some("alice")),
        ("operator/root + root", &root, Some("root")),
        ("service/flashdns", &flashdns, None),
        ("service/flashdns + alice", &flashdns, Some("alice")),
        ("node/n1", &node, None),
        ("tool", &Rights::Tool, None),
        ("tool + alice", &Rights::Tool, Some("alice")),
        ("tool + root", &Rights::Tool, Some("root")),
        ("tool + nobody's name", &Rights::Tool, Some("mallory")),
        ("no certificate", &Rights::Anonymous, None),
        ("no certificate + alice", &Rights::Anonymous, Some("alice")),
        ("unknown identity", &Rights::Nobody, None),
        ("unknown identity + root", &Rights::Nobody, Some("root")),
    ];
    // One row per caller, with auth disabled and enabled. The three groups of characters are:
    // - read: a, b, a..c, a..d, /aegis/x
    // - write: a, b, a..c, /aegis/x, /flashdns/x
    // - keyless requests, administration, view user alice, view role r
    let off_on = [
        ("yyyyy yyyyy yyyy", "yyyyy yyyyy yyyy"),
        ("yyyyy yyyyy yyyy", "yyy-y y---- y-yy"),
        ("yyyyy yyyyy yyyy", "yyyyy yyyyy yyyy"),
        ("----- ----y y---", "----- ----y y---"),
        ("----- ----y y---", "----- ----- y---"),
        ("----- ----- y---", "----- ----- y---"),
        ("yyyyy yyy-- yyyy", "????? ???-- ????"),
        ("yyyyy yyy-- yyyy", "yyy-y y---- y-yy"),
        ("yyyyy yyy-- yyyy", "yyyyy yyy-- yyyy"),
        ("yyyyy yyy-- yyyy", "----- ----- ynnn"),
        ("----- ----- ----", "????? ???-- ????"),
        ("----- ----- ----", "yyy-y y---- y-yy"),
        ("----- ----- ----", "----- ----- ----"),
        ("----- ----- ----", "----- ----- ----"),
    ];
    let states = [auth(false), auth(true)];
    for ((name, rights, user), (off, on)) in ways.into_iter().zip(off_on) {
        for (state, expected) in states.iter().zip([off, on]) {
            let caller = caller(rights, user, state);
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
            let read: String = reads.iter().map(|keys| letter(caller.read(keys))).collect();
            let write: String = writes.iter().map(|keys| letter(write(&caller, keys))).collect();
            let rest: String = [
                caller.known(),
                caller.administer(),
                caller.see_user("alice"),
                caller.see_role("r"),
            ]
            .into_iter()
            .map(letter)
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
fn a_watcher_goes_when_its_right_goes() {
    let state = auth(true);
    let mut watching = caller(&Rights::Tool, Some("alice"), &state);
    watching.since = state.current().user("alice").map(|user| user.since);
    let ours = range("a", "c");
    let others = range("a", "d");
    assert_eq!(watching.still_reads(&ours), Ok(()));
    assert_eq!(watching.still_reads(&others), Err(OpError::PermissionDenied));
    let mut store = Store::new(MemoryStore::default());
    store.restore_auth(state.current().as_ref().clone());
    let mut change = |command| {
        store.apply(&chainfire_core::Command::Auth(command)).unwrap();
        state.publish(store.auth(), 1);
    };
    // An unrelated change does not affect the watcher, although its auth revision is now stale.
    change(AuthCommand::RoleAdd { name: "x".into() });
    assert_eq!(watching.still_reads(&ours), Ok(()));
    assert!(!watching.unchanged(), "a reader must be resolved again");
    change(AuthCommand::UserChangePassword {
        name: "alice".into(),
        password: Bytes::new(),
    });
    assert_eq!(watching.still_reads(&ours), Err(OpError::InvalidAuthToken));
    watching.since = None;
    assert_eq!(
        watching.still_reads(&ours),
        Ok(()),
        "a certificate is unaffected by a password change"
    );
    change(AuthCommand::UserRevokeRole {
        user: "alice".into(),
        role: "r".into(),
    });
    assert_eq!(watching.still_reads(&ours), Err(OpError::PermissionDenied));
    change(AuthCommand::Disable);
    assert_eq!(watching.still_reads(&others), Ok(()));
}

#[test]
fn tokens_are_found_where_clients_put_them() {
    let credential = |name: &'static str, value: &'static str| {
        let mut request = Request::new(());
        request.metadata_mut().insert(name, value.parse().unwrap());
        Credential::of(&request).token
    };
    assert_eq!(credential("token", "abc.1"), Some("abc.1".into()));
    assert_eq!(credential("authorization", "Bearer abc.1"), Some("abc.1".into()));
    assert_eq!(credential("authorization", "abc.1"), Some("abc.1".into()));
    assert_eq!(credential("other", "abc.1"), None);
}

#[test]
fn switching_auth_on_stops_readers_and_watchers_that_came_without_a_user() {
    let state = auth(false);
    let tool = caller(&Rights::Tool, None, &state);
    assert!(tool.unchanged());
    assert_eq!(tool.still_reads(&key("a")), Ok(()));
    // Enabling auth does not increment the auth revision.
    state.publish(&auth(true).current(), 1);
    assert!(!tool.unchanged());
    assert_eq!(tool.still_reads(&key("a")), Err(OpError::UserEmpty));
}

#[test]
fn switching_auth_off_voids_tokens_and_stops_watchers_without_a_certificate() {
    let state = auth(true);
    let watcher = caller(&Rights::Anonymous, Some("alice"), &state);
    assert_eq!(watcher.still_reads(&key("a")), Ok(()));
    state.publish(&auth(false).current(), 1);
    assert_eq!(watcher.still_reads(&key("a")), Err(OpError::PermissionDenied));

    let now = std::time::Instant::now();
    state.tokens.give("t.1".into(), "alice".into(), 1, now);
    assert!(state.tokens.find("t.1", now).is_some());
    state.take(2, &[chainfire_core::auth::AuthChange::Disabled]);
    assert!(state.tokens.find("t.1", now).is_none());
}

#[test]
fn transactions_and_member_changes_need_both_the_way_in_and_the_user() {
    let state = auth(true);
    let leases = chainfire_core::Leases::default();
    let read = Txn {
        success: vec![chainfire_core::Op::Range(chainfire_core::Range::of(key("z")))],
        ..Txn::default()
    };
    let service = Rights::identity("service/flashdns");
    for (rights, user, expected) in [
        (&Rights::Unlimited, "root", Ok(())),
        (&Rights::Unlimited, "alice", Err(OpError::PermissionDenied)),
        (&service, "root", Err(OpError::PermissionDenied)),
    ] {
        let caller = caller(rights, Some(user), &state);
        assert_eq!(caller.txn(&leases, &read), expected, "{rights:?} {user}");
        assert_eq!(caller.change_members(), expected, "{rights:?} {user}");
        assert_eq!(caller.still_reads(&key("z")), expected, "{rights:?} {user}");
    }
}
