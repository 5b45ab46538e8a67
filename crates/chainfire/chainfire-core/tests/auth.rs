//! Tests of users, roles and permissions: compatibility with etcd's responses, range merging against a naive
//! model, and changes of permissions between the proposal and the application of a command.
//!
//! Key ranges are written as in etcd: an end of `""` selects a single key, and an end of `"\0"` selects every
//! key from the start on. The *auth revision* counts the changes to users and roles.

use bytes::Bytes;
use chainfire_core::{
    Command, DeleteRange, KeyRange, OpError, Put, Reply, Store,
    auth::{Access, AuthCommand, Permission, Principal, RangeSet},
    storage::MemoryStore,
};
use proptest::prelude::*;

type TestStore = Store<MemoryStore>;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn keys(key: &str, end: &str) -> KeyRange {
    KeyRange::new(bytes(key), bytes(end))
}

fn add_user(name: &str) -> AuthCommand {
    AuthCommand::UserAdd {
        name: name.into(),
        password: bytes("hash"),
        no_password: false,
    }
}

fn add_role(name: &str) -> AuthCommand {
    AuthCommand::RoleAdd { name: name.into() }
}

fn change_password(name: &str) -> AuthCommand {
    AuthCommand::UserChangePassword {
        name: name.into(),
        password: bytes("other"),
    }
}

fn grant_role(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserGrantRole {
        user: user.into(),
        role: role.into(),
    }
}

fn revoke_role(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserRevokeRole {
        user: user.into(),
        role: role.into(),
    }
}

fn grant_permission(role: &str, access: Access, key: &str, end: &str) -> AuthCommand {
    AuthCommand::RoleGrantPermission {
        role: role.into(),
        permission: Some(Permission {
            access,
            key: bytes(key),
            range_end: bytes(end),
        }),
    }
}

fn revoke_permission(role: &str, key: &str, end: &str) -> AuthCommand {
    AuthCommand::RoleRevokePermission {
        role: role.into(),
        key: bytes(key),
        range_end: bytes(end),
    }
}

fn delete_user(name: &str) -> AuthCommand {
    AuthCommand::UserDelete { name: name.into() }
}

fn delete_role(name: &str) -> AuthCommand {
    AuthCommand::RoleDelete { name: name.into() }
}

fn apply(store: &mut TestStore, command: AuthCommand) -> Result<(), OpError> {
    match store.apply(&Command::Auth(command)).unwrap().reply {
        Reply::Auth => Ok(()),
        Reply::Refused(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn store_after(commands: impl IntoIterator<Item = AuthCommand>) -> TestStore {
    let mut store = Store::new(MemoryStore::default());
    for command in commands {
        apply(&mut store, command).unwrap();
    }
    store
}

/// Returns a principal that was authenticated at the store's current auth revision.
fn as_user(store: &TestStore, name: &str) -> Principal {
    Principal::User {
        name: name.into(),
        revision: store.auth().revision(),
    }
}

/// Applies the commands in sequence. Each row has the expected error and the auth revision afterwards.
#[test]
fn admin_commands_match_etcd_errors_and_revisions() {
    let authenticate = |name: &str, revision| AuthCommand::Authenticate {
        name: name.into(),
        token: "t".into(),
        revision,
    };
    let grant_without_permission = AuthCommand::RoleGrantPermission {
        role: "r".into(),
        permission: None,
    };
    let table: Vec<(AuthCommand, Option<OpError>, u64)> = vec![
        // Enabling auth needs a root user with the root role.
        (AuthCommand::Enable, Some(OpError::RootUserNotExist), 1),
        (AuthCommand::Disable, None, 1),
        (authenticate("root", 1), Some(OpError::AuthNotEnabled), 1),
        (add_user(""), Some(OpError::UserEmpty), 1),
        (add_user("root"), None, 2),
        (add_user("root"), Some(OpError::UserAlreadyExists), 2),
        (AuthCommand::Enable, Some(OpError::RootRoleNotExist), 2),
        (grant_role("root", "root"), None, 3),
        (grant_role("root", "root"), None, 3),
        (grant_role("nobody", "root"), Some(OpError::UserNotFound), 3),
        (grant_role("root", "r"), Some(OpError::RoleNotFound), 3),
        // A role needs a new, non-empty name.
        (add_role(""), Some(OpError::RoleEmpty), 3),
        (add_role("r"), None, 4),
        (add_role("r"), Some(OpError::RoleAlreadyExists), 4),
        (grant_without_permission, Some(OpError::PermissionNotGiven), 4),
        // A range that is reversed, has no key or is empty is refused before the role is looked up.
        (
            grant_permission("missing", Access::Read, "b", "a"),
            Some(OpError::InvalidAuthMgmt),
            4,
        ),
        (
            grant_permission("missing", Access::Read, "", ""),
            Some(OpError::InvalidAuthMgmt),
            4,
        ),
        (
            grant_permission("missing", Access::Read, "a", "a"),
            Some(OpError::InvalidAuthMgmt),
            4,
        ),
        (
            grant_permission("missing", Access::Read, "a", "b"),
            Some(OpError::RoleNotFound),
            4,
        ),
        // Even a repeated grant advances the revision.
        (grant_permission("r", Access::Read, "a", "b"), None, 5),
        (grant_permission("r", Access::Read, "a", "b"), None, 6),
        (grant_permission("r", Access::ReadWrite, "a", "\0"), None, 7),
        (grant_permission("r", Access::Write, "\0", "\0"), None, 8),
        // Only exactly the granted range can be revoked.
        (
            revoke_permission("missing", "a", "b"),
            Some(OpError::RoleNotFound),
            8,
        ),
        (
            revoke_permission("r", "a", "c"),
            Some(OpError::PermissionNotGranted),
            8,
        ),
        (revoke_permission("r", "a", "b"), None, 9),
        (
            revoke_permission("r", "a", "b"),
            Some(OpError::PermissionNotGranted),
            9,
        ),
        // Set up alice. Enabling auth does not advance the revision.
        (add_user("alice"), None, 10),
        (grant_role("alice", "r"), None, 11),
        (change_password("nobody"), Some(OpError::UserNotFound), 11),
        (change_password("alice"), None, 12),
        (AuthCommand::Enable, None, 12),
        (AuthCommand::Enable, None, 12),
        // Signing in needs an existing user and the current revision.
        (authenticate("nobody", 12), Some(OpError::AuthFailed), 12),
        (authenticate("alice", 11), Some(OpError::AuthOldRevision), 12),
        (authenticate("alice", 12), None, 12),
        // Root is protected while auth is enabled.
        (delete_user("root"), Some(OpError::InvalidAuthMgmt), 12),
        (delete_role("root"), Some(OpError::InvalidAuthMgmt), 12),
        (revoke_role("root", "root"), Some(OpError::InvalidAuthMgmt), 12),
        (revoke_role("nobody", "r"), Some(OpError::UserNotFound), 12),
        (revoke_role("alice", "x"), Some(OpError::RoleNotGranted), 12),
        (delete_role("x"), Some(OpError::RoleNotFound), 12),
        // Deleting a role takes it from its users.
        (delete_role("r"), None, 13),
        (revoke_role("alice", "r"), Some(OpError::RoleNotGranted), 13),
        (delete_user("alice"), None, 14),
        (delete_user("alice"), Some(OpError::UserNotFound), 14),
        // Once auth is disabled, root can be deleted.
        (AuthCommand::Disable, None, 15),
        (AuthCommand::Disable, None, 15),
        (delete_user("root"), None, 16),
        (AuthCommand::Enable, Some(OpError::RootUserNotExist), 16),
    ];
    let mut store = store_after([]);
    for (row, (command, error, revision)) in table.into_iter().enumerate() {
        let actual_error = apply(&mut store, command.clone()).err();
        assert_eq!(actual_error, error, "{row}: {command:?}");
        assert_eq!(store.auth().revision(), revision, "{row}: {command:?}");
    }
}

#[test]
fn granting_again_replaces_the_access_when_several_ranges_share_a_key() {
    let mut store = store_after([
        add_role("r"),
        grant_permission("r", Access::ReadWrite, "a", ""),
        grant_permission("r", Access::ReadWrite, "a", "c"),
        grant_permission("r", Access::Read, "a", "c"),
        grant_permission("r", Access::Write, "A", ""),
    ]);
    let actual: Vec<(Bytes, Bytes, Access)> = store
        .auth()
        .role("r")
        .unwrap()
        .permissions
        .iter()
        .map(|permission| {
            (
                permission.key.clone(),
                permission.range_end.clone(),
                permission.access,
            )
        })
        .collect();
    assert_eq!(
        actual,
        [
            (bytes("A"), bytes(""), Access::Write),
            (bytes("a"), bytes(""), Access::ReadWrite),
            (bytes("a"), bytes("c"), Access::Read),
        ]
    );
    apply(&mut store, revoke_permission("r", "a", "")).unwrap();
    assert_eq!(store.auth().role("r").unwrap().permissions.len(), 2);
}

/// Returns a store with auth enabled, and the users `root` and `alice`. Alice has the role `r`, which has
/// `permissions`: triples of access, key and range end.
fn store_with_alice(permissions: &[(Access, &str, &str)]) -> TestStore {
    let mut store = store_after([
        add_user("root"),
        grant_role("root", "root"),
        add_user("alice"),
        add_role("r"),
        grant_role("alice", "r"),
    ]);
    for (access, key, end) in permissions {
        apply(&mut store, grant_permission("r", *access, key, end)).unwrap();
    }
    apply(&mut store, AuthCommand::Enable).unwrap();
    store
}

fn put_request(key: &str) -> Put {
    Put {
        key: bytes(key),
        value: bytes("v"),
        ..Put::default()
    }
}

fn put(key: &str) -> Command {
    Command::Put(put_request(key))
}

fn put_with_lease(key: &str, lease: i64) -> Command {
    Command::Put(Put {
        lease,
        ..put_request(key)
    })
}

fn put_with_prev_kv(key: &str) -> Command {
    Command::Put(Put {
        prev_kv: true,
        ..put_request(key)
    })
}

/// Applies a command as `principal`. Returns why it was refused, or `None` if it succeeded.
fn refusal(store: &mut TestStore, principal: &Principal, command: &Command) -> Option<OpError> {
    let before = store.revision();
    match store.apply_as(principal, command).unwrap().reply {
        Reply::Refused(error) => {
            assert_eq!(store.revision(), before, "a refused command changes nothing");
            Some(error)
        }
        _ => None,
    }
}

#[test]
fn permissions_are_checked_again_when_a_command_is_applied() {
    let mut store = store_with_alice(&[(Access::Write, "a", "c"), (Access::Read, "a", "")]);
    let alice = as_user(&store, "alice");
    let denied = Some(OpError::PermissionDenied);

    // Alice may write `a` and `b`, but read only `a`. Asking for `prev_kv` needs read access.
    assert_eq!(refusal(&mut store, &alice, &put("a")), None);
    assert_eq!(refusal(&mut store, &alice, &put_with_prev_kv("a")), None);
    assert_eq!(refusal(&mut store, &alice, &put_with_prev_kv("b")), denied);
    assert_eq!(refusal(&mut store, &alice, &put("c")), denied);

    let delete = |key: &str, end: &str| {
        Command::Delete(DeleteRange {
            keys: keys(key, end),
            prev_kv: false,
        })
    };
    let delete_with_prev_kv = Command::Delete(DeleteRange {
        keys: keys("a", "c"),
        prev_kv: true,
    });
    assert_eq!(refusal(&mut store, &alice, &delete("a", "c")), None);
    assert_eq!(refusal(&mut store, &alice, &delete_with_prev_kv), denied);
    assert_eq!(refusal(&mut store, &alice, &delete("a", "d")), denied);

    // A request without a user or from an unknown user is refused, and alice may not manage users.
    assert_eq!(
        refusal(&mut store, &Principal::ANONYMOUS, &put("a")),
        Some(OpError::UserEmpty)
    );
    let unknown_user = as_user(&store, "mallory");
    assert_eq!(refusal(&mut store, &unknown_user, &put("a")), denied);
    let add_new_user = Command::Auth(add_user("x"));
    assert_eq!(refusal(&mut store, &alice, &add_new_user), denied);
    assert_eq!(
        refusal(&mut store, &unknown_user, &add_new_user),
        Some(OpError::UserNotFound)
    );

    // Any auth change invalidates the proposals in flight, even root's. `alice` and `root` still carry the
    // auth revision from before the change.
    let root = as_user(&store, "root");
    assert_eq!(refusal(&mut store, &root, &add_new_user), None);
    let old_revision = Some(OpError::AuthOldRevision);
    assert_eq!(refusal(&mut store, &alice, &put("a")), old_revision);
    assert_eq!(
        refusal(&mut store, &root, &Command::Auth(add_user("y"))),
        old_revision
    );

    // The system may write any key. So may everybody else once auth is disabled.
    assert_eq!(refusal(&mut store, &Principal::System, &put("zzz")), None);
    apply(&mut store, AuthCommand::Disable).unwrap();
    assert_eq!(refusal(&mut store, &Principal::ANONYMOUS, &put("zzz")), None);
}

#[test]
fn a_lease_with_another_users_keys_cannot_be_used_or_revoked() {
    let mut store = store_with_alice(&[(Access::ReadWrite, "a", "b")]);
    let foreign_lease = 1;
    let alices_lease = 2;
    let missing_lease = 3;
    for id in [foreign_lease, alices_lease] {
        let lease_grant = Command::LeaseGrant {
            id,
            ttl_s: 60,
            generation: 0,
        };
        store.apply(&lease_grant).unwrap();
    }
    // The key `x` is outside alice's range.
    store.apply(&put_with_lease("x", foreign_lease)).unwrap();
    let alice = as_user(&store, "alice");
    let root = as_user(&store, "root");
    let denied = Some(OpError::PermissionDenied);

    assert_eq!(
        refusal(&mut store, &alice, &put_with_lease("a", foreign_lease)),
        denied
    );
    assert_eq!(
        refusal(&mut store, &alice, &put_with_lease("a", alices_lease)),
        None
    );

    // Listing the leases needs read access to the keys of all of them.
    let leases = store.leases().clone();
    assert_eq!(
        store.auth().may_see_leases(&alice, &leases),
        Err(OpError::PermissionDenied)
    );
    assert_eq!(store.auth().may_see_leases(&root, &leases), Ok(()));

    let revoke_lease = |id| Command::LeaseRevoke { id };
    assert_eq!(refusal(&mut store, &alice, &revoke_lease(foreign_lease)), denied);
    assert_eq!(refusal(&mut store, &alice, &revoke_lease(alices_lease)), None);
    assert_eq!(
        refusal(&mut store, &alice, &revoke_lease(missing_lease)),
        Some(OpError::LeaseNotFound)
    );
    assert_eq!(
        refusal(&mut store, &Principal::ANONYMOUS, &revoke_lease(foreign_lease)),
        Some(OpError::UserEmpty)
    );
    assert_eq!(refusal(&mut store, &root, &revoke_lease(foreign_lease)), None);
}

#[test]
fn restore_rebuilds_the_same_state() {
    let store = store_with_alice(&[(Access::Read, "a", "c"), (Access::Write, "b", "\0")]);
    let auth = store.auth();
    let restored = chainfire_core::auth::Auth::restore(
        auth.enabled(),
        auth.revision(),
        auth.users().cloned(),
        auth.roles().cloned(),
    );
    assert_eq!(restored, *auth);
}

#[test]
fn every_way_of_revoking_access_takes_effect_immediately() {
    // Each row has the commands to apply, and whether alice can still access the key `a` afterwards.
    for (commands, keeps_access) in [
        (vec![], true),
        (vec![revoke_permission("r", "b", "")], true),
        (vec![revoke_permission("r", "a", "")], false),
        (vec![revoke_role("alice", "r")], false),
        (vec![delete_role("r")], false),
        (vec![delete_user("alice")], false),
        (vec![delete_user("alice"), add_user("alice")], false),
        (
            vec![
                delete_role("r"),
                add_role("r"),
                grant_permission("r", Access::ReadWrite, "a", ""),
            ],
            false,
        ),
    ] {
        let mut store = store_with_alice(&[(Access::ReadWrite, "a", ""), (Access::ReadWrite, "b", "")]);
        for command in &commands {
            apply(&mut store, command.clone()).unwrap();
        }
        let alice = as_user(&store, "alice");
        let auth = store.auth();
        assert_eq!(
            auth.may_read(&alice, &keys("a", "")).is_ok(),
            keeps_access,
            "{commands:?}"
        );
        assert_eq!(
            auth.may_write(&alice, &keys("a", "")).is_ok(),
            keeps_access,
            "{commands:?}"
        );
    }
}

#[test]
fn changing_the_password_or_recreating_the_user_invalidates_tokens() {
    // A token is invalid once the credential revision of its user has advanced.
    let credential_revision = |store: &TestStore| store.auth().user("alice").unwrap().credential_revision;
    let mut store = store_with_alice(&[]);
    let first = credential_revision(&store);
    apply(&mut store, revoke_role("alice", "r")).unwrap();
    assert_eq!(credential_revision(&store), first);

    apply(&mut store, delete_user("alice")).unwrap();
    apply(&mut store, add_user("alice")).unwrap();
    let second = credential_revision(&store);
    assert!(second > first);

    apply(&mut store, change_password("alice")).unwrap();
    assert!(credential_revision(&store) > second);
}

#[test]
fn a_user_without_a_password_gets_neither_a_password_nor_a_token() {
    for no_password in [false, true] {
        let mut store = store_with_alice(&[]);
        let add = AuthCommand::UserAdd {
            name: "bob".into(),
            password: bytes("hash"),
            no_password,
        };
        for command in [add, change_password("bob")] {
            apply(&mut store, command).unwrap();
            assert_eq!(store.auth().user("bob").unwrap().password.is_empty(), no_password);
        }
        let authenticate = AuthCommand::Authenticate {
            name: "bob".into(),
            token: "t".into(),
            revision: store.auth().revision(),
        };
        let expected = if no_password {
            Some(OpError::AuthFailed)
        } else {
            None
        };
        assert_eq!(apply(&mut store, authenticate).err(), expected);
    }
}

#[test]
fn a_user_sees_only_itself_and_its_roles_and_only_at_the_current_revision() {
    let store = store_with_alice(&[]);
    let auth = store.auth();
    let alice = as_user(&store, "alice");
    assert_eq!(auth.may_see_user(&alice, "alice"), Ok(()));
    assert_eq!(auth.may_see_role(&alice, "r"), Ok(()));
    assert_eq!(auth.may_see_user(&alice, "root"), Err(OpError::PermissionDenied));
    assert_eq!(auth.may_see_role(&alice, "root"), Err(OpError::PermissionDenied));

    let stale = Principal::User {
        name: "alice".into(),
        revision: auth.revision() - 1,
    };
    assert_eq!(auth.may_see_user(&stale, "alice"), Err(OpError::AuthOldRevision));
    assert_eq!(auth.may_see_role(&stale, "r"), Err(OpError::AuthOldRevision));
    assert_eq!(
        auth.require_authenticated(&as_user(&store, "")),
        Err(OpError::UserEmpty)
    );
}

#[test]
fn ending_a_lease_needs_write_access_to_each_of_its_keys() {
    let mut store = store_with_alice(&[(Access::ReadWrite, "a", ""), (Access::Read, "b", "")]);
    let lease_grant = Command::LeaseGrant {
        id: 1,
        ttl_s: 60,
        generation: 0,
    };
    store.apply(&lease_grant).unwrap();
    store.apply(&put_with_lease("a", 1)).unwrap();
    let alice = as_user(&store, "alice");
    assert_eq!(store.auth().may_end_lease(&alice, store.leases(), 1), Ok(()));

    // Alice may read `b`, but not write it.
    store.apply(&put_with_lease("b", 1)).unwrap();
    let denied = Err(OpError::PermissionDenied);
    assert_eq!(store.auth().may_end_lease(&alice, store.leases(), 1), denied);
    assert_eq!(store.auth().may_see_leases(&alice, store.leases()), Ok(()));

    // Alice may not even read `c`.
    store.apply(&put_with_lease("c", 1)).unwrap();
    assert_eq!(store.auth().may_see_leases(&alice, store.leases()), denied);
}

/// Generates short keys, so that ranges often overlap or are adjacent.
fn arb_key() -> impl Strategy<Value = String> {
    proptest::string::string_regex("[abc\\x00]{1,3}").unwrap()
}

fn arb_range() -> impl Strategy<Value = (String, String)> {
    let end = prop_oneof![
        2 => Just(String::new()),
        1 => Just("\0".to_owned()),
        5 => arb_key(),
    ];
    (arb_key(), end)
}

/// The naive model of whether `permitted` covers all of `requested`.
///
/// The first key of `requested` that is not covered must be its start, or the first key after a permitted
/// range. So it is enough to test those keys.
fn naive_covers(permitted: &[KeyRange], requested: &KeyRange) -> bool {
    let is_covered = |key: &[u8]| permitted.iter().any(|keys| keys.contains(key));
    is_covered(requested.start())
        && permitted
            .iter()
            .filter_map(first_key_after)
            .filter(|key| requested.contains(key))
            .all(|key| is_covered(&key))
}

/// Returns the smallest key that sorts after the range, or `None` if the range is empty or unbounded.
fn first_key_after(keys: &KeyRange) -> Option<Vec<u8>> {
    let (_, end) = keys.bounds()?;
    match end {
        std::ops::Bound::Included(last) => Some([last, b"\0"].concat()),
        std::ops::Bound::Excluded(end) => Some(end.to_vec()),
        std::ops::Bound::Unbounded => None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn merged_ranges_cover_what_the_naive_model_covers(
        permitted in prop::collection::vec(arb_range(), 0..7),
        (start, end) in arb_range(),
    ) {
        let permitted: Vec<KeyRange> = permitted.iter().map(|(key, end)| keys(key, end)).collect();
        let requested = keys(&start, &end);
        let set = RangeSet::union(&permitted);
        prop_assert_eq!(set.covers(&requested), naive_covers(&permitted, &requested));
    }

    /// Permissions on single keys never cover a range that contains any other key.
    #[test]
    fn single_keys_never_make_a_range(
        permitted in prop::collection::vec(arb_key(), 0..6),
        (start, end) in arb_range(),
        other in arb_key(),
    ) {
        let singles: Vec<KeyRange> = permitted.iter().map(|key| keys(key, "")).collect();
        let requested = keys(&start, &end);
        let set = RangeSet::union(&singles);
        let has_unpermitted_key = !permitted.contains(&other) && requested.contains(other.as_bytes());
        if has_unpermitted_key {
            prop_assert!(!set.covers(&requested));
        }
    }
}
