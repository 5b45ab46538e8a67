//! The audit log: each action gets one record, even with concurrent writers, and tampering in the store is
//! detected by both the Rust verifier and the independent Python one.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::common;
use crate::common::{As, PASSWORD, Server, bootstrapped, memory};
use iam_client::trail::{ExportHeader, LogKey, Tree, verify_export};
use iam_server::app::AuditLimits;
use iam_server::store::{Commit, Store};
use serde_json::{Value, json};

const RECORDS: &str = "/aegis/v1/trail/records/";
/// Debian's interpreter, which can import the modules installed with apt.
const PYTHON: &str = "/usr/bin/python3";

/// Returns the audit log in the format of `hearth audit export`, its public key and its checkpoint.
async fn export(server: &Server, root: &str) -> (String, String, String) {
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
    (text + "\n" + &checkpoint, state.str("/key"), checkpoint)
}

/// Runs the Rust and Python verifiers and asserts that they agree. Returns their error messages if the log is
/// invalid.
fn check(trail: &str, key: &str, since: Option<&str>) -> Result<(), String> {
    let public: LogKey = key.parse().unwrap();
    let earlier = since.iter().map(|note| public.open(note).unwrap()).collect();
    let ours = verify_export(trail.as_bytes(), &public, earlier);
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("trail"), trail).unwrap();
    std::fs::write(dir.path().join("since"), since.unwrap_or_default()).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../scripts/verify-audit");
    let mut command = Command::new(PYTHON);
    command.arg(script).args(["trail", "--key", key]);
    if since.is_some() {
        command.args(["--since", "since"]);
    }
    let theirs = command
        .current_dir(dir.path())
        .output()
        .expect("this test needs Debian's packages python3 and python3-cryptography");
    let said = String::from_utf8_lossy(&theirs.stderr).into_owned();
    assert_eq!(
        ours.is_ok(),
        theirs.status.success(),
        "{ours:?}; Python verifier: {said}"
    );
    ours.map(|_| ()).map_err(|error| format!("{error}; {said}"))
}

/// Performs one audited action.
async fn act(server: &Server, root: &str, n: usize) {
    let body =
        json!({"actions": ["vmc.vm.get", if n.is_multiple_of(2) { "vmc.vm.start" } else { "vmc.vm.stop" }]});
    let who = As::Token(root.to_owned());
    let path = "/v1/roles/made";
    let answer = server
        .send("PUT", path, &who, "application/json", body.to_string())
        .await;
    assert_eq!(answer.status, 200, "{}", answer.text);
}

async fn with_role() -> (Server, String) {
    let (server, root) = bootstrapped().await;
    let role = json!({"name": "made", "actions": ["vmc.vm.get"]});
    assert_eq!(server.post("/v1/roles", Some(&root), &role).await.status, 201);
    (server, root)
}

#[tokio::test]
async fn whatever_is_done_to_the_store_is_found_in_two_languages() {
    let (server, root) = with_role().await;
    for n in 0..5 {
        act(&server, &root, n).await;
    }
    let (_, key, early) = export(&server, &root).await;
    for n in 0..5 {
        act(&server, &root, n).await;
    }
    let (trail, _, late) = export(&server, &root).await;
    assert_eq!(check(&trail, &key, None), Ok(()));
    assert_eq!(check(&trail, &key, Some(&early)), Ok(()));
    let store = memory(&server);
    let record = async |n: usize| store.list(RECORDS).await.unwrap()[n].clone();
    let third = record(3).await;
    let fourth = record(4).await;
    let last = store.list(RECORDS).await.unwrap().pop().unwrap();
    let text = |value: &[u8]| String::from_utf8(value.to_vec()).unwrap();
    let raw = |puts: Vec<(&String, String)>| Commit {
        puts: puts
            .into_iter()
            .map(|(key, value)| (key.clone(), value.into_bytes()))
            .collect(),
        ..Commit::default()
    };
    let lie = |value: &[u8]| text(value).replace("\"root\"", "\"eve\"");
    let plants = [
        ("record 3 was changed", raw(vec![(&third.key, lie(&third.value))])),
        ("found record 4", Commit::default().delete(&third.key)),
        (
            "record 3 is missing or out of order",
            raw(vec![
                (&third.key, text(&fourth.value)),
                (&fourth.key, text(&third.value)),
            ]),
        ),
        ("were signed", Commit::default().delete(&last.key)),
        (
            "not those that were signed",
            raw(vec![(&last.key, lie(&last.value))]),
        ),
    ];
    for (expected, plant) in plants {
        let before = server.store.dump();
        store.commit(plant).await.unwrap();
        let (planted, ..) = export(&server, &root).await;
        let found = check(&planted, &key, None).unwrap_err();
        assert!(found.contains(expected), "{expected}: {found}");
        for one in before.iter().filter(|one| one.key.starts_with(RECORDS)) {
            let back = raw(vec![(&one.key, text(&one.value))]);
            store.commit(back).await.unwrap();
        }
    }
    let (restored, ..) = export(&server, &root).await;
    assert_eq!(check(&restored, &key, Some(&late)), Ok(()));
    // A record planted after the last signed one is neither signed nor overwritten: changes fail until it is
    // removed.
    let size: usize = late.lines().nth(1).unwrap().parse().unwrap();
    let planted = format!("{RECORDS}{size:016x}");
    store
        .commit(raw(vec![(&planted, lie(&last.value))]))
        .await
        .unwrap();
    let more = json!({"name": "more", "actions": ["vmc.vm.get"]});
    let refused = server.post("/v1/roles", Some(&root), &more).await;
    assert_eq!(
        (refused.status.as_u16(), refused.str("/error/kind").as_str()),
        (500, "data_loss"),
        "{}",
        refused.text
    );
    store.commit(Commit::default().delete(&planted)).await.unwrap();
    act(&server, &root, 0).await;
    // An older, correctly signed copy of the log is detected only by a verifier that has a later checkpoint.
    let lines: Vec<_> = trail.lines().collect();
    let size: usize = early.lines().nth(1).unwrap().parse().unwrap();
    let back = lines[..=size].join("\n") + "\n\n" + &early;
    assert_eq!(check(&back, &key, None), Ok(()));
    let found = check(&back, &key, Some(&late)).unwrap_err();
    assert!(found.contains("it was rolled back"), "{found}");
}

/// An attacker with write access to the store, but no signing key, rewrites the log with consistent hashes
/// and waits for the next signature.
#[tokio::test]
async fn history_that_was_written_anew_is_never_signed() {
    use iam_client::trail::Hash;

    let (server, root) = with_role().await;
    let store = memory(&server);
    let mut tree = Tree::default();
    let mut last = Hash::default();
    let mut anew = Commit::default();
    for one in store.list(RECORDS).await.unwrap() {
        let mut record: Value = one.read().unwrap();
        record["actor_name"] = json!("eve");
        record["prev"] = json!(last);
        let bytes = serde_json::to_vec(&record).unwrap();
        last = Hash::of_record(&bytes);
        tree.push(last);
        anew.puts.push((one.key, bytes));
    }
    let head = store.get("/aegis/v1/trail/head").await.unwrap().unwrap();
    let mut record: Value = head.read().unwrap();
    record["tree"] = json!(tree);
    record["last"] = json!(last);
    store.commit(anew.put(head.key, &record)).await.unwrap();
    let more = json!({"name": "more", "actions": ["vmc.vm.get"]});
    let refused = server.post("/v1/roles", Some(&root), &more).await;
    assert_eq!(refused.status, 500, "{}", refused.text);
    assert_eq!(refused.str("/error/kind"), "data_loss");
}

#[tokio::test]
async fn a_record_says_who_from_where_what_and_on_what_grounds() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "zoe").await;
    let binding = server.get("/v1/bindings", &root).await.str("/items/0/id");
    let who = As::Token(root.clone());
    let body = json!({"disabled": true}).to_string();
    server
        .send("PATCH", "/v1/users/zoe", &who, "application/json", body)
        .await;
    let newest = async |query: &str| {
        let answer = server.get(&format!("/v1/audit?limit=1{query}"), &root).await;
        answer.json()["items"][0].clone()
    };
    let seen = newest("").await;
    assert_eq!(
        (&seen["actor_name"], &seen["action"], &seen["credential"]),
        (&json!("root"), &json!("iam.user.update"), &json!("token"))
    );
    assert_eq!(
        seen["allowed_by"],
        json!([format!("binding/{binding}")]),
        "{seen}"
    );
    assert!(seen["policy_revision"].as_i64().unwrap() > 0);
    let zoe = seen["target"].as_str().unwrap().replace("user/", "principals/");
    assert_eq!(
        seen["changes"],
        json!([{"what": zoe, "before": {"disabled": false, "epoch": 1}, "after": {"disabled": true, "epoch": 2}}])
    );
    // Each filter finds a matching record.
    for query in [
        "&actor=root&action=iam.user.*",
        "&action=iam.user.create",
        "&about=zoe",
        "&since_s=1",
    ] {
        let found = newest(query).await;
        assert!(
            found["action"].as_str().unwrap().starts_with("iam.user."),
            "{query}: {found}"
        );
    }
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
    let taken = json!({"name": "zoe", "password": PASSWORD});
    assert_eq!(server.post("/v1/users", Some(&root), &taken).await.status, 409);
    assert_eq!(newest("").await["id"], before);
}

/// With two servers and many concurrent callers, every successful action has a record and the log has no
/// gaps.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn servers_that_write_at_the_same_time_make_one_trail() {
    let (server, root) = with_role().await;
    let secrets = iam_server::app::Secrets {
        ca_cert: server.ca_cert.clone(),
        ..common::secrets()
    };
    let rights = server.aegis.authorizer().clone();
    let second = iam_server::app::Aegis::open(memory(&server), rights, common::settings(), &secrets);
    let routers = [server.router.clone(), common::router(&second.await.unwrap())];
    let before = server.store.list_numbers().await;
    let begun = Instant::now();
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
    let made = set.join_all().await.into_iter().filter(|made| *made).count();
    println!(
        "{made} of 60 concurrent actions succeeded in {:?}",
        begun.elapsed()
    );
    assert!(made > 0);
    let after = server.store.list_numbers().await;
    assert_eq!(after - before, made);
    let (trail, key, _) = export(&server, &root).await;
    assert_eq!(check(&trail, &key, None), Ok(()));
}

/// An attacker with write access to the store deletes the oldest records and stores their correct hashes as
/// the log's start.
#[tokio::test]
async fn a_beginning_that_was_cut_off_is_found() {
    let (server, root) = with_role().await;
    let (_, key, early) = export(&server, &root).await;
    let store = memory(&server);
    let mut tree = Tree::default();
    let mut cut = Commit::default();
    for one in store.list(RECORDS).await.unwrap().into_iter().take(2) {
        tree.push(iam_client::trail::Hash::of_record(&one.value));
        cut = cut.delete(one.key);
    }
    let start = json!({"v": 1, "tree": tree});
    let cut = cut.put("/aegis/v1/trail/start", &start);
    store.commit(cut).await.unwrap();
    let (trail, ..) = export(&server, &root).await;
    let found = check(&trail, &key, Some(&early)).unwrap_err();
    assert!(found.contains("before 2 are missing"), "{found}");
}

trait Numbers {
    async fn list_numbers(&self) -> usize;
}

impl Numbers for iam_server::store::MemoryStore {
    async fn list_numbers(&self) -> usize {
        let store: Store = self.clone().into_store();
        store.list(RECORDS).await.unwrap().len()
    }
}

#[tokio::test]
async fn old_records_are_forgotten_and_the_rest_is_checked_as_before() {
    let (server, root) = with_role().await;
    let begun = Instant::now();
    for n in 0..256 {
        act(&server, &root, n).await;
    }
    println!("an audited action takes {:?}", begun.elapsed() / 256);
    let (_, key, early) = export(&server, &root).await;
    assert_eq!(
        server.aegis.tend_trail().await.unwrap(),
        0,
        "nothing is old enough"
    );
    // A tampered record does not expire, however old its timestamp is.
    let records = memory(&server);
    let third = records.list(RECORDS).await.unwrap().swap_remove(3);
    let mut changed: Value = third.read().unwrap();
    changed["time_ms"] = json!(1);
    let lie = Commit::default().put(&third.key, &changed);
    records.commit(lie).await.unwrap();
    assert_eq!(server.aegis.forget_audit(u64::MAX).await.unwrap(), 0);
    let mut back = Commit::default();
    back.puts.push((third.key, third.value));
    records.commit(back).await.unwrap();
    assert_eq!(server.aegis.forget_audit(u64::MAX).await.unwrap(), 256);
    assert_eq!(server.aegis.forget_audit(u64::MAX).await.unwrap(), 0);
    act(&server, &root, 0).await;
    let (trail, _, _) = export(&server, &root).await;
    assert_eq!(check(&trail, &key, Some(&early)), Ok(()));
    let told = server.get("/v1/audit?action=audit.forget", &root).await;
    assert_eq!(told.str("/items/0/detail"), "records 0 to 255");
    // A record that an older release left outside the log is imported exactly once.
    let loose = json!({"v": 1, "time_ms": 5, "actor": "user/x", "actor_name": "old", "action": "iam.user.create",
        "target": "user/y", "request_id": "", "detail": "before"});
    let store = memory(&server);
    let key_of_it = "/aegis/v1/audit/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
    let junk = "/aegis/v1/audit/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2c";
    let left = Commit::default().put(key_of_it, &loose).put(junk, &"no record");
    store.commit(left).await.unwrap();
    assert_eq!(server.aegis.tend_trail().await.unwrap(), 1);
    assert_eq!(server.aegis.tend_trail().await.unwrap(), 0);
    let adopted = server.get("/v1/audit?actor=old", &root).await;
    assert_eq!(
        (
            adopted.str("/items/0/detail").as_str(),
            adopted.json()["items"][0]["time_ms"].as_u64()
        ),
        ("before", Some(5))
    );
    assert!(
        adopted.json()["items"][0]["adopted_ms"].is_u64(),
        "the record is not marked as imported"
    );
    let (trail, ..) = export(&server, &root).await;
    assert_eq!(check(&trail, &key, Some(&early)), Ok(()));
}

/// Puts `count` records into a service's outbox and returns whether Aegis collected all of them.
async fn report(server: &Server, user: &str, count: usize) -> bool {
    let age_ms = if user == "ada" { 30 * 24 * 3600 * 1000 } else { 0 };
    let event = json!({"time_ms": iam_server::app::now_ms() - age_ms, "actor": format!("user/{user}"), "actor_name": user, "action": "vmc.vm.stop"});
    let mut commit = Commit::default();
    for events in vec![event; count].chunks(32) {
        let key = format!("/plasmavmc/v1/api/audit/user-{user}/{}", uuid::Uuid::now_v7());
        commit = commit.put(key, &json!({"v": 1, "events": events}));
    }
    memory(server).commit(commit).await.unwrap();
    server.aegis.collect_audit_records().await
}

#[tokio::test]
async fn a_flood_stays_within_the_limit_and_erases_nobody_elses_records() {
    let (server, root) = with_role().await;
    let limits = AuditLimits {
        total: 1024,
        in_chainfire: 1024,
    };
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
    assert!(report(&server, "ada", 5).await);
    for _ in 0..2 {
        assert!(report(&server, "eve", 1500).await);
        assert!(server.aegis.trim_audit(limits).await.unwrap() > 0);
        assert!(server.store.list_numbers().await <= 1024);
        let recent = server.get("/v1/audit?action=iam.role.create", &root).await;
        assert_eq!(recent.str("/items/0/actor_name"), "root");
        let kept = server.get("/v1/audit?actor=ada", &root).await.json();
        assert_eq!(kept["items"].as_array().unwrap().len(), 5);
        assert!(kept["items"][0]["original_id"].as_u64().unwrap() < 20);
        let (trail, key, _) = export(&server, &root).await;
        assert_eq!(check(&trail, &key, None), Ok(()));
    }
}

#[tokio::test]
async fn while_nothing_can_be_archived_only_the_flood_waits() {
    let (server, root) = with_role().await;
    let mut limits = AuditLimits {
        total: 10_000,
        in_chainfire: 10,
    };
    server.aegis.trim_audit(limits).await.unwrap();
    assert!(report(&server, "eve", 2100).await);
    server.aegis.trim_audit(limits).await.unwrap();
    let before = server.store.list_numbers().await;
    assert!(!report(&server, "eve", 7).await);
    report(&server, "ada", 1).await;
    act(&server, &root, 0).await;
    assert_eq!(server.store.list_numbers().await, before + 2);
    limits.in_chainfire = limits.total;
    server.aegis.trim_audit(limits).await.unwrap();
    assert!(server.aegis.collect_audit_records().await);
    assert_eq!(server.store.list_numbers().await, before + 9);
}

#[tokio::test]
async fn records_from_before_the_limit_do_not_count() {
    let (server, _) = with_role().await;
    assert!(report(&server, "ada", 1500).await);
    let limits = AuditLimits {
        total: 1024,
        in_chainfire: 1024,
    };
    assert_eq!(server.aegis.trim_audit(limits).await.unwrap(), 0);
}
