//! Tests the retention of each zone's change history.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_zone_keeps_its_newest_changes() {
    let chainfire = access_test::Chainfire::start().await;
    let client = chainfire.client("operator/root");
    // The keys are `ZONE/CHANGE`. Only zone `a` exceeds the limit, so only `a/1` is deleted.
    let max_changes_per_zone = 2;
    let keys = ["a/1", "a/2", "a/3", "b/1", "b/2", "c/1"].map(|name| format!("{PREFIX}{name}"));
    client
        .txn(chainfire_client::Txn::new().then(keys.iter().map(|key| Op::put(key, ""))))
        .await
        .unwrap();
    trim(&client, max_changes_per_zone).await.unwrap();
    let remaining = client.list(PREFIX).await.unwrap().kvs;
    assert_eq!(
        Vec::from_iter(remaining.iter().map(|kv| kv.key_text().into_owned())),
        keys[1..]
    );
}
