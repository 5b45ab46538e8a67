//! The groups that new users join.

use serde_json::{Value, json};

use super::Api;
use super::import::import;
use crate::common::bootstrapped;

async fn create_default_group(api: Api<'_>, name: &str) {
    api.expect(200, &format!("PUT /v1/groups/{name}"), json!({"members": []}))
        .await;
    let settings = api.change_settings(json!({"default_groups": [name, name]})).await;
    assert_eq!(settings["default_groups"], json!([name]));
}

#[tokio::test]
async fn only_users_who_are_created_one_at_a_time_join() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    create_default_group(api, "everyone").await;
    let created = api.expect(201, "POST /v1/users", json!({"name": "ada"})).await;
    assert_eq!(created.json()["groups"], json!(["everyone"]));

    let realm = json!({"realm": "example", "users": [{"username": "moved", "enabled": true}]});
    assert_eq!(import(api, "", &realm.to_string()).await.status, 200);
    assert_eq!(import(api, "", "username\nlisted\n").await.status, 200);
    let scim_user = json!({"schemas": ["urn:ietf:params:scim:schemas:core:2.0:User"], "userName": "pushed"});
    api.expect(201, "POST /scim/v2/Users", scim_user).await;
    assert_eq!(
        api.get("/v1/groups/everyone").await["members"],
        json!(["user/ada"])
    );

    // A deleted group leaves the list, and a new one of that name does not take its place.
    api.expect(204, "DELETE /v1/groups/everyone", Value::Null).await;
    api.expect(200, "PUT /v1/groups/everyone", json!({"members": []}))
        .await;
    assert_eq!(api.get("/v1/sign-in-settings").await["default_groups"], json!([]));
    let created = api.expect(201, "POST /v1/users", json!({"name": "kim"})).await;
    assert_eq!(created.json()["groups"], json!([]));
}

#[tokio::test]
async fn default_groups_must_exist_and_be_few() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    create_default_group(api, "everyone").await;
    let change = "PATCH /v1/sign-in-settings";
    api.expect(404, change, json!({"default_groups": ["nobody"]}))
        .await;
    api.expect(400, change, json!({"default_groups": vec!["everyone"; 17]}))
        .await;
    assert_eq!(
        api.change_settings(json!({"default_groups": []})).await["default_groups"],
        json!([])
    );
}

#[tokio::test]
async fn creating_a_user_grants_no_more_than_the_creator_holds() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let desk_token = api.create_help_desk_user().await;
    let desk = Api::new(&server, &desk_token);
    create_default_group(api, "everyone").await;
    desk.expect(201, "POST /v1/users", json!({"name": "ada"})).await;

    server.bind(&root, "group/everyone", "admin", "root").await;
    let refused = desk.expect(403, "POST /v1/users", json!({"name": "kim"})).await;
    assert!(
        refused.text.contains("default group `everyone`"),
        "{}",
        refused.text
    );
    api.expect(404, "GET /v1/users/kim", Value::Null).await;

    // A provider that creates users is another way to the same groups. The refusal precedes any request to it.
    let client = json!({"id": "hearth", "secret": "s", "creates_users": true});
    let issuer = format!("https://127.0.0.1:{}", test_env::reserve_port().unwrap());
    let refused = desk
        .expect(
            403,
            "PUT /v1/providers/own",
            json!({"issuer": issuer, "client": client}),
        )
        .await;
    assert!(
        refused.text.contains("default group `everyone`"),
        "{}",
        refused.text
    );
}

#[tokio::test]
async fn creating_a_user_needs_the_right_to_change_the_default_groups() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let token = server.create_user(&root, "clerk").await;
    let clerk = Api::new(&server, &token);
    api.expect(
        201,
        "POST /v1/roles",
        json!({"name": "clerk", "actions": ["iam.user.create"]}),
    )
    .await;
    server.bind(&root, "user/clerk", "clerk", "root").await;
    clerk.expect(201, "POST /v1/users", json!({"name": "ada"})).await;
    create_default_group(api, "everyone").await;
    clerk.expect(403, "POST /v1/users", json!({"name": "kim"})).await;
}

#[tokio::test]
async fn an_administrator_who_may_not_add_members_cannot_choose_default_groups() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let token = server.create_user(&root, "ada").await;
    let ada = Api::new(&server, &token);
    server.bind(&root, "user/ada", "admin", "root").await;
    create_default_group(ada, "everyone").await;

    let deny = json!({"on": "root", "actions": ["iam.group.update"], "subjects": ["user/ada"]});
    api.expect(201, "POST /v1/denies", deny).await;
    ada.change_settings(json!({"default_groups": []})).await;
    ada.expect(
        403,
        "PATCH /v1/sign-in-settings",
        json!({"default_groups": ["everyone"]}),
    )
    .await;
}
