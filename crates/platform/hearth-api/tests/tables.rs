//! Tests of chainfire-client's `Table` and `WatchCache`.

use chainfire_client::{Table, TableError, Update, WatchCache};
use hearth_service::format::Format;
use serde_json::Value;

use crate::fixture::Chainfire;

/// Increments a counter, and returns the revision of the write.
async fn increment(table: &Table<u32>, name: &str) -> i64 {
    let change = |old: Option<u32>| Ok::<_, TableError>((Update::Put(old.unwrap_or(0) + 1), ()));
    let ((), revision) = table.update(name, change).await.unwrap();
    revision
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_are_not_lost_and_pages_are_contiguous() {
    let chainfire = Chainfire::start().await;
    let table = Table::<u32>::new(&chainfire.client, "/counters/");
    // Increment `a` twelve times, and `ab` and `b` once each, all concurrently.
    futures::future::join_all(
        ["a"; 12]
            .into_iter()
            .chain(["ab", "b"])
            .map(|name| increment(&table, name)),
    )
    .await;
    // `0` follows `/` in ASCII, so this is the first key after the table's range.
    chainfire.client.put("/counters0", "outside").await.unwrap();

    let (first, has_more) = table.page(None, 1).await.unwrap();
    assert_eq!(first[0].name.as_str(), "a");
    assert_eq!(first[0].value, 12);
    assert!(has_more);
    let (rest, has_more) = table.page(Some("a"), 2).await.unwrap();
    assert!(!has_more);
    assert_eq!([first, rest].concat(), table.list().await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_follows_changes_across_a_compaction_and_a_damaged_record() {
    let chainfire = Chainfire::start().await;
    let client = &chainfire.client;
    let table = Table::<u32>::new(client, "/counters/");
    let mut cache = WatchCache::new(table.clone());
    // Renders each cached record as its name followed by its value, such as `a1`.
    let contents = |cache: &WatchCache<u32>| {
        let records = cache.records().iter();
        records
            .map(|(name, stored)| format!("{name}{}", stored.value))
            .collect::<String>()
    };
    increment(&table, "a").await;
    cache.refresh().await.unwrap();
    assert_eq!(contents(&cache), "a1");

    // The cache has not opened its watch yet, so the watch will start at a compacted revision.
    client.delete("/counters/a").await.unwrap();
    increment(&table, "b").await;
    let revision = increment(&table, "b").await;
    client.compact(revision).await.unwrap();
    cache.refresh().await.unwrap();
    assert_eq!(contents(&cache), "b2");

    // A damaged record fails the refresh until it is repaired.
    client.put("/counters/c", "{").await.unwrap();
    assert!(matches!(cache.refresh().await, Err(TableError::Invalid { key, .. }) if key == "/counters/c"));
    client.put("/counters/c", "7").await.unwrap();
    cache.refresh().await.unwrap();
    client.delete("/counters/b").await.unwrap();
    cache.refresh().await.unwrap();
    assert_eq!(contents(&cache), "c7");

    // A record of a newer format version is refused.
    client.put("/records/x", r#"{"v":2}"#).await.unwrap();
    let versioned = Table::<Value>::new(client, "/records/").versioned(Format::new("the record", 1), "v");
    assert!(matches!(versioned.get("x").await, Err(TableError::Version(_))));
}
