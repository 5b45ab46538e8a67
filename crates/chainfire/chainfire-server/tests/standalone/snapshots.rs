//! Tests of migrating data from etcd to Chainfire and back, through snapshots.
//!
//! In the shell scripts, `$CTL` is etcdctl with the member's endpoint.

use super::{CHAINFIRE_COMMAND, Member, WorkDir};

/// Shell script that writes the test data. It leaves 245 keys and one lease, at revision 15.
const FILL_SCRIPT: &str = r#"
    # Revisions 2 to 6: history that is compacted at a deletion.
    for n in 1 2 3; do $CTL put /a $n; done
    $CTL put /gone x; $CTL del /gone; $CTL compact 6

    # Revisions 7 to 10: an overwrite, an empty value, a binary key and a large value.
    $CTL put /a 4; $CTL put /b ''; $CTL put $'\xff\x01' binary
    head -c 300000 /dev/zero | tr '\0' v | $CTL put /large

    # Revisions 11 to 14: three transactions that put 120 keys of 900 bytes each, and a range deletion.
    # Blank lines end a transaction's comparisons and each of its branches.
    for n in 1 2 3; do
        { echo; for k in $(seq 120); do echo "put /many/$n/$k $(printf %0900d $k)"; done; echo; echo; } | $CTL txn
    done
    $CTL del --prefix /many/2/

    # Revision 15: a key with a lease.
    $CTL put /leased x --lease "$($CTL lease grant 3600 | cut -d ' ' -f 2)"

    # Users and roles. The user alice may only read the keys that begin with /a.
    $CTL user add root:secret; $CTL user grant-role root root
    $CTL user add alice:pw; $CTL user add bot --no-password
    $CTL role add reader; $CTL role grant-permission reader read --prefix /a; $CTL user grant-role alice reader
    $CTL auth enable
"#;

/// Shell script that prints everything that clients can see of the test data, except for cluster and member
/// ids.
const DUMP_SCRIPT: &str = r#"
    AS_ROOT="$CTL --user root:secret"

    # All keys at the latest revision (0) and at three earlier ones, then the error for a compacted revision.
    for revision in 0 6 7 12; do
        $AS_ROOT get '' --prefix --rev $revision -w json | jq -c '[.header.revision, .kvs]'
    done
    { $AS_ROOT get /a --rev 5 2>&1 || true; } | tail -n 1

    # The lease and its keys, without the remaining time, which changes.
    lease=$($AS_ROOT lease list | tail -n 1); echo "$lease"
    $AS_ROOT lease timetolive --keys "$lease" | sed 's/remaining([0-9]*s)//'

    # Users and roles, a read that is allowed, and the error for a write that is not.
    $AS_ROOT user list; $AS_ROOT user get alice; $AS_ROOT role get reader
    $CTL --user alice:pw get /a
    { $CTL --user alice:pw put /a 5 2>&1 || true; } | tail -n 1

    # The first event of a watch. For each event, etcdctl runs the command after --, which kills etcdctl.
    { $AS_ROOT watch --prefix /a --rev 7 --prev-kv -- sh -c 'kill $PPID' || true; }
"#;

#[test]
fn data_moves_from_etcd_and_back() {
    let Some(work_dir) = WorkDir::new() else { return };
    let member = Member::new("one", "http");
    let flags = member.flags();
    let etcdctl = member.etcdctl();
    let with_client = |script: &str| work_dir.run(&format!("CTL='{etcdctl}'\n{script}"));

    // Fill etcd. The dump is the reference for every later step, so check that it is not just errors.
    let etcd = work_dir.start(&format!("etcd {flags}"));
    with_client(FILL_SCRIPT);
    let original = with_client(DUMP_SCRIPT);
    for expected in ["has been compacted", "[/leased]", "permission denied"] {
        assert!(original.contains(expected), "etcd did not show `{expected}`");
    }
    with_client("$CTL --user root:secret snapshot save etcd.db");

    // Chainfire refuses the data directory of a running etcd.
    let other_ports_flags = Member::new("one", "http").flags();
    work_dir.assert_fails_with(
        &format!("timeout 60 {CHAINFIRE_COMMAND} {other_ports_flags}"),
        "etcd is still running",
    );
    drop(etcd);

    // Chainfire restores etcd's snapshot, shows the same data, and continues its revisions.
    let restore = format!("{CHAINFIRE_COMMAND} restore etcd.db {flags}");
    assert!(
        work_dir
            .run(&restore)
            .contains("restored 245 keys and 1 leases at revision 15")
    );
    assert!(work_dir.run(&restore).contains("already restored"));
    let chainfire = work_dir.start(&format!("{CHAINFIRE_COMMAND} {flags}"));
    assert!(
        with_client(DUMP_SCRIPT) == original,
        "Chainfire's data differs from etcd's"
    );

    // `back.db` is saved before the write to `/after`, so it has the original data. The write gets the next
    // revision and survives a restart.
    with_client("$CTL --user root:secret snapshot save back.db; $CTL --user root:secret put /after 1");
    drop(chainfire);
    let chainfire = work_dir.start(&format!("{CHAINFIRE_COMMAND} {flags}"));
    assert_eq!(
        with_client("$CTL --user root:secret get /after -w json | jq '.kvs[0].mod_revision'"),
        "16"
    );
    drop(chainfire);

    // etcd restores Chainfire's snapshot.
    let peer = &member.peer;
    work_dir.run(&format!(
        "etcdctl snapshot status back.db; etcdctl snapshot restore back.db --data-dir back --name one \
         --initial-cluster one={peer} --initial-advertise-peer-urls {peer}"
    ));
    let _etcd = work_dir.start(&format!("etcd {flags} --data-dir back"));
    assert!(
        with_client(DUMP_SCRIPT) == original,
        "etcd's data differs after the round trip"
    );
    // These commands make etcd rewrite and rebalance the B+ tree that Chainfire exported. The delete is
    // revision 16.
    with_client(
        "AS_ROOT=\"$CTL --user root:secret\"; $AS_ROOT del --prefix /many/; $AS_ROOT compact --physical 16; $AS_ROOT defrag",
    );
}

/// Saved from etcd 3.7.5, after `etcdutl snapshot restore --bump-revision 1000 --mark-compacted` and two more
/// writes. The history begins at revision 1004, where the key `c` exists. The snapshot is at revision 1006,
/// and has the keys `a` and `leased`.
const ETCD_3_7: &[u8] = include_bytes!("etcd-3.7.db");

#[test]
fn a_snapshot_of_the_newest_etcd_is_restored_under_another_name() {
    let Some(work_dir) = WorkDir::new() else { return };
    std::fs::write(work_dir.path("s.db"), ETCD_3_7).unwrap();
    let member = Member::new("one", "http");
    assert!(
        work_dir
            .run(&format!("{CHAINFIRE_COMMAND} restore s.db --data-dir data/"))
            .contains("at revision 1006")
    );
    let _chainfire = work_dir.start(&format!("{CHAINFIRE_COMMAND} {} --data-dir data", member.flags()));
    let root = format!("{} --user root:secret", member.etcdctl());
    // Each entry is a key, its create revision, its mod revision and its version.
    let keys = work_dir.run(&format!(
        "{root} get '' --prefix -w json | jq -c '[.kvs[] | [(.key | @base64d), .create_revision, .mod_revision, .version]]'"
    ));
    assert_eq!(keys, r#"[["a",2,1005,3],["leased",1006,1006,1]]"#);

    // The history is restored back to the compaction.
    assert_eq!(
        work_dir.run(&format!("{root} get c --rev 1004 --print-value-only")),
        "1"
    );
    work_dir.assert_fails_with(&format!("{root} get a --rev 1003"), "has been compacted");

    // The key `leased` is still attached to the only lease.
    work_dir.run(&format!("{root} lease revoke $({root} lease list | tail -n 1)"));
    assert_eq!(work_dir.run(&format!("{root} get leased")), "");
}

#[test]
fn unusable_files_are_refused_and_leave_no_data() {
    let Some(work_dir) = WorkDir::new() else { return };
    std::fs::write(work_dir.path("s.db"), ETCD_3_7).unwrap();
    for (create_bad_file, expected) in [
        ("head -c 9000 s.db", "truncated"),
        // The checksum, which is the last 32 bytes, is missing.
        ("head -c -32 s.db", "--skip-hash-check"),
        // The last byte is changed.
        ("{ head -c -1 s.db; echo; }", "checksum does not match"),
        ("gzip <s.db", "it is compressed"),
        ("seq 1000", "is not a Chainfire backup"),
    ] {
        work_dir.assert_fails_with(
            &format!("{create_bad_file} >bad.db; {CHAINFIRE_COMMAND} restore bad.db"),
            expected,
        );
    }
    // The file claims to be from a newer etcd. That edit breaks the checksum, so the check is skipped.
    let create_newer_file = "sed 's/storageVersion3.7/storageVersion3.9/g' s.db >bad.db";
    work_dir.assert_fails_with(
        &format!("{create_newer_file}; {CHAINFIRE_COMMAND} restore bad.db --skip-hash-check"),
        "reads up to 3.7",
    );
    // The failed restores have left nothing in the default data directory.
    assert_eq!(work_dir.run("ls default.etcd"), "");

    // With `--skip-hash-check`, a database without a checksum is accepted. It is at revision 1006.
    let bumped = work_dir.run(&format!(
        "head -c -32 s.db >db; {CHAINFIRE_COMMAND} restore db --skip-hash-check --bump-revision 10 --mark-compacted"
    ));
    assert!(bumped.contains("at revision 1016"), "{bumped}");
    // The data directory now has data, so another restore is refused.
    work_dir.assert_fails_with(&format!("{CHAINFIRE_COMMAND} restore s.db"), "is not empty");
}

#[tokio::test]
async fn a_hearth_clusters_backup_is_exported_to_etcd() {
    let Some(work_dir) = WorkDir::new() else { return };
    let cluster = crate::common::Cluster::start(1).await;
    let hearth_etcdctl = format!(
        "etcdctl --command-timeout 60s --endpoints http://{}",
        cluster.members[0].client
    );
    // The `endpoint` calls check a quirk: for them, Debian's etcdctl sends the whole URL as the `:authority`
    // header.
    work_dir.run(&format!(
        "{hearth_etcdctl} put a 1; {hearth_etcdctl} put a 2; {hearth_etcdctl} endpoint status --cluster; {hearth_etcdctl} endpoint hashkv"
    ));

    // Export the backup in etcd's format, and restore it with etcd's own tool.
    work_dir.run(&format!("{hearth_etcdctl} snapshot save backup"));
    work_dir.run(&format!("{CHAINFIRE_COMMAND} export backup etcd.db"));
    work_dir.run("etcdctl snapshot restore etcd.db --data-dir back");
    let member = Member::new("one", "http");
    let _etcd = work_dir.start(&format!("etcd {} --data-dir back", member.flags()));
    let value_at = |revision| {
        work_dir.run(&format!(
            "{} get a --rev {revision} --print-value-only",
            member.etcdctl()
        ))
    };
    assert_eq!([value_at(2), value_at(3)], ["1", "2"]);

    // Standalone mode refuses the data directory of Hearth's own member.
    let data = cluster.members[0].dir.join("data");
    work_dir.assert_fails_with(
        &format!("{CHAINFIRE_COMMAND} --data-dir {}", data.display()),
        "belongs to a member of a Hearth cluster",
    );
}

/// Runs `compat/kubernetes/migrate.py` in a network namespace, because kubeadm's ports are fixed.
#[test]
fn kubernetes_moves_from_etcd_with_kubeadms_command_line() {
    if test_env::requires_full("the migration of kube-apiserver") {
        return;
    }
    let Some(work_dir) = WorkDir::new() else { return };
    if work_dir
        .try_run("command -v kubeadm && command -v kube-apiserver")
        .is_err()
    {
        return test_env::skip("kubeadm and kube-apiserver are not installed");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/kubernetes/migrate.py");
    let namespace = "unshare --map-root-user --net";
    if work_dir.try_run(&format!("{namespace} true")).is_err() {
        return test_env::unsupported("network namespaces cannot be created");
    }
    println!(
        "{}",
        work_dir.run(&format!("{namespace} python3 '{script}' {CHAINFIRE_COMMAND}"))
    );
}
