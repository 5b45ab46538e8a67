//! A project's records and history stay within its quota.

use iam_client::projects::DEFAULT_QUOTA_KEY;
use serde_json::{Value, json};

use super::ZoneFixture;

const QUOTA_BYTES: usize = 45_000;
const MIB: usize = 1 << 20;

/// Sets 60 TXT records, which take about 16 kB.
async fn fill(fixture: &ZoneFixture, prefix: &str, round: usize, status: u16) {
    let records: Vec<_> = (0..60)
        .map(|n| format!("{prefix}{n}.p.test TXT \"{round:0250}\""))
        .collect();
    fixture
        .set_records(
            "p-admin",
            "p.test",
            &Vec::from_iter(records.iter().map(String::as_str)),
            status,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_and_history_are_bounded_and_deleting_frees_quota() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let store = &fixture.env.store;
    let stored_bytes = async |prefix: &str| {
        store
            .list(prefix)
            .await
            .unwrap()
            .kvs
            .iter()
            .map(|kv| kv.value.len())
            .sum::<usize>()
    };
    let quota = json!({"v": 1, "limits": {"dns_bytes": QUOTA_BYTES}, "floors": {}});
    store.put(DEFAULT_QUOTA_KEY, quota.to_string()).await.unwrap();
    fixture.create_zone("p-admin", json!({"name": "p.test"})).await;

    // The quota holds two batches but not three. Another project is unaffected.
    fill(&fixture, "a", 0, 200).await;
    fill(&fixture, "b", 0, 200).await;
    fill(&fixture, "c", 0, 429).await;
    fixture
        .set_records(
            "q-admin",
            "q.hearth.internal",
            &["www.q.hearth.internal A 192.0.2.1"],
            200,
        )
        .await;

    // Deleting records makes room for the third batch, which can then be rewritten many times.
    for n in 0..45 {
        fixture
            .call(
                "p-admin",
                &format!("DELETE /v1/zones/p.test/records/a{n}.p.test/TXT"),
                Value::Null,
                204,
            )
            .await;
    }
    for round in 0..40 {
        fill(&fixture, "c", round, 200).await;
    }
    assert_eq!(fixture.send_query("a0.p.test TXT"), "");
    assert_eq!(fixture.send_query("b0.p.test TXT"), format!("\"{:0250}\"", 0));
    assert!(stored_bytes("/flashdns/v1/runs/").await < 2 * QUOTA_BYTES);

    // The history is trimmed to about its minimum budget of 1 MiB.
    let history_bytes = stored_bytes("/flashdns/history/").await;
    assert!((MIB / 2..2 * MIB).contains(&history_bytes));
}
