//! Tests of etcd's operational procedures: adding and removing members, restoring snapshots, and
//! defragmenting.
//!
//! In the shell scripts, `$CTL` is etcdctl with the member's endpoint.
//!
//! The default data directory of member `NAME` is `NAME.etcd`. In it, `member` holds etcd's files and
//! `chainfire` holds Chainfire's. Chainfire *imports* a new `member` directory when it starts, and keeps the
//! data that this replaces in `chainfire.before-restore`. Dropping a server kills it.

use super::{CHAINFIRE_COMMAND, Member, WorkDir, initial_cluster, wait_until};

/// Creates the users `root` and `guest`, both with the password `pw`, and enables authentication.
const ENABLE_AUTH: &str =
    "$CTL user add root:pw; $CTL user grant-role root root; $CTL user add guest:pw; $CTL auth enable";

/// Reads the key `k` from a member.
fn read_value(work_dir: &WorkDir, member: &Member) -> String {
    work_dir.run(&format!("{} get k --print-value-only", member.etcdctl()))
}

/// Returns a shell command that prints the member's ID, which is the first column of `member list`.
fn member_id_command(etcdctl: &str, member: &Member) -> String {
    format!("{etcdctl} member list | grep {} | cut -d , -f 1", member.peer)
}

#[test]
fn joining_member_responds_only_after_it_has_the_cluster_state() {
    let Some(work_dir) = WorkDir::new() else { return };
    let [a, b] = ["a", "b"].map(|name| Member::new(name, "http"));
    let _first = work_dir.start(&format!("{CHAINFIRE_COMMAND} {}", a.flags()));
    // No retry is needed: a member that reports ready must accept a membership change.
    work_dir.run(&format!(
        "CTL='{}'; $CTL member add b --learner --peer-urls {}; $CTL put k v; {ENABLE_AUTH}",
        a.etcdctl(),
        b.peer
    ));
    let _second = work_dir.spawn(&format!(
        "{CHAINFIRE_COMMAND} {} --initial-cluster a={},b={} --initial-cluster-state existing",
        b.flags(),
        a.peer,
        b.peer
    ));
    // Read `k` (`aw==` in base64) as soon as the port opens. A member without the cluster's state would not
    // know that auth is enabled, and would serve this anonymous read.
    let anonymous_read = format!(
        r#"curl -s -m 60 {}/v3/kv/range -d '{{"key":"aw==","serializable":true}}'"#,
        b.client
    );
    let retry_until_answered = format!("for _ in $(seq 5000); do {anonymous_read} && break; done");
    let first_response = work_dir.run(&retry_until_answered);
    assert!(first_response.contains("user name is empty"), "{first_response}");
}

#[test]
fn only_root_compacts_and_hashes() {
    let Some(work_dir) = WorkDir::new() else { return };
    let a = Member::new("a", "http");
    let _server = work_dir.start(&format!("{CHAINFIRE_COMMAND} {}", a.flags()));
    work_dir.run(&format!(
        "CTL='{}'; $CTL put k 1; $CTL put k 2; {ENABLE_AUTH}",
        a.etcdctl()
    ));
    for (path, body) in [("maintenance/hash", "{}"), ("kv/compaction", r#"{"revision":2}"#)] {
        // The script logs in as `user`, and sends the request with the token.
        let call_as = |user: &str| {
            format!(
                r#"token=$(curl -sSf {0}/v3/auth/authenticate -d '{{"name":"{user}","password":"pw"}}' | jq -r .token)
                curl -sS --fail-with-body -H "Authorization: $token" {0}/v3/{path} -d '{body}'"#,
                a.client
            )
        };
        work_dir.assert_fails_with(&call_as("guest"), "permission denied");
        work_dir.run(&call_as("root"));
    }
}

#[test]
fn a_directory_that_etcds_tools_restored_is_imported_once() {
    let Some(work_dir) = WorkDir::new() else { return };
    let a = Member::new("a", "http");
    let start_command = format!("{CHAINFIRE_COMMAND} {}", a.flags());
    let etcdctl = a.etcdctl();
    let mut server = work_dir.start(&start_command);
    work_dir.run(&format!("{etcdctl} put k good; {etcdctl} snapshot save s.db"));

    // A restored `member` directory replaces the data each time that it is put in place.
    for _ in 0..2 {
        work_dir.run(&format!("{etcdctl} put k bad"));
        drop(server);
        work_dir.run("etcdctl snapshot restore s.db --data-dir new");
        work_dir.run("rm -rf a.etcd/member; mv new/member a.etcd/; rmdir new");
        server = work_dir.start(&start_command);
        assert_eq!(read_value(&work_dir, &a), "good");
    }

    // Prepare two more data directories: one with the data that the last import replaced, and one with only a
    // fresh restore.
    work_dir.run(&format!("{etcdctl} put k later"));
    drop(server);
    work_dir.run("mkdir replaced; mv a.etcd/chainfire.before-restore replaced/chainfire");
    work_dir.run("etcdctl snapshot restore s.db --data-dir new");
    for (directory, expected) in [
        // The same `member` directory is not imported again, so the later write survives.
        ("a.etcd", "later"),
        // The replaced data is still usable.
        ("replaced", "bad"),
        // The fresh restore is imported.
        ("new", "good"),
    ] {
        let _server = work_dir.start(&format!("{start_command} --data-dir {directory}"));
        assert_eq!(read_value(&work_dir, &a), expected);
    }

    // Run etcd in `a.etcd`. Now both `member` and `chainfire` have changed since the import, so Chainfire
    // refuses to choose between them.
    let etcd = work_dir.start(&format!("etcd {}", a.flags()));
    drop(etcd);
    work_dir.assert_fails_with(&format!("timeout 60 {start_command}"), "from after the migration");

    check_lost_data_is_refused(&work_dir, &start_command);
    check_converted_directory_is_kept(&work_dir, &a, &start_command);
}

/// A member that has lost part or all of its data refuses to start. Expects a stopped member's imported data
/// in the directory `new`.
fn check_lost_data_is_refused(work_dir: &WorkDir, start_command: &str) {
    // Each of the two parts is moved away in turn, and then put back.
    for part in ["raft", "state"] {
        work_dir.run(&format!("mv new/chainfire/{part} away"));
        work_dir.assert_fails_with(
            &format!("timeout 60 {start_command} --data-dir new"),
            "is missing or empty",
        );
        work_dir.run(&format!("mv -T away new/chainfire/{part}"));
    }

    // Both parts are lost.
    work_dir.assert_fails_with(
        &format!("rm -r new/chainfire; timeout 60 {start_command} --data-dir new"),
        "is missing or empty",
    );
}

/// A directory that was converted manually with `restore` is not imported again, even from a copy with new
/// file times. Expects the snapshot `s.db`.
fn check_converted_directory_is_kept(work_dir: &WorkDir, member: &Member, start_command: &str) {
    let etcdctl = member.etcdctl();
    // Both tools restore into one directory, which then has `member` and `chainfire`.
    work_dir.run(&format!(
        "etcdctl snapshot restore s.db --data-dir both; {CHAINFIRE_COMMAND} restore s.db --data-dir both"
    ));
    let server = work_dir.start(&format!("{start_command} --data-dir both"));
    work_dir.run(&format!("{etcdctl} put k newer"));
    drop(server);

    // Another import would lose the write.
    work_dir.run("mkdir copy; cp -r both/* copy");
    let _server = work_dir.start(&format!("{start_command} --data-dir copy"));
    assert_eq!(read_value(work_dir, member), "newer");
}

#[test]
fn restored_members_form_a_cluster_and_a_removed_one_is_added_again() {
    let Some(work_dir) = WorkDir::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let [a, _, c] = &members;
    let etcdctl = a.etcdctl();

    // Take a snapshot of a single member, and restore it for each of the three members.
    let source = work_dir.start(&format!("{CHAINFIRE_COMMAND} {} --data-dir source", a.flags()));
    work_dir.run(&format!("{etcdctl} put k good; {etcdctl} snapshot save s.db"));
    drop(source);
    let cluster_flag = initial_cluster(&members);
    let mut servers = Vec::new();
    for member in &members {
        let Member { name, peer, .. } = member;
        work_dir.run(&format!(
            "etcdctl snapshot restore s.db --name {name} --initial-cluster {cluster_flag} --initial-advertise-peer-urls {peer}"
        ));
        servers.push(work_dir.spawn(&format!("{CHAINFIRE_COMMAND} {}", member.flags())));
    }
    servers.iter_mut().for_each(super::Server::wait_until_ready);
    assert_eq!(read_value(&work_dir, c), "good");

    // Stop `c`, then follow etcd's procedure: remove the member, add it again, and delete etcd's files.
    drop(servers.pop());
    let remove = format!("{etcdctl} member remove $({})", member_id_command(&etcdctl, c));
    wait_until("the member is removed", || work_dir.try_run(&remove).is_ok());
    let add = format!("{etcdctl} member add c --peer-urls {}", c.peer);
    wait_until("the member is added", || work_dir.try_run(&add).is_ok());
    work_dir.run("rm -rf c.etcd/member");
    let _rejoined = work_dir.start(&format!(
        "{CHAINFIRE_COMMAND} {} --initial-cluster {cluster_flag} --initial-cluster-state existing",
        c.flags()
    ));
    assert_eq!(read_value(&work_dir, c), "good");
    // The procedure does not mention `chainfire`, so Chainfire itself has moved its old data aside.
    assert!(work_dir.path("c.etcd/chainfire.before-rejoin/state").exists());
}

#[test]
fn a_new_cluster_does_not_wait_for_an_initial_member_that_never_started() {
    let Some(work_dir) = WorkDir::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let [a, b, c] = &members;
    let cluster_flag = initial_cluster(&members);
    let mut servers = [a, b].map(|member| {
        work_dir.spawn(&format!(
            "{CHAINFIRE_COMMAND} {} --initial-cluster {cluster_flag}",
            member.flags()
        ))
    });
    servers.iter_mut().for_each(super::Server::wait_until_ready);
    let etcdctl = a.etcdctl();
    // The members publish their client URLs only once the cluster has a feature level.
    let published_count =
        format!("{etcdctl} member list -w json | jq '[.members[] | select(.clientURLs)] | length'");
    wait_until("both members are published", || {
        work_dir.run(&published_count) == "2"
    });
    let moved = Member::new("c", "http");
    work_dir.run(&format!(
        "{etcdctl} member update $({}) --peer-urls {}",
        member_id_command(&etcdctl, c),
        moved.peer
    ));
}

#[test]
fn initial_member_that_never_started_can_be_removed() {
    let Some(work_dir) = WorkDir::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let [a, b, c] = &members;
    let cluster_flag = initial_cluster(&members);
    let mut servers = [a, b].map(|member| {
        work_dir.spawn(&format!(
            "{CHAINFIRE_COMMAND} {} --initial-cluster {cluster_flag}",
            member.flags()
        ))
    });
    servers.iter_mut().for_each(super::Server::wait_until_ready);
    let etcdctl = a.etcdctl();
    work_dir.run(&format!(
        "{etcdctl} member remove $({})",
        member_id_command(&etcdctl, c)
    ));
    assert_eq!(work_dir.run(&format!("{etcdctl} member list | wc -l")), "2");
}

#[test]
fn a_full_member_raises_the_alarm_at_once_and_defragmentation_shrinks_it() {
    let Some(work_dir) = WorkDir::new() else { return };
    let a = Member::new("a", "http");
    let server = work_dir.start(&format!(
        "{CHAINFIRE_COMMAND} {} --quota-backend-bytes 6000000",
        a.flags()
    ));
    let run = |script: &str| work_dir.run(&format!("CTL='{}'; {script}", a.etcdctl()));
    let db_size = || {
        run("$CTL endpoint status -w json | jq '.[0].Status.dbSize'")
            .parse::<u64>()
            .unwrap()
    };

    run("$CTL put k kept");
    let write_until_refused = "while head -c 1000000 /dev/urandom | $CTL put large; do :; done";
    let alarms = run(&format!("{write_until_refused}; $CTL alarm list"));
    assert!(alarms.contains("NOSPACE") && db_size() > 6_000_000, "{alarms}");

    // Delete the large value, compact at the revision of the delete, and defragment. Both the reported size
    // and the files on disk must shrink.
    let delete_revision = run("$CTL del large -w json | jq .header.revision");
    run(&format!("$CTL compact {delete_revision}"));
    run("$CTL defrag");
    assert!(db_size() < 100_000, "{}", db_size());
    let large_files = run("find a.etcd/chainfire/state/keyspaces -size +500k");
    assert_eq!(large_files, "");

    // The rewritten database still has the other key after a restart.
    drop(server);
    let _server = work_dir.start(&format!("{CHAINFIRE_COMMAND} {}", a.flags()));
    assert_eq!(read_value(&work_dir, &a), "kept");
}
