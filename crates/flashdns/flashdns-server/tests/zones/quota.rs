//! A project's records and history stay within its quota.

use iam_client::projects::DEFAULT_QUOTA_KEY;
use serde_json::{Value, json};

use super::ZoneFixture;

const QUOTA_BYTES: usize = 45_000;
const MIB: usize = 1 << 20;

const OK: u16 = 200;
const OVER_QUOTA: u16 = 429;

/// Sets a batch of 60 TXT records, which takes about 16 kB, and asserts the response's `status`. The names
/// are `prefix` plus a number. The text is `version`, padded with zeros to 250 bytes.
async fn set_batch(fixture: &ZoneFixture, prefix: &str, version: usize, status: u16) {
    let records: Vec<_> = (0..60)
        .map(|n| format!("{prefix}{n}.p.test TXT \"{version:0250}\""))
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
        let entries = store.list(prefix).await.unwrap().kvs;
        entries.iter().map(|kv| kv.value.len()).sum::<usize>()
    };

    // Store the default quota for all projects, as the IAM service does.
    let quota = json!({"v": 1, "limits": {"dns_bytes": QUOTA_BYTES}, "floors": {}});
    store.put(DEFAULT_QUOTA_KEY, quota.to_string()).await.unwrap();
    fixture.create_zone("p-admin", json!({"name": "p.test"})).await;

    // The quota holds two batches but not three. Another project is unaffected.
    set_batch(&fixture, "a", 0, OK).await;
    set_batch(&fixture, "b", 0, OK).await;
    set_batch(&fixture, "c", 0, OVER_QUOTA).await;
    fixture
        .set_records(
            "q-admin",
            "q.hearth.internal",
            &["www.q.hearth.internal A 192.0.2.1"],
            OK,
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
    for version in 0..40 {
        set_batch(&fixture, "c", version, OK).await;
    }
    assert_eq!(fixture.send_query("a0.p.test TXT"), "");
    assert_eq!(fixture.send_query("b0.p.test TXT"), format!("\"{:0250}\"", 0));

    // Records are stored in batches called runs. Old versions must not pile up there.
    assert!(stored_bytes("/flashdns/v1/runs/").await < 2 * QUOTA_BYTES);

    // The history of changes is trimmed to a budget, which is 1 MiB even for a smaller quota.
    let history_bytes = stored_bytes("/flashdns/history/").await;
    assert!((MIB / 2..2 * MIB).contains(&history_bytes));
}
