//! Authorization invariants: no caller can grant more than it holds, every change writes one audit record,
//! and no secret is stored in plain text.

use std::collections::BTreeSet;

use crate::common;
use crate::common::{PASSWORD, RequestAuth, Server, TOKEN, bootstrapped};
use axum::http::StatusCode;
use hearth_service::pki::signing_request;
use serde_json::json;

#[tokio::test]
async fn a_user_cannot_grant_permissions_they_lack() {
    let (server, root) = bootstrapped().await;
    server.create_project(&root, "alpha").await;
    server.create_project(&root, "omega").await;
    let anna = server.create_user(&root, "anna").await;
    server.create_user(&root, "bert").await;
    server.bind(&root, "user/anna", "admin", "project/alpha").await;
    let grant = async |token: &str, subject: &str, role: &str, scope: &str| {
        server
            .post(
                "/v1/bindings",
                Some(token),
                &json!({"subject": subject, "role": role, "on": scope}),
            )
            .await
            .status
    };

    // Anna can grant roles in her own project.
    assert_eq!(
        grant(&anna, "user/bert", "admin", "project/alpha").await,
        StatusCode::CREATED
    );
    assert_eq!(
        grant(&anna, "user/bert", "admin", "project/alpha").await,
        StatusCode::CONFLICT,
        "granted already"
    );

    // She cannot grant them above it, or in a project that she cannot see.
    for scope in ["root", "organisation/default"] {
        assert_eq!(
            grant(&anna, "user/anna", "viewer", scope).await,
            StatusCode::FORBIDDEN,
            "{scope}"
        );
    }
    assert_eq!(
        grant(&anna, "user/anna", "admin", "project/omega").await,
        StatusCode::NOT_FOUND
    );

    // A user must exist, and a subject must be well-formed. A workload needs no record, so it is accepted.
    assert_eq!(
        grant(&anna, "user/nobody", "viewer", "project/alpha").await,
        StatusCode::NOT_FOUND
    );
    assert_eq!(
        grant(&anna, "anna", "viewer", "project/alpha").await,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(
        grant(&anna, "workload/service/flashdns", "viewer", "project/alpha").await,
        StatusCode::CREATED
    );
}

/// A service account's secret lets its holder act as that account, so creating one is equivalent to granting
/// all of the account's permissions.
#[tokio::test]
async fn creating_a_secret_for_a_more_privileged_account_is_refused() {
    let (server, root) = bootstrapped().await;
    server.create_project(&root, "alpha").await;
    let anna = server.create_user(&root, "anna").await;
    server.bind(&root, "user/anna", "admin", "project/alpha").await;
    let accounts = "/v1/projects/alpha/service-accounts";
    let response = server
        .post(accounts, Some(&anna), &json!({"name": "robot"}))
        .await;
    assert_eq!(response.status, StatusCode::CREATED);
    let create_secret = async || {
        server
            .post(&format!("{accounts}/robot/secrets"), Some(&anna), &json!({}))
            .await
            .status
    };
    assert_eq!(create_secret().await, StatusCode::CREATED);

    // Anna is refused while the account has a role outside her project.
    let binding = server
        .bind(
            &root,
            "service-account/alpha/robot",
            "operator",
            "organisation/default",
        )
        .await;
    assert_eq!(create_secret().await, StatusCode::FORBIDDEN);

    // Without that role, she may create secrets again.
    let deleted = server
        .send_without_body(
            "DELETE",
            &format!("/v1/bindings/{binding}"),
            &RequestAuth::Token(root.clone()),
        )
        .await;
    assert_eq!(deleted.status, StatusCode::NO_CONTENT);
    assert_eq!(create_secret().await, StatusCode::CREATED);

    // Permissions that the account has through a group count too.
    let members = json!({"members": ["service-account/alpha/robot"]}).to_string();
    let group = server
        .send_json(
            "PUT",
            "/v1/groups/ops",
            &RequestAuth::Token(root.clone()),
            members,
        )
        .await;
    assert_eq!(group.status, StatusCode::OK, "{}", group.text);
    server.bind(&root, "group/ops", "viewer", "root").await;
    assert_eq!(create_secret().await, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn group_membership_grants_and_revokes_permissions() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    let set_members = async |name: &str, members: &[&str]| {
        let body = json!({"members": members}).to_string();
        server
            .send_json(
                "PUT",
                &format!("/v1/groups/{name}"),
                &RequestAuth::Token(root.clone()),
                body,
            )
            .await
    };

    // Groups can be nested, but cannot form a cycle or contain unknown members.
    assert_eq!(set_members("inner", &["user/ada"]).await.status, StatusCode::OK);
    assert_eq!(
        set_members("outer", &["group/inner"]).await.status,
        StatusCode::OK
    );
    let cycle = set_members("inner", &["user/ada", "group/outer"]).await;
    assert_eq!(cycle.status, StatusCode::PRECONDITION_FAILED);
    assert!(cycle.text.contains("contain itself"), "{}", cycle.text);
    assert_eq!(
        set_members("inner", &["group/nope"]).await.status,
        StatusCode::NOT_FOUND
    );

    // Ada has the outer group's role until she leaves the inner group.
    server
        .bind(&root, "group/outer", "operator", "project/default")
        .await;
    let create_vm = json!({"action": "vmc.vm.create", "on": "project/default"});
    let as_member = server.post("/v1/check", Some(&ada), &create_vm).await;
    assert_eq!(as_member.status, StatusCode::OK);
    assert_eq!(as_member.json()["allowed"], true);
    assert_eq!(set_members("inner", &[]).await.status, StatusCode::OK);
    let after_leaving = server.post("/v1/check", Some(&ada), &create_vm).await;
    assert_ne!(
        after_leaving.status,
        StatusCode::OK,
        "the project must no longer be visible to ada"
    );

    // The second group in the list is `outer`. Its members have not changed.
    let groups = server.get("/v1/groups", &root).await.json();
    assert_eq!(groups["items"][1]["members"], json!(["group/inner"]));
}

#[tokio::test]
async fn a_check_names_the_deciding_binding_or_policy() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let binding = server
        .bind(&root, "user/ada", "operator", "project/default")
        .await;
    let check = async |action: &str| {
        let body = json!({"subject": "user/ada", "action": action, "on": "project/default"});
        server.post("/v1/check", Some(&root), &body).await.json()
    };

    // An allowed action names the binding that allows it. An action that no binding allows has no reason.
    let allowed = check("vmc.vm.create").await;
    assert_eq!(allowed["allowed"], true);
    assert_eq!(allowed["because"], json!([format!("binding/{binding}")]));
    let denied = check("iam.binding.create").await;
    assert_eq!(denied["allowed"], false);
    assert_eq!(denied["because"], json!([]));

    // A disabled user is denied by a built-in policy.
    let body = json!({"disabled": true}).to_string();
    server
        .send_json("PATCH", "/v1/users/ada", &RequestAuth::Token(root.clone()), body)
        .await;
    let forbidden = check("vmc.vm.create").await;
    assert_eq!(forbidden["allowed"], false);
    assert_eq!(forbidden["because"], json!(["platform/disabled-principal"]));

    // An unknown action is an error.
    let response = server
        .post(
            "/v1/check",
            Some(&root),
            &json!({"action": "x.y.z", "on": "root"}),
        )
        .await;
    assert_eq!(response.status, 400);
}

#[tokio::test]
async fn the_last_administrator_cannot_be_removed() {
    let (server, root) = bootstrapped().await;
    let bindings = server.get("/v1/bindings", &root).await;
    let root_binding = bindings.str("/items/0/id");
    let path = format!("/v1/bindings/{root_binding}");
    let caller = RequestAuth::Token(root.clone());
    let response = server.send_without_body("DELETE", &path, &caller).await;
    assert_eq!(
        response.status,
        StatusCode::PRECONDITION_FAILED,
        "{}",
        response.text
    );

    // Once there is a second administrator, root can give up its role.
    server.create_user(&root, "second").await;
    server.bind(&root, "user/second", "admin", "root").await;
    let response = server.send_without_body("DELETE", &path, &caller).await;
    assert_eq!(response.status, StatusCode::NO_CONTENT);
    assert_eq!(server.get("/v1/users", &root).await.status, StatusCode::FORBIDDEN);
}

/// Each deletion is allowed by itself, but together they would leave no administrator.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn two_administrators_cannot_remove_each_other_at_the_same_time() {
    // The race is repeated, because the two requests do not overlap every time.
    for _ in 0..10 {
        let (server, root) = bootstrapped().await;
        let second = server.create_user(&root, "second").await;
        let root_binding = server.get("/v1/bindings", &root).await.str("/items/0/id");
        let second_binding = server.bind(&root, "user/second", "admin", "root").await;
        let second_binding_path = format!("/v1/bindings/{second_binding}");
        let root_binding_path = format!("/v1/bindings/{root_binding}");
        let as_root = RequestAuth::Token(root.clone());
        let as_second = RequestAuth::Token(second);
        let (root_response, second_response) = tokio::join!(
            server.send_without_body("DELETE", &second_binding_path, &as_root),
            server.send_without_body("DELETE", &root_binding_path, &as_second)
        );
        let deleted_count = [root_response.status, second_response.status]
            .iter()
            .filter(|status| **status == StatusCode::NO_CONTENT)
            .count();
        assert_eq!(
            deleted_count, 1,
            "{} {}",
            root_response.text, second_response.text
        );
    }
}

#[tokio::test]
async fn every_change_has_one_audit_record_and_paging_returns_all() {
    let (server, root) = bootstrapped().await;
    // The policy's generation rises by one with every change.
    let policy_generation = |dump: &[iam_server::store::StoredEntry]| {
        dump.iter()
            .find(|entry| entry.key.ends_with("/public/policy"))
            .unwrap()
            .read::<serde_json::Value>()
            .unwrap()["generation"]
            .as_u64()
            .unwrap()
    };
    let audit_record_count = |dump: &[iam_server::store::StoredEntry]| {
        dump.iter()
            .filter(|entry| entry.key.starts_with("/aegis/v1/trail/records/"))
            .count()
    };

    // Make four changes.
    let before = server.store.dump();
    server.create_project(&root, "alpha").await;
    server
        .post(
            "/v1/users",
            Some(&root),
            &json!({"name": "ada", "password": PASSWORD}),
        )
        .await;
    let binding = server.bind(&root, "user/ada", "viewer", "project/alpha").await;
    server
        .send_without_body(
            "DELETE",
            &format!("/v1/bindings/{binding}"),
            &RequestAuth::Token(root.clone()),
        )
        .await;

    // A refused request (here, a duplicate user) changes nothing and writes no audit record.
    server
        .post(
            "/v1/users",
            Some(&root),
            &json!({"name": "ada", "password": PASSWORD}),
        )
        .await;
    let after = server.store.dump();
    assert_eq!(policy_generation(&after) - policy_generation(&before), 4);
    assert_eq!(audit_record_count(&after) - audit_record_count(&before), 4);

    let record_count = audit_record_count(&after);
    check_paging_returns_each_record_once(&server, &root, record_count).await;

    let newest = server.get("/v1/audit?limit=1", &root).await.json();
    assert_eq!(newest["items"][0]["action"], "iam.binding.delete");
    assert_eq!(newest["items"][0]["actor_name"], "root");
}

async fn check_paging_returns_each_record_once(server: &Server, root: &str, record_count: usize) {
    let mut seen_ids = BTreeSet::new();
    let mut page_parameter = String::new();
    loop {
        let response = server
            .get(&format!("/v1/audit?limit=3{page_parameter}"), root)
            .await
            .json();
        for item in response["items"].as_array().unwrap() {
            assert!(
                seen_ids.insert(item["id"].as_u64().unwrap()),
                "listed twice: {item}"
            );
        }
        match response["next_page"].as_str() {
            Some(next) => page_parameter = format!("&page={next}"),
            None => break,
        }
    }
    assert_eq!(seen_ids.len(), record_count);
}

#[tokio::test]
async fn no_secret_is_in_the_store() {
    let (server, root) = bootstrapped().await;

    // Create more secrets: a session, a service account's secret and a device code.
    let tokens = server.session_tokens("root").await;
    server
        .post(
            "/v1/projects/default/service-accounts",
            Some(&root),
            &json!({"name": "robot"}),
        )
        .await;
    let client_secret = server
        .post(
            "/v1/projects/default/service-accounts/robot/secrets",
            Some(&root),
            &json!({}),
        )
        .await;
    let device_code = server
        .post_form("/oauth2/device_authorization", "client_id=hearth-cli")
        .await
        .str("/device_code");

    // The canaries are strings that must not appear anywhere. Of a token, the part after the last dot is
    // its secret.
    let last_segment = |text: &str| text.rsplit('.').next().unwrap().to_owned();
    let ca_key_base64: String = server
        .ca_key
        .lines()
        .filter(|line| !line.starts_with('-'))
        .collect();
    let canaries = [
        TOKEN.to_owned(),
        PASSWORD.to_owned(),
        root.clone(),
        tokens.str("/access_token"),
        last_segment(&tokens.str("/refresh_token")),
        last_segment(&client_secret.str("/client_secret")),
        last_segment(&device_code),
        ca_key_base64.chars().take(40).collect(),
        "PRIVATE KEY".to_owned(),
    ];

    let dump = server.store.dump();
    assert!(dump.len() > 10);
    for entry in &dump {
        let text = String::from_utf8_lossy(&entry.value);
        for canary in &canaries {
            assert!(!text.contains(canary.as_str()), "{canary} is in {}", entry.key);
            assert!(
                !entry.key.contains(canary.as_str()),
                "{canary} is in {}",
                entry.key
            );
        }
    }

    // Every service can read the public prefix, so it must not contain hashes of secrets.
    for entry in dump
        .iter()
        .filter(|entry| entry.key.starts_with("/aegis/v1/public/"))
    {
        let text = String::from_utf8_lossy(&entry.value);
        assert!(!text.contains("argon2"), "{}: {text}", entry.key);
        assert!(!text.contains("hash"), "{}: {text}", entry.key);
    }
}

#[tokio::test]
async fn a_renewed_certificate_has_the_callers_identity() {
    let (server, root) = bootstrapped().await;

    // The signing request names another identity, which the server must ignore.
    let (_, csr) = signing_request("service/aegis").unwrap();
    let body = json!({"csr": csr}).to_string();
    let renew = async |caller: &RequestAuth| {
        server
            .send_json("POST", "/v1/certificates/renew", caller, body.clone())
            .await
    };
    let renewed_certificate_text = async |identity| {
        let response = renew(&RequestAuth::Certificate(identity)).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        let pem = response.str("/certificate");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("leaf.pem");
        std::fs::write(&path, &pem).unwrap();
        let output = std::process::Command::new("openssl")
            .args(["x509", "-noout", "-text", "-in"])
            .arg(&path)
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    };

    // Only the API proxy's certificate has the cluster's public name. No certificate can act as a CA.
    let proxy = renewed_certificate_text("service/api").await;
    let node = renewed_certificate_text("node/node01").await;
    assert!(
        proxy.contains("DNS:aegis.test"),
        "the proxy gets the public name: {proxy}"
    );
    assert!(!node.contains("aegis.test"), "{node}");
    assert!(node.contains("URI:spiffe://hearth.test/node/node01"), "{node}");
    assert!(!node.contains("service/aegis"), "{node}");
    assert!(node.contains("CA:FALSE"), "{node}");

    // Only a caller with a certificate can renew one.
    assert_eq!(
        renew(&RequestAuth::Token(root)).await.status,
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        renew(&RequestAuth::Anonymous).await.status,
        StatusCode::UNAUTHORIZED
    );
}

#[tokio::test]
async fn another_seal_key_does_not_open_the_store() {
    let (server, _) = bootstrapped().await;
    // The seal key encrypts the secrets in the store. The harness has used the key `[7; 32]`.
    let secrets = iam_server::app::Secrets {
        sealer: std::sync::Arc::new(iam_server::seal::Sealer::new([8; 32])),
        ..common::secrets()
    };
    let authorizer = server.aegis.authorizer().clone();
    let store = server.store.clone().into_store();
    let error = iam_server::app::Aegis::open(store, authorizer, common::settings(), &secrets)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("the seal key is not the one"),
        "{error}"
    );
}

#[tokio::test]
async fn an_organisations_size_limit_applies_to_its_own_administrators() {
    let (server, root) = bootstrapped().await;
    let anna = server.create_user(&root, "anna").await;
    server
        .bind(&root, "user/anna", "admin", "organisation/default")
        .await;
    let create_folder = async |token: &str, number: u32| {
        let folder = json!({"name": format!("f{number}")});
        server
            .post("/v1/organisations/default/folders", Some(token), &folder)
            .await
            .status
    };

    // Anna administers the organisation and is held to its limit. Root administers the cluster and is not.
    let max_folders = 300;
    for number in 0..max_folders {
        assert_eq!(create_folder(&anna, number).await, StatusCode::CREATED);
    }
    assert_eq!(
        create_folder(&anna, max_folders).await,
        StatusCode::TOO_MANY_REQUESTS
    );
    assert_eq!(create_folder(&root, max_folders).await, StatusCode::CREATED);
}
