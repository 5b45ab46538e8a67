//! Tests of a cluster of standalone members: bootstrap, adding a member, the metrics that etcd's alerts use,
//! and quorum loss.

use super::{CHAINFIRE_COMMAND, Member, WorkDir, certificates::CA_SCRIPT, sample, wait_until};
use crate::common::free_ports;

/// The metrics that are queried by the alerts and dashboard of etcd's mixin, and that must be positive after
/// a write.
const NONZERO_METRICS: &str = "etcd_server_has_leader etcd_server_leader_changes_seen_total etcd_server_quota_backend_bytes \
    etcd_disk_wal_fsync_duration_seconds_count etcd_disk_backend_commit_duration_seconds_count \
    etcd_mvcc_db_total_size_in_bytes etcd_mvcc_db_total_size_in_use_in_bytes process_resident_memory_bytes \
    etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total \
    etcd_network_peer_received_bytes_total etcd_network_peer_sent_bytes_total \
    etcd_network_peer_round_trip_time_seconds_count grpc_server_handling_seconds_count \
    grpc_server_started_total{grpc_method=\"Put\" grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\"";

#[test]
fn a_cluster_with_peer_certificates_grows_loses_its_quorum_and_recovers() {
    let Some(work_dir) = WorkDir::new() else { return };
    work_dir.run(&format!(
        "{CA_SCRIPT}\nissue peer /CN=peer subjectAltName=IP:127.0.0.1"
    ));
    let [a, b, c] = ["a", "b", "c"].map(|name| {
        let member = Member::new(name, "http");
        let peer = member.peer.replace("http:", "https:");
        Member { peer, ..member }
    });
    let command = |member: &Member, extra_flags: &str| {
        format!(
            "{CHAINFIRE_COMMAND} {} --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file ca.crt \
             --peer-client-cert-auth --peer-cert-allowed-cn peer {extra_flags}",
            member.flags()
        )
    };
    let probes = format!("http://127.0.0.1:{}", free_ports(1)[0]);
    let initial_flags = format!(
        "--initial-cluster a={},b={} --initial-cluster-token t",
        a.peer, b.peer
    );
    let mut first = work_dir.spawn(&command(
        &a,
        &format!("{initial_flags} --listen-metrics-urls {probes}"),
    ));
    let second = work_dir.start(&command(&b, &initial_flags));
    first.wait_until_ready();
    let etcdctl = a.etcdctl();
    work_dir.run(&format!("{etcdctl} put k v"));

    // A joining member needs only the settings that `member add` prints, and not the cluster token.
    let add = format!("{etcdctl} member add c --learner --peer-urls {}", c.peer);
    wait_until("the member is added", || work_dir.try_run(&add).is_ok());
    let third = work_dir.start(&command(
        &c,
        &format!(
            "--initial-cluster a={},c={} --initial-cluster-state existing",
            a.peer, c.peer
        ),
    ));
    wait_until("the learner has the data", || {
        work_dir
            .try_run(&format!(
                "{} get k --consistency s --print-value-only",
                c.etcdctl()
            ))
            .as_deref()
            == Ok("v")
    });
    wait_until("all URLs are advertised", || {
        let list = work_dir.run(&format!("{etcdctl} member list"));
        [&a, &b, &c]
            .iter()
            .all(|m| list.contains(&format!("{}, {}, {}", m.name, m.peer, m.client)))
    });

    // A certificate from the right CA, but with another common name, cannot use the peer port.
    let intruder = format!(
        "curl -sS --cacert ca.crt --cert server.crt --key server.key {}",
        a.peer
    );
    assert!(work_dir.try_run(&intruder).is_err());
    first.wait_for_log(r#"the common name \"server\" is not allowed"#);

    // The metrics port serves etcd's metrics and the probes, but not the API.
    let metrics = || work_dir.run(&format!("curl -sSf {probes}/metrics"));
    wait_until("round trips and syncs are measured", || {
        let metrics = metrics();
        metrics.contains("round_trip_time_seconds_count")
            && sample(&metrics, "etcd_disk_wal_fsync_duration_seconds_count") > 0.0
    });
    let before = metrics();
    for name in NONZERO_METRICS.split_whitespace() {
        // Accept any positive sample: peers are listed in any order, and followers send nothing to each
        // other.
        let mut samples = before.lines().filter(|line| line.starts_with(name));
        assert!(samples.any(|line| sample(line, name) > 0.0), "{name}");
    }
    // Every histogram needs a `+Inf` bucket, or `histogram_quantile` returns no result.
    for line in before
        .lines()
        .filter(|line| line.starts_with("# TYPE") && line.ends_with("histogram"))
    {
        // `sample` panics if the metric is missing. The line is `# TYPE NAME histogram`.
        sample(
            &before,
            &format!("{}_bucket{{le=\"+Inf\"", line.split(' ').nth(2).unwrap()),
        );
    }
    let in_use = work_dir.run(&format!(
        "{etcdctl} endpoint status -w json | jq '.[0].Status.dbSizeInUse'"
    ));
    assert_eq!(
        sample(&before, "etcd_mvcc_db_total_size_in_use_in_bytes").to_string(),
        in_use
    );
    work_dir.run(&format!(
        "curl -sSf {probes}/readyz {probes}/livez {probes}/health"
    ));
    work_dir.assert_fails_with(&format!("curl -sSf {probes}/v3/kv/range -d '{{}}'"), "404");

    // Losing the quorum ends a keep-alive stream that requires a leader, and shows in the metrics.
    let lease = work_dir.run(&format!(
        "curl -sSf {}/v3/lease/grant -d '{{\"TTL\":600}}' | jq -c '{{ID}}'",
        a.client
    ));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut renewals = runtime.block_on(super::protocol::websocket(&a, "lease/keepalive", &lease));
    assert!(
        runtime
            .block_on(super::protocol::next_line(&mut renewals))
            .contains("\"TTL\":\"600\"")
    );
    // Dropping a server kills it.
    drop((second, third));
    assert!(
        runtime
            .block_on(super::protocol::next_line(&mut renewals))
            .contains("no leader")
    );
    assert!(
        work_dir
            .try_run(&format!(
                "curl -sSf {}/v3/kv/put -d '{{\"key\":\"YQ==\"}}'",
                a.client
            ))
            .is_err()
    );
    let after = metrics();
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
        assert!(total(&after, name) > total(&before, name), "{name}");
    }
    work_dir.assert_fails_with(&format!("curl -sSf {probes}/health"), "503");
    drop(first);

    // The survivor continues alone, even if the flag is left in place for another start.
    for _ in 0..2 {
        let _single_member = work_dir.start(&command(&a, &format!("{initial_flags} --force-new-cluster")));
        assert_eq!(
            work_dir.run(&format!(
                "{etcdctl} get k --print-value-only; {etcdctl} member list | wc -l"
            )),
            "v\n1"
        );
    }
    // The two entries are the member's data and the copy from before the recovery.
    assert_eq!(
        work_dir.run("ls a.etcd | wc -l"),
        "2",
        "the second start makes no further copy"
    );
}
