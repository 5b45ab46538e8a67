//! Tests that every part of a transaction, and every other command, is authorized separately.

use chainfire_core::auth::{Access, Auth, Permission, Principal, Role, User};
use chainfire_core::storage::MemoryStore;
use chainfire_core::{
    Alarm, AlarmChange, AlarmKind, Command, Compare, CompareOp, CompareTarget, DeleteRange, KeyRange, Op,
    OpError, Put, Range, Reply, Store, Txn,
};

const AUTH_REVISION: u64 = 2;

/// Creates a store in which `alice` may read the key `r`, write `w`, and both read and write `rw`.
fn store() -> Store<MemoryStore> {
    let permission = |access, key: &'static str| Permission {
        access,
        key: key.into(),
        range_end: "".into(),
    };
    let role = Role {
        name: "role".into(),
        permissions: vec![
            permission(Access::Read, "r"),
            permission(Access::ReadWrite, "rw"),
            permission(Access::Write, "w"),
        ],
    };
    let user = |name: &str, role: &str| User {
        name: name.into(),
        password: "".into(),
        no_password: true,
        roles: vec![role.into()],
        credential_revision: 1,
    };
    let mut store = Store::new(MemoryStore::default());
    let is_enabled = true;
    store.restore_auth(Auth::restore(
        is_enabled,
        AUTH_REVISION,
        [user("alice", "role"), user("root", "root")],
        [role],
    ));
    store
}

fn as_user(name: &str) -> Principal {
    Principal::User {
        name: name.into(),
        revision: AUTH_REVISION,
    }
}

/// Applies a command to a new [`store`]. Returns why it was refused, or `None` if it succeeded.
fn refusal(principal: &Principal, command: &Command) -> Option<OpError> {
    match store().apply_as(principal, command).unwrap().reply {
        Reply::Refused(error) => Some(error),
        _ => None,
    }
}

#[test]
fn each_part_of_a_transaction_is_authorized_in_both_branches() {
    let keys = |key: &'static str| KeyRange::single(key.into());
    let get = |key| Op::Range(Range::for_keys(keys(key)));
    let put = |key: &'static str, prev_kv| {
        Op::Put(Put {
            key: key.into(),
            prev_kv,
            ..Put::default()
        })
    };
    let delete = |key, prev_kv| {
        Op::Delete(DeleteRange {
            keys: keys(key),
            prev_kv,
        })
    };
    let compare = |key| {
        let compare = Compare {
            keys: keys(key),
            op: CompareOp::Equal,
            target: CompareTarget::Version(0),
        };
        Op::Txn(Txn {
            compare: vec![compare],
            ..Txn::default()
        })
    };
    // `prev_kv` returns the old value, and so needs read access too.
    let with_prev_kv = true;
    let without_prev_kv = false;
    for (refused, allowed) in [
        (get("w"), get("r")),
        (compare("w"), compare("r")),
        (put("r", without_prev_kv), put("w", without_prev_kv)),
        (put("w", with_prev_kv), put("rw", with_prev_kv)),
        (delete("r", without_prev_kv), delete("w", without_prev_kv)),
        (delete("w", with_prev_kv), delete("rw", with_prev_kv)),
    ] {
        for (op, expected) in [(refused, Some(OpError::PermissionDenied)), (allowed, None)] {
            let on_success = Txn {
                success: vec![op.clone()],
                ..Txn::default()
            };
            let on_failure = Txn {
                failure: vec![op],
                ..Txn::default()
            };
            for txn in [on_success, on_failure] {
                let command = Command::Txn(txn);
                assert_eq!(refusal(&as_user("alice"), &command), expected, "{command:?}");
            }
        }
    }
}

#[test]
fn leases_need_a_user_and_only_root_expires_them() {
    let grant = Command::LeaseGrant {
        id: 1,
        ttl_s: 60,
        generation: 0,
    };
    assert_eq!(refusal(&Principal::ANONYMOUS, &grant), Some(OpError::UserEmpty));
    assert_eq!(refusal(&as_user("alice"), &grant), None);
    for command in [
        Command::LeaseExpire { leases: Vec::new() },
        Command::LeaseCheckpoint { leases: Vec::new() },
    ] {
        assert_eq!(
            refusal(&as_user("alice"), &command),
            Some(OpError::PermissionDenied)
        );
        assert_eq!(refusal(&as_user("root"), &command), None);
    }
}

#[test]
fn compaction_and_revocation_need_a_user_and_alarms_need_root() {
    let compact = Command::Compact { revision: 1 };
    assert_eq!(refusal(&Principal::ANONYMOUS, &compact), Some(OpError::UserEmpty));
    assert_eq!(refusal(&as_user("root"), &compact), None);

    let revoke = Command::LeaseRevoke { id: 1 };
    assert_eq!(refusal(&Principal::ANONYMOUS, &revoke), Some(OpError::UserEmpty));
    assert_eq!(refusal(&as_user("alice"), &revoke), Some(OpError::LeaseNotFound));

    let alarm = Alarm {
        kind: AlarmKind::NoSpace,
        member: 1,
    };
    for change in [AlarmChange::Raise(alarm), AlarmChange::Clear(alarm)] {
        let command = Command::Alarm(change);
        assert_eq!(
            refusal(&as_user("alice"), &command),
            Some(OpError::PermissionDenied)
        );
        assert_eq!(refusal(&as_user("root"), &command), None);
    }
}
