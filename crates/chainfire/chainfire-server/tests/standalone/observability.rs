//! Checks that logs and counters have the format that etcd's operators expect.
//!
//! In the shell scripts, `$CTL` is etcdctl with the member's endpoint.

use super::{CHAINFIRE_COMMAND, Member, WorkDir, sample};

#[test]
fn logs_are_json_and_slow_requests_are_reported() {
    let Some(work_dir) = WorkDir::new() else { return };
    let member = Member::new("a", "http");
    let start_command = format!("{CHAINFIRE_COMMAND} {}", member.flags());
    // Every request exceeds the apply threshold, and none exceeds the request threshold.
    let server = work_dir.start(&format!("{start_command} --log-outputs stderr,etcd.log --warning-apply-duration 1ns --warning-unary-request-duration 1h"));
    let metrics = work_dir.run(&format!(
        "CTL='{}'; $CTL put first secret; $CTL put k v; $CTL get k; $CTL del k; $CTL lease grant 99; curl -sSf {}/metrics",
        member.etcdctl(),
        member.client
    ));
    // The slow applies are the two puts, the get and the delete.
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
    // Every line has the keys of etcd's JSON log.
    work_dir.run(r#"jq -se 'all(.ts and .caller and .msg and (.level | IN("info", "warn")))' etcd.log"#);
    // Only the warnings about slow requests have the field `took`. Check the first one.
    let slow = work_dir.run("jq -sc 'map(select(.took))[0] | [.msg, .request, .key]' etcd.log");
    assert_eq!(slow, r#"["apply request took too long","put","first"]"#);
    // The log has neither the stored value `secret` nor the request threshold's warning, `request stats`.
    work_dir.run("! grep -e secret -e 'request stats' etcd.log");

    // The console format prints the level in capitals.
    assert!(
        work_dir
            .start(&format!("{start_command} --log-format console"))
            .log()
            .contains(" INFO ")
    );
    work_dir.assert_fails_with(
        &format!("timeout 60 {start_command} --log-format xml"),
        "expected json or console",
    );
    // A log file that cannot be opened does not prevent the start.
    let server = work_dir.start(&format!("{start_command} --log-outputs missing/log"));
    assert!(server.log().contains("cannot open a file of --log-outputs"));
}
