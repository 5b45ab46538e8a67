//! Rotation of the token signing key under load, rotation of the certificate authority, and restores from an
//! old backup, which must not revive revoked credentials.
//!
//! A revocation snapshot is a file outside the store that records what has been revoked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use crate::common;
use crate::common::relying_party::RelyingParty;
use crate::common::{Server, bootstrapped, memory_store};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use iam_client::records::signing_key_key;
use iam_server::app::RevocationSnapshotFile;
use iam_server::store::trust_records::CLUSTER_ID_KEY;
use iam_server::store::{Commit, StoredEntry};
use serde_json::{Value, json};

fn signing_key_id(token: &str) -> String {
    let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap()).unwrap();
    let header: Value = serde_json::from_slice(&header).unwrap();
    header["kid"].as_str().unwrap().to_owned()
}

#[derive(PartialEq)]
enum Rotation {
    /// Publishes the next key, which starts to sign later.
    Gradual,
    /// Replaces the key at once, and stops accepting the old key.
    Immediate,
}

/// Starts a rotation of the signing key. Returns the HTTP status.
async fn rotate(server: &Server, token: &str, rotation: Rotation) -> u16 {
    let body = json!({ "at_once": rotation == Rotation::Immediate });
    let response = server.post("/v1/signing-keys", Some(token), &body).await;
    response.status.as_u16()
}

/// Pretends that the next signing key began to sign `elapsed` ago, then runs key maintenance.
async fn backdate_next_key(server: &Server, elapsed: Duration) {
    let store = memory_store(server);
    // This record holds the current signing key and the next one.
    let stored = store.get("/aegis/v1/secret/root").await.unwrap().unwrap();
    let mut keys_record: Value = stored.read().unwrap();
    let signs_from = SystemTime::UNIX_EPOCH.elapsed().unwrap() - elapsed;
    keys_record["next"]["from_ms"] = json!(u64::try_from(signs_from.as_millis()).unwrap());
    store
        .commit(Commit::default().put(&stored.key, &keys_record))
        .await
        .unwrap();
    server.aegis.sync_signing_keys().await.unwrap();
}

async fn published_key_count(server: &Server) -> usize {
    let keys = server
        .send_without_body("GET", "/jwks.json", &common::RequestAuth::Anonymous)
        .await;
    keys.json()["keys"].as_array().unwrap().len()
}

/// Alternates an API call with a refresh of the session; both must succeed. Returns the number of requests.
async fn call_and_refresh_until_stopped(
    server: Arc<Server>,
    mut tokens: common::TestResponse,
    stop: Arc<AtomicBool>,
) -> u32 {
    let mut calls = 0;
    while !stop.load(Ordering::Relaxed) {
        let whoami = server.get("/v1/whoami", &tokens.str("/access_token")).await;
        assert_eq!(whoami.status, 200, "{}", whoami.text);
        let form = format!(
            "grant_type=refresh_token&refresh_token={}",
            tokens.str("/refresh_token")
        );
        tokens = server.post_form("/oauth2/token", &form).await;
        assert_eq!(tokens.status, 200, "{}", tokens.text);
        calls += 2;
    }
    calls
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_valid_token_is_refused_and_no_retired_key_accepted() {
    let (server, root) = bootstrapped().await;
    let server = Arc::new(server);

    // A background client keeps calling and refreshing, and panics if a request is refused.
    let stop = Arc::new(AtomicBool::new(false));
    let tokens = server.session_tokens("root").await;
    let mut background = tokio::task::JoinSet::new();
    background.spawn(call_and_refresh_until_stopped(
        Arc::clone(&server),
        tokens,
        Arc::clone(&stop),
    ));

    // The next key is published first.
    let old_key_id = signing_key_id(&root);
    assert_eq!(rotate(&server, &root, Rotation::Gradual).await, 204);
    assert_eq!(
        rotate(&server, &root, Rotation::Gradual).await,
        412,
        "only one rotation may run at a time"
    );
    assert_eq!(published_key_count(&server).await, 2);
    let old_key_token = server.sign_in("root").await;
    assert_eq!(
        signing_key_id(&old_key_token),
        old_key_id,
        "the next key must not sign before verifiers know it"
    );

    // Once the next key signs, tokens of both keys are valid.
    backdate_next_key(&server, Duration::from_millis(1)).await;
    let new_key_token = server.sign_in("root").await;
    assert_ne!(signing_key_id(&new_key_token), old_key_id);
    for token in [&root, &old_key_token, &new_key_token] {
        assert_eq!(server.get("/v1/whoami", token).await.status, 200);
    }

    // Give the background client time to refresh several times with the new key.
    tokio::time::sleep(Duration::from_millis(200)).await;
    stop.store(true, Ordering::Relaxed);
    println!(
        "{} calls while the key was replaced",
        background.join_next().await.unwrap().unwrap()
    );

    // The old key is accepted for 15 minutes after the switch. Sixteen minutes later, it is retired.
    backdate_next_key(&server, Duration::from_secs(16 * 60)).await;
    assert_eq!(published_key_count(&server).await, 1);
    for (token, status) in [(&root, 401), (&old_key_token, 401), (&new_key_token, 200)] {
        assert_eq!(server.get("/v1/whoami", token).await.status, status);
    }

    check_immediate_rotation(&server, &new_key_token).await;
}

/// An immediate rotation, as for a stolen key, invalidates access tokens but keeps sessions.
async fn check_immediate_rotation(server: &Server, access_token: &str) {
    let refresh_token = server.session_tokens("root").await.str("/refresh_token");
    assert_eq!(rotate(server, access_token, Rotation::Immediate).await, 204);
    assert_eq!(server.get("/v1/whoami", access_token).await.status, 401);
    let refreshed = server.token_for_credentials(&refresh_token).await;
    let response = server.get("/v1/whoami", &refreshed.str("/access_token")).await;
    assert_eq!(response.status, 200);
    assert_eq!(published_key_count(server).await, 1);
}

/// After an immediate rotation by another server, a server may hold a signing key that is no longer
/// published. Deleting the key's record simulates that. The refresh then fails, but must not use up the
/// refresh token.
#[tokio::test]
async fn a_refresh_token_stays_valid_after_a_failed_refresh() {
    let (server, _) = bootstrapped().await;
    let tokens = server.session_tokens("root").await;
    let refresh_token = tokens.str("/refresh_token");
    let store = memory_store(&server);
    let key_id = signing_key_id(&tokens.str("/access_token"));
    let store_key = signing_key_key(&key_id);
    let published_key: Value = store.get(&store_key).await.unwrap().unwrap().read().unwrap();
    store.commit(Commit::default().delete(&store_key)).await.unwrap();
    assert_eq!(server.token_for_credentials(&refresh_token).await.status, 503);

    // Once the key is published again, the same refresh token works.
    store
        .commit(Commit::default().put(&store_key, &published_key))
        .await
        .unwrap();
    assert_eq!(server.token_for_credentials(&refresh_token).await.status, 200);
}

/// A CA rotation has three steps: `prepare` creates the new CA, `activate` makes it sign, and `retire`
/// removes the old CA. `force` takes a step even if that locks a process out.
#[tokio::test]
async fn a_ca_rotation_step_waits_for_every_process() {
    let (server, root) = bootstrapped().await;
    let send_step = async |body: Value| server.post("/v1/authorities", Some(&root), &body).await;
    let step = async |name: &str| send_step(json!({"step": name, "force": false})).await;
    let force_step = async |name: &str| send_step(json!({"step": name, "force": true})).await;

    // A node's agent reports which CA has issued its certificate, and which CAs it trusts.
    let report_agent_certificates = async |issuer: &str, trusted: &[&str]| {
        let certificate_status =
            json!({"process": "agent", "issuer": issuer, "trusted": trusted}).to_string();
        let node = common::RequestAuth::Certificate("node/node01");
        let response = server
            .send_json("POST", "/v1/authorities/holders", &node, certificate_status)
            .await;
        assert_eq!(response.status, 200);
    };

    // The steps must be taken in order, even with `force`.
    assert_eq!(force_step("retire").await.status, 412);
    let prepared = step("prepare").await;
    let old_ca = prepared.str("/signing");
    let new_ca = prepared.str("/next");
    assert_eq!(step("prepare").await.status, 412);

    // The new CA can sign only once the agent trusts it. The refusal names the process, on the machine
    // `local`.
    report_agent_certificates(&old_ca, &[&old_ca]).await;
    let refused = step("activate").await;
    assert!(refused.text.contains("lock out local/node/node01/agent"));
    report_agent_certificates(&old_ca, &[&old_ca, &new_ca]).await;
    assert_eq!(step("activate").await.str("/signing"), new_ca);

    // The agent's certificate is still from the old CA, so retiring the old CA needs `force`.
    assert_eq!(step("retire").await.status, 412);
    let trusted_certificates = force_step("retire").await.str("/certificates");
    assert!(!trusted_certificates.contains(&server.ca_cert));
}

/// Replaces the store's contents with `backup`. Aegis detects a restore by a changed cluster ID, so this also
/// records a different ID.
async fn restore(server: &Server, backup: &[StoredEntry]) {
    let store = memory_store(server);
    let entries = store.list("/aegis/").await.unwrap();
    let deletes = entries.into_iter().map(|stored| stored.key).collect();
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
        .commit(Commit::default().put(CLUSTER_ID_KEY, &json!({"v": 1, "cluster_id": 7})))
        .await
        .unwrap();
}

/// Returns the revocation snapshot in `dir`, for a node that does not hold the CA's key.
fn revocation_snapshot_in(dir: &std::path::Path) -> RevocationSnapshotFile {
    let authority = None;
    RevocationSnapshotFile::new(dir, authority)
}

/// Repairs the store from `snapshot` if the store was restored from a backup. Then brings `snapshot` up to
/// date with the store.
async fn repair_store_and_update_snapshot(server: &Server, snapshot: &mut RevocationSnapshotFile) {
    server.aegis.sync_revocation_snapshot(snapshot).await.unwrap();
}

#[tokio::test]
async fn a_restored_backup_does_not_revive_revoked_credentials() {
    for has_snapshot in [true, false] {
        let (server, root) = bootstrapped().await;
        let dir = tempfile::tempdir().unwrap();
        let create_key =
            async |name: &str| server.post("/v1/keys", Some(&root), &json!({"name": name})).await;
        let revoked_key = create_key("revoked").await;
        let retained_key = create_key("kept").await;
        server.create_user(&root, "ada").await;
        let binding = server.bind(&root, "user/ada", "admin", "root").await;
        let refresh_token = server.session_tokens("root").await.str("/refresh_token");
        let backup = memory_store(&server).list("/aegis/").await.unwrap();

        // After the backup, revoke an API key, a binding, a session and the signing key.
        let secret = revoked_key.str("/secret");
        // The secret has the form `KIND.ID.RANDOM`.
        let key_id = secret.split('.').nth(1).unwrap();
        for path in [format!("/v1/keys/{key_id}"), format!("/v1/bindings/{binding}")] {
            let response = server
                .send_without_body("DELETE", &path, &common::RequestAuth::Token(root.clone()))
                .await;
            assert_eq!(response.status, 204);
        }
        server
            .post_form("/oauth2/revoke", &format!("token={refresh_token}"))
            .await;
        assert_eq!(rotate(&server, &root, Rotation::Immediate).await, 204);

        // Restore the backup and let Aegis repair the store, with or without a snapshot of those revocations.
        let mut revocation_snapshot = revocation_snapshot_in(dir.path());
        if has_snapshot {
            repair_store_and_update_snapshot(&server, &mut revocation_snapshot).await;
        }
        restore(&server, &backup).await;
        repair_store_and_update_snapshot(&server, &mut revocation_snapshot).await;

        let is_accepted = async |token: &str| server.get("/v1/users", token).await.status == 200;
        assert!(
            !is_accepted(&revoked_key.str("/secret")).await,
            "the revoked key must be refused"
        );
        assert!(
            !is_accepted(&root).await,
            "the retired signing key must be refused"
        );
        assert_eq!(server.token_for_credentials(&refresh_token).await.status, 400);

        let is_retained_key_accepted = is_accepted(&retained_key.str("/secret")).await;
        let ada_token = server.sign_in("ada").await;
        let ada_has_binding = is_accepted(&ada_token).await;
        if has_snapshot {
            assert!(is_retained_key_accepted);
            assert!(!ada_has_binding);
        } else {
            // Aegis cannot tell which API keys were revoked, so it refuses them all.
            assert!(!is_retained_key_accepted);
            // The backup is the only record of role bindings, so the deleted binding returns.
            assert!(ada_has_binding);
        }
    }
}

#[tokio::test]
async fn a_restore_ends_all_sessions_and_keeps_secrets_only_with_a_current_revocation_snapshot() {
    // The store's prefixes for everything that belongs to a sign-in or a link, and for long-lived secrets.
    let session_kinds = [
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
    let secret_kinds = ["service-accounts", "account-keys"];
    let sample_key = |kind: &str| format!("/aegis/v1/secret/{kind}/sample");
    for is_snapshot_current in [true, false] {
        let (server, root) = bootstrapped().await;
        let store = memory_store(&server);
        let dir = tempfile::tempdir().unwrap();
        let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
        // Store one placeholder record of each kind.
        for kind in session_kinds.into_iter().chain(secret_kinds) {
            let commit = Commit::default().put(sample_key(kind), &json!({"v": 1}));
            store.commit(commit).await.unwrap();
        }

        let mut revocation_snapshot = revocation_snapshot_in(dir.path());
        repair_store_and_update_snapshot(&server, &mut revocation_snapshot).await;

        // A further change makes the snapshot older than the backup.
        if !is_snapshot_current {
            server.create_project(&root, "later").await;
        }
        let backup = store.list("/aegis/").await.unwrap();
        restore(&server, &backup).await;
        repair_store_and_update_snapshot(&server, &mut revocation_snapshot).await;

        for kind in session_kinds {
            assert!(store.get(&sample_key(kind)).await.unwrap().is_none(), "{kind}");
        }
        for kind in secret_kinds {
            assert_eq!(
                store.get(&sample_key(kind)).await.unwrap().is_some(),
                is_snapshot_current,
                "{kind}"
            );
        }

        // An OAuth client's secret is kept or lost like the other secrets. `wiki` authenticates this request
        // with its secret, so the status shows whether that secret is still valid.
        let introspection = wiki
            .post(&server, "/oauth2/introspect", &[("token", "unknown")])
            .await;
        assert_eq!(
            introspection.status == 200,
            is_snapshot_current,
            "{}",
            introspection.text
        );
    }
}
