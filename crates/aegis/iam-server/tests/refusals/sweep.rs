//! The sweep of expired records must keep each record for as long as a decision depends on it.
//!
//! `sweep` returns the number of records that it has deleted. A record's field `v` is its format version.
//!
//! In the store, `chains` are the token families of OAuth clients, `half-browsers` are sign-ins that await a
//! second factor, and `certificate-grants` record under whose permissions a database certificate was issued.

use std::pin::{Pin, pin};
use std::task::{Context, Waker};

use hearth_service::clock::now_s;
use hearth_service::pki::signing_request;
use iam_client::{REVOCATIONS, RevocationList};
use iam_server::store::Commit;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::common::browser::Browser;
use crate::common::relying_party::{RelyingParty, edit_records};
use crate::common::{Server, bootstrapped, memory_store, server};

const SECRETS: &str = "/aegis/v1/secret/";
const MINUTE_MS: u64 = 60_000;

async fn put(server: &Server, key: &str, record: &Value) {
    let commit = Commit::default().put(key, record);
    memory_store(server).commit(commit).await.unwrap();
}

/// Starts a server that has an unexpired record of every kind with a deadline.
async fn server_with_live_records() -> Server {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let cli = RelyingParty {
        name: "hearth-cli",
        secret: None,
    };
    // A sign-in at a client creates a browser session, a code and a chain.
    wiki.sign_in(&server, &mut Browser::default()).await;
    // Device requests are stored under `devices` for the CLI, and under `client-devices` for other clients.
    for client in [&cli, &wiki] {
        client.post(&server, "/oauth2/device_authorization", &[]).await;
    }
    // A database certificate creates a grant.
    let (_, csr) = signing_request("client").unwrap();
    let body = json!({"database": "shop", "project": "default", "generation": 1, "days": 1, "csr": csr});
    server.post("/v1/certificates/database", Some(&root), &body).await;

    // The remaining two kinds are written directly. A sign-in that awaits its second factor has the format of
    // a browser session, so a copy of one will do.
    let browsers = memory_store(&server)
        .list(&format!("{SECRETS}browsers/"))
        .await
        .unwrap();
    let browser: Value = browsers[0].read().unwrap();
    put(&server, &format!("{SECRETS}half-browsers/copy"), &browser).await;
    // A used client assertion is recorded so that it cannot be replayed.
    let assertion = json!({"v": 1, "end_ms": now_s() * 1000});
    put(&server, &format!("{SECRETS}assertions/used"), &assertion).await;
    server
}

#[tokio::test]
async fn a_record_is_swept_only_after_its_deadline_and_its_grace() {
    let server = server_with_live_records().await;
    let store = memory_store(&server);
    // Each case names a kind of record, its deadline field, and how long the record is kept after the
    // deadline. An expired code is kept so that a replay is recognized. Assertions and grants are kept
    // because a server whose clock is behind still accepts them.
    for (prefix, field, grace_ms) in [
        ("sessions/", "end_ms", 0),
        ("sessions/", "idle_end_ms", 0),
        ("chains/", "end_ms", 0),
        ("chains/", "idle_end_ms", 0),
        ("browsers/", "end_ms", 0),
        ("half-browsers/", "end_ms", 0),
        ("devices/", "end_ms", 0),
        ("client-devices/", "end_ms", 0),
        ("codes/", "end_ms", 10 * MINUTE_MS),
        ("assertions/", "end_ms", 10 * MINUTE_MS),
        ("certificate-grants/", "end_ms", 10 * MINUTE_MS),
    ] {
        let live = store.list(&format!("{SECRETS}{prefix}")).await.unwrap();
        assert!(!live.is_empty(), "{prefix}");

        let sweep_with_deadline = async |deadline_ms: u64| {
            edit_records(&server, prefix, |record| record[field] = json!(deadline_ms)).await;
            server.aegis.sweep().await.unwrap()
        };
        // The grace period of a record with this deadline ends right now.
        let cutoff_ms = now_s() * 1000 - grace_ms;
        let deleted_count = sweep_with_deadline(cutoff_ms + MINUTE_MS).await;
        assert_eq!(deleted_count, 0, "{field} of {prefix}");
        let deleted_count = sweep_with_deadline(cutoff_ms - MINUTE_MS).await;
        assert_eq!(deleted_count, live.len(), "{field} of {prefix}");

        // Restore the records for the next case.
        for stored in live {
            let record: Value = stored.read().unwrap();
            put(&server, &stored.key, &record).await;
        }
    }
}

#[tokio::test]
async fn a_revocation_list_is_swept_only_after_its_tokens_have_expired() {
    let server = server().await;
    let key = format!("{REVOCATIONS}{}", Uuid::now_v7());
    // A revocation list names ended sessions, each for 15 minutes.
    for (age_s, deleted_count) in [(14 * 60, 0), (16 * 60, 1)] {
        let mut list = RevocationList::default();
        list.add(Uuid::now_v7(), now_s() - age_s);
        put(&server, &key, &json!(list)).await;
        assert_eq!(server.aegis.sweep().await.unwrap(), deleted_count, "{age_s}");
    }
}

#[tokio::test]
async fn an_unreadable_record_is_not_swept() {
    let server = server().await;
    let store = memory_store(&server);
    for key in [
        format!("{SECRETS}assertions/used"),
        format!("{SECRETS}certificate-grants/root/grant"),
        format!("{REVOCATIONS}{}", Uuid::now_v7()),
    ] {
        // The record is unreadable because it lacks its required fields.
        put(&server, &key, &json!({"v": 1})).await;
        let outcome = server.aegis.sweep().await;
        assert!(store.get(&key).await.unwrap().is_some(), "{key}: {outcome:?}");
        store.commit(Commit::default().delete(key)).await.unwrap();
    }
}

#[tokio::test]
async fn an_unreadable_certificate_grant_counts_as_revoked() {
    let server = server_with_live_records().await;
    assert!(server.aegis.revoked_grants().await.unwrap().is_empty());
    // An owner of the wrong type makes the record unreadable.
    edit_records(&server, "certificate-grants/", |record| {
        record["owner"] = json!(7)
    })
    .await;
    assert_eq!(server.aegis.revoked_grants().await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_unreadable_record_does_not_stop_the_sweep() {
    let server = server_with_live_records().await;
    let store = memory_store(&server);

    // Add a record of an unknown format version under every prefix.
    let mut keys = vec![format!("{REVOCATIONS}{}", Uuid::now_v7())];
    for kind in [
        "sessions",
        "chains",
        "browsers",
        "half-browsers",
        "codes",
        "certificate-grants",
        "devices",
        "client-devices",
    ] {
        keys.push(format!("{SECRETS}{kind}/unreadable"));
    }
    for key in &keys {
        put(&server, key, &json!({"v": 99})).await;
    }

    // Let one readable record expire. The sweep must delete that record and no other.
    let expired_key = format!("{SECRETS}half-browsers/copy");
    let mut expired: Value = store.get(&expired_key).await.unwrap().unwrap().read().unwrap();
    expired["end_ms"] = json!(0);
    put(&server, &expired_key, &expired).await;

    assert_eq!(server.aegis.sweep().await.unwrap(), 1);
    for key in &keys {
        assert!(store.get(key).await.unwrap().is_some(), "{key}");
    }
}

/// Polls `future` at most `max_polls` times, and returns whether it has finished.
fn finishes_within(mut future: Pin<&mut impl Future>, max_polls: u32) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..max_polls {
        if future.as_mut().poll(&mut context).is_ready() {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn a_record_that_is_renewed_during_the_sweep_is_kept() {
    let server = server_with_live_records().await;
    let store = memory_store(&server);
    for kind in ["sessions", "devices", "assertions"] {
        let stored = store.list(&format!("{SECRETS}{kind}/")).await.unwrap().remove(0);
        let mut record: Value = stored.read().unwrap();

        // Each iteration lets the record expire, advances a sweep by `polls` steps, renews the record, and
        // lets the sweep finish. The in-memory store yields before each request, so the iterations place the
        // renewal before each of the sweep's requests in turn.
        for polls in 1..100 {
            record["end_ms"] = json!(0);
            put(&server, &stored.key, &record).await;
            let mut sweep = pin!(server.aegis.sweep());
            if finishes_within(sweep.as_mut(), polls) {
                break;
            }

            record["end_ms"] = json!(now_s() * 1000 + 10 * MINUTE_MS);
            put(&server, &stored.key, &record).await;
            assert_eq!(sweep.await.unwrap(), 0, "{kind} after {polls} polls");
        }
        // The last sweep finished without a renewal, so it has deleted the record.
        assert!(store.get(&stored.key).await.unwrap().is_none(), "{kind}");
    }
}
