//! Requests that name principals and scopes by ID, and the lookups that use an index.

use serde_json::{Value, json};

use crate::common::browser::encode;
use crate::common::{Server, bootstrapped};

async fn create(server: &Server, token: &str, path: &str, body: Value) -> String {
    let response = server.post(path, Some(token), &body).await;
    assert_eq!(response.status, 201, "{path}: {}", response.text);
    response.str("/id")
}

#[tokio::test]
async fn principals_and_scopes_are_named_by_id_in_paths_queries_and_bodies() {
    let (server, root) = bootstrapped().await;
    let create = async |path: &str, body| create(&server, &root, path, body).await;
    let organisation = create("/v1/organisations", json!({"name": "acme"})).await;
    let folders = format!("/v1/organisations/{organisation}/folders");
    let folder = create(&folders, json!({"name": "prod"})).await;
    let project = json!({"name": "shop", "organisation": organisation, "folder": folder});
    let project = create("/v1/projects", project).await;
    let user = create("/v1/users", json!({"name": "Ada.L@example.org"})).await;
    let accounts = format!("/v1/projects/{project}/service-accounts");
    let account = create(&accounts, json!({"name": "deployer"})).await;

    for (path, field, expected) in [
        (format!("{folders}/{folder}"), "/path", "folder/acme/prod"),
        (format!("/v1/projects/{project}"), "/folder", "prod"),
        (format!("/v1/users/{user}"), "/username", "Ada.L@example.org"),
    ] {
        assert_eq!(server.get(&path, &root).await.str(field), expected);
    }
    let keys = server
        .get(&format!("{accounts}/{account}/public-keys"), &root)
        .await;
    assert_eq!(keys.status, 200, "{}", keys.text);

    let scope = format!("folder/{organisation}/{folder}");
    server
        .bind(&root, &format!("user/{user}"), "viewer", &scope)
        .await;
    server
        .bind(
            &root,
            &format!("service-account/shop/{account}"),
            "viewer",
            &scope,
        )
        .await;
    let bindings = server
        .get(&format!("/v1/bindings?on={scope}&sort=subject"), &root)
        .await;
    assert_eq!(bindings.str("/items/0/subject"), "service-account/shop/deployer");
    assert_eq!(bindings.str("/items/1/subject"), "user/Ada.L@example.org");

    // An ID must not select the resource of the same name under another parent.
    create("/v1/organisations/default/folders", json!({"name": "prod"})).await;
    create(
        "/v1/projects/default/service-accounts",
        json!({"name": "deployer"}),
    )
    .await;
    for path in [
        format!("/v1/organisations/default/folders/{folder}"),
        format!("/v1/projects/default/service-accounts/{account}/public-keys"),
    ] {
        assert_eq!(server.get(&path, &root).await.status, 404, "{path}");
    }

    // The administrator of another project learns no name.
    let stranger = server.create_user(&root, "stranger").await;
    server
        .bind(&root, "user/stranger", "admin", "project/default")
        .await;
    let binding = json!({"subject": format!("user/{user}"), "role": "viewer", "on": "project/default"});
    for response in [
        server.get(&format!("/v1/projects/{project}"), &stranger).await,
        server.get(&format!("{folders}/{folder}"), &stranger).await,
        server
            .get(&format!("/v1/bindings?on=project/{project}"), &stranger)
            .await,
        server.post("/v1/bindings", Some(&stranger), &binding).await,
    ] {
        assert!(response.status.is_client_error(), "{}", response.text);
        for name in ["shop", "acme", "prod", "ada"] {
            let message = response.str("/error/message").to_lowercase();
            assert!(
                !message.split(['`', '/', '.', '-']).any(|word| word == name),
                "{message}"
            );
        }
    }
}

#[tokio::test]
async fn indexed_searches_and_pages_of_users_follow_changes() {
    let (server, root) = bootstrapped().await;
    // The first request builds the index, and later changes must update it.
    let first_user = server.get("/v1/users", &root).await.str("/items/0/name");
    for name in ["zb", "zc", "za"] {
        let emails = json!([
            {"type": "work", "value": format!("{name}@work.example")},
            {"type": "home", "value": format!("{name}@home.example")},
        ]);
        create(
            &server,
            &root,
            "/scim/v2/Users",
            json!({"userName": name, "emails": emails}),
        )
        .await;
    }
    let auth = crate::common::RequestAuth::Token(root.clone());
    let deleted = server.send_without_body("DELETE", "/v1/users/zb", &auth).await;
    assert_eq!(deleted.status, 204);

    let page = server.get("/v1/users?limit=2", &root).await;
    assert_eq!(
        [page.str("/items/0/name"), page.str("/items/1/name")],
        [first_user.as_str(), "za"]
    );
    let path = format!("/v1/users?limit=2&page_token={}", page.str("/next_page_token"));
    let page = server.get(&path, &root).await;
    assert_eq!(page.str("/items/0/name"), "zc");
    assert_eq!(page.json()["next_page_token"], Value::Null);

    for (filter, count) in [
        (r#"emails[type eq "work"].value eq "ZA@work.example""#, 1),
        (r#"emails[type eq "work"].value eq "za@home.example""#, 0),
        (r#"emails[type eq "home" and value eq "za@home.example"]"#, 1),
        (r#"emails eq "zb@work.example""#, 0),
        (r#"emails.value eq "za@home.example" or userName eq "zc""#, 2),
        (r#"emails.type eq "home""#, 2),
        (r#"userName eq "za" or emails co "zc@""#, 2),
    ] {
        let found = server
            .get(&format!("/scim/v2/Users?filter={}", encode(filter)), &root)
            .await;
        assert_eq!(found.json()["totalResults"], count, "{filter}");
    }
}
