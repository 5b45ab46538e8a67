//! Tests the checks that protect a primary zone's stored records from loss.
//!
//! Records are stored in *runs*: immutable batches of rows, each split into one or more *parts*. The zone's
//! *head* record lists its runs. A commit adds a run, which may absorb earlier ones. It first writes
//! (*stages*) all parts but the last, and then swaps the head in one transaction with the last part.
//! `Commit::run` returns the commit's revision, or `None` if it was refused. A run that no head lists is an
//! *orphan*, which is deleted after an hour.

use chainfire_client::{Client, Compare, Op, Txn};

use super::write::{Commit, remove_orphans};
use super::*;

const ZONE: &str = "zone";
/// The key suffix of a run's first part.
const FIRST_PART: &str = "000000";
const HOUR_MS: u64 = 3_600_000;
// Ages on either side of the hour for which an orphan is kept.
const BEFORE_EXPIRY_MS: u64 = HOUR_MS / 2;
const AFTER_EXPIRY_MS: u64 = 2 * HOUR_MS;

/// Returns the zone's head and its revision, or a new head and 0 if the zone does not exist.
async fn load_head(client: &Client) -> (Head, i64) {
    if let Some(kv) = client.get(head_key(ZONE)).await.unwrap() {
        return (Head::parse(&kv.value).unwrap(), kv.mod_revision);
    }
    let project = (
        "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".parse().unwrap(),
        "default".parse().unwrap(),
    );
    let serial = 1;
    let cluster = 1;
    let now_s = 1;
    let head = Head::new("example.".parse().unwrap(), project, serial, cluster, now_s);
    (head, 0)
}

/// Returns a commit that adds one row on top of the zone's current head.
async fn commit_adding(client: &Client, name: &'static str) -> Commit {
    let (head, base_revision) = load_head(client).await;
    let rows = [(name.into(), "data".into())].into();
    Commit {
        id: ZONE.to_owned(),
        base_revision,
        head,
        rows,
        cached_runs: Vec::new(),
        compact: false,
        when: Vec::new(),
        then: Vec::new(),
    }
}

/// Adds one row to the zone, and asserts that the commit succeeds.
async fn add_name(client: &Client, name: &'static str) {
    let commit = commit_adding(client, name).await;
    assert!(commit.run(client).await.unwrap().is_some());
}

/// Returns the names in all of the zone's stored parts, whether or not the head lists them.
async fn stored_names(client: &Client) -> Vec<bytes::Bytes> {
    let parts = client.list(runs_prefix(ZONE)).await.unwrap().kvs;
    parts
        .into_iter()
        .flat_map(|part| run::read_part(part.value).unwrap())
        .map(|(name, _)| name)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_fails_on_a_stale_head_a_failed_condition_or_a_missing_part() {
    let chainfire = access_test::Chainfire::start().await;
    let client = &chainfire.client("operator/root");
    // This commit is based on the head from before `a` is added.
    let stale = commit_adding(client, "late").await;
    add_name(client, "a").await;
    assert_eq!(stale.run(client).await.unwrap(), None);

    let mut conditional = commit_adding(client, "conditional").await;
    conditional.when.push(Compare::exists("/absent"));
    assert_eq!(conditional.run(client).await.unwrap(), None);

    // The head claims a part that does not exist, in a run that this commit must merge.
    let mut incomplete = commit_adding(client, "incomplete").await;
    incomplete.head.runs[0].parts += 1;
    assert_eq!(incomplete.run(client).await.unwrap(), None);

    // The refused commits have left nothing behind, and do not block a later one.
    add_name(client, "b").await;
    assert_eq!(stored_names(client).await, ["a", "b"]);

    check_staged_parts(client).await;
}

/// Checks commits whose run has several parts. Expects the zone to have the names `a` and `b`.
async fn check_staged_parts(client: &Client) {
    // The large row fills a part, which is written before the head.
    let two_part_commit = async || {
        let mut commit = commit_adding(client, "small").await;
        commit.rows.insert("large".into(), vec![1_u8; 256 << 10].into());
        commit
    };
    // A refused commit deletes the part that it has staged.
    let mut stale = two_part_commit().await;
    stale.base_revision -= 1;
    assert_eq!(stale.run(client).await.unwrap(), None);
    assert_eq!(stored_names(client).await, ["a", "b"]);

    // A commit fails if its staged parts have been removed as orphans.
    for is_swept in [true, false] {
        let mut commit = two_part_commit().await;
        let staged_prefix = commit.stage(client).await.unwrap().unwrap();
        if is_swept {
            let sweep = Txn::new().then([Op::delete_prefix(staged_prefix)]);
            client.txn(sweep).await.unwrap();
        }
        assert_eq!(commit.run(client).await.unwrap().is_none(), is_swept);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_old_unreferenced_runs_are_removed() {
    let chainfire = access_test::Chainfire::start().await;
    let client = &chainfire.client("operator/root");
    commit_adding(client, "a").await.run(client).await.unwrap();

    // Besides the listed run, there is an orphan, and a run of a zone whose head has a newer format. A run's
    // ID contains its creation time, from which its age follows.
    let orphan = run_prefix(ZONE, &new_id().unwrap()) + FIRST_PART;
    let newer_format_part = run_prefix("newer", &new_id().unwrap()) + FIRST_PART;
    let writes = [
        Op::put(&orphan, ""),
        Op::put(&newer_format_part, ""),
        Op::put(head_key("newer"), r#"{"version":99}"#),
    ];
    client.txn(Txn::new().then(writes)).await.unwrap();
    for (age_ms, is_kept) in [(BEFORE_EXPIRY_MS, true), (AFTER_EXPIRY_MS, false)] {
        remove_orphans(client, now_ms() + age_ms).await.unwrap();
        assert_eq!(client.get(&orphan).await.unwrap().is_some(), is_kept);
        assert!(client.get(&newer_format_part).await.unwrap().is_some());
        assert_eq!(stored_names(client).await, ["a"]);
    }

    check_runs_without_a_readable_head(client).await;
}

async fn check_runs_without_a_readable_head(client: &Client) {
    // The runs of a zone whose head cannot be read are never removed.
    let (head, _) = load_head(client).await;
    let mut head_json = serde_json::to_value(head).unwrap();
    head_json["unknown"] = true.into();
    let with_unknown_field = head_json.to_string();
    let part = run_prefix("damaged", &new_id().unwrap()) + FIRST_PART;
    let unknown_age_part = run_prefix("damaged", "not-a-time-at-all") + FIRST_PART;
    let writes = [Op::put(&part, ""), Op::put(&unknown_age_part, "")];
    client.txn(Txn::new().then(writes)).await.unwrap();
    for unreadable in ["", "{", r#"{"version":2}"#, with_unknown_field.as_str()] {
        let write = Op::put(head_key("damaged"), unreadable);
        client.txn(Txn::new().then([write])).await.unwrap();
        remove_orphans(client, now_ms() + AFTER_EXPIRY_MS).await.unwrap();
        assert!(client.get(&part).await.unwrap().is_some(), "{unreadable}");
    }

    // A zone that is being created has runs before it has a head, so they too are kept for an hour. A run
    // whose ID has no readable time is never removed.
    client.delete(head_key("damaged")).await.unwrap();
    for (age_ms, is_kept) in [(BEFORE_EXPIRY_MS, true), (AFTER_EXPIRY_MS, false)] {
        remove_orphans(client, now_ms() + age_ms).await.unwrap();
        assert_eq!(client.get(&part).await.unwrap().is_some(), is_kept);
        assert!(client.get(&unknown_age_part).await.unwrap().is_some());
    }
}
