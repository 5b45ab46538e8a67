//! The audit log: each action gets one record, even with concurrent writers, and tampering in the store is
//! detected by both the Rust verifier and the independent Python one.
//!
//! The records form a Merkle tree. A *checkpoint* is the tree's signed size and root hash. The store holds
//! the records, the *head* (the current tree and checkpoint) and the *start* (the tree of the records that
//! have expired). Store keys call the log `trail`.
//!
//! Other services report their actions through an *outbox* in the store, from which Aegis collects them.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::common;
use crate::common::{PASSWORD, RequestAuth, Server, bootstrapped, memory_store};
use iam_client::trail::{ExportHeader, LogKey, Tree, verify_export};
use iam_server::app::AuditLimits;
use iam_server::store::{Commit, StoredEntry};
use serde_json::{Value, json};

const RECORDS_PREFIX: &str = "/aegis/v1/trail/records/";
/// Debian's interpreter, which can import the modules installed with apt.
const PYTHON: &str = "/usr/bin/python3";

/// Audit records expire in batches of this size.
const EXPIRY_BATCH: usize = 256;
/// A cutoff under which every record is old enough to expire.
const END_OF_TIME_MS: u64 = u64::MAX;

struct Export {
    /// The audit log in the format of `hearth audit export`.
    log: String,
    /// The public key that verifies checkpoints.
    key: String,
    checkpoint: String,
}

/// Exports the log through the API: a header line, one line per record, an empty line and the checkpoint.
async fn export(server: &Server, root: &str) -> Export {
    let state = server.get("/v1/audit/checkpoint", root).await;
    let start: Tree = serde_json::from_value(state.json()["start"].clone()).unwrap();
    let mut next_number = start.size();
    let mut text = serde_json::to_string(&ExportHeader::new(start)).unwrap() + "\n";
    loop {
        let path = format!("/v1/audit/records?from={next_number}");
        let page = server.get(&path, root).await.json();
        let records = page["records"].as_array().unwrap();
        let Some(last_line) = records.last() else {
            break;
        };
        for record in records {
            text += &format!("{}\n", record.as_str().unwrap());
        }
        // Each record is a JSON text whose field `n` is its sequence number.
        let last_record: Value = serde_json::from_str(last_line.as_str().unwrap()).unwrap();
        next_number = last_record["n"].as_u64().unwrap() + 1;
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
    let public_key: LogKey = key.parse().unwrap();
    let earlier_checkpoints = since
        .iter()
        .map(|checkpoint| public_key.verify_checkpoint(checkpoint).unwrap())
        .collect();
    let rust_result = verify_export(log.as_bytes(), &public_key, earlier_checkpoints);

    // The Python verifier reads the log and the earlier checkpoint from files.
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
    match rust_result {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{error}; {stderr}")),
    }
}

/// Updates the role that [`server_with_role`] created, which appends one record. Consecutive values of `n`
/// give the role different permissions.
async fn perform_audited_action(server: &Server, root: &str, n: usize) {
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

/// Starts a server with a custom role named `made`. Returns the server and root's access token.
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

/// Forges a record by replacing the actor `root` with `eve`.
fn attribute_to_eve(record: &[u8]) -> String {
    text(record).replace("\"root\"", "\"eve\"")
}

#[tokio::test]
async fn both_verifiers_detect_tampering() {
    let (server, root) = server_with_role().await;

    // Take two checkpoints, five records apart. The untouched log extends the early checkpoint.
    for n in 0..5 {
        perform_audited_action(&server, &root, n).await;
    }
    let Export {
        key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;
    for n in 0..5 {
        perform_audited_action(&server, &root, n).await;
    }
    let Export {
        log,
        checkpoint: late_checkpoint,
        ..
    } = export(&server, &root).await;
    assert_eq!(verify(&log, &key, None), Ok(()));
    assert_eq!(verify(&log, &key, Some(&early_checkpoint)), Ok(()));

    let last_record = memory_store(&server)
        .list(RECORDS_PREFIX)
        .await
        .unwrap()
        .pop()
        .unwrap();
    check_modified_records_are_detected(&server, &root, &key, &last_record).await;

    // The check above has undone its modifications, so the log is valid again.
    let restored = export(&server, &root).await.log;
    assert_eq!(verify(&restored, &key, Some(&late_checkpoint)), Ok(()));

    check_planted_record_blocks_changes(&server, &root, &late_checkpoint, &last_record).await;
    check_rollback_is_detected(&log, &key, &early_checkpoint, &late_checkpoint);
}

/// Each modification of the stored records causes its own error, and is then undone.
async fn check_modified_records_are_detected(
    server: &Server,
    root: &str,
    key: &str,
    last_record: &StoredEntry,
) {
    let store = memory_store(server);
    let record = async |n: usize| store.list(RECORDS_PREFIX).await.unwrap()[n].clone();
    let record_3 = record(3).await;
    let record_4 = record(4).await;

    // Each row has a part of the error that the verifiers must report, and the commit that causes the error.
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
        ("were signed", Commit::default().delete(&last_record.key)),
        (
            "not those that were signed",
            raw_commit(vec![(&last_record.key, attribute_to_eve(&last_record.value))]),
        ),
    ];
    for (expected, tampering) in tamperings {
        let before = server.store.dump();
        store.commit(tampering).await.unwrap();
        let tampered = export(server, root).await.log;
        let error = verify(&tampered, key, None).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");

        // Undo the modification.
        for stored in before
            .iter()
            .filter(|stored| stored.key.starts_with(RECORDS_PREFIX))
        {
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
    last_record: &StoredEntry,
) {
    let store = memory_store(server);
    // A record's key ends with its sequence number, so this is the key of the next record.
    let planted_key = format!("{RECORDS_PREFIX}{:016x}", checkpoint_size(late_checkpoint));
    store
        .commit(raw_commit(vec![(
            &planted_key,
            attribute_to_eve(&last_record.value),
        )]))
        .await
        .unwrap();
    let new_role = json!({"name": "more", "actions": ["vmc.vm.get"]});
    let refused = server.post("/v1/roles", Some(root), &new_role).await;
    assert_eq!(refused.status, 500, "{}", refused.text);
    assert_eq!(refused.str("/error/kind"), "data_loss", "{}", refused.text);

    // Without the planted record, changes succeed again.
    store
        .commit(Commit::default().delete(&planted_key))
        .await
        .unwrap();
    perform_audited_action(server, root, 0).await;
}

/// An older, correctly signed copy of the log is detected only by a verifier that has a later checkpoint.
fn check_rollback_is_detected(log: &str, key: &str, early_checkpoint: &str, late_checkpoint: &str) {
    let lines: Vec<_> = log.lines().collect();
    // Cut the log back to the header line and the records that the early checkpoint covers.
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

    // Attribute every record to eve, and recompute the chain of hashes and the tree.
    let mut tree = Tree::default();
    let mut last_hash = Hash::default();
    let mut rewrite = Commit::default();
    for stored in store.list(RECORDS_PREFIX).await.unwrap() {
        let mut record: Value = stored.read().unwrap();
        record["actor_name"] = json!("eve");
        record["prev"] = json!(last_hash);
        let bytes = serde_json::to_vec(&record).unwrap();
        last_hash = Hash::of_record(&bytes);
        tree.push(last_hash);
        rewrite.puts.push((stored.key, bytes));
    }

    // Make the head match the forged records. Its signature still covers the original tree.
    let stored_head = store.get("/aegis/v1/trail/head").await.unwrap().unwrap();
    let mut head: Value = stored_head.read().unwrap();
    head["tree"] = json!(tree);
    head["last"] = json!(last_hash);
    store.commit(rewrite.put(stored_head.key, &head)).await.unwrap();

    // The server refuses the next action instead of signing the forged tree.
    let new_role = json!({"name": "more", "actions": ["vmc.vm.get"]});
    let refused = server.post("/v1/roles", Some(&root), &new_role).await;
    assert_eq!(refused.status, 500, "{}", refused.text);
    assert_eq!(refused.str("/error/kind"), "data_loss");
}

#[tokio::test]
async fn record_has_actor_address_changes_and_authorizing_binding() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "zoe").await;
    // The only binding is the one that makes root an administrator.
    let binding = server.get("/v1/bindings", &root).await.str("/items/0/id");
    let auth = RequestAuth::Token(root.clone());
    let body = json!({"disabled": true}).to_string();
    server.send_json("PATCH", "/v1/users/zoe", &auth, body).await;

    // The newest record describes how root disabled zoe.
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
    // Disabling a user also raises the user's epoch, which revokes the existing tokens.
    let zoe_key = record["target"].as_str().unwrap().replace("user/", "principals/");
    assert_eq!(
        record["changes"],
        json!([{
            "what": zoe_key,
            "before": {"disabled": false, "epoch": 1},
            "after": {"disabled": true, "epoch": 2},
        }])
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

    // `create_user` has also signed in as zoe.
    let sign_in = newest("&actor=zoe&action=session.open").await;
    assert_eq!(sign_in["detail"], "by password");
    assert!(sign_in["address"].is_string());

    // Aegis itself records a rejected sign-in. Other rejected requests are recorded by the `hearth-api`
    // middleware, whose auditing is off in this harness, so the duplicate user adds no record.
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

    // Start a second server on the same store.
    let secrets = iam_server::app::Secrets {
        ca_cert: server.ca_cert.clone(),
        ..common::secrets()
    };
    let authorizer = server.aegis.authorizer().clone();
    let second_aegis =
        iam_server::app::Aegis::open(memory_store(&server), authorizer, common::settings(), &secrets)
            .await
            .unwrap();
    let routers = [server.router.clone(), common::router(&second_aegis)];

    // Create 60 projects at once, alternating between the servers. Contention may make some requests fail.
    let before = record_count(&server).await;
    let started_at = Instant::now();
    let mut requests = tokio::task::JoinSet::new();
    for n in 0..60 {
        let router = routers[n % 2].clone();
        let root = root.clone();
        requests.spawn(async move {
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
    let created = requests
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
    for stored in store.list(RECORDS_PREFIX).await.unwrap().into_iter().take(2) {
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
    memory_store(server).list(RECORDS_PREFIX).await.unwrap().len()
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
        perform_audited_action(&server, &root, n).await;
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
        server.aegis.expire_audit_records(END_OF_TIME_MS).await.unwrap(),
        EXPIRY_BATCH as u64
    );
    // The remaining records do not fill another batch.
    assert_eq!(
        server.aegis.expire_audit_records(END_OF_TIME_MS).await.unwrap(),
        0
    );
    perform_audited_action(&server, &root, 0).await;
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
    let store = memory_store(server);
    let record_3 = store.list(RECORDS_PREFIX).await.unwrap().swap_remove(3);
    let mut backdated: Value = record_3.read().unwrap();
    backdated["time_ms"] = json!(1);
    let tampering = Commit::default().put(&record_3.key, &backdated);
    store.commit(tampering).await.unwrap();
    assert_eq!(
        server.aegis.expire_audit_records(END_OF_TIME_MS).await.unwrap(),
        0
    );

    // Restore the record for the caller.
    let mut rollback = Commit::default();
    rollback.puts.push((record_3.key, record_3.value));
    store.commit(rollback).await.unwrap();
}

/// A record that an older release left outside the log is imported exactly once.
async fn check_legacy_record_is_imported(server: &Server, root: &str) {
    let legacy_record = json!({"v": 1, "time_ms": 5, "actor": "user/x", "actor_name": "old", "action": "iam.user.create",
        "target": "user/y", "request_id": "", "detail": "before"});
    let store = memory_store(server);
    let legacy_key = "/aegis/v1/audit/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
    let malformed_key = "/aegis/v1/audit/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2c";
    let legacy_commit = Commit::default()
        .put(legacy_key, &legacy_record)
        .put(malformed_key, &"no record");
    store.commit(legacy_commit).await.unwrap();

    // Maintenance returns the number of records that it has affected. The malformed entry is not imported.
    assert_eq!(server.aegis.maintain_audit_log().await.unwrap(), 1);
    assert_eq!(server.aegis.maintain_audit_log().await.unwrap(), 0);
    let imported = server.get("/v1/audit?actor=old", root).await;
    assert_eq!(imported.str("/items/0/detail"), "before");
    assert_eq!(imported.json()["items"][0]["time_ms"].as_u64(), Some(5));
    assert!(
        imported.json()["items"][0]["adopted_ms"].is_u64(),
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
async fn submit_and_collect(server: &Server, actor: Actor, count: usize) -> bool {
    let Actor { name: user, age_ms } = actor;
    let event = json!({
        "time_ms": iam_server::app::now_ms() - age_ms,
        "actor": format!("user/{user}"),
        "actor_name": user,
        "action": "vmc.vm.stop",
    });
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
    // The first trim puts the limit into effect. A trim returns the number of records that it has expired.
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
    assert!(submit_and_collect(&server, ADA, 5).await);

    // Eve exceeds the limit twice. Each trim drops her records, and keeps those of root and ada.
    for _ in 0..2 {
        assert!(submit_and_collect(&server, EVE, 1500).await);
        assert!(server.aegis.trim_audit(limits).await.unwrap() > 0);
        assert!(record_count(&server).await <= 1024);
        let recent = server.get("/v1/audit?action=iam.role.create", &root).await;
        assert_eq!(recent.str("/items/0/actor_name"), "root");
        let retained = server.get("/v1/audit?actor=ada", &root).await.json();
        assert_eq!(retained["items"].as_array().unwrap().len(), 5);
        // The log can only be cut at its start, where Ada's records were. They survived by being appended
        // again, and `original_id` is the low sequence number that they had at first.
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
    // Older records normally move from Chainfire to an archive in FlareDB. This server has no archive, so
    // eve's flood leaves Chainfire far above its limit. The next trim notices that and starts to throttle.
    assert!(submit_and_collect(&server, EVE, 2100).await);
    server.aegis.trim_audit(limits).await.unwrap();

    // Eve's next seven records stay in the outbox; those of ada and root are written.
    let before = record_count(&server).await;
    let delayed = 7;
    let written_at_once = 2;
    assert!(!submit_and_collect(&server, EVE, delayed).await);
    submit_and_collect(&server, ADA, 1).await;
    perform_audited_action(&server, &root, 0).await;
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
    assert!(submit_and_collect(&server, ADA, 1500).await);

    // The log has more records than the new limit allows, yet the trim expires none.
    let limits = AuditLimits {
        total: 1024,
        in_chainfire: 1024,
    };
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
}
