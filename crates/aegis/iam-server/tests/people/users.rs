//! User names, deletion, changes to individual group members, failed sign-ins and administrator recovery.

use serde_json::{Value, json};

use super::{Api, NEW_PASSWORD, SSH_KEY, sign_in};
use crate::common::browser::encode;
use crate::common::{PASSWORD, RequestAuth, Server, bootstrapped, memory_store};

#[tokio::test]
async fn real_names_work_in_any_case_and_unicode_form() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    for name in [
        "Jane.Doe@example.org",
        "jane.doe",
        "jane-doe",
        "j_doe",
        "1042",
        "田中",
        "o'brien",
    ] {
        let created = api.expect(201, "POST /v1/users", json!({"name": name})).await;
        assert_eq!(created.str("/username"), name);

        // Older clients read only the field `name`, which has a restricted alphabet. That name finds the user
        // too.
        let legacy_view: iam_client::wire::UserView = serde_json::from_str(&created.text).unwrap();
        let by_legacy_name = api.get(&format!("/v1/users/{}", legacy_view.name)).await;
        assert_eq!(by_legacy_name["username"], name);

        let upper_case = encode(&name.to_uppercase());
        assert_eq!(
            api.get(&format!("/v1/users/{upper_case}")).await["username"],
            name
        );
    }

    check_combining_characters(&server, api).await;
    check_group_names_ignore_case(&server, &root, api).await;
    check_renaming(api).await;
}

/// The name and the password also match when typed with combining characters.
async fn check_combining_characters(server: &Server, api: Api<'_>) {
    let new_user = json!({"name": "jörg", "password": "grüne Wiese am Bach", "email": "jm@example.org"});
    api.expect(201, "POST /v1/users", new_user).await;
    for typed in ["JO\u{308}RG ", "JM@example.org"] {
        assert_eq!(
            sign_in(server, typed, "gru\u{308}ne Wiese am Bach").await.status,
            200,
            "{typed}"
        );
    }
    assert_eq!(
        api.get("/v1/audit?limit=1").await["items"][0]["actor_name"],
        "jörg"
    );
}

/// Group and member names ignore case, and a repeated change has no further effect. The users must exist.
async fn check_group_names_ignore_case(server: &Server, root: &str, api: Api<'_>) {
    api.expect(
        200,
        "PUT /v1/groups/Site%20Admins",
        json!({"members": ["user/JÖRG"]}),
    )
    .await;
    let change = json!({"add": ["user/1042", "user/j_doe"], "remove": ["user/jörg"]});
    for _ in 0..2 {
        let group = api
            .expect(200, "PATCH /v1/groups/site%20admins", change.clone())
            .await
            .json();
        assert_eq!(group["display_name"], "Site Admins");
        assert_eq!(group["members"], json!(["user/1042", "user/j_doe"]));
    }
    server.bind(root, "group/Site Admins", "viewer", "root").await;
}

/// A renamed user keeps the groups. The user `1042` must be a member of `Site Admins`.
async fn check_renaming(api: Api<'_>) {
    let renamed = api
        .expect(200, "PATCH /v1/users/1042", json!({"username": "Kim"}))
        .await
        .json();
    assert_eq!(renamed["name"], "kim");
    assert_eq!(renamed["groups"], json!(["Site Admins"]));
    api.expect(404, "GET /v1/users/1042", Value::Null).await;
}

#[tokio::test]
async fn look_alikes_and_forged_text_are_refused() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.expect(
        201,
        "POST /v1/users",
        json!({"name": "ace", "email": "ace@example.org"}),
    )
    .await;

    for (status, new_user) in [
        // These names look like `ace` or `root`. The first is Cyrillic, and the third has a full-width `r`.
        (409, json!({"name": "\u{430}\u{441}\u{435}"})),
        (409, json!({"name": "ROOT"})),
        (409, json!({"name": "\u{ff52}oot"})),
        (409, json!({"name": "bob", "email": "ACE@example.org"})),
        // A Cyrillic `o` among Latin letters, and a zero-width space.
        (400, json!({"name": "r\u{43e}ot"})),
        (400, json!({"name": "ro\u{200b}ot"})),
        // A line break could forge a line of output or an email header.
        (400, json!({"name": "bob", "display_name": "x\n999 admin"})),
        (
            400,
            json!({"name": "bob", "email": "a@example.org\r\nBcc: b@example.org"}),
        ),
        // A guessable password.
        (400, json!({"name": "bob", "password": "password123"})),
    ] {
        api.expect(status, "POST /v1/users", new_user).await;
    }
}

#[tokio::test]
async fn a_deleted_user_leaves_nothing_to_a_successor() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);

    // Kim gets a session, an email address, an API key, an SSH key, a password link, a group and a role.
    let kim = server.create_user(&root, "kim").await;
    let id = api
        .expect(200, "PATCH /v1/users/kim", json!({"email": "kim@example.org"}))
        .await
        .str("/id");
    let key = Api::new(&server, &kim)
        .expect(201, "POST /v1/keys", json!({"name": "ci"}))
        .await
        .str("/secret");
    api.expect(201, "POST /v1/users/kim/ssh-keys", json!({"public_key": SSH_KEY}))
        .await;
    api.expect(201, "POST /v1/users/kim/password-link", json!({}))
        .await;
    api.expect(200, "PUT /v1/groups/ops", json!({"members": ["user/kim"]}))
        .await;
    server.bind(&root, "user/kim", "admin", "root").await;

    // Root cannot delete its own account, but can delete Kim's.
    api.expect(412, "DELETE /v1/users/root", Value::Null).await;
    api.expect(204, "DELETE /v1/users/kim", Value::Null).await;
    for token in [&kim, &key] {
        assert_eq!(server.get("/v1/whoami", token).await.status, 401);
    }

    // Only the audit log (`trail`) and sessions, which both expire, may still mention the user.
    for stored in memory_store(&server).list("/aegis/v1/").await.unwrap() {
        let expires = stored.key.contains("/trail/") || stored.key.contains("/sessions/");
        let mentions_user = stored.key.contains(&id) || String::from_utf8_lossy(&stored.value).contains(&id);
        assert!(expires || !mentions_user, "{}", stored.key);
    }

    let successor = api.expect(201, "POST /v1/users", json!({"name": "kim"})).await;
    assert_ne!(successor.str("/id"), id);
    assert_eq!(sign_in(&server, "kim", PASSWORD).await.status, 401);
}

#[tokio::test]
async fn a_project_that_predates_the_default_quota_has_its_limit_raised_once() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let deny = json!({"on": "project/default", "actions": ["vmc.vm.stop"]});

    // A project may have 100 deny rules by default. The migration raises the limit of an existing project to
    // twice its usage, here to 102, which makes room for the second batch. The migration runs only once, so
    // the second call raises nothing and rule 103 is refused.
    let batch_size = 51;
    for _batch in 0..2 {
        for _ in 0..batch_size {
            api.expect(201, "POST /v1/denies", deny.clone()).await;
        }
        server.aegis.migrate_quotas().await.unwrap();
    }
    api.expect(429, "POST /v1/denies", deny).await;

    // Invalid quota updates are rejected.
    for update in [
        // An unknown kind.
        json!({"limits": {"moons": 1}}),
        // Above the hard maximum of 16.
        json!({"limits": {"networks": 17}}),
        // The limit on VMs belongs to PlasmaVMC, the VM service, and cannot be set here.
        json!({"limits": {"vms": 1}}),
        // Two changes to one kind.
        json!({"reset": ["images"], "unlimited": ["images"]}),
    ] {
        api.expect(400, "PATCH /v1/projects/default/quotas", update).await;
    }
}

#[tokio::test]
async fn a_deleted_project_can_be_restored_with_its_id() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.expect(201, "POST /v1/organisations", json!({"name": "lab"}))
        .await;
    let id = api
        .expect(
            201,
            "POST /v1/projects",
            json!({"name": "web", "organisation": "lab"}),
        )
        .await
        .str("/id");
    let owner = server.create_user(&root, "kim").await;

    // Create more bindings than fit into one transaction.
    for number in 0..101 {
        server
            .bind(
                &root,
                &format!("workload/service/app{number}"),
                "viewer",
                "project/web",
            )
            .await;
    }
    server.bind(&root, "user/kim", "admin", "project/web").await;
    Api::new(&server, &owner)
        .expect(403, "DELETE /v1/projects/web", Value::Null)
        .await;
    api.expect(
        201,
        "POST /v1/projects/web/service-accounts",
        json!({"name": "ci"}),
    )
    .await;

    delete_project_and_organisation(api).await;

    // The project returns with its bindings, in the default organisation because its own is gone.
    let restored = api
        .expect(200, "POST /v1/projects/web/undelete", Value::Null)
        .await;
    assert_eq!(restored.str("/id"), id);
    assert_eq!(restored.str("/organisation"), "default");
    Api::new(&server, &owner)
        .expect(200, "GET /v1/projects/web", Value::Null)
        .await;

    // The project can also be restored without its bindings.
    api.expect(204, "DELETE /v1/projects/web", Value::Null).await;
    api.expect(
        200,
        "POST /v1/projects/web/undelete?without_bindings=true",
        Value::Null,
    )
    .await;
    Api::new(&server, &owner)
        .expect(404, "GET /v1/projects/web", Value::Null)
        .await;
}

/// Only empty projects and organisations can be deleted. The organisation `lab` contains the project `web`,
/// which contains the service account `ci`. The default organisation can never be deleted.
async fn delete_project_and_organisation(api: Api<'_>) {
    for (status, request) in [
        (412, "DELETE /v1/projects/web"),
        (412, "DELETE /v1/organisations/lab"),
        (204, "DELETE /v1/projects/web/service-accounts/ci"),
        (204, "DELETE /v1/projects/web"),
        (404, "GET /v1/projects/web"),
        (204, "DELETE /v1/organisations/lab"),
        (412, "DELETE /v1/organisations/default"),
    ] {
        api.expect(status, request, Value::Null).await;
    }
}

#[tokio::test]
async fn failed_sign_ins_name_the_account_but_not_what_was_typed() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    sign_in(&server, "ROOT", "wrong").await;
    // A user types a password, which contains "canary", into the username field.
    sign_in(&server, NEW_PASSWORD, "wrong").await;

    // The log lists the newest entry first.
    let log = api.get("/v1/audit?action=user.sign-in-failed").await;
    let id = api.get("/v1/whoami").await["id"].as_str().unwrap().to_owned();
    assert_eq!(log["items"][1]["target"], format!("user/{id}"));
    assert_eq!(log["items"][1]["detail"], "root: incorrect password");
    assert_eq!(log["items"][0]["target"], "user/unknown");
    assert!(!log.to_string().contains("canary"), "{log}");
}

#[tokio::test]
async fn a_help_desk_cannot_take_over_an_administrator() {
    let (server, root) = bootstrapped().await;
    let token = Api::new(&server, &root).create_help_desk_user().await;
    let desk = Api::new(&server, &token);
    desk.expect(201, "POST /v1/users", json!({"name": "kim"})).await;

    // Each request is refused when `NAME` is root, and allowed when it is kim.
    for (status, request, body) in [
        (201, "POST /v1/users/NAME/password-link", json!({})),
        (200, "PATCH /v1/users/NAME", json!({"email": "desk@example.org"})),
        (200, "PATCH /v1/users/NAME", json!({"password": NEW_PASSWORD})),
        (
            201,
            "POST /v1/users/NAME/ssh-keys",
            json!({"public_key": SSH_KEY}),
        ),
        (200, "PATCH /v1/users/NAME", json!({"username": "former"})),
    ] {
        desk.expect(403, &request.replace("NAME", "root"), body.clone())
            .await;
        desk.expect(status, &request.replace("NAME", "kim"), body).await;
    }
}

#[tokio::test]
async fn only_an_administrator_changes_smtp_directory_and_sign_in_settings() {
    let (server, root) = bootstrapped().await;
    let token = Api::new(&server, &root).create_help_desk_user().await;
    let desk = Api::new(&server, &token);
    let port = test_env::reserve_port().unwrap();
    desk.expect(
        403,
        "PUT /v1/smtp",
        json!({"host": "127.0.0.1", "port": port, "from": "a@example.org"}),
    )
    .await;
    desk.expect(
        403,
        "PUT /v1/directories/own",
        json!({"url": format!("ldap://127.0.0.1:{port}")}),
    )
    .await;
    desk.expect(403, "PATCH /v1/sign-in-settings", json!({"require_mfa": false}))
        .await;
}

/// The operator is whoever has root access to the first node, and with it the certificate `operator/root`.
#[tokio::test]
async fn only_the_operator_recovers_an_administrator() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    server.create_user(&root, "kim").await;
    api.expect(200, "PATCH /v1/users/kim", json!({"disabled": true}))
        .await;
    let recover = async |auth: RequestAuth, name: &str| {
        server
            .send_without_body("POST", &format!("/v1/users/{name}/recover"), &auth)
            .await
    };

    // Neither an administrator's token nor the certificate of a service or a node is enough.
    for auth in [
        RequestAuth::Token(root.clone()),
        RequestAuth::Certificate("service/kindling"),
        RequestAuth::Certificate("node/one"),
    ] {
        assert_eq!(recover(auth, "kim").await.status, 403);
    }

    // The operator gets a password link for an administrator, who is enabled or created if necessary.
    for name in ["kim", "new.admin"] {
        let link = recover(RequestAuth::Certificate("operator/root"), name)
            .await
            .str("/url");
        assert_eq!(sign_in(&server, name, PASSWORD).await.status, 401);
        assert_eq!(
            super::links::set_password(&server, &link, PASSWORD).await.status,
            200
        );
        let token = server.sign_in(name).await;
        assert_eq!(
            Api::new(&server, &token).get("/v1/whoami").await["bindings"][0]["role"],
            "admin"
        );
    }
}
