//! Lists and lookups reveal nothing about another user, project or organisation.

use serde_json::{Value, json};

use super::{browser_for_user, expect};
use crate::common::browser::Browser;
use crate::common::relying_party::RelyingParty;
use crate::common::{Server, bootstrapped};

#[tokio::test]
async fn a_list_has_nothing_of_another_tenant() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;

    let project_ids = create_tenants(&server, &root).await;

    server.bind(&root, "user/ada", "admin", "organisation/ours").await;
    let our_project_id = &project_ids[0];
    let their_project_id = &project_ids[1];

    check_lists(&server, &root, &ada, our_project_id).await;
    check_lookups(&server, &root, &ada, their_project_id).await;
    check_misplaced_paths(&server, &ada).await;
}

/// Creates the organisations `ours` and `theirs`. Each gets a deny policy, and a folder, a project, a service
/// account, an API key and a role that all have the organisation's name. Returns the IDs of the two projects.
async fn create_tenants(server: &Server, root: &str) -> Vec<String> {
    let create = async |path: &str, body| expect(server, root, 201, &format!("POST {path}"), body).await;
    let mut project_ids = Vec::new();
    for (name, action) in [("ours", "vmc.vm.exec"), ("theirs", "vmc.vm.stop")] {
        let organisation = format!("organisation/{name}");
        create("/v1/organisations", json!({"name": name})).await;
        create(
            &format!("/v1/organisations/{name}/folders"),
            json!({"name": name}),
        )
        .await;
        let project = create("/v1/projects", json!({"name": name, "organisation": name})).await;
        project_ids.push(project.str("/id"));
        create(
            &format!("/v1/projects/{name}/service-accounts"),
            json!({"name": name}),
        )
        .await;
        let account = format!("service-account/{name}/{name}");
        server
            .bind(root, &account, "viewer", &format!("project/{name}"))
            .await;
        create("/v1/keys", json!({"name": name, "subject": account})).await;
        create(
            "/v1/roles",
            json!({"name": name, "on": organisation, "actions": [action]}),
        )
        .await;
        create(
            "/v1/denies",
            json!({"on": format!("project/{name}"), "actions": [action]}),
        )
        .await;
    }
    project_ids
}

/// Ada administers `ours`. The lists of that organisation never mention `theirs`.
async fn check_lists(server: &Server, root: &str, ada: &str, our_project_id: &str) {
    let audit_by_project_id = format!("/v1/audit?project={our_project_id}");
    for (token, path) in [
        (root, "/v1/organisations/ours/folders"),
        (ada, "/v1/projects/ours/service-accounts"),
        (ada, "/v1/bindings?on=project/ours"),
        (ada, "/v1/denies?on=project/ours"),
        (ada, "/v1/keys?subject=service-account/ours/ours"),
        (ada, "/v1/roles"),
        (ada, "/v1/whoami"),
        (ada, "/v1/audit?project=ours"),
        (ada, &audit_by_project_id),
    ] {
        let text = server.get(path, token).await.text;
        assert!(text.contains("ours"), "{path}: {text}");
        assert!(!text.contains("theirs"), "{path}: {text}");
    }
}

/// Requests that name a resource of `theirs` work for root, but find nothing for Ada.
async fn check_lookups(server: &Server, root: &str, ada: &str, their_project_id: &str) {
    let audit_by_project_id = format!("GET /v1/audit?project={their_project_id}");
    let simulate = |change: Value| json!({"changes": [change]});
    let deny_id = server
        .get("/v1/denies?on=project/theirs", root)
        .await
        .str("/items/0/id");
    for (request, body) in [
        (audit_by_project_id.as_str(), Value::Null),
        ("GET /v1/roles/theirs", Value::Null),
        ("PUT /v1/roles/theirs", json!({"actions": ["vmc.vm.get"]})),
        (
            "POST /v1/whoami/tokens",
            json!({"role": "viewer", "on": "project/theirs"}),
        ),
        (
            "POST /v1/simulate",
            simulate(json!({"change": "delete_deny", "id": deny_id})),
        ),
        (
            "POST /v1/simulate",
            simulate(json!({"change": "put_role", "name": "theirs", "actions": ["vmc.vm.get"]})),
        ),
        (
            "POST /v1/simulate",
            simulate(json!({"change": "create_deny", "on": "project/theirs", "actions": ["vmc.vm.get"]})),
        ),
        (
            "POST /v1/simulate",
            simulate(json!({"change": "move_project", "project": "theirs", "organisation": "ours"})),
        ),
        (
            "POST /v1/simulate",
            simulate(json!({"change": "move_project", "project": "ours", "organisation": "theirs"})),
        ),
    ] {
        expect(server, ada, 404, request, body.clone()).await;
        expect(server, root, 200, request, body).await;
    }
}

/// Ada cannot reach the other tenant's resources under a path in her own organisation.
async fn check_misplaced_paths(server: &Server, ada: &str) {
    let misplaced = "GET /v1/projects/ours/service-accounts/theirs/public-keys";
    expect(server, ada, 404, misplaced, Value::Null).await;
    expect(
        server,
        ada,
        404,
        "GET /v1/organisations/ours/folders/theirs",
        Value::Null,
    )
    .await;
}

#[tokio::test]
async fn a_user_sees_no_session_of_another() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    browser_for_user(&server, "ada").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    wiki.sign_in(&server, &mut Browser::default()).await;

    // `cluster` is the session of an API token, and `program` is root's session at the OAuth client `wiki`.
    for (token, expected) in [
        (&root, vec!["browser", "cluster", "program"]),
        (&ada, vec!["browser", "cluster"]),
    ] {
        let sessions = server.get("/v1/whoami/sessions", token).await.json();
        let sessions = sessions["items"].as_array().unwrap();
        let mut kinds: Vec<_> = sessions
            .iter()
            .map(|session| session["kind"].as_str().unwrap())
            .collect();
        kinds.sort_unstable();
        assert_eq!(kinds, expected);
    }
}
