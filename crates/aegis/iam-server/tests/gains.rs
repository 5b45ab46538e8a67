//! Privilege escalation over HTTP. Each attempt is refused, and then succeeds for a caller who holds the
//! permissions, which shows that the request itself is valid.

use crate::common;
use crate::common::{Answer, As, Server, bootstrapped};
use serde_json::{Value, json};

async fn send(server: &Server, token: &str, method: &str, path: &str, body: Value) -> Answer {
    let (content, text) = if body.is_null() {
        ("", String::new())
    } else {
        ("application/json", body.to_string())
    };
    server
        .send(method, path, &As::Token(token.to_owned()), content, text)
        .await
}

async fn done(server: &Server, token: &str, method: &str, path: &str, body: Value) -> Answer {
    let answer = send(server, token, method, path, body).await;
    assert!(answer.status.is_success(), "{method} {path}: {}", answer.text);
    answer
}

const FOLDERS: &str = "/v1/organisations/default/folders";

/// Sets up Anna as a limited administrator, and returns the server, root's token and her token.
///
/// Anna is an admin of the folder `hers`, and manages groups, roles and boundaries on the root scope. Her
/// targets for escalation are the folder `theirs`, a more privileged group, a more privileged service account
/// in her project, and a role that is bound where she has few permissions.
async fn cast() -> (Server, String, String) {
    let (server, root) = bootstrapped().await;
    for name in ["hers", "theirs"] {
        done(&server, &root, "POST", FOLDERS, json!({"name": name})).await;
    }
    done(
        &server,
        &root,
        "POST",
        "/v1/projects",
        json!({"name": "alpha", "folder": "hers"}),
    )
    .await;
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
    done(
        &server,
        &root,
        "POST",
        "/v1/roles",
        json!({"name": "delegate", "actions": actions}),
    )
    .await;
    done(
        &server,
        &root,
        "POST",
        "/v1/roles",
        json!({"name": "small", "actions": ["vmc.vm.get"]}),
    )
    .await;
    let anna = server.user(&root, "anna").await;
    for name in ["bob", "strong"] {
        server.user(&root, name).await;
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
    done(&server, &root, "PUT", "/v1/groups/ops", json!({"members": []})).await;
    server.bind(&root, "group/ops", "operator", "root").await;
    let accounts = "/v1/projects/alpha/service-accounts";
    done(&server, &root, "POST", accounts, json!({"name": "robot"})).await;
    server
        .bind(&root, "service-account/alpha/robot", "viewer", "root")
        .await;
    (server, root, anna)
}

#[tokio::test]
async fn every_way_to_more_is_refused_to_her_and_open_to_root() {
    let (server, root, anna) = cast().await;
    let bind = |subject: &str, role: &str, on: &str, condition: Value| {
        let mut body = json!({"subject": subject, "role": role, "on": on});
        if !condition.is_null() {
            body["condition"] = condition;
        }
        ("POST", "/v1/bindings".to_owned(), body)
    };
    let hers = "folder/default/hers";
    // Anna can grant the permissions that she holds, with or without a condition.
    for (role, on, condition) in [
        ("admin", hers, Value::Null),
        ("operator", "project/alpha", json!({"mfa_within_s": 60})),
        ("small", "folder/default/theirs", Value::Null),
    ] {
        let (method, path, body) = bind("user/bob", role, on, condition);
        done(&server, &anna, method, &path, body).await;
    }
    done(
        &server,
        &root,
        "PATCH",
        "/v1/users/strong",
        json!({"disabled": true}),
    )
    .await;
    let role = |actions: &[&str]| json!({ "actions": actions });
    let ways = [
        (
            "bind on a parent scope",
            bind("user/bob", "viewer", "organisation/default", Value::Null),
        ),
        (
            "bind on a sibling scope",
            bind("user/bob", "viewer", "folder/default/theirs", Value::Null),
        ),
        (
            "bind on the root scope with a condition",
            bind(
                "user/bob",
                "viewer",
                "root",
                json!({"not_after_s": 4_000_000_000_u64}),
            ),
        ),
        (
            "add a member to a more privileged group",
            (
                "PUT",
                "/v1/groups/ops".to_owned(),
                json!({"members": ["user/bob"]}),
            ),
        ),
        (
            "extend a role that is bound to Anna",
            (
                "PUT",
                "/v1/roles/small".to_owned(),
                role(&["vmc.vm.get", "vmc.vm.delete"]),
            ),
        ),
        (
            "create a secret for a more privileged account",
            (
                "POST",
                "/v1/projects/alpha/service-accounts/robot/secrets".to_owned(),
                Value::Null,
            ),
        ),
        (
            "re-enable a more privileged user",
            ("PATCH", "/v1/users/strong".to_owned(), json!({"disabled": false})),
        ),
        (
            "set the boundary of a more privileged user",
            (
                "PUT",
                "/v1/boundaries".to_owned(),
                json!({"subject": "user/strong", "limit": {"role": "admin", "on": "root"}}),
            ),
        ),
        (
            "extend Anna's own delegate role",
            ("PUT", "/v1/roles/delegate".to_owned(), role(&["iam.user.create"])),
        ),
    ];
    for (name, (method, path, body)) in ways {
        let answer = send(&server, &anna, method, &path, body.clone()).await;
        assert!(
            [403, 404].contains(&answer.status.as_u16()),
            "{name}: {} {}",
            answer.status,
            answer.text
        );
        done(&server, &root, method, &path, body).await;
    }
}

#[tokio::test]
async fn a_move_gives_nothing_and_leaves_no_guard_rail_behind() {
    let (server, root, anna) = cast().await;
    // Anna may move projects into `theirs`, where Bob is an admin and she has almost no permissions.
    let actions = ["iam.project.create", "iam.organisation.get"];
    done(
        &server,
        &root,
        "POST",
        "/v1/roles",
        json!({"name": "mover", "actions": actions}),
    )
    .await;
    server
        .bind(&root, "user/anna", "mover", "folder/default/theirs")
        .await;
    let into = |folder: &str| json!({ "folder": folder });
    let moved = async |token: &str, folder: &str| {
        send(&server, token, "PATCH", "/v1/projects/alpha", into(folder))
            .await
            .status
            .as_u16()
    };
    // The move is allowed, because Anna holds every permission on the project that Bob gains by it.
    assert_eq!(moved(&anna, "theirs").await, 200);
    assert_eq!(moved(&root, "hers").await, 200);
    let rail = json!({"on": "folder/default/hers", "actions": ["vmc.vm.delete"]});
    let refused = send(&server, &anna, "POST", "/v1/denies", rail.clone()).await;
    assert_eq!(
        refused.status, 403,
        "a deny policy needs permission on the parent scope: {}",
        refused.text
    );
    let rail = done(&server, &root, "POST", "/v1/denies", rail).await.str("/id");
    let check = json!({"subject": "user/anna", "action": "vmc.vm.delete", "on": "project/alpha"});
    let answer = done(&server, &root, "POST", "/v1/check", check.clone())
        .await
        .json();
    assert_eq!(answer["because"], json!([format!("deny/{rail}")]));
    assert_eq!(answer["overruled"].as_array().unwrap().len(), 1, "{answer}");
    assert_eq!(
        moved(&anna, "theirs").await,
        403,
        "the move would escape the deny policy"
    );
    let gone = send(
        &server,
        &anna,
        "DELETE",
        &format!("/v1/denies/{rail}"),
        Value::Null,
    )
    .await;
    assert_eq!(gone.status, 403, "{}", gone.text);
    done(
        &server,
        &root,
        "DELETE",
        &format!("/v1/denies/{rail}"),
        Value::Null,
    )
    .await;
    assert_eq!(
        done(&server, &root, "POST", "/v1/check", check).await.json()["allowed"],
        json!(true)
    );
    // A moved project inherits the bindings of its new folder.
    let may = async |on: &str| {
        let body = json!({"subject": "user/bob", "action": "vmc.vm.start", "on": on});
        done(&server, &root, "POST", "/v1/check", body).await.json()["allowed"] == json!(true)
    };
    assert!(!may("project/alpha").await);
    assert_eq!(moved(&root, "theirs").await, 200);
    assert!(may("project/alpha").await);
}

#[tokio::test]
async fn a_boundary_caps_and_is_not_changed_by_whom_it_binds() {
    let (server, root, anna) = cast().await;
    let limit = json!({"role": "viewer", "on": "root"});
    done(
        &server,
        &root,
        "PUT",
        "/v1/boundaries",
        json!({"subject": "user/anna", "limit": limit}),
    )
    .await;
    let grant = json!({"subject": "user/bob", "role": "viewer", "on": "project/alpha"});
    assert_eq!(
        send(&server, &anna, "POST", "/v1/bindings", grant.clone())
            .await
            .status,
        403
    );
    assert_eq!(
        send(
            &server,
            &anna,
            "PUT",
            "/v1/boundaries",
            json!({"subject": "user/anna"})
        )
        .await
        .status,
        403
    );
    assert_eq!(
        send(&server, &anna, "GET", "/v1/projects/alpha", Value::Null)
            .await
            .status,
        200
    );
    done(
        &server,
        &root,
        "PUT",
        "/v1/boundaries",
        json!({"subject": "user/anna"}),
    )
    .await;
    assert_eq!(
        send(
            &server,
            &anna,
            "PUT",
            "/v1/boundaries",
            json!({"subject": "user/anna"})
        )
        .await
        .status,
        200,
        "a request that changes nothing is allowed"
    );
    let limit = json!({"subject": "user/anna", "limit": {"role": "admin", "on": "root"}});
    assert_eq!(
        send(&server, &anna, "PUT", "/v1/boundaries", limit).await.status,
        403,
        "Anna cannot set her own boundary"
    );
    done(&server, &anna, "POST", "/v1/bindings", grant).await;
}

#[tokio::test]
async fn a_narrowed_token_is_less_for_ever() {
    let (server, root, anna) = cast().await;
    let narrow = async |token: &str, role: &str, on: &str| {
        send(
            &server,
            token,
            "POST",
            "/v1/whoami/tokens",
            json!({"role": role, "on": on}),
        )
        .await
    };
    let answer = narrow(&root, "viewer", "project/alpha").await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    assert!(answer.json()["expires_in"].as_u64().unwrap() <= 600);
    let less = answer.str("/access_token");
    assert_eq!(
        send(&server, &less, "GET", "/v1/projects/alpha", Value::Null)
            .await
            .status,
        200
    );
    assert_eq!(
        send(&server, &less, "GET", "/v1/projects/default", Value::Null)
            .await
            .status,
        404
    );
    assert_eq!(
        send(&server, &less, "GET", "/v1/users", Value::Null).await.status,
        403
    );
    let grant = json!({"subject": "user/anna", "role": "viewer", "on": "project/alpha"});
    assert_eq!(
        send(&server, &less, "POST", "/v1/bindings", grant).await.status,
        403
    );
    let password = json!({"old_password": common::PASSWORD, "new_password": "another correct horse"});
    assert_eq!(
        send(&server, &less, "POST", "/v1/whoami/password", password)
            .await
            .status,
        403
    );
    // The token can be restricted further, but never widened in role, scope or lifetime.
    assert_eq!(narrow(&less, "viewer", "project/alpha").await.status, 200);
    assert_eq!(narrow(&less, "operator", "project/alpha").await.status, 403);
    assert!([403, 404].contains(&narrow(&less, "viewer", "root").await.status.as_u16()));
    // Custom roles are refused, because they could gain permissions later.
    assert_eq!(narrow(&anna, "small", "project/alpha").await.status, 400);
    // A restricted token never has more permissions than its principal.
    let anna_less = narrow(&anna, "admin", "root").await.str("/access_token");
    assert_eq!(
        send(&server, &anna_less, "GET", "/v1/users", Value::Null)
            .await
            .status,
        403
    );
}

#[tokio::test]
async fn searches_and_dry_runs_answer_what_checks_say_and_change_nothing() {
    let (server, root, anna) = cast().await;
    let items = async |token: &str, path: &str, body: Value| {
        done(&server, token, "POST", path, body).await.json()["items"].clone()
    };
    let who = items(
        &root,
        "/v1/search/who",
        json!({"action": "iam.user.create", "on": "root"}),
    )
    .await;
    assert_eq!(who, json!(["user/root", "user/strong", "workload/operator/root"]));
    let places = items(
        &root,
        "/v1/search/where",
        json!({"subject": "user/bob", "action": "vmc.vm.start"}),
    )
    .await;
    assert_eq!(places, json!(["folder/default/theirs"]));
    // When searching for another user, Anna sees only the scopes whose bindings she may list.
    let places = items(
        &anna,
        "/v1/search/where",
        json!({"subject": "user/bob", "action": "vmc.vm.start"}),
    )
    .await;
    assert_eq!(places, json!([]));
    let what = items(&anna, "/v1/search/what", json!({"on": "folder/default/theirs"})).await;
    assert!(
        what.as_array().unwrap().contains(&json!("vmc.vm.get")) && !what.to_string().contains("vmc.vm.list")
    );
    let trial = json!({"changes": [
        {"change": "put_group", "name": "ops", "members": ["user/bob"]},
        {"change": "create_deny", "on": "root", "actions": ["vmc.vm.console"]},
    ]});
    let before = server.store.dump();
    let simulation = done(&server, &root, "POST", "/v1/simulate", trial).await.json();
    assert_eq!(server.store.dump(), before, "a dry run writes nothing");
    let differences = simulation["differences"].as_array().unwrap();
    let has = |subject: &str, action: &str, on: &str, allowed: bool| {
        let one = json!({"subject": subject, "action": action, "on": on, "allowed": allowed});
        differences.contains(&one)
    };
    assert!(
        has("user/bob", "vmc.vm.start", "project/alpha", true),
        "{simulation}"
    );
    assert!(
        has("user/root", "vmc.vm.console", "project/alpha", false),
        "{simulation}"
    );
    assert!(
        !has("user/bob", "vmc.vm.console", "project/alpha", true),
        "{simulation}"
    );
}

#[tokio::test]
async fn a_database_s_certificate_frees_nobody_of_a_condition() {
    let (server, root) = bootstrapped().await;
    let anna = server.user(&root, "anna").await;
    let (key, csr) = hearth_service::pki::signing_request("any").unwrap();
    let new = json!({"database": "shop", "project": "default", "generation": 255, "days": 30, "csr": csr});
    let ask = async |token: &str| server.post("/v1/certificates/database", Some(token), &new).await;
    let holds_now = json!({"not_after_s": 9_000_000_000_u64});

    let binding =
        json!({"subject": "user/anna", "role": "admin", "on": "project/default", "condition": holds_now});
    done(&server, &root, "POST", "/v1/bindings", binding).await;
    assert!(ask(&anna).await.text.contains("do not hold `db.key.read`"));
    server.bind(&root, "user/anna", "admin", "project/default").await;
    assert_eq!(ask(&anna).await.status, 200);
    assert_eq!(
        ask(&server.tokens("anna").await.str("/access_token"))
            .await
            .status,
        401
    );

    // The certificate expires with the API key that requested it, and cannot be used as a server certificate.
    let api_key = done(
        &server,
        &anna,
        "POST",
        "/v1/keys",
        json!({"name": "ci", "days": 1}),
    )
    .await;
    let issued = ask(&api_key.str("/secret")).await;
    let folder = tempfile::tempdir().unwrap();
    let [ca, cert, key] = [
        ("ca", issued.str("/ca")),
        ("cert", issued.str("/certificate")),
        ("key", key),
    ]
    .map(|(name, text)| {
        std::fs::write(folder.path().join(name), text).unwrap();
        folder.path().join(name)
    });
    let identity =
        hearth_service::tls::Identity::load(&hearth_service::config::TlsConfig { ca, cert, key }).unwrap();
    assert!(identity.own().path.ends_with("/shop/ff"));
    // Its only name is that of its grant, which matches no server.
    let names = identity.names();
    assert!(
        names.dns.len() == 1
            && names.dns.iter().all(|name| name.ends_with(".grant.invalid"))
            && names.ips.is_empty()
    );
    let (from, until) = identity.validity();
    assert_eq!(until.duration_since(from).unwrap().as_secs() / 3600, 24);

    let rail = json!({"on": "organisation/default", "actions": ["db.key.write"], "unless": holds_now});
    done(&server, &root, "POST", "/v1/denies", rail).await;
    assert!(ask(&anna).await.text.contains("do not hold `db.key.write`"));
}
