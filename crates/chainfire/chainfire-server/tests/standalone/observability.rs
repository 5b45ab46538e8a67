//! Checks that logs and counters have the format that etcd's operators expect.

use super::{Member, OURS, Site, sample};

#[test]
fn logs_are_json_and_slow_requests_are_reported() {
    let Some(site) = Site::new() else { return };
    let a = Member::new("a", "http");
    let start = format!("{OURS} {}", a.flags());
    let server = site.start(&format!("{start} --log-outputs stderr,etcd.log --warning-apply-duration 1ns --warning-unary-request-duration 1h"));
    let metrics = site.run(&format!(
        "C='{}'; $C put first secret; $C put k v; $C get k; $C del k; $C lease grant 99; curl -sSf {}/metrics",
        a.etcdctl(),
        a.client
    ));
    for (name, count) in [
        ("mvcc_put", 2.0),
        ("mvcc_range", 1.0),
        ("mvcc_delete", 1.0),
        ("server_slow_apply", 4.0),
        ("debugging_lease_granted", 1.0),
    ] {
        assert_eq!(sample(&metrics, &format!("etcd_{name}_total")), count, "{name}");
    }
    server.terminate();
    site.run(r#"jq -se 'all(.ts and .caller and .msg and (.level | IN("info", "warn")))' etcd.log"#);
    let slow = site.run("jq -sc 'map(select(.took))[0] | [.msg, .request, .key]' etcd.log");
    assert_eq!(slow, r#"["apply request took too long","put","first"]"#);
    site.run("! grep -e secret -e 'request stats' etcd.log");

    assert!(
        site.start(&format!("{start} --log-format console"))
            .log()
            .contains(" INFO ")
    );
    site.refuses(
        &format!("timeout 60 {start} --log-format xml"),
        "expected json or console",
    );
    let server = site.start(&format!("{start} --log-outputs missing/log"));
    assert!(server.log().contains("cannot open a file of --log-outputs"));
}
