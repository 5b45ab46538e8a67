//! Tests of etcd's operational procedures: adding and removing members, restoring snapshots, and
//! defragmenting.

use super::{Member, OURS, Site, initial_cluster, until};

const ENABLE_AUTH: &str =
    "$C user add root:pw; $C user grant-role root root; $C user add guest:pw; $C auth enable";

/// Reads the key `k` from a member.
fn value(site: &Site, member: &Member) -> String {
    site.run(&format!("{} get k --print-value-only", member.etcdctl()))
}

#[test]
fn a_joining_member_answers_only_with_the_clusters_state() {
    let Some(site) = Site::new() else { return };
    let [a, b] = ["a", "b"].map(|name| Member::new(name, "http"));
    let _first = site.start(&format!("{OURS} {}", a.flags()));
    // No retry is needed: a member that reports ready must accept a membership change.
    site.run(&format!(
        "C='{}'; $C member add b --learner --peer-urls {}; $C put k v; {ENABLE_AUTH}",
        a.etcdctl(),
        b.peer
    ));
    let _second = site.spawn(&format!(
        "{OURS} {} --initial-cluster a={},b={} --initial-cluster-state existing",
        b.flags(),
        a.peer,
        b.peer
    ));
    let first_response = site.run(&format!(
        r#"for _ in $(seq 5000); do curl -s -m 60 {}/v3/kv/range -d '{{"key":"aw==","serializable":true}}' && break; done"#,
        b.client
    ));
    assert!(first_response.contains("user name is empty"), "{first_response}");
}

#[test]
fn only_root_compacts_and_hashes() {
    let Some(site) = Site::new() else { return };
    let a = Member::new("a", "http");
    let _server = site.start(&format!("{OURS} {}", a.flags()));
    site.run(&format!(
        "C='{}'; $C put k 1; $C put k 2; {ENABLE_AUTH}",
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
        site.refuses(&call("guest"), "permission denied");
        site.run(&call("root"));
    }
}

#[test]
fn a_directory_that_etcds_tools_restored_is_imported_once() {
    let Some(site) = Site::new() else { return };
    let a = Member::new("a", "http");
    let start = format!("{OURS} {}", a.flags());
    let etcdctl = a.etcdctl();
    let mut server = site.start(&start);
    site.run(&format!("{etcdctl} put k good; {etcdctl} snapshot save s.db"));
    for _ in 0..2 {
        site.run(&format!("{etcdctl} put k bad"));
        drop(server);
        site.run("etcdctl snapshot restore s.db --data-dir new; rm -rf a.etcd/member; mv new/member a.etcd/; rmdir new");
        server = site.start(&start);
        assert_eq!(value(&site, &a), "good");
    }
    site.run(&format!("{etcdctl} put k later"));
    drop(server);
    site.run("mkdir kept; mv a.etcd/chainfire.before-restore kept/chainfire; etcdctl snapshot restore s.db --data-dir new");
    for (directory, expected) in [("a.etcd", "later"), ("kept", "bad"), ("new", "good")] {
        let _server = site.start(&format!("{start} --data-dir {directory}"));
        assert_eq!(value(&site, &a), expected);
    }
    // Starting etcd in the directory after the migration makes Chainfire refuse to start.
    drop(site.start(&format!("etcd {}", a.flags())));
    site.refuses(&format!("timeout 60 {start}"), "from after the migration");
    for part in ["raft", "state"] {
        site.run(&format!("mv new/chainfire/{part} away"));
        site.refuses(
            &format!("timeout 60 {start} --data-dir new"),
            "is missing or empty",
        );
        site.run(&format!("mv -T away new/chainfire/{part}"));
    }
    site.refuses(
        &format!("rm -r new/chainfire; timeout 60 {start} --data-dir new"),
        "is missing or empty",
    );

    // A directory that was converted manually with `restore` is not imported again, even from a copy with new
    // file times.
    site.run(&format!(
        "etcdctl snapshot restore s.db --data-dir both; {OURS} restore s.db --data-dir both"
    ));
    let server = site.start(&format!("{start} --data-dir both"));
    site.run(&format!("{etcdctl} put k newer"));
    drop(server);
    site.run("mkdir copy; cp -r both/* copy");
    let _server = site.start(&format!("{start} --data-dir copy"));
    assert_eq!(value(&site, &a), "newer");
}

#[test]
fn restored_members_form_a_cluster_and_a_removed_one_is_added_again() {
    let Some(site) = Site::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let [a, _, c] = &members;
    let etcdctl = a.etcdctl();
    let source = site.start(&format!("{OURS} {} --data-dir source", a.flags()));
    site.run(&format!("{etcdctl} put k good; {etcdctl} snapshot save s.db"));
    drop(source);
    let all = initial_cluster(&members);
    let mut servers = Vec::new();
    for member @ Member { name, peer, .. } in &members {
        site.run(&format!(
            "etcdctl snapshot restore s.db --name {name} --initial-cluster {all} --initial-advertise-peer-urls {peer}"
        ));
        servers.push(site.spawn(&format!("{OURS} {}", member.flags())));
    }
    servers.iter_mut().for_each(super::Server::ready);
    assert_eq!(value(&site, c), "good");

    servers.pop();
    let remove = format!(
        "{etcdctl} member remove $({etcdctl} member list | grep {} | cut -d , -f 1)",
        c.peer
    );
    until("the member is removed", || site.try_run(&remove).is_ok());
    let add = format!("{etcdctl} member add c --peer-urls {}", c.peer);
    until("the member is added", || site.try_run(&add).is_ok());
    site.run("rm -rf c.etcd/member");
    let _again = site.start(&format!(
        "{OURS} {} --initial-cluster {all} --initial-cluster-state existing",
        c.flags()
    ));
    assert_eq!(value(&site, c), "good");
    assert!(site.path("c.etcd/chainfire.before-rejoin/state").exists());
}

#[test]
fn a_first_member_that_never_started_is_removed() {
    let Some(site) = Site::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let [a, b, c] = &members;
    let all = initial_cluster(&members);
    let mut servers =
        [a, b].map(|member| site.spawn(&format!("{OURS} {} --initial-cluster {all}", member.flags())));
    servers.iter_mut().for_each(super::Server::ready);
    let left = site.run(&format!(
        "C='{}'; $C member remove $($C member list | grep {} | cut -d , -f 1) >&2; $C member list | wc -l",
        a.etcdctl(),
        c.peer
    ));
    assert_eq!(left, "2");
}

#[test]
fn a_full_member_raises_the_alarm_at_once_and_defragmentation_shrinks_it() {
    let Some(site) = Site::new() else { return };
    let a = Member::new("a", "http");
    let server = site.start(&format!("{OURS} {} --quota-backend-bytes 6000000", a.flags()));
    let run = |script: &str| site.run(&format!("C='{}'; {script}", a.etcdctl()));
    let size = || {
        run("$C endpoint status -w json | jq '.[0].Status.dbSize'")
            .parse::<u64>()
            .unwrap()
    };
    let alarms =
        run("$C put k kept; while head -c 1000000 /dev/urandom | $C put large; do :; done; $C alarm list");
    assert!(alarms.contains("NOSPACE") && size() > 6_000_000, "{alarms}");
    run("$C compact $($C del large -w json | jq .header.revision); $C defrag");
    assert!(size() < 100_000, "{}", size());
    assert_eq!(run("find a.etcd/chainfire/state/keyspaces -size +500k"), "");
    drop(server);
    let _server = site.start(&format!("{OURS} {}", a.flags()));
    assert_eq!(value(&site, &a), "kept");
}
