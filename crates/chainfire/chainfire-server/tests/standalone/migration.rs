//! Tests of the first start on the data directory of a stopped etcd, which imports its data.

use super::{Member, OURS, Server, Site, initial_cluster};

const CHECKSUMS: &str = "find a.etcd/member -type f | sort | xargs cksum";

fn dump(site: &Site, member: &Member) -> String {
    site.run(&format!(
        "{} get '' --prefix -w json | jq -c '[.header.revision, .kvs]'",
        member.etcdctl()
    ))
}

#[test]
fn a_directory_is_imported_once_and_only_if_it_is_complete() {
    let Some(site) = Site::new() else { return };
    let a = Member::new("a", "http");
    let flags = a.flags();
    let etcdctl = a.etcdctl();
    let mut expected = String::new();
    for value in ["old", "new"] {
        let etcd = site.start(&format!("etcd {flags}"));
        site.run(&format!("{etcdctl} put k {value}; {OURS} check {flags}"));
        expected = dump(&site, &a);
        etcd.terminate();
        site.run(&format!("cp a.etcd/member/snap/db {value}.db"));
    }
    // Start etcd once more. It appends its election and its published attributes to the WAL, and neither
    // changes the data.
    site.start(&format!("etcd {flags}")).terminate();
    for (damage, reason) in [
        ("cp ../../old.db snap/db", "may lack entry"),
        ("sed -i s/peerURLs/peerURLz/ wal/*.wal", "is corrupt"),
        ("rm -r wal", "missing or incomplete"),
        ("truncate -s 301 wal/*.wal", "cannot be imported"),
    ] {
        site.run(&format!(
            "rm -rf copy; cp -r a.etcd copy; cd copy/member; {damage}"
        ));
        site.refuses(&format!("timeout 60 {OURS} {flags} --data-dir copy"), reason);
    }

    let before = site.run(CHECKSUMS);
    for value in ["newer", "newest"] {
        let _ours = site.start(&format!("{OURS} {flags}"));
        assert_eq!(dump(&site, &a), expected);
        site.run(&format!("{etcdctl} put k {value}"));
        expected = dump(&site, &a);
    }
    assert_eq!(site.run(CHECKSUMS), before);
    site.refuses(
        &format!("rm -r a.etcd/chainfire; timeout 60 {OURS} {flags}"),
        "is missing or empty",
    );
}

#[test]
fn the_members_of_a_stopped_cluster_form_a_new_one() {
    let Some(site) = Site::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let start = |program: &str, more: &str| {
        let mut servers = members
            .each_ref()
            .map(|member| site.spawn(&format!("{program} {} {more}", member.flags())));
        servers.iter_mut().for_each(Server::ready);
        servers
    };
    let etcd = start(
        "etcd",
        &format!("--initial-cluster {}", initial_cluster(&members)),
    );
    site.run(&format!("{} put k v", members[0].etcdctl()));
    let expected = members.each_ref().map(|member| dump(&site, member));
    let [first, others @ ..] = etcd;
    first.terminate();
    site.refuses(
        &format!(
            "timeout 60 {OURS} {} --election-timeout 50000",
            members[0].flags()
        ),
        "still runs etcd",
    );
    others.into_iter().for_each(Server::terminate);
    // The membership is read from the imported data, not from the flags.
    let _ours = start(OURS, "");
    assert_eq!(members.each_ref().map(|member| dump(&site, member)), expected);
    site.run(&format!("{} put k later", members[0].etcdctl()));
    assert_ne!(dump(&site, &members[2]), expected[2]);
}
