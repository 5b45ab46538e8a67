//! Tests that a silence expires on time and matches only the alerts that it names.

use access_test::Chainfire;
use hearth_service::clock::now_ms;
use monitor_core::alerts::Alert;

use super::Notifier;
use super::silence::SilenceRecord;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silence_expires() {
    let chainfire = Chainfire::start().await;
    let seal_key = chainfire.directory().join("seal.key");
    std::fs::write(&seal_key, [7; 32]).unwrap();
    let client = chainfire.client("service/monitor");
    let is_restore_drill = false;
    let store = &Notifier::open(&client, seal_key, chainfire.directory(), is_restore_drill).store;

    // One silence lasts for an hour from now. The other ends an hour earlier, so it has just expired.
    let mut active = SilenceRecord::default();
    active.update(Some(3600), None).unwrap();
    assert!(active.ends_ms <= now_ms() + 3_600_000);
    let expired = SilenceRecord {
        ends_ms: active.ends_ms - 3_600_000,
        ..SilenceRecord::default()
    };
    let write = store.update(|settings| {
        settings.silences.insert("lasting".to_owned(), active.clone());
        settings.silences.insert("expired".to_owned(), expired.clone());
        Ok(())
    });
    write.await.unwrap();
    assert_eq!(
        Vec::from_iter(store.read().await.unwrap().silences.into_keys()),
        ["lasting"]
    );
}

#[test]
fn a_silence_matches_its_check_node_and_project() {
    let silence = SilenceRecord {
        check: Some("job-failed".to_owned()),
        node: Some("node01".to_owned()),
        project: Some("shop".to_owned()),
        ..SilenceRecord::default()
    };
    for (check, node, project, matches) in [
        ("job-failed", "node01", "shop", true),
        ("ha-restart", "node01", "shop", false),
        ("job-failed", "node02", "shop", false),
        ("job-failed", "node01", "other", false),
    ] {
        let alert = serde_json::json!({"check": check, "node": node, "project": project, "id": "", "status": "firing",
            "severity": "warning", "cause": "", "fix": "", "started_ms": 0});
        let alert: Alert = serde_json::from_value(alert).unwrap();
        assert_eq!(silence.matches(&alert), matches, "{check} {node} {project}");
    }
}
