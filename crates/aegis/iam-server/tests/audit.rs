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

use crate::common::{PASSWORD, RequestAuth, Server, URL, bootstrapped, memory_store};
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
    verifier_key: String,
    checkpoint: String,
}

/// Exports the log through the API: a header line, one line per record, an empty line and the checkpoint.
async fn export(server: &Server, root: &str) -> Export {
    let state = server.get("/v1/audit/checkpoint", root).await;
    let start: Tree = serde_json::from_value(state.json()["start"].clone()).unwrap();
    let mut next_number = start.size();
    let mut export_text = serde_json::to_string(&ExportHeader::new(start)).unwrap() + "\n";
    loop {
        let path = format!("/v1/audit/records?from={next_number}");
        let page = server.get(&path, root).await.json();
        let records = page["records"].as_array().unwrap();
        let Some(last_line) = records.last() else {
            break;
        };
        for record in records {
            export_text += &format!("{}\n", record.as_str().unwrap());
        }
        // Each record is a JSON text whose field `n` is its sequence number.
        let last_record: Value = serde_json::from_str(last_line.as_str().unwrap()).unwrap();
        next_number = last_record["n"].as_u64().unwrap() + 1;
    }
    let checkpoint = state.str("/checkpoint");
    Export {
        log: export_text + "\n" + &checkpoint,
        verifier_key: state.str("/key"),
        checkpoint,
    }
}

fn verify(log: &str, verifier_key: &str) -> Result<(), String> {
    run_both_verifiers(log, verifier_key, None)
}

/// Like [`verify`], but also requires that the log begins with the records of `earlier_checkpoint`.
fn verify_extends(log: &str, verifier_key: &str, earlier_checkpoint: &str) -> Result<(), String> {
    run_both_verifiers(log, verifier_key, Some(earlier_checkpoint))
}

/// Runs the Rust and Python verifiers and asserts that they agree. Returns their error messages if the log is
/// invalid. `since` is an earlier checkpoint that the log must extend.
fn run_both_verifiers(log: &str, verifier_key: &str, since: Option<&str>) -> Result<(), String> {
    let public_key: LogKey = verifier_key.parse().unwrap();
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
    command.arg(script).args(["trail", "--key", verifier_key]);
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

/// Appends one audit record by updating the role that [`server_with_role`] created. Even and odd turns set
/// different permissions, so each of a series of updates changes the role.
async fn perform_audited_action(server: &Server, root: &str, turn: usize) {
    let alternating_action = if turn.is_multiple_of(2) {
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

fn utf8_string(value: &[u8]) -> String {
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
    utf8_string(record).replace("\"root\"", "\"eve\"")
}

#[tokio::test]
async fn both_verifiers_detect_tampering() {
    let (server, root) = server_with_role().await;

    // Take two checkpoints, five records apart. The untouched log extends the early checkpoint.
    for turn in 0..5 {
        perform_audited_action(&server, &root, turn).await;
    }
    let Export {
        verifier_key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;
    for turn in 0..5 {
        perform_audited_action(&server, &root, turn).await;
    }
    let Export {
        log,
        checkpoint: late_checkpoint,
        ..
    } = export(&server, &root).await;
    assert_eq!(verify(&log, &verifier_key), Ok(()));
    assert_eq!(verify_extends(&log, &verifier_key, &early_checkpoint), Ok(()));

    let last_record = memory_store(&server)
        .list(RECORDS_PREFIX)
        .await
        .unwrap()
        .pop()
        .unwrap();
    check_modified_records_are_detected(&server, &root, &verifier_key, &last_record).await;

    // The check above has undone its modifications, so the log is valid again.
    let restored = export(&server, &root).await.log;
    assert_eq!(verify_extends(&restored, &verifier_key, &late_checkpoint), Ok(()));

    check_planted_record_blocks_changes(&server, &root, &late_checkpoint, &last_record).await;
    check_rollback_is_detected(&log, &verifier_key, &early_checkpoint, &late_checkpoint);
}

/// Each modification of the stored records causes its own error, and is then undone.
async fn check_modified_records_are_detected(
    server: &Server,
    root: &str,
    verifier_key: &str,
    last_record: &StoredEntry,
) {
    let store = memory_store(server);
    let record = async |n: usize| store.list(RECORDS_PREFIX).await.unwrap()[n].clone();
    let record_3 = record(3).await;
    let record_4 = record(4).await;

    let edit_middle = raw_commit(vec![(&record_3.key, attribute_to_eve(&record_3.value))]);
    let delete_middle = Commit::default().delete(&record_3.key);
    let swap_neighbours = raw_commit(vec![
        (&record_3.key, utf8_string(&record_4.value)),
        (&record_4.key, utf8_string(&record_3.value)),
    ]);
    let delete_last = Commit::default().delete(&last_record.key);
    let edit_last = raw_commit(vec![(&last_record.key, attribute_to_eve(&last_record.value))]);

    for (tampering, expected_error) in [
        (edit_middle, "record 3 was changed"),
        (delete_middle, "found record 4"),
        (swap_neighbours, "record 3 is missing or out of order"),
        // The whole message is "N records are there and M were signed".
        (delete_last, "were signed"),
        (edit_last, "not those that were signed"),
    ] {
        let store_before = server.store.dump();
        store.commit(tampering).await.unwrap();
        let tampered = export(server, root).await.log;
        let error = verify(&tampered, verifier_key).unwrap_err();
        assert!(error.contains(expected_error), "{expected_error}: {error}");

        // Undo the modification.
        for stored in store_before
            .iter()
            .filter(|stored| stored.key.starts_with(RECORDS_PREFIX))
        {
            let undo = raw_commit(vec![(&stored.key, utf8_string(&stored.value))]);
            store.commit(undo).await.unwrap();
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
fn check_rollback_is_detected(log: &str, verifier_key: &str, early_checkpoint: &str, late_checkpoint: &str) {
    let lines: Vec<_> = log.lines().collect();
    // Cut the log back to the header line and the records that the early checkpoint covers.
    let size = checkpoint_size(early_checkpoint);
    let rolled_back_log = lines[..=size].join("\n") + "\n\n" + early_checkpoint;
    assert_eq!(verify(&rolled_back_log, verifier_key), Ok(()));
    let error = verify_extends(&rolled_back_log, verifier_key, late_checkpoint).unwrap_err();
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
    let record = newest_record(&server, &root).await;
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

    check_filters(&server, &root).await;
    check_sign_in_record(&server, &root).await;
    check_records_of_rejected_requests(&server, &root).await;
}

async fn newest_record(server: &Server, root: &str) -> Value {
    server.get("/v1/audit?limit=1", root).await.json()["items"][0].clone()
}

/// Returns the newest record that matches the query parameters in `filter`, or null if there is none.
async fn newest_match(server: &Server, root: &str, filter: &str) -> Value {
    let response = server.get(&format!("/v1/audit?limit=1&{filter}"), root).await;
    response.json()["items"][0].clone()
}

/// Expects that root has created the user zoe and has just disabled her.
async fn check_filters(server: &Server, root: &str) {
    // Each of these filters finds a record of an action on a user.
    for filter in [
        "actor=root&action=iam.user.*",
        "action=iam.user.create",
        "about=zoe",
        "since_s=1",
    ] {
        let matching = newest_match(server, root, filter).await;
        assert!(
            matching["action"].as_str().unwrap().starts_with("iam.user."),
            "&{filter}: {matching}"
        );
    }

    // These match nothing: another actor, a prefix without `*`, and times outside the log.
    for filter in [
        "actor=zoe&action=iam.user.update",
        "action=iam.user",
        "until_s=1",
        "since_s=99999999999",
    ] {
        assert_eq!(newest_match(server, root, filter).await, Value::Null, "&{filter}");
    }
}

/// Checks the record of zoe's sign-in, which `create_user` has performed.
async fn check_sign_in_record(server: &Server, root: &str) {
    let sign_in = newest_match(server, root, "actor=zoe&action=session.open").await;
    assert_eq!(sign_in["detail"], "by password");
    assert!(sign_in["address"].is_string());
}

async fn check_records_of_rejected_requests(server: &Server, root: &str) {
    // Aegis itself records a rejected sign-in.
    let wrong = json!({"username": "root", "password": "wrong wrong wrong"});
    assert_eq!(server.post("/v1/sessions", None, &wrong).await.status, 401);
    assert_eq!(newest_record(server, root).await["action"], "user.sign-in-failed");

    // Other rejected requests are recorded by the `hearth-api` middleware. Its auditing is off in this
    // harness, so an attempt to create zoe again adds no record.
    let newest_id_before = newest_record(server, root).await["id"].clone();
    let duplicate_user = json!({"name": "zoe", "password": PASSWORD});
    let response = server.post("/v1/users", Some(root), &duplicate_user).await;
    assert_eq!(response.status, 409);
    assert_eq!(newest_record(server, root).await["id"], newest_id_before);
}

/// With two servers and many concurrent callers, every successful action has a record and the log has no
/// gaps.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_servers_write_one_consistent_log() {
    let (server, root) = server_with_role().await;

    let second_server = server.replica(URL).await;
    let routers = [server.router.clone(), second_server.router.clone()];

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
            router.oneshot(request).await.unwrap().status()
        });
    }
    let statuses = requests.join_all().await;
    let created = statuses.into_iter().filter(|status| *status == 201).count();
    println!(
        "{created} of 60 concurrent actions succeeded in {:?}",
        started_at.elapsed()
    );
    assert!(created > 0);

    let after = record_count(&server).await;
    assert_eq!(after - before, created);
    let Export {
        log, verifier_key, ..
    } = export(&server, &root).await;
    assert_eq!(verify(&log, &verifier_key), Ok(()));
}

/// An attacker with write access to the store deletes the oldest records and stores their correct hashes as
/// the log's start.
#[tokio::test]
async fn deleting_the_oldest_records_is_detected() {
    let (server, root) = server_with_role().await;
    let Export {
        verifier_key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;

    // Delete the first two records, as if they had expired.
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
    let error = verify_extends(&log, &verifier_key, &early_checkpoint).unwrap_err();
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
    for turn in 0..EXPIRY_BATCH {
        perform_audited_action(&server, &root, turn).await;
    }
    println!(
        "an audited action takes {:?}",
        started_at.elapsed() / EXPIRY_BATCH as u32
    );
    let Export {
        verifier_key,
        checkpoint: early_checkpoint,
        ..
    } = export(&server, &root).await;
    let affected_records = server.aegis.maintain_audit_log().await.unwrap();
    assert_eq!(affected_records, 0, "nothing is old enough");

    check_tampered_record_does_not_expire(&server).await;

    // With the record restored, one batch expires. The remaining records do not fill another batch.
    assert_eq!(expire_regardless_of_age(&server).await, EXPIRY_BATCH as u64);
    assert_eq!(expire_regardless_of_age(&server).await, 0);

    // The shortened log can still grow and be verified, and it has a record of the expiry.
    perform_audited_action(&server, &root, 0).await;
    let log = export(&server, &root).await.log;
    assert_eq!(verify_extends(&log, &verifier_key, &early_checkpoint), Ok(()));
    let expiry_records = server.get("/v1/audit?action=audit.forget", &root).await;
    assert_eq!(expiry_records.str("/items/0/detail"), "records 0 to 255");

    check_legacy_record_is_imported(&server, &root).await;

    let log = export(&server, &root).await.log;
    assert_eq!(verify_extends(&log, &verifier_key, &early_checkpoint), Ok(()));
}

/// Returns the number of records that have expired.
async fn expire_regardless_of_age(server: &Server) -> u64 {
    server.aegis.expire_audit_records(END_OF_TIME_MS).await.unwrap()
}

/// A tampered record does not expire, however old its timestamp is.
async fn check_tampered_record_does_not_expire(server: &Server) {
    let store = memory_store(server);
    let record_3 = store.list(RECORDS_PREFIX).await.unwrap().swap_remove(3);
    let mut backdated: Value = record_3.read().unwrap();
    backdated["time_ms"] = json!(1);
    let tampering = Commit::default().put(&record_3.key, &backdated);
    store.commit(tampering).await.unwrap();
    assert_eq!(expire_regardless_of_age(server).await, 0);

    // Restore the record for the caller.
    let mut undo = Commit::default();
    undo.puts.push((record_3.key, record_3.value));
    store.commit(undo).await.unwrap();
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

/// The state of the outboxes after Aegis has collected records from them.
#[derive(Debug, PartialEq)]
enum Outbox {
    Drained,
    RecordsLeft,
}

/// Puts `count` records into a service's outbox and lets Aegis collect them.
async fn submit_and_collect(server: &Server, actor: Actor, count: usize) -> Outbox {
    const EVENTS_PER_ENTRY: usize = 32;

    let Actor { name: user, age_ms } = actor;
    let event = json!({
        "time_ms": iam_server::app::now_ms() - age_ms,
        "actor": format!("user/{user}"),
        "actor_name": user,
        "action": "vmc.vm.stop",
    });
    let mut commit = Commit::default();
    for events in vec![event; count].chunks(EVENTS_PER_ENTRY) {
        let key = format!("/plasmavmc/v1/api/audit/user-{user}/{}", uuid::Uuid::now_v7());
        commit = commit.put(key, &json!({"v": 1, "events": events}));
    }
    memory_store(server).commit(commit).await.unwrap();
    collect(server).await
}

async fn collect(server: &Server) -> Outbox {
    let has_collected_all = server.aegis.collect_audit_records().await;
    if has_collected_all {
        Outbox::Drained
    } else {
        Outbox::RecordsLeft
    }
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
    assert_eq!(submit_and_collect(&server, ADA, 5).await, Outbox::Drained);

    // Eve exceeds the limit twice. Each trim drops her records, and keeps those of root and ada.
    for _ in 0..2 {
        assert_eq!(submit_and_collect(&server, EVE, 1500).await, Outbox::Drained);
        assert!(server.aegis.trim_audit(limits).await.unwrap() > 0);
        assert!(record_count(&server).await <= 1024);
        let recent = server.get("/v1/audit?action=iam.role.create", &root).await;
        assert_eq!(recent.str("/items/0/actor_name"), "root");
        let retained = server.get("/v1/audit?actor=ada", &root).await.json();
        assert_eq!(retained["items"].as_array().unwrap().len(), 5);
        // The log can only be cut at its start, where Ada's records were. They survived by being appended
        // again, and `original_id` is the low sequence number that they had at first.
        assert!(retained["items"][0]["original_id"].as_u64().unwrap() < 20);
        let Export {
            log, verifier_key, ..
        } = export(&server, &root).await;
        assert_eq!(verify(&log, &verifier_key), Ok(()));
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

    // The newest records are in Chainfire, the cluster's store. Older records normally move to an archive in
    // the database FlareDB. This server has no archive, so eve's flood leaves Chainfire far above its limit.
    // The next trim notices that and starts to throttle.
    assert_eq!(submit_and_collect(&server, EVE, 2100).await, Outbox::Drained);
    server.aegis.trim_audit(limits).await.unwrap();

    // Eve's next records stay in the outbox. One record of ada and one of root are written at once.
    let before = record_count(&server).await;
    let delayed = 7;
    let written_at_once = 2;
    assert_eq!(
        submit_and_collect(&server, EVE, delayed).await,
        Outbox::RecordsLeft
    );
    submit_and_collect(&server, ADA, 1).await;
    perform_audited_action(&server, &root, 0).await;
    assert_eq!(record_count(&server).await, before + written_at_once);

    // Once there is room, eve's records follow.
    limits.in_chainfire = limits.total;
    server.aegis.trim_audit(limits).await.unwrap();
    assert_eq!(collect(&server).await, Outbox::Drained);
    assert_eq!(record_count(&server).await, before + written_at_once + delayed);
}

#[tokio::test]
async fn records_written_before_the_limit_was_set_do_not_count() {
    let (server, _) = server_with_role().await;
    assert_eq!(submit_and_collect(&server, ADA, 1500).await, Outbox::Drained);

    // The log has more records than the new limit allows, yet the trim expires none.
    let limits = AuditLimits {
        total: 1024,
        in_chainfire: 1024,
    };
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
}
