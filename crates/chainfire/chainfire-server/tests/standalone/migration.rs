//! Tests of the first start on the data directory of a stopped etcd, which imports its data.

use super::{CHAINFIRE_COMMAND, Member, Server, WorkDir, initial_cluster};

/// Prints a checksum of each of etcd's own files. `a.etcd` is the default data directory of member `a`.
const CHECKSUM_COMMAND: &str = "find a.etcd/member -type f | sort | xargs cksum";

/// Returns a member's revision and all of its pairs, as JSON.
fn dump(work_dir: &WorkDir, member: &Member) -> String {
    work_dir.run(&format!(
        "{} get '' --prefix -w json | jq -c '[.header.revision, .kvs]'",
        member.etcdctl()
    ))
}

#[test]
fn a_directory_is_imported_once_and_only_if_it_is_complete() {
    let Some(work_dir) = WorkDir::new() else { return };
    let a = Member::new("a", "http");
    let flags = a.flags();
    let etcdctl = a.etcdctl();
    let mut expected = String::new();
    // Run etcd twice and copy its database each time, so that `old.db` lacks the last write. The `check`
    // command must pass while etcd still runs.
    for value in ["old", "new"] {
        let etcd = work_dir.start(&format!("etcd {flags}"));
        work_dir.run(&format!(
            "{etcdctl} put k {value}; {CHAINFIRE_COMMAND} check {flags}"
        ));
        expected = dump(&work_dir, &a);
        etcd.terminate();
        work_dir.run(&format!("cp a.etcd/member/snap/db {value}.db"));
    }
    // Start and stop etcd once more, without a write. Its WAL now ends with the entries for its election and
    // its published attributes. Neither changes the data, so they must not prevent the import.
    work_dir.start(&format!("etcd {flags}")).terminate();

    // A copy is refused if its database is behind its WAL, or if its WAL is damaged.
    for (damage, reason) in [
        // Put back the database that lacks the last write.
        ("cp ../../old.db snap/db", "may lack entry"),
        // Change a byte in a record, which breaks its checksum.
        ("sed -i s/peerURLs/peerURLz/ wal/*.wal", "is corrupt"),
        ("rm -r wal", "missing or incomplete"),
        // Cut the WAL near its beginning.
        ("truncate -s 301 wal/*.wal", "cannot be imported"),
    ] {
        work_dir.run(&format!(
            "rm -rf copy; cp -r a.etcd copy; cd copy/member; {damage}"
        ));
        work_dir.assert_fails_with(
            &format!("timeout 60 {CHAINFIRE_COMMAND} {flags} --data-dir copy"),
            reason,
        );
    }

    // The first start imports the data, and the second keeps later writes. Neither changes etcd's files.
    let before = work_dir.run(CHECKSUM_COMMAND);
    for value in ["newer", "newest"] {
        let _chainfire = work_dir.start(&format!("{CHAINFIRE_COMMAND} {flags}"));
        assert_eq!(dump(&work_dir, &a), expected);
        work_dir.run(&format!("{etcdctl} put k {value}"));
        expected = dump(&work_dir, &a);
    }
    assert_eq!(work_dir.run(CHECKSUM_COMMAND), before);

    // If Chainfire's own data is lost, the start fails. It must not import etcd's outdated files again.
    work_dir.assert_fails_with(
        &format!("rm -r a.etcd/chainfire; timeout 60 {CHAINFIRE_COMMAND} {flags}"),
        "is missing or empty",
    );
}

#[test]
fn members_of_a_stopped_etcd_cluster_form_a_chainfire_cluster() {
    let Some(work_dir) = WorkDir::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let start_all = |program: &str, extra_flags: &str| {
        let mut servers = members
            .each_ref()
            .map(|member| work_dir.spawn(&format!("{program} {} {extra_flags}", member.flags())));
        servers.iter_mut().for_each(Server::wait_until_ready);
        servers
    };
    let etcd_servers = start_all(
        "etcd",
        &format!("--initial-cluster {}", initial_cluster(&members)),
    );
    work_dir.run(&format!("{} put k v", members[0].etcdctl()));
    let expected = members.each_ref().map(|member| dump(&work_dir, member));

    // A rolling replacement is refused: Chainfire asks the peers, and finds that they still run etcd. It
    // waits for an answer only as long as the election timeout, so that timeout is made long here.
    let [first, others @ ..] = etcd_servers;
    first.terminate();
    work_dir.assert_fails_with(
        &format!(
            "timeout 60 {CHAINFIRE_COMMAND} {} --election-timeout 50000",
            members[0].flags()
        ),
        "still runs etcd",
    );

    // After all members have stopped, the import succeeds. The membership is read from the imported data, so
    // the flags need not list the other members.
    others.into_iter().for_each(Server::terminate);
    let _chainfire = start_all(CHAINFIRE_COMMAND, "");
    assert_eq!(members.each_ref().map(|member| dump(&work_dir, member)), expected);
    work_dir.run(&format!("{} put k later", members[0].etcdctl()));
    assert_ne!(dump(&work_dir, &members[2]), expected[2]);
}
