//! The audit log: each action gets one record, even with concurrent writers, and tampering in the store is
//! detected by both the Rust verifier and the independent Python one.
//!
//! The records form a Merkle tree. A *checkpoint* is its signed size and root hash. Store keys call the log `trail`.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::common;
use crate::common::{PASSWORD, RequestAuth, Server, bootstrapped, memory_store};
use iam_client::trail::{ExportHeader, LogKey, Tree, verify_export};
use iam_server::app::AuditLimits;
use iam_server::store::{Commit, StoredEntry};
use serde_json::{Value, json};

const RECORDS: &str = "/aegis/v1/trail/records/";
/// Debian's interpreter, which can import the modules installed with apt.
const PYTHON: &str = "/usr/bin/python3";

/// Audit records expire in batches of this size.
const EXPIRY_BATCH: usize = 256;

struct Export {
    /// The audit log in the format of `hearth audit export`.
    log: String,
    /// The public key that verifies checkpoints.
    key: String,
    checkpoint: String,
}

async fn export(server: &Server, root: &str) -> Export {
    let state = server.get("/v1/audit/checkpoint", root).await;
    let start: Tree = serde_json::from_value(state.json()["start"].clone()).unwrap();
    let mut next = start.size();
    let mut text = serde_json::to_string(&ExportHeader::new(start)).unwrap() + "\n";
    loop {
        let path = format!("/v1/audit/records?from={next}");
        let records = server.get(&path, root).await.json()["records"].clone();
        let records = records.as_array().unwrap().clone();
        if records.is_empty() {
            break;
        }
        for record in &records {
            text += &format!("{}\n", record.as_str().unwrap());
        }
        let last: Value = serde_json::from_str(records.last().unwrap().as_str().unwrap()).unwrap();
        next = last["n"].as_u64().unwrap() + 1;
    }
    let checkpoint = state.str("/checkpoint");
    Export {
        log: text + "\n" + &checkpoint,
        key: state.str("/key"),
        checkpoint,
    }
}

/// Runs the Rust and Python verifiers and asserts that they agree. Returns their error messages if the log is
/// invalid. `since` is an earlier checkpoint that the log must extend.
fn verify(log: &str, key: &str, since: Option<&str>) -> Result<(), String> {
    let public: LogKey = key.parse().unwrap();
    let earlier = since
        .iter()
        .map(|note| public.verify_checkpoint(note).unwrap())
        .collect();
    let rust_result = verify_export(log.as_bytes(), &public, earlier);

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("trail"), log).unwrap();
    std::fs::write(dir.path().join("since"), since.unwrap_or_default()).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../scripts/verify-audit");
    let mut command = Command::new(PYTHON);
    command.arg(script).args(["trail", "--key", key]);
    if since.is_some() {
        command.args(["--since", "since"]);
    }
    let python_output = command
        .current_dir(dir.path())
        .output()
        .expect("this test needs Debian's packages python3 and python3-cryptography");

    let stderr = String::from_utf8_lossy(&python_output.stderr).into_owned();
    assert_eq!(
        rust_result.is_ok(),
        python_output.status.success(),
        "{rust_result:?}; Python verifier: {stderr}"
    );
    rust_result
        .map(|_| ())
        .map_err(|error| format!("{error}; {stderr}"))
}

/// Performs one audited action. Consecutive values of `n` give the role different permissions.
async fn update_role(server: &Server, root: &str, n: usize) {
    let alternating_action = if n.is_multiple_of(2) {
        "vmc.vm.start"
    } else {
        "vmc.vm.stop"
    };
    let body = json!({"actions": ["vmc.vm.get", alternating_action]});
    let auth = RequestAuth::Token(root.to_owned());
    let path = "/v1/roles/made";
    let response = server.send_json("PUT", path, &auth, body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text);
}

async fn server_with_role() -> (Server, String) {
    let (server, root) = bootstrapped().await;
    let role = json!({"name": "made", "actions": ["vmc.vm.get"]});
    assert_eq!(server.post("/v1/roles", Some(&root), &role).await.status, 201);
    (server, root)
}

fn text(value: &[u8]) -> String {
    String::from_utf8(value.to_vec()).unwrap()
}

/// Builds a commit that stores each text as it is, without encoding it as JSON.
fn raw_commit(puts: Vec<(&String, String)>) -> Commit {
    Commit {
        puts: puts
            .into_iter()
            .map(|(key, value)| (key.clone(), value.into_bytes()))
            .collect(),
        ..Commit::default()
    }
}

fn attribute_to_eve(record: &[u8]) -> String {
    text(record).replace("\"root\"", "\"eve\"")
}

#[tokio::test]
async fn both_verifiers_detect_tampering() {
    let (server, root) = server_with_role().await;
    for n in 0..5 {
        update_role(&server, &root, n).await;
    }
    let Export {
        key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;
    for n in 0..5 {
        update_role(&server, &root, n).await;
    }
    let Export {
        log,
        checkpoint: late_checkpoint,
        ..
    } = export(&server, &root).await;
    assert_eq!(verify(&log, &key, None), Ok(()));
    assert_eq!(verify(&log, &key, Some(&early_checkpoint)), Ok(()));

    let last = memory_store(&server).list(RECORDS).await.unwrap().pop().unwrap();
    check_modified_records_are_detected(&server, &root, &key, &last).await;

    let restored = export(&server, &root).await.log;
    assert_eq!(verify(&restored, &key, Some(&late_checkpoint)), Ok(()));

    check_planted_record_blocks_changes(&server, &root, &late_checkpoint, &last).await;
    check_rollback_is_detected(&log, &key, &early_checkpoint, &late_checkpoint);
}

async fn check_modified_records_are_detected(server: &Server, root: &str, key: &str, last: &StoredEntry) {
    // Each modification of the stored records causes its own error, and is then undone.
    let store = memory_store(server);
    let record = async |n: usize| store.list(RECORDS).await.unwrap()[n].clone();
    let record_3 = record(3).await;
    let record_4 = record(4).await;

    // Each row has the error that the verifiers must report, and its cause.
    let tamperings = [
        (
            "record 3 was changed",
            raw_commit(vec![(&record_3.key, attribute_to_eve(&record_3.value))]),
        ),
        ("found record 4", Commit::default().delete(&record_3.key)),
        (
            "record 3 is missing or out of order",
            raw_commit(vec![
                (&record_3.key, text(&record_4.value)),
                (&record_4.key, text(&record_3.value)),
            ]),
        ),
        ("were signed", Commit::default().delete(&last.key)),
        (
            "not those that were signed",
            raw_commit(vec![(&last.key, attribute_to_eve(&last.value))]),
        ),
    ];
    for (expected, tampering) in tamperings {
        let before = server.store.dump();
        store.commit(tampering).await.unwrap();
        let tampered = export(server, root).await.log;
        let error = verify(&tampered, key, None).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
        for stored in before.iter().filter(|stored| stored.key.starts_with(RECORDS)) {
            let rollback = raw_commit(vec![(&stored.key, text(&stored.value))]);
            store.commit(rollback).await.unwrap();
        }
    }
}

/// A record planted after the last signed one is neither signed nor overwritten: changes fail until it is
/// removed.
async fn check_planted_record_blocks_changes(
    server: &Server,
    root: &str,
    late_checkpoint: &str,
    last: &StoredEntry,
) {
    let store = memory_store(server);
    let planted_key = format!("{RECORDS}{:016x}", checkpoint_size(late_checkpoint));
    store
        .commit(raw_commit(vec![(&planted_key, attribute_to_eve(&last.value))]))
        .await
        .unwrap();
    let new_role = json!({"name": "more", "actions": ["vmc.vm.get"]});
    let refused = server.post("/v1/roles", Some(root), &new_role).await;
    assert_eq!(refused.status, 500, "{}", refused.text);
    assert_eq!(refused.str("/error/kind"), "data_loss", "{}", refused.text);
    store
        .commit(Commit::default().delete(&planted_key))
        .await
        .unwrap();
    update_role(server, root, 0).await;
}

/// An older, correctly signed copy of the log is detected only by a verifier that has a later checkpoint.
fn check_rollback_is_detected(log: &str, key: &str, early_checkpoint: &str, late_checkpoint: &str) {
    let lines: Vec<_> = log.lines().collect();
    let size = checkpoint_size(early_checkpoint);
    let rollback = lines[..=size].join("\n") + "\n\n" + early_checkpoint;
    assert_eq!(verify(&rollback, key, None), Ok(()));
    let error = verify(&rollback, key, Some(late_checkpoint)).unwrap_err();
    assert!(error.contains("it was rolled back"), "{error}");
}

/// An attacker with write access to the store, but no signing key, rewrites the log with consistent hashes
/// and waits for the next signature.
#[tokio::test]
async fn rewritten_history_is_never_signed() {
    use iam_client::trail::Hash;

    let (server, root) = server_with_role().await;
    let store = memory_store(&server);
    let mut tree = Tree::default();
    let mut last = Hash::default();
    let mut rewrite = Commit::default();
    for stored in store.list(RECORDS).await.unwrap() {
        let mut record: Value = stored.read().unwrap();
        record["actor_name"] = json!("eve");
        record["prev"] = json!(last);
        let bytes = serde_json::to_vec(&record).unwrap();
        last = Hash::of_record(&bytes);
        tree.push(last);
        rewrite.puts.push((stored.key, bytes));
    }

    let head = store.get("/aegis/v1/trail/head").await.unwrap().unwrap();
    let mut record: Value = head.read().unwrap();
    record["tree"] = json!(tree);
    record["last"] = json!(last);
    store.commit(rewrite.put(head.key, &record)).await.unwrap();

    let new_role = json!({"name": "more", "actions": ["vmc.vm.get"]});
    let refused = server.post("/v1/roles", Some(&root), &new_role).await;
    assert_eq!(refused.status, 500, "{}", refused.text);
    assert_eq!(refused.str("/error/kind"), "data_loss");
}

#[tokio::test]
async fn record_has_actor_address_changes_and_authorizing_binding() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "zoe").await;
    let binding = server.get("/v1/bindings", &root).await.str("/items/0/id");
    let auth = RequestAuth::Token(root.clone());
    let body = json!({"disabled": true}).to_string();
    server.send_json("PATCH", "/v1/users/zoe", &auth, body).await;

    let newest = async |query: &str| {
        let response = server.get(&format!("/v1/audit?limit=1{query}"), &root).await;
        response.json()["items"][0].clone()
    };
    let record = newest("").await;
    assert_eq!(record["actor_name"], "root");
    assert_eq!(record["action"], "iam.user.update");
    assert_eq!(record["credential"], "token");
    assert_eq!(
        record["allowed_by"],
        json!([format!("binding/{binding}")]),
        "{record}"
    );
    assert!(record["policy_revision"].as_i64().unwrap() > 0);
    let zoe = record["target"].as_str().unwrap().replace("user/", "principals/");
    assert_eq!(
        record["changes"],
        json!([{"what": zoe, "before": {"disabled": false, "epoch": 1}, "after": {"disabled": true, "epoch": 2}}])
    );

    // Each filter finds a matching record.
    for query in [
        "&actor=root&action=iam.user.*",
        "&action=iam.user.create",
        "&about=zoe",
        "&since_s=1",
    ] {
        let matching = newest(query).await;
        assert!(
            matching["action"].as_str().unwrap().starts_with("iam.user."),
            "{query}: {matching}"
        );
    }
    // These match nothing: another actor, a prefix without `*`, and times outside the log.
    for query in [
        "&actor=zoe&action=iam.user.update",
        "&action=iam.user",
        "&until_s=1",
        "&since_s=99999999999",
    ] {
        assert_eq!(newest(query).await, Value::Null, "{query}");
    }

    let sign_in = newest("&actor=zoe&action=session.open").await;
    assert_eq!(sign_in["detail"], "by password");
    assert!(sign_in["address"].is_string());

    // Of the rejected requests, Aegis itself records only sign-ins. The `hearth-api` middleware records the
    // rest.
    let wrong = json!({"username": "root", "password": "wrong wrong wrong"});
    assert_eq!(server.post("/v1/sessions", None, &wrong).await.status, 401);
    assert_eq!(newest("").await["action"], "user.sign-in-failed");
    let before = newest("").await["id"].clone();
    let duplicate_user = json!({"name": "zoe", "password": PASSWORD});
    let response = server.post("/v1/users", Some(&root), &duplicate_user).await;
    assert_eq!(response.status, 409);
    assert_eq!(newest("").await["id"], before);
}

/// With two servers and many concurrent callers, every successful action has a record and the log has no
/// gaps.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_servers_write_one_consistent_log() {
    let (server, root) = server_with_role().await;
    let secrets = iam_server::app::Secrets {
        ca_cert: server.ca_cert.clone(),
        ..common::secrets()
    };
    let authorizer = server.aegis.authorizer().clone();
    let second =
        iam_server::app::Aegis::open(memory_store(&server), authorizer, common::settings(), &secrets);
    let routers = [server.router.clone(), common::router(&second.await.unwrap())];

    let before = record_count(&server).await;
    let started_at = Instant::now();
    let mut set = tokio::task::JoinSet::new();
    for n in 0..60 {
        let router = routers[n % 2].clone();
        let root = root.clone();
        set.spawn(async move {
            use tower::ServiceExt as _;
            let body = json!({"name": format!("project-{n}")}).to_string();
            let request = axum::http::Request::post("/v1/projects")
                .header("authorization", format!("Bearer {root}"))
                .header("content-type", "application/json")
                .body(axum::body::Body::from(body))
                .unwrap();
            router.oneshot(request).await.unwrap().status() == 201
        });
    }
    let created = set
        .join_all()
        .await
        .into_iter()
        .filter(|created| *created)
        .count();
    println!(
        "{created} of 60 concurrent actions succeeded in {:?}",
        started_at.elapsed()
    );
    assert!(created > 0);

    let after = record_count(&server).await;
    assert_eq!(after - before, created);
    let Export { log, key, .. } = export(&server, &root).await;
    assert_eq!(verify(&log, &key, None), Ok(()));
}

/// An attacker with write access to the store deletes the oldest records and stores their correct hashes as
/// the log's start.
#[tokio::test]
async fn deleting_the_oldest_records_is_detected() {
    let (server, root) = server_with_role().await;
    let Export {
        key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;
    let store = memory_store(&server);
    let mut tree = Tree::default();
    let mut truncation = Commit::default();
    for stored in store.list(RECORDS).await.unwrap().into_iter().take(2) {
        tree.push(iam_client::trail::Hash::of_record(&stored.value));
        truncation = truncation.delete(stored.key);
    }
    let start = json!({"v": 1, "tree": tree});
    let truncation = truncation.put("/aegis/v1/trail/start", &start);
    store.commit(truncation).await.unwrap();
    let log = export(&server, &root).await.log;
    let error = verify(&log, &key, Some(&early_checkpoint)).unwrap_err();
    assert!(error.contains("before 2 are missing"), "{error}");
}

async fn record_count(server: &Server) -> usize {
    memory_store(server).list(RECORDS).await.unwrap().len()
}

/// Returns the number of records that a checkpoint covers, which is on its second line.
fn checkpoint_size(checkpoint: &str) -> usize {
    checkpoint.lines().nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn old_records_expire_and_the_rest_still_verifies() {
    let (server, root) = server_with_role().await;
    let started_at = Instant::now();
    for n in 0..EXPIRY_BATCH {
        update_role(&server, &root, n).await;
    }
    println!(
        "an audited action takes {:?}",
        started_at.elapsed() / EXPIRY_BATCH as u32
    );
    let Export {
        key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;
    assert_eq!(
        server.aegis.maintain_audit_log().await.unwrap(),
        0,
        "nothing is old enough"
    );

    check_tampered_record_does_not_expire(&server).await;

    // With the record restored, the expiry succeeds and is itself recorded.
    assert_eq!(
        server.aegis.expire_audit_records(u64::MAX).await.unwrap(),
        EXPIRY_BATCH as u64
    );
    assert_eq!(server.aegis.expire_audit_records(u64::MAX).await.unwrap(), 0);
    update_role(&server, &root, 0).await;
    let log = export(&server, &root).await.log;
    assert_eq!(verify(&log, &key, Some(&early_checkpoint)), Ok(()));
    let expiry_records = server.get("/v1/audit?action=audit.forget", &root).await;
    assert_eq!(expiry_records.str("/items/0/detail"), "records 0 to 255");

    check_legacy_record_is_imported(&server, &root).await;

    let log = export(&server, &root).await.log;
    assert_eq!(verify(&log, &key, Some(&early_checkpoint)), Ok(()));
}

/// A tampered record does not expire, however old its timestamp is.
async fn check_tampered_record_does_not_expire(server: &Server) {
    let records = memory_store(server);
    let record_3 = records.list(RECORDS).await.unwrap().swap_remove(3);
    let mut changed: Value = record_3.read().unwrap();
    changed["time_ms"] = json!(1);
    let tampering = Commit::default().put(&record_3.key, &changed);
    records.commit(tampering).await.unwrap();
    assert_eq!(server.aegis.expire_audit_records(u64::MAX).await.unwrap(), 0);
    let mut rollback = Commit::default();
    rollback.puts.push((record_3.key, record_3.value));
    records.commit(rollback).await.unwrap();
}

/// A record that an older release left outside the log is imported exactly once.
async fn check_legacy_record_is_imported(server: &Server, root: &str) {
    let legacy_record = json!({"v": 1, "time_ms": 5, "actor": "user/x", "actor_name": "old", "action": "iam.user.create",
        "target": "user/y", "request_id": "", "detail": "before"});
    let store = memory_store(server);
    let legacy_key = "/aegis/v1/audit/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
    let junk = "/aegis/v1/audit/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2c";
    let legacy_commit = Commit::default()
        .put(legacy_key, &legacy_record)
        .put(junk, &"no record");
    store.commit(legacy_commit).await.unwrap();
    assert_eq!(server.aegis.maintain_audit_log().await.unwrap(), 1);
    assert_eq!(server.aegis.maintain_audit_log().await.unwrap(), 0);
    let adopted = server.get("/v1/audit?actor=old", root).await;
    assert_eq!(adopted.str("/items/0/detail"), "before");
    assert_eq!(adopted.json()["items"][0]["time_ms"].as_u64(), Some(5));
    assert!(
        adopted.json()["items"][0]["adopted_ms"].is_u64(),
        "the record is not marked as imported"
    );
}

/// A user whose actions a service reports, and how long ago they took place.
struct Actor {
    name: &'static str,
    age_ms: u64,
}

const DAY_MS: u64 = 24 * 3600 * 1000;
/// An ordinary user with old records.
const ADA: Actor = Actor {
    name: "ada",
    age_ms: 30 * DAY_MS,
};
/// The user who floods the log.
const EVE: Actor = Actor {
    name: "eve",
    age_ms: 0,
};

/// Puts `count` records into a service's outbox and returns whether Aegis collected all of them.
async fn submit_records(server: &Server, actor: Actor, count: usize) -> bool {
    let Actor { name: user, age_ms } = actor;
    let event = json!({"time_ms": iam_server::app::now_ms() - age_ms, "actor": format!("user/{user}"), "actor_name": user, "action": "vmc.vm.stop"});
    let mut commit = Commit::default();
    for events in vec![event; count].chunks(32) {
        let key = format!("/plasmavmc/v1/api/audit/user-{user}/{}", uuid::Uuid::now_v7());
        commit = commit.put(key, &json!({"v": 1, "events": events}));
    }
    memory_store(server).commit(commit).await.unwrap();
    server.aegis.collect_audit_records().await
}

#[tokio::test]
async fn flood_stays_within_the_limit_and_keeps_other_users_records() {
    let (server, root) = server_with_role().await;
    let limits = AuditLimits {
        total: 1024,
        in_chainfire: 1024,
    };
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
    assert!(submit_records(&server, ADA, 5).await);
    for _ in 0..2 {
        assert!(submit_records(&server, EVE, 1500).await);
        assert!(server.aegis.trim_audit(limits).await.unwrap() > 0);
        assert!(record_count(&server).await <= 1024);
        let recent = server.get("/v1/audit?action=iam.role.create", &root).await;
        assert_eq!(recent.str("/items/0/actor_name"), "root");
        let retained = server.get("/v1/audit?actor=ada", &root).await.json();
        assert_eq!(retained["items"].as_array().unwrap().len(), 5);
        // Ada's records were among the first, and survived by being appended again.
        assert!(retained["items"][0]["original_id"].as_u64().unwrap() < 20);
        let Export { log, key, .. } = export(&server, &root).await;
        assert_eq!(verify(&log, &key, None), Ok(()));
    }
}

#[tokio::test]
async fn only_the_flooding_user_is_delayed_while_archiving_is_unavailable() {
    let (server, root) = server_with_role().await;
    let mut limits = AuditLimits {
        total: 10_000,
        in_chainfire: 10,
    };
    server.aegis.trim_audit(limits).await.unwrap();
    // This server has no archive, so eve's flood leaves Chainfire far above its limit.
    assert!(submit_records(&server, EVE, 2100).await);
    server.aegis.trim_audit(limits).await.unwrap();

    // Eve's next seven records stay in the outbox; those of ada and root are written.
    let before = record_count(&server).await;
    let delayed = 7;
    let written_at_once = 2;
    assert!(!submit_records(&server, EVE, delayed).await);
    submit_records(&server, ADA, 1).await;
    update_role(&server, &root, 0).await;
    assert_eq!(record_count(&server).await, before + written_at_once);

    // Once there is room, eve's records follow.
    limits.in_chainfire = limits.total;
    server.aegis.trim_audit(limits).await.unwrap();
    assert!(server.aegis.collect_audit_records().await);
    assert_eq!(record_count(&server).await, before + written_at_once + delayed);
}

#[tokio::test]
async fn records_written_before_the_limit_was_set_do_not_count() {
    let (server, _) = server_with_role().await;
    assert!(submit_records(&server, ADA, 1500).await);
    let limits = AuditLimits {
        total: 1024,
        in_chainfire: 1024,
    };
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
}
