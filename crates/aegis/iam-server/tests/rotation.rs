//! Rotation of the token signing key under load, rotation of the certificate authority, and restores from an
//! old backup, which must not revive revoked credentials.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common;
use crate::common::program::Program;
use crate::common::{Server, bootstrapped, memory};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use iam_client::records::signing_key_key;
use iam_server::app::Witness;
use iam_server::store::trust_records::HOME_KEY;
use iam_server::store::{Commit, Stored};
use serde_json::{Value, json};

fn key_of(token: &str) -> String {
    let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap()).unwrap();
    let header: Value = serde_json::from_slice(&header).unwrap();
    header["kid"].as_str().unwrap().to_owned()
}

async fn rotate(server: &Server, token: &str, at_once: bool) -> u16 {
    let body = json!({ "at_once": at_once });
    let answer = server.post("/v1/signing-keys", Some(token), &body).await;
    answer.status.as_u16()
}

/// Moves the next signing key's activation time to `ago_ms` milliseconds ago, then runs key maintenance.
async fn later(server: &Server, ago_ms: u128) {
    let store = memory(server);
    let stored = store.get("/aegis/v1/secret/root").await.unwrap().unwrap();
    let mut root: Value = stored.read().unwrap();
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    root["next"]["from_ms"] = json!(u64::try_from(now - ago_ms).unwrap());
    store
        .commit(Commit::default().put(&stored.key, &root))
        .await
        .unwrap();
    server.aegis.tend_signing_key().await.unwrap();
}

async fn published(server: &Server) -> usize {
    let keys = server
        .send("GET", "/jwks.json", &common::As::Nobody, "", String::new())
        .await;
    keys.json()["keys"].as_array().unwrap().len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_valid_token_is_refused_and_no_retired_key_accepted() {
    let (server, root) = bootstrapped().await;
    let server = Arc::new(server);
    // A background client keeps sending requests and refreshing its session.
    let works = Arc::clone(&server);
    let over = Arc::new(AtomicBool::new(false));
    let stop = Arc::clone(&over);
    let mut tokens = server.tokens("root").await;
    let mut work = tokio::task::JoinSet::new();
    work.spawn(async move {
        let mut calls = 0;
        while !stop.load(Ordering::Relaxed) {
            let me = works.get("/v1/whoami", &tokens.str("/access_token")).await;
            assert_eq!(me.status, 200, "{}", me.text);
            let form = format!(
                "grant_type=refresh_token&refresh_token={}",
                tokens.str("/refresh_token")
            );
            tokens = works.form("/oauth2/token", &form).await;
            assert_eq!(tokens.status, 200, "{}", tokens.text);
            calls += 2;
        }
        calls
    });
    let old = key_of(&root);
    assert_eq!(rotate(&server, &root, false).await, 204);
    assert_eq!(
        rotate(&server, &root, false).await,
        412,
        "only one rotation may run at a time"
    );
    assert_eq!(published(&server).await, 2);
    let before = server.sign_in("root").await;
    assert_eq!(
        key_of(&before),
        old,
        "the next key must not sign before verifiers know it"
    );
    later(&server, 1).await;
    let after = server.sign_in("root").await;
    assert_ne!(key_of(&after), old);
    for token in [&root, &before, &after] {
        assert_eq!(server.get("/v1/whoami", token).await.status, 200);
    }
    // Give the background client time to refresh several times with the new key.
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    over.store(true, Ordering::Relaxed);
    println!(
        "{} calls while the key was replaced",
        work.join_next().await.unwrap().unwrap()
    );
    later(&server, 16 * 60 * 1000).await;
    assert_eq!(published(&server).await, 1);
    for (token, status) in [(&root, 401), (&before, 401), (&after, 200)] {
        assert_eq!(server.get("/v1/whoami", token).await.status, status);
    }

    // An immediate rotation, as for a stolen key, invalidates access tokens but keeps sessions.
    let refresh = server.tokens("root").await.str("/refresh_token");
    assert_eq!(rotate(&server, &after, true).await, 204);
    assert_eq!(server.get("/v1/whoami", &after).await.status, 401);
    let next = server.token_for_credentials(&refresh).await;
    assert_eq!(
        server.get("/v1/whoami", &next.str("/access_token")).await.status,
        200
    );
    assert_eq!(published(&server).await, 1);
}

/// Simulates a server that has not yet read the new key after another server did an immediate rotation.
#[tokio::test]
async fn a_refresh_token_that_brought_nothing_stays_good() {
    let (server, _) = bootstrapped().await;
    let tokens = server.tokens("root").await;
    let refresh = tokens.str("/refresh_token");
    let store = memory(&server);
    let key = signing_key_key(&key_of(&tokens.str("/access_token")));
    let old: Value = store.get(&key).await.unwrap().unwrap().read().unwrap();
    store.commit(Commit::default().delete(&key)).await.unwrap();
    assert_eq!(server.token_for_credentials(&refresh).await.status, 503);
    store.commit(Commit::default().put(&key, &old)).await.unwrap();
    assert_eq!(server.token_for_credentials(&refresh).await.status, 200);
}

#[tokio::test]
async fn a_step_with_the_authority_waits_for_every_process() {
    let (server, root) = bootstrapped().await;
    let step = async |step: &str, force: bool| {
        server
            .post(
                "/v1/authorities",
                Some(&root),
                &json!({"step": step, "force": force}),
            )
            .await
    };
    let report = async |issuer: &str, trusted: &[&str]| {
        let standing = json!({"process": "agent", "issuer": issuer, "trusted": trusted}).to_string();
        let node = common::As::Certificate("node/node01");
        assert_eq!(
            server
                .send(
                    "POST",
                    "/v1/authorities/holders",
                    &node,
                    "application/json",
                    standing
                )
                .await
                .status,
            200
        );
    };
    assert_eq!(step("retire", true).await.status, 412);
    let prepared = step("prepare", false).await;
    let old = prepared.str("/signing");
    let new = prepared.str("/next");
    assert_eq!(step("prepare", false).await.status, 412);
    report(&old, &[&old]).await;
    assert!(
        step("activate", false)
            .await
            .text
            .contains("lock out local/node/node01/agent")
    );
    report(&old, &[&old, &new]).await;
    assert_eq!(step("activate", false).await.str("/signing"), new);
    assert_eq!(step("retire", false).await.status, 412);
    assert!(
        !step("retire", true)
            .await
            .str("/certificates")
            .contains(&server.ca_cert)
    );
}

/// Replaces the store's contents with `backup` and records a different cluster ID, so that Aegis detects a
/// restore.
async fn restore(server: &Server, backup: &[Stored]) {
    let store = memory(server);
    let all = store.list("/aegis/").await.unwrap();
    let deletes = all.into_iter().map(|stored| stored.key).collect();
    store
        .commit(Commit {
            deletes,
            ..Commit::default()
        })
        .await
        .unwrap();
    let puts = backup
        .iter()
        .map(|stored| (stored.key.clone(), stored.value.clone()))
        .collect();
    store
        .commit(Commit {
            puts,
            ..Commit::default()
        })
        .await
        .unwrap();
    store
        .commit(Commit::default().put(HOME_KEY, &json!({"v": 1, "cluster_id": 7})))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_restored_backup_revives_nothing() {
    for has_witness in [true, false] {
        let (server, root) = bootstrapped().await;
        let dir = tempfile::tempdir().unwrap();
        let key = async |name: &str| server.post("/v1/keys", Some(&root), &json!({"name": name})).await;
        let revoked = key("revoked").await;
        let kept = key("kept").await;
        server.user(&root, "ada").await;
        let binding = server.bind(&root, "user/ada", "admin", "root").await;
        let refresh = server.tokens("root").await.str("/refresh_token");
        let backup = memory(&server).list("/aegis/").await.unwrap();

        let id = revoked.str("/secret").split('.').nth(1).unwrap().to_owned();
        for path in [format!("/v1/keys/{id}"), format!("/v1/bindings/{binding}")] {
            assert_eq!(
                server
                    .send(
                        "DELETE",
                        &path,
                        &common::As::Token(root.clone()),
                        "",
                        String::new()
                    )
                    .await
                    .status,
                204
            );
        }
        server.form("/oauth2/revoke", &format!("token={refresh}")).await;
        assert_eq!(rotate(&server, &root, true).await, 204);
        let mut witness = Witness::new(dir.path(), None);
        if has_witness {
            server.aegis.tend_witness(&mut witness).await.unwrap();
        }
        restore(&server, &backup).await;
        server.aegis.tend_witness(&mut witness).await.unwrap();

        let works = async |token: &str| server.get("/v1/users", token).await.status == 200;
        assert!(!works(&revoked.str("/secret")).await, "the revoked key works");
        assert!(!works(&root).await, "the retired signing key is accepted");
        assert_eq!(server.token_for_credentials(&refresh).await.status, 400);
        assert_eq!(works(&kept.str("/secret")).await, has_witness);
        // Without a revocation snapshot, the backup is the only record of role bindings, so the deleted
        // binding returns.
        assert_eq!(works(&server.sign_in("ada").await).await, !has_witness);
    }
}

#[tokio::test]
async fn a_restore_ends_every_sign_in_and_only_a_current_witness_keeps_secrets() {
    let sign_ins = [
        "user-links",
        "sessions",
        "browsers",
        "half-browsers",
        "codes",
        "chains",
        "devices",
        "client-devices",
        "user-codes",
    ];
    let secrets = ["service-accounts", "account-keys"];
    let key_of_kind = |kind: &str| format!("/aegis/v1/secret/{kind}/sample");
    for is_current in [true, false] {
        let (server, root) = bootstrapped().await;
        let store = memory(&server);
        let dir = tempfile::tempdir().unwrap();
        let wiki = Program::new(&server, &root, "wiki", false).await;
        for kind in sign_ins.into_iter().chain(secrets) {
            let commit = Commit::default().put(key_of_kind(kind), &json!({"v": 1}));
            store.commit(commit).await.unwrap();
        }
        let mut witness = Witness::new(dir.path(), None);
        server.aegis.tend_witness(&mut witness).await.unwrap();
        if !is_current {
            server.project(&root, "later").await;
        }
        let backup = store.list("/aegis/").await.unwrap();
        restore(&server, &backup).await;
        server.aegis.tend_witness(&mut witness).await.unwrap();

        for kind in sign_ins {
            assert!(store.get(&key_of_kind(kind)).await.unwrap().is_none(), "{kind}");
        }
        for kind in secrets {
            assert_eq!(
                store.get(&key_of_kind(kind)).await.unwrap().is_some(),
                is_current,
                "{kind}"
            );
        }
        let introspection = wiki
            .post(&server, "/oauth2/introspect", &[("token", "unknown")])
            .await;
        assert_eq!(introspection.status == 200, is_current, "{}", introspection.text);
    }
}
