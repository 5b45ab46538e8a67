//! Privilege escalation over HTTP. Each attempt is refused, and then succeeds for a caller who holds the
//! permissions, which shows that the request itself is valid.
//!
//! Scopes form a tree: `root`, organisations, folders, projects. A binding grants a role on a scope and on
//! everything below it. The first administrator is also named `root`.

use crate::common;
use crate::common::{RequestAuth, Server, TestResponse, bootstrapped};
use serde_json::{Value, json};

/// Sends a request with a bearer token. A null `body` means no body.
async fn send(server: &Server, token: &str, method: &str, path: &str, body: Value) -> TestResponse {
    let (content_type, text) = if body.is_null() {
        ("", String::new())
    } else {
        ("application/json", body.to_string())
    };
    server
        .send(
            method,
            path,
            &RequestAuth::Token(token.to_owned()),
            content_type,
            text,
        )
        .await
}

async fn send_ok(server: &Server, token: &str, method: &str, path: &str, body: Value) -> TestResponse {
    let response = send(server, token, method, path, body).await;
    assert!(response.status.is_success(), "{method} {path}: {}", response.text);
    response
}

async fn post_ok(server: &Server, token: &str, path: &str, body: Value) -> TestResponse {
    send_ok(server, token, "POST", path, body).await
}

const FOLDERS: &str = "/v1/organisations/default/folders";

/// Sets up Anna as a limited administrator, and returns the server, root's token and her token.
///
/// Anna is an admin of the folder `hers`, which contains the project `alpha`. With the role `delegate`, she
/// also manages groups, roles and boundaries on the root scope. Her targets for escalation are:
///
/// - the folder `theirs`, where Bob is an admin and she has only the role `small`
/// - the user `strong`, the group `ops` and the service account `robot`, which all have roles on `root`
async fn setup() -> (Server, String, String) {
    let (server, root) = bootstrapped().await;
    for name in ["hers", "theirs"] {
        post_ok(&server, &root, FOLDERS, json!({"name": name})).await;
    }
    let project = json!({"name": "alpha", "folder": "hers"});
    post_ok(&server, &root, "/v1/projects", project).await;

    let actions = [
        "iam.group.update",
        "iam.group.delete",
        "iam.role.create",
        "iam.role.update",
        "iam.boundary.set",
        "iam.user.update",
        "iam.deny.list",
        "iam.binding.create",
    ];
    let delegate_role = json!({"name": "delegate", "actions": actions});
    post_ok(&server, &root, "/v1/roles", delegate_role).await;
    let small_role = json!({"name": "small", "actions": ["vmc.vm.get"]});
    post_ok(&server, &root, "/v1/roles", small_role).await;

    let anna = server.create_user(&root, "anna").await;
    for name in ["bob", "strong"] {
        server.create_user(&root, name).await;
    }
    server.bind(&root, "user/anna", "delegate", "root").await;
    server
        .bind(&root, "user/anna", "admin", "folder/default/hers")
        .await;
    server
        .bind(&root, "user/anna", "small", "folder/default/theirs")
        .await;
    server
        .bind(&root, "user/bob", "admin", "folder/default/theirs")
        .await;
    server.bind(&root, "user/strong", "admin", "root").await;

    send_ok(&server, &root, "PUT", "/v1/groups/ops", json!({"members": []})).await;
    server.bind(&root, "group/ops", "operator", "root").await;
    let accounts = "/v1/projects/alpha/service-accounts";
    post_ok(&server, &root, accounts, json!({"name": "robot"})).await;
    server
        .bind(&root, "service-account/alpha/robot", "viewer", "root")
        .await;
    (server, root, anna)
}

/// A request that needs more permissions than Anna holds.
struct Escalation {
    name: &'static str,
    method: &'static str,
    path: &'static str,
    body: Value,
}

fn escalations() -> Vec<Escalation> {
    vec![
        Escalation {
            name: "bind on a parent scope",
            method: "POST",
            path: "/v1/bindings",
            body: json!({"subject": "user/bob", "role": "viewer", "on": "organisation/default"}),
        },
        Escalation {
            name: "bind on a sibling scope",
            method: "POST",
            path: "/v1/bindings",
            body: json!({"subject": "user/bob", "role": "viewer", "on": "folder/default/theirs"}),
        },
        Escalation {
            name: "bind on the root scope with a condition",
            method: "POST",
            path: "/v1/bindings",
            body: json!({"subject": "user/bob", "role": "viewer", "on": "root",
                "condition": {"not_after_s": 4_000_000_000_u64}}),
        },
        Escalation {
            name: "add a member to a more privileged group",
            method: "PUT",
            path: "/v1/groups/ops",
            body: json!({"members": ["user/bob"]}),
        },
        Escalation {
            name: "extend a role that is bound to Anna",
            method: "PUT",
            path: "/v1/roles/small",
            body: json!({"actions": ["vmc.vm.get", "vmc.vm.delete"]}),
        },
        Escalation {
            name: "create a secret for a more privileged account",
            method: "POST",
            path: "/v1/projects/alpha/service-accounts/robot/secrets",
            body: Value::Null,
        },
        Escalation {
            name: "re-enable a more privileged user",
            method: "PATCH",
            path: "/v1/users/strong",
            body: json!({"disabled": false}),
        },
        Escalation {
            name: "set the boundary of a more privileged user",
            method: "PUT",
            path: "/v1/boundaries",
            body: json!({"subject": "user/strong", "limit": {"role": "admin", "on": "root"}}),
        },
        Escalation {
            name: "extend Anna's own delegate role",
            method: "PUT",
            path: "/v1/roles/delegate",
            body: json!({"actions": ["iam.user.create"]}),
        },
    ]
}

#[tokio::test]
async fn every_escalation_is_refused_for_a_limited_admin_and_allowed_for_root() {
    let (server, root, anna) = setup().await;
    let annas_folder = "folder/default/hers";

    // Anna can grant the permissions that she holds, with or without a condition.
    for binding in [
        json!({"subject": "user/bob", "role": "admin", "on": annas_folder}),
        json!({"subject": "user/bob", "role": "operator", "on": "project/alpha",
            "condition": {"mfa_within_s": 60}}),
        json!({"subject": "user/bob", "role": "small", "on": "folder/default/theirs"}),
    ] {
        post_ok(&server, &anna, "/v1/bindings", binding).await;
    }

    // Disable the administrator `strong`, so that Anna can try to enable that user again.
    let disable = json!({"disabled": true});
    send_ok(&server, &root, "PATCH", "/v1/users/strong", disable).await;

    for Escalation {
        name,
        method,
        path,
        body,
    } in escalations()
    {
        // The status is 404 where Anna may not even see the target.
        let response = send(&server, &anna, method, path, body.clone()).await;
        assert!(
            [403, 404].contains(&response.status.as_u16()),
            "{name}: {} {}",
            response.status,
            response.text
        );
        send_ok(&server, &root, method, path, body).await;
    }
}

/// Returns the HTTP status.
async fn move_alpha_to_folder(server: &Server, token: &str, folder: &str) -> u16 {
    let body = json!({"folder": folder});
    let response = send(server, token, "PATCH", "/v1/projects/alpha", body).await;
    response.status.as_u16()
}

#[tokio::test]
async fn moving_a_project_cannot_escalate_or_escape_a_deny_policy() {
    let (server, root, anna) = setup().await;

    // Anna may move projects into `theirs`, where Bob is an admin and she has almost no permissions.
    let actions = ["iam.project.create", "iam.organisation.get"];
    let mover_role = json!({"name": "mover", "actions": actions});
    post_ok(&server, &root, "/v1/roles", mover_role).await;
    server
        .bind(&root, "user/anna", "mover", "folder/default/theirs")
        .await;

    // The move is allowed, because Anna holds every permission on the project that Bob gains by it. Root then
    // moves the project back for the next checks.
    assert_eq!(move_alpha_to_folder(&server, &anna, "theirs").await, 200);
    assert_eq!(move_alpha_to_folder(&server, &root, "hers").await, 200);

    check_deny_policy_cannot_be_escaped(&server, &root, &anna).await;
    check_moved_project_inherits_bindings(&server, &root).await;
}

async fn check_deny_policy_cannot_be_escaped(server: &Server, root: &str, anna: &str) {
    // Only root can put a deny policy on Anna's folder. It overrules her binding.
    let deny_policy = json!({"on": "folder/default/hers", "actions": ["vmc.vm.delete"]});
    let refused = send(server, anna, "POST", "/v1/denies", deny_policy.clone()).await;
    assert_eq!(
        refused.status, 403,
        "a deny policy needs permission on the parent scope: {}",
        refused.text
    );
    let deny_id = post_ok(server, root, "/v1/denies", deny_policy).await.str("/id");
    let check = json!({"subject": "user/anna", "action": "vmc.vm.delete", "on": "project/alpha"});
    let response = post_ok(server, root, "/v1/check", check.clone()).await.json();
    assert_eq!(response["because"], json!([format!("deny/{deny_id}")]));
    assert_eq!(response["overruled"].as_array().unwrap().len(), 1, "{response}");

    // Anna can neither move the project away from the policy nor delete the policy.
    assert_eq!(
        move_alpha_to_folder(server, anna, "theirs").await,
        403,
        "the move would escape the deny policy"
    );
    let deny_path = format!("/v1/denies/{deny_id}");
    let deletion = send(server, anna, "DELETE", &deny_path, Value::Null).await;
    assert_eq!(deletion.status, 403, "{}", deletion.text);

    // Once root has deleted the policy, her binding applies again.
    send_ok(server, root, "DELETE", &deny_path, Value::Null).await;
    let response = post_ok(server, root, "/v1/check", check).await.json();
    assert_eq!(response["allowed"], json!(true));
}

/// A moved project inherits the bindings of its new folder.
async fn check_moved_project_inherits_bindings(server: &Server, root: &str) {
    let bob_is_allowed = async |on: &str| {
        let body = json!({"subject": "user/bob", "action": "vmc.vm.start", "on": on});
        post_ok(server, root, "/v1/check", body).await.json()["allowed"] == json!(true)
    };
    assert!(!bob_is_allowed("project/alpha").await);
    assert_eq!(move_alpha_to_folder(server, root, "theirs").await, 200);
    assert!(bob_is_allowed("project/alpha").await);
}

#[tokio::test]
async fn boundary_limits_its_subject_who_cannot_change_it() {
    let (server, root, anna) = setup().await;

    // A boundary caps a subject's permissions. A request without a limit removes the boundary.
    let viewer_boundary = json!({"subject": "user/anna", "limit": {"role": "viewer", "on": "root"}});
    let admin_boundary = json!({"subject": "user/anna", "limit": {"role": "admin", "on": "root"}});
    let no_boundary = json!({"subject": "user/anna"});

    // Capped at `viewer`, Anna can read, but can neither grant a role nor remove the boundary.
    send_ok(&server, &root, "PUT", "/v1/boundaries", viewer_boundary).await;
    let grant = json!({"subject": "user/bob", "role": "viewer", "on": "project/alpha"});
    let response = send(&server, &anna, "POST", "/v1/bindings", grant.clone()).await;
    assert_eq!(response.status, 403);
    let response = send(&server, &anna, "PUT", "/v1/boundaries", no_boundary.clone()).await;
    assert_eq!(response.status, 403);
    let response = send(&server, &anna, "GET", "/v1/projects/alpha", Value::Null).await;
    assert_eq!(response.status, 200);

    // Root removes the boundary. Anna still cannot change it, but can grant the role now.
    send_ok(&server, &root, "PUT", "/v1/boundaries", no_boundary.clone()).await;
    let response = send(&server, &anna, "PUT", "/v1/boundaries", no_boundary).await;
    assert_eq!(response.status, 200, "a request that changes nothing is allowed");
    let response = send(&server, &anna, "PUT", "/v1/boundaries", admin_boundary).await;
    assert_eq!(response.status, 403, "Anna cannot set her own boundary");
    post_ok(&server, &anna, "/v1/bindings", grant).await;
}

#[tokio::test]
async fn restricted_token_can_never_be_widened() {
    let (server, root, anna) = setup().await;
    let restrict = async |token: &str, role: &str, on: &str| {
        let limit = json!({"role": role, "on": on});
        send(&server, token, "POST", "/v1/whoami/tokens", limit).await
    };

    // A token of root that is restricted to viewing one project can do nothing else.
    let response = restrict(&root, "viewer", "project/alpha").await;
    assert_eq!(response.status, 200, "{}", response.text);
    assert!(response.json()["expires_in"].as_u64().unwrap() <= 600);
    let restricted = response.str("/access_token");
    let response = send(&server, &restricted, "GET", "/v1/projects/alpha", Value::Null).await;
    assert_eq!(response.status, 200);
    let response = send(&server, &restricted, "GET", "/v1/projects/default", Value::Null).await;
    assert_eq!(response.status, 404);
    let response = send(&server, &restricted, "GET", "/v1/users", Value::Null).await;
    assert_eq!(response.status, 403);
    let grant = json!({"subject": "user/anna", "role": "viewer", "on": "project/alpha"});
    let response = send(&server, &restricted, "POST", "/v1/bindings", grant).await;
    assert_eq!(response.status, 403);
    let password = json!({"old_password": common::PASSWORD, "new_password": "another correct horse"});
    let response = send(&server, &restricted, "POST", "/v1/whoami/password", password).await;
    assert_eq!(response.status, 403);

    // The token can be restricted further, but never widened in role, scope or lifetime.
    assert_eq!(restrict(&restricted, "viewer", "project/alpha").await.status, 200);
    assert_eq!(
        restrict(&restricted, "operator", "project/alpha").await.status,
        403
    );
    let widened_scope = restrict(&restricted, "viewer", "root").await;
    assert!([403, 404].contains(&widened_scope.status.as_u16()));

    // Custom roles are refused, because they could gain permissions later.
    assert_eq!(restrict(&anna, "small", "project/alpha").await.status, 400);

    // A restricted token never has more permissions than its principal.
    let anna_restricted = restrict(&anna, "admin", "root").await.str("/access_token");
    let response = send(&server, &anna_restricted, "GET", "/v1/users", Value::Null).await;
    assert_eq!(response.status, 403);
}

#[tokio::test]
async fn searches_and_dry_runs_agree_with_checks_and_change_nothing() {
    let (server, root, anna) = setup().await;
    let search = async |token: &str, path: &str, body: Value| {
        post_ok(&server, token, path, body).await.json()["items"].clone()
    };

    // Besides the two administrators, the operator's certificate (`workload/operator/root`) may create users.
    let subjects = search(
        &root,
        "/v1/search/who",
        json!({"action": "iam.user.create", "on": "root"}),
    )
    .await;
    assert_eq!(
        subjects,
        json!(["user/root", "user/strong", "workload/operator/root"])
    );
    let scopes = search(
        &root,
        "/v1/search/where",
        json!({"subject": "user/bob", "action": "vmc.vm.start"}),
    )
    .await;
    assert_eq!(scopes, json!(["folder/default/theirs"]));

    // When searching for another user, Anna sees only the scopes whose bindings she may list.
    let scopes = search(
        &anna,
        "/v1/search/where",
        json!({"subject": "user/bob", "action": "vmc.vm.start"}),
    )
    .await;
    assert_eq!(scopes, json!([]));

    // In `theirs`, Anna has `vmc.vm.get` from the role `small`, and no other permission on VMs.
    let actions = search(&anna, "/v1/search/what", json!({"on": "folder/default/theirs"})).await;
    assert!(actions.as_array().unwrap().contains(&json!("vmc.vm.get")));
    assert!(!actions.to_string().contains("vmc.vm.list"));

    check_dry_run(&server, &root).await;
}

/// A dry run lists the decisions that the changes would alter.
async fn check_dry_run(server: &Server, root: &str) {
    let dry_run = json!({"changes": [
        {"change": "put_group", "name": "ops", "members": ["user/bob"]},
        {"change": "create_deny", "on": "root", "actions": ["vmc.vm.console"]},
    ]});
    let before = server.store.dump();
    let simulation = post_ok(server, root, "/v1/simulate", dry_run).await.json();
    assert_eq!(server.store.dump(), before, "a dry run writes nothing");

    let differences = simulation["differences"].as_array().unwrap();
    let becomes_allowed = true;
    let becomes_denied = false;
    let lists_difference = |subject: &str, action: &str, on: &str, allowed: bool| {
        let difference = json!({"subject": subject, "action": action, "on": on, "allowed": allowed});
        differences.contains(&difference)
    };
    assert!(
        lists_difference("user/bob", "vmc.vm.start", "project/alpha", becomes_allowed),
        "{simulation}"
    );
    assert!(
        lists_difference("user/root", "vmc.vm.console", "project/alpha", becomes_denied),
        "{simulation}"
    );
    // The group would give Bob the console too, but the deny policy prevents that.
    assert!(
        !lists_difference("user/bob", "vmc.vm.console", "project/alpha", becomes_allowed),
        "{simulation}"
    );
}

#[tokio::test]
async fn database_certificate_requires_unconditional_permissions() {
    let (server, root) = bootstrapped().await;
    let anna = server.create_user(&root, "anna").await;

    // A database certificate lets its holder read and write the database `shop`.
    let (key, csr) = hearth_service::pki::signing_request("any").unwrap();
    let request =
        json!({"database": "shop", "project": "default", "generation": 255, "days": 30, "csr": csr});
    let request_certificate = async |token: &str| {
        server
            .post("/v1/certificates/database", Some(token), &request)
            .await
    };
    // This condition holds until the year 2255.
    let true_condition = json!({"not_after_s": 9_000_000_000_u64});

    // A conditional binding is not enough, even while its condition holds.
    let binding = json!({
        "subject": "user/anna",
        "role": "admin",
        "on": "project/default",
        "condition": true_condition,
    });
    post_ok(&server, &root, "/v1/bindings", binding).await;
    let refused = request_certificate(&anna).await;
    assert!(refused.text.contains("do not hold `db.key.read`"));
    server.bind(&root, "user/anna", "admin", "project/default").await;
    assert_eq!(request_certificate(&anna).await.status, 200);

    // Unlike `anna`, a session's ordinary access token lacks the audience for creating credentials.
    let ordinary_token = server.session_tokens("anna").await.str("/access_token");
    let response = request_certificate(&ordinary_token).await;
    assert_eq!(response.status, 401);

    // The certificate expires with the API key that requested it, and cannot be used as a server certificate.
    let one_day_key = json!({"name": "ci", "days": 1});
    let api_key = post_ok(&server, &anna, "/v1/keys", one_day_key).await;
    let issued = request_certificate(&api_key.str("/secret")).await;
    let dir = tempfile::tempdir().unwrap();
    assert_client_certificate_for_one_day(&issued, key, &dir);

    // A deny policy counts even while its exception holds.
    let deny_policy =
        json!({"on": "organisation/default", "actions": ["db.key.write"], "unless": true_condition});
    post_ok(&server, &root, "/v1/denies", deny_policy).await;
    let refused = request_certificate(&anna).await;
    assert!(refused.text.contains("do not hold `db.key.write`"));
}

fn assert_client_certificate_for_one_day(issued: &TestResponse, key: String, dir: &tempfile::TempDir) {
    let write_file = |name: &str, text: String| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let tls = hearth_service::config::TlsConfig {
        ca: write_file("ca", issued.str("/ca")),
        cert: write_file("cert", issued.str("/certificate")),
        key: write_file("key", key),
    };
    let identity = hearth_service::tls::Identity::load(&tls).unwrap();
    // The path ends with the database and its generation, 255, in hex.
    assert!(identity.local_identity().path.ends_with("/shop/ff"));

    // The only DNS name is `ID.grant.invalid`, which serves for revocation and matches no server.
    let names = identity.names();
    assert_eq!(names.dns.len(), 1);
    assert!(names.dns.iter().all(|name| name.ends_with(".grant.invalid")));
    assert!(names.ips.is_empty());
    let (from, until) = identity.validity();
    assert_eq!(until.duration_since(from).unwrap().as_secs() / 3600, 24);
}
