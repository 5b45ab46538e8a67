//! Tests of a cluster of standalone members: bootstrap, adding a member, the metrics that etcd's alerts use,
//! and quorum loss.

use super::{
    CHAINFIRE_COMMAND, Member, WorkDir,
    certificates::CA_SCRIPT,
    protocol::{next_line, websocket},
    sample, wait_until,
};
use crate::common::free_ports;

/// The metrics that etcd's standard alerts and dashboard query, and that must be positive after a write. Each
/// word is the beginning of a sample line, so it may end in the middle of the labels.
const NONZERO_METRICS: &str = "etcd_server_has_leader etcd_server_leader_changes_seen_total etcd_server_quota_backend_bytes \
    etcd_disk_wal_fsync_duration_seconds_count etcd_disk_backend_commit_duration_seconds_count \
    etcd_mvcc_db_total_size_in_bytes etcd_mvcc_db_total_size_in_use_in_bytes process_resident_memory_bytes \
    etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total \
    etcd_network_peer_received_bytes_total etcd_network_peer_sent_bytes_total \
    etcd_network_peer_round_trip_time_seconds_count grpc_server_handling_seconds_count \
    grpc_server_started_total{grpc_method=\"Put\" grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\"";

/// Returns the command for a member that accepts only peers with the common name `peer`.
fn member_command(member: &Member, extra_flags: &str) -> String {
    format!(
        "{CHAINFIRE_COMMAND} {} --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file ca.crt \
         --peer-client-cert-auth --peer-cert-allowed-cn peer {extra_flags}",
        member.flags()
    )
}

fn scrape(work_dir: &WorkDir, metrics_url: &str) -> String {
    work_dir.run(&format!("curl -sSf {metrics_url}/metrics"))
}

#[test]
fn a_cluster_with_peer_certificates_grows_loses_its_quorum_and_recovers() {
    let Some(work_dir) = WorkDir::new() else { return };
    work_dir.run(&format!(
        "{CA_SCRIPT}\nissue peer /CN=peer subjectAltName=IP:127.0.0.1"
    ));
    // Clients connect without TLS, and peers with TLS.
    let [a, b, c] = ["a", "b", "c"].map(|name| {
        let member = Member::new(name, "http");
        let peer = member.peer.replace("http:", "https:");
        Member { peer, ..member }
    });

    // Members `a` and `b` form the cluster. `a` cannot become ready until `b` runs, so wait for it
    // afterwards.
    let metrics_url = format!("http://127.0.0.1:{}", free_ports(1)[0]);
    let initial_flags = format!(
        "--initial-cluster a={},b={} --initial-cluster-token t",
        a.peer, b.peer
    );
    let mut server_a = work_dir.spawn(&member_command(
        &a,
        &format!("{initial_flags} --listen-metrics-urls {metrics_url}"),
    ));
    let server_b = work_dir.start(&member_command(&b, &initial_flags));
    server_a.wait_until_ready();
    let etcdctl = a.etcdctl();
    work_dir.run(&format!("{etcdctl} put k v"));

    // A joining member needs only the settings that `member add` prints, and not the cluster token.
    let add = format!("{etcdctl} member add c --learner --peer-urls {}", c.peer);
    wait_until("the member is added", || work_dir.try_run(&add).is_ok());
    let server_c = work_dir.start(&member_command(
        &c,
        &format!(
            "--initial-cluster a={},c={} --initial-cluster-state existing",
            a.peer, c.peer
        ),
    ));
    wait_until_c_has_joined(&work_dir, &a, &b, &c);

    // A certificate from the right CA, but with another common name, cannot use the peer port.
    let intruder = format!(
        "curl -sS --cacert ca.crt --cert server.crt --key server.key {}",
        a.peer
    );
    assert!(work_dir.try_run(&intruder).is_err());
    server_a.wait_for_log(r#"the common name \"server\" is not allowed"#);

    let healthy_metrics = check_metrics_port(&work_dir, &metrics_url, &etcdctl);

    // Losing the quorum ends a keep-alive stream that requires a leader, and shows in the metrics.
    let keepalive_request = work_dir.run(&format!(
        "curl -sSf {}/v3/lease/grant -d '{{\"TTL\":600}}' | jq -c '{{ID}}'",
        a.client
    ));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut renewals = runtime.block_on(websocket(&a, "lease/keepalive", &keepalive_request));
    let first_reply = runtime.block_on(next_line(&mut renewals));
    assert!(first_reply.contains("\"TTL\":\"600\""));
    // Dropping a server kills it.
    drop((server_b, server_c));
    let last_reply = runtime.block_on(next_line(&mut renewals));
    assert!(last_reply.contains("no leader"));
    check_quorum_loss_is_reported(&work_dir, &a, &metrics_url, &healthy_metrics);
    drop(server_a);

    check_force_new_cluster(&work_dir, &a, &initial_flags);
}

fn wait_until_c_has_joined(work_dir: &WorkDir, a: &Member, b: &Member, c: &Member) {
    let etcdctl = a.etcdctl();
    // A learner serves only serializable reads (`--consistency s`).
    let read_on_learner = format!("{} get k --consistency s --print-value-only", c.etcdctl());
    wait_until("the learner has the data", || {
        work_dir.try_run(&read_on_learner).is_ok_and(|value| value == "v")
    });
    wait_until("all URLs are advertised", || {
        let list = work_dir.run(&format!("{etcdctl} member list"));
        [a, b, c]
            .iter()
            .all(|m| list.contains(&format!("{}, {}, {}", m.name, m.peer, m.client)))
    });
}

/// The metrics port serves etcd's metrics and the probes, but not the API. Returns the metrics.
fn check_metrics_port(work_dir: &WorkDir, metrics_url: &str, etcdctl: &str) -> String {
    wait_until("round trips and syncs are measured", || {
        let metrics = scrape(work_dir, metrics_url);
        metrics.contains("round_trip_time_seconds_count")
            && sample(&metrics, "etcd_disk_wal_fsync_duration_seconds_count") > 0.0
    });
    let healthy_metrics = scrape(work_dir, metrics_url);
    for name in NONZERO_METRICS.split_whitespace() {
        // Accept any positive sample: peers are listed in any order, and followers send nothing to each
        // other.
        let mut samples = healthy_metrics.lines().filter(|line| line.starts_with(name));
        assert!(samples.any(|line| sample(line, name) > 0.0), "{name}");
    }
    // Every histogram needs a `+Inf` bucket, or `histogram_quantile` returns no result.
    for line in healthy_metrics
        .lines()
        .filter(|line| line.starts_with("# TYPE") && line.ends_with("histogram"))
    {
        // The line is `# TYPE NAME histogram`.
        let name = line.split(' ').nth(2).unwrap();
        // `sample` panics if the bucket is missing.
        sample(&healthy_metrics, &format!("{name}_bucket{{le=\"+Inf\""));
    }

    // The metrics and the status report the same database size.
    let in_use = work_dir.run(&format!(
        "{etcdctl} endpoint status -w json | jq '.[0].Status.dbSizeInUse'"
    ));
    assert_eq!(
        sample(&healthy_metrics, "etcd_mvcc_db_total_size_in_use_in_bytes").to_string(),
        in_use
    );

    work_dir.run(&format!(
        "curl -sSf {metrics_url}/readyz {metrics_url}/livez {metrics_url}/health"
    ));
    work_dir.assert_fails_with(&format!("curl -sSf {metrics_url}/v3/kv/range -d '{{}}'"), "404");
    healthy_metrics
}

/// Expects that `a` is the only running member. `healthy_metrics` is a scrape from before the quorum was
/// lost.
fn check_quorum_loss_is_reported(work_dir: &WorkDir, a: &Member, metrics_url: &str, healthy_metrics: &str) {
    let put = format!("curl -sSf {}/v3/kv/put -d '{{\"key\":\"YQ==\"}}'", a.client);
    assert!(work_dir.try_run(&put).is_err());
    let degraded_metrics = scrape(work_dir, metrics_url);
    let total = |metrics: &str, name| -> f64 {
        metrics
            .lines()
            .filter(|line| line.starts_with(name))
            .map(|line| sample(line, name))
            .sum()
    };
    for name in [
        "etcd_server_proposals_failed_total",
        "etcd_network_peer_sent_failures_total",
    ] {
        assert!(
            total(&degraded_metrics, name) > total(healthy_metrics, name),
            "{name}"
        );
    }
    work_dir.assert_fails_with(&format!("curl -sSf {metrics_url}/health"), "503");
}

/// With `--force-new-cluster`, the stopped member `a` continues alone. A second start with the flag left in
/// place changes nothing.
fn check_force_new_cluster(work_dir: &WorkDir, a: &Member, initial_flags: &str) {
    let etcdctl = a.etcdctl();
    for _ in 0..2 {
        let _single_member = work_dir.start(&member_command(
            a,
            &format!("{initial_flags} --force-new-cluster"),
        ));
        // The key still has its value, and the list has one member.
        assert_eq!(
            work_dir.run(&format!(
                "{etcdctl} get k --print-value-only; {etcdctl} member list | wc -l"
            )),
            "v\n1"
        );
    }
    // The data directory has two entries: the member's data, and the copy from before the recovery.
    assert_eq!(
        work_dir.run("ls a.etcd | wc -l"),
        "2",
        "the second start makes no further copy"
    );
}

#[test]
fn a_damaged_member_raises_the_corrupt_alarm_and_stops() {
    let Some(work_dir) = WorkDir::new() else { return };
    let members = ["a", "b", "c"].map(|name| Member::new(name, "http"));
    let initial = super::initial_cluster(&members);
    let command = |member: &Member| {
        format!(
            "{CHAINFIRE_COMMAND} {} --initial-cluster {initial}",
            member.flags()
        )
    };
    let mut servers = members.each_ref().map(|member| work_dir.spawn(&command(member)));
    servers.iter_mut().for_each(super::Server::wait_until_ready);

    // The first scrub follows the start after some seconds.
    let table = test_env::store_files::StoreFile::Table;
    table.flip_bit(&work_dir.path("a.etcd/chainfire")).unwrap();
    wait_until("the member stops", || {
        servers[0].0.exit_status().unwrap().is_some()
    });
    let alarms = work_dir.run(&format!("{} alarm list", members[1].etcdctl()));
    assert!(alarms.contains("CORRUPT"), "{alarms}");
    work_dir.assert_fails_with(&command(&members[0]), "etcdctl member remove");
}
