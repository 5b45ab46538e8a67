//! Tests of etcd's operational procedures: adding and removing members, restoring snapshots, and
//! defragmenting.
//!
//! In the shell scripts, `$CTL` is etcdctl with the member's endpoint.
//!
//! In a data directory, `member` holds etcd's files and `chainfire` holds Chainfire's.

use super::{CHAINFIRE_COMMAND, Member, WorkDir, initial_cluster, wait_until};

const ENABLE_AUTH: &str =
    "$CTL user add root:pw; $CTL user grant-role root root; $CTL user add guest:pw; $CTL auth enable";

/// Reads the key `k` from a member.
fn read_value(work_dir: &WorkDir, member: &Member) -> String {
    work_dir.run(&format!("{} get k --print-value-only", member.etcdctl()))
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
    // Read as soon as the port opens. A member without the cluster's state would not know that auth is
    // enabled, and would serve this anonymous read.
    let first_response = work_dir.run(&format!(
        r#"for _ in $(seq 5000); do curl -s -m 60 {}/v3/kv/range -d '{{"key":"aw==","serializable":true}}' && break; done"#,
        b.client
    ));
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
        let call = |user: &str| {
            format!(
                r#"token=$(curl -sSf {0}/v3/auth/authenticate -d '{{"name":"{user}","password":"pw"}}' | jq -r .token)
                curl -sS --fail-with-body -H "Authorization: $token" {0}/v3/{path} -d '{body}'"#,
                a.client
            )
        };
        work_dir.assert_fails_with(&call("guest"), "permission denied");
        work_dir.run(&call("root"));
    }
}

#[test]
fn a_directory_that_etcds_tools_restored_is_imported_once() {
    let Some(work_dir) = WorkDir::new() else { return };
    let a = Member::new("a", "http");
    let start = format!("{CHAINFIRE_COMMAND} {}", a.flags());
    let etcdctl = a.etcdctl();
    let mut server = work_dir.start(&start);
    work_dir.run(&format!("{etcdctl} put k good; {etcdctl} snapshot save s.db"));

    // A restored `member` directory replaces the data each time that it is put in place.
    for _ in 0..2 {
        work_dir.run(&format!("{etcdctl} put k bad"));
        drop(server);
        work_dir.run("etcdctl snapshot restore s.db --data-dir new; rm -rf a.etcd/member; mv new/member a.etcd/; rmdir new");
        server = work_dir.start(&start);
        assert_eq!(read_value(&work_dir, &a), "good");
    }

    // A plain restart keeps later writes, and the data that an import replaced is still usable.
    work_dir.run(&format!("{etcdctl} put k later"));
    drop(server);
    work_dir.run("mkdir kept; mv a.etcd/chainfire.before-restore kept/chainfire; etcdctl snapshot restore s.db --data-dir new");
    for (directory, expected) in [("a.etcd", "later"), ("kept", "bad"), ("new", "good")] {
        let _server = work_dir.start(&format!("{start} --data-dir {directory}"));
        assert_eq!(read_value(&work_dir, &a), expected);
    }
    // Starting etcd in the directory after the migration makes Chainfire refuse to start.
    drop(work_dir.start(&format!("etcd {}", a.flags())));
    work_dir.assert_fails_with(&format!("timeout 60 {start}"), "from after the migration");

    check_lost_data_is_refused(&work_dir, &start);

    check_converted_directory_is_kept(&work_dir, &a, &start);
}

/// A member that has lost part or all of its data refuses to start.
fn check_lost_data_is_refused(work_dir: &WorkDir, start: &str) {
    for part in ["raft", "state"] {
        work_dir.run(&format!("mv new/chainfire/{part} away"));
        work_dir.assert_fails_with(
            &format!("timeout 60 {start} --data-dir new"),
            "is missing or empty",
        );
        work_dir.run(&format!("mv -T away new/chainfire/{part}"));
    }
    work_dir.assert_fails_with(
        &format!("rm -r new/chainfire; timeout 60 {start} --data-dir new"),
        "is missing or empty",
    );
}

/// A directory that was converted manually with `restore` is not imported again, even from a copy with new
/// file times.
fn check_converted_directory_is_kept(work_dir: &WorkDir, member: &Member, start: &str) {
    let etcdctl = member.etcdctl();
    work_dir.run(&format!(
        "etcdctl snapshot restore s.db --data-dir both; {CHAINFIRE_COMMAND} restore s.db --data-dir both"
    ));
    let server = work_dir.start(&format!("{start} --data-dir both"));
    work_dir.run(&format!("{etcdctl} put k newer"));
    drop(server);
    work_dir.run("mkdir copy; cp -r both/* copy");
    let _server = work_dir.start(&format!("{start} --data-dir copy"));
    assert_eq!(read_value(work_dir, member), "newer");
}

#[test]
fn restored_members_form_a_cluster_and_a_removed_one_is_added_again() {
    let Some(work_dir) = WorkDir::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let [a, _, c] = &members;
    let etcdctl = a.etcdctl();
    let source = work_dir.start(&format!("{CHAINFIRE_COMMAND} {} --data-dir source", a.flags()));
    work_dir.run(&format!("{etcdctl} put k good; {etcdctl} snapshot save s.db"));
    drop(source);
    let cluster_flag = initial_cluster(&members);
    let mut servers = Vec::new();
    for member @ Member { name, peer, .. } in &members {
        work_dir.run(&format!(
            "etcdctl snapshot restore s.db --name {name} --initial-cluster {cluster_flag} --initial-advertise-peer-urls {peer}"
        ));
        servers.push(work_dir.spawn(&format!("{CHAINFIRE_COMMAND} {}", member.flags())));
    }
    servers.iter_mut().for_each(super::Server::wait_until_ready);
    assert_eq!(read_value(&work_dir, c), "good");

    // Stop `c`, then follow etcd's procedure: remove it, add it again, and delete `member`.
    servers.pop();
    let remove = format!(
        "{etcdctl} member remove $({etcdctl} member list | grep {} | cut -d , -f 1)",
        c.peer
    );
    wait_until("the member is removed", || work_dir.try_run(&remove).is_ok());
    let add = format!("{etcdctl} member add c --peer-urls {}", c.peer);
    wait_until("the member is added", || work_dir.try_run(&add).is_ok());
    work_dir.run("rm -rf c.etcd/member");
    let _rejoined = work_dir.start(&format!(
        "{CHAINFIRE_COMMAND} {} --initial-cluster {cluster_flag} --initial-cluster-state existing",
        c.flags()
    ));
    assert_eq!(read_value(&work_dir, c), "good");
    assert!(work_dir.path("c.etcd/chainfire.before-rejoin/state").exists());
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
    let remaining = work_dir.run(&format!(
        "CTL='{}'; $CTL member remove $($CTL member list | grep {} | cut -d , -f 1) >&2; $CTL member list | wc -l",
        a.etcdctl(),
        c.peer
    ));
    assert_eq!(remaining, "2");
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
    let size = || {
        run("$CTL endpoint status -w json | jq '.[0].Status.dbSize'")
            .parse::<u64>()
            .unwrap()
    };

    // Write until the quota is exceeded.
    let alarms = run(
        "$CTL put k kept; while head -c 1000000 /dev/urandom | $CTL put large; do :; done; $CTL alarm list",
    );
    assert!(alarms.contains("NOSPACE") && size() > 6_000_000, "{alarms}");
    run("$CTL compact $($CTL del large -w json | jq .header.revision); $CTL defrag");
    assert!(size() < 100_000, "{}", size());
    assert_eq!(run("find a.etcd/chainfire/state/keyspaces -size +500k"), "");
    drop(server);
    let _server = work_dir.start(&format!("{CHAINFIRE_COMMAND} {}", a.flags()));
    assert_eq!(read_value(&work_dir, &a), "kept");
}
