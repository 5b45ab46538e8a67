//! SCIM 2.0: the requests of provisioning clients, and the compliance checks of scim2-tester.

use std::process::Stdio;

use hearth_service::tasks::Tasks;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{Api, sign_in};
use crate::common::browser::encode;
use crate::common::{PASSWORD, bootstrapped, tls};

/// Returns the body of a SCIM `PATCH` request.
fn patch_request(operations: &[Value]) -> Value {
    json!({"schemas": ["urn:ietf:params:scim:api:messages:2.0:PatchOp"], "Operations": operations})
}

/// Creates a service account that administers the cluster, and returns its API key.
async fn create_provisioning_key(api: Api<'_>) -> String {
    api.expect(
        201,
        "POST /v1/projects/default/service-accounts",
        json!({"name": "scim"}),
    )
    .await;
    api.server
        .bind(api.token, "service-account/default/scim", "admin", "root")
        .await;
    api.expect(
        201,
        "POST /v1/keys",
        json!({"name": "idp", "subject": "service-account/default/scim"}),
    )
    .await
    .str("/secret")
}

#[tokio::test]
async fn a_provisioning_client_manages_users_and_groups() {
    let (server, root) = bootstrapped().await;
    let key = create_provisioning_key(Api::new(&server, &root)).await;
    let admin = Api::new(&server, &root);
    let scim = Api::new(&server, &key);

    // Create a user.
    let enterprise = "urn:ietf:params:scim:schemas:extension:enterprise:2.0:User";
    let new_user = json!({
        "userName": "Jane.Doe@example.org",
        "externalId": "00u1",
        "active": true,
        "password": PASSWORD,
        "title": "CTO",
        "name": {"givenName": "Jane", "formatted": "Jane Doe"},
        enterprise: {"department": "IT"},
    });
    let created = scim.expect(201, "POST /scim/v2/Users", new_user.clone()).await;
    let user_id = created.str("/id");
    assert_eq!(created.headers["location"], created.str("/meta/location"));
    let response = scim.expect(409, "POST /scim/v2/Users", new_user).await;
    assert_eq!(response.str("/scimType"), "uniqueness");
    assert_eq!(
        sign_in(&server, "jane.doe@example.org", PASSWORD).await.status,
        401,
        "the password in a SCIM request is a placeholder and must not sign in"
    );

    check_user_search(scim, &user_id).await;

    // Add the user to a group and change attributes. The REST API shows the result.
    let group_id = scim
        .expect(201, "POST /scim/v2/Groups", json!({"displayName": "Site Admins"}))
        .await
        .str("/id");
    let membership_patch =
        |op| patch_request(&[json!({"op": op, "path": "members", "value": [{"value": user_id}]})]);
    scim.expect(
        200,
        &format!("PATCH /scim/v2/Groups/{group_id}"),
        membership_patch("Add"),
    )
    .await;
    let changes = patch_request(&[
        json!({"op": "Replace", "path": "emails[type eq \"work\"].value", "value": "jane@example.org"}),
        json!({"op": "Add", "path": format!("{enterprise}:department"), "value": "R&D"}),
        json!({"op": "Add", "path": "phoneNumbers[type eq \"work\"].value", "value": "1"}),
        json!({"op": "Replace", "path": "active", "value": "False"}),
    ]);
    scim.expect(200, &format!("PATCH /scim/v2/Users/{user_id}"), changes)
        .await;
    let user = admin.get("/v1/users/jane.doe@example.org").await;
    assert_eq!(user["email"], "jane@example.org");
    assert_eq!(user["email_verified"], true);
    assert_eq!(user["disabled"], true);
    assert_eq!(user["groups"], json!(["Site Admins"]));

    // Remove the membership and the user. A group's ID does not name a user.
    let emptied = scim
        .expect(
            200,
            &format!("PATCH /scim/v2/Groups/{group_id}"),
            membership_patch("Remove"),
        )
        .await;
    assert_eq!(emptied.json()["members"], Value::Null);
    scim.expect(404, &format!("DELETE /scim/v2/Users/{group_id}"), Value::Null)
        .await;
    scim.expect(204, &format!("DELETE /scim/v2/Users/{user_id}"), Value::Null)
        .await;
    let response = scim
        .expect(404, &format!("GET /scim/v2/Users/{user_id}"), Value::Null)
        .await;
    assert_eq!(response.str("/status"), "404");
}

/// Finds Jane, whose ID is `id`, by filter and by page. The only other user is root.
async fn check_user_search(scim: Api<'_>, id: &str) {
    for (filter, total) in [
        ("userName eq \"jane.doe@EXAMPLE.org\"", 1),
        ("externalId eq \"00u1\"", 1),
        ("userName eq \"x\"", 0),
        ("active eq true", 2),
    ] {
        let found = scim
            .get(&format!("/scim/v2/Users?filter={}", encode(filter)))
            .await;
        assert_eq!(found["totalResults"], total, "{filter}");
    }
    let second_page = scim.get("/scim/v2/Users?startIndex=2&count=1").await;
    assert_eq!(second_page["Resources"][0]["id"], id);
}

#[tokio::test]
async fn deactivation_and_member_removal_apply_despite_other_conflicts() {
    let (server, root) = bootstrapped().await;
    let scim = Api::new(&server, &root);
    let create_user = async |name: &str| {
        let new_user = json!({"userName": name, "emails": [{"value": "team@example.org"}]});
        scim.expect(201, "POST /scim/v2/Users", new_user).await.str("/id")
    };
    let user_ids = UserIds {
        amie: create_user("amie@example.org").await,
        arnie: create_user("arnie@example.org").await,
        front_desk: create_user("front desk").await,
    };

    check_deactivation_always_applies(scim, &user_ids).await;
    check_group_replacement(scim, &user_ids).await;
}

/// The IDs of three users who share the email address `team@example.org`.
struct UserIds {
    amie: String,
    arnie: String,
    front_desk: String,
}

/// Each request combines a deactivation with a conflicting operation. The user is deactivated whatever the
/// response is.
async fn check_deactivation_always_applies(scim: Api<'_>, user_ids: &UserIds) {
    let replace = |path: &str, value: &str| json!({"op": "Replace", "path": path, "value": value});
    let take_used_name = replace("userName", "root");
    let change_read_only_id = replace("id", "x");
    let set_shared_address = replace("emails.value", "TEAM@example.org");
    for (id, other_operation, status) in [
        (&user_ids.amie, take_used_name, 409),
        (&user_ids.arnie, change_read_only_id, 400),
        (&user_ids.front_desk, set_shared_address, 200),
    ] {
        scim.expect(
            status,
            &format!("PATCH /scim/v2/Users/{id}"),
            patch_request(&[other_operation, replace("active", "False")]),
        )
        .await;
        assert_eq!(scim.get(&format!("/scim/v2/Users/{id}")).await["active"], false);
    }

    // Only the three users that SCIM has written have a `lastModified` time. Root has none.
    let filter = encode("meta.lastModified gt \"2020-01-01T00:00:00Z\"");
    assert_eq!(
        scim.get(&format!("/scim/v2/Users?filter={filter}")).await["totalResults"],
        3
    );
}

/// Replaces a group with `PUT` several times, and checks its members after each request.
async fn check_group_replacement(scim: Api<'_>, user_ids: &UserIds) {
    let amie = user_ids.amie.as_str();
    let arnie = user_ids.arnie.as_str();
    let front_desk = user_ids.front_desk.as_str();
    let group_body = |name: &str, member_ids: &[&str]| {
        let members: Vec<_> = member_ids.iter().map(|id| json!({"value": id})).collect();
        json!({"displayName": name, "members": members})
    };

    // The group `Dev/Test` starts with all three users, and then `front desk` is deleted.
    let taken_name = "Sales – EMEA";
    scim.expect(201, "POST /scim/v2/Groups", group_body(taken_name, &[]))
        .await;
    let group_id = scim
        .expect(
            201,
            "POST /scim/v2/Groups",
            group_body("Dev/Test", &[amie, arnie, front_desk]),
        )
        .await
        .str("/id");
    scim.expect(204, &format!("DELETE /scim/v2/Users/{front_desk}"), Value::Null)
        .await;

    let put_group = format!("PUT /scim/v2/Groups/{group_id}");
    let current_members = async || scim.get("/v1/groups/Dev%2FTest").await["members"].clone();
    let only_arnie = json!(["user/arnie@example.org"]);

    // A deleted member is ignored.
    scim.expect(200, &put_group, group_body("Dev/Test", &[arnie, front_desk]))
        .await;
    assert_eq!(current_members().await, only_arnie);

    // Repeated members count once.
    let repeated_member = vec![arnie; 25_000];
    scim.expect(200, &put_group, group_body("Dev/Test", &repeated_member))
        .await;
    assert_eq!(current_members().await, only_arnie);

    // An invalid request must not empty the group.
    scim.expect(400, &put_group, json!({})).await;
    assert_eq!(current_members().await, only_arnie);

    // The request fails because of the name. Arnie is removed nonetheless, but Amie is not added.
    scim.expect(409, &put_group, group_body(taken_name, &[amie]))
        .await;
    assert_eq!(current_members().await, json!([]));
}

#[tokio::test]
async fn scim_requires_the_same_permissions_as_the_rest_api() {
    let (server, root) = bootstrapped().await;
    let admin = Api::new(&server, &root);
    let desk_token = admin.create_help_desk_user().await;
    let unprivileged_token = server.create_user(&root, "kim").await;
    let group_id = admin
        .expect(200, "PUT /v1/groups/admins", json!({"members": []}))
        .await
        .str("/id");
    server.bind(&root, "group/admins", "admin", "root").await;
    let desk_id = server.get("/v1/whoami", &desk_token).await.str("/id");
    let root_id = server.get("/v1/whoami", &root).await.str("/id");

    // The help desk cannot change an administrator or the administrators' group.
    let join = patch_request(&[json!({"op": "add", "path": "members", "value": [{"value": desk_id}]})]);
    let change_email = json!({"userName": "root", "emails": [{"value": "desk@example.org"}]});
    let root_path = format!("/scim/v2/Users/{root_id}");
    let admins_path = format!("/scim/v2/Groups/{group_id}");
    let writes = [
        (format!("PATCH {admins_path}"), join),
        (format!("PUT {root_path}"), change_email),
        (format!("DELETE {root_path}"), Value::Null),
        (format!("DELETE {admins_path}"), Value::Null),
    ];
    for (request, body) in &writes {
        Api::new(&server, &desk_token)
            .expect(403, request, body.clone())
            .await;
    }

    // Without permissions or a valid token, every request is refused.
    let other_requests = [
        "GET /scim/v2/Users",
        "GET /scim/v2/Groups",
        "POST /scim/v2/.search",
        "POST /scim/v2/Users",
        "POST /scim/v2/Groups",
        &format!("GET {root_path}"),
        &format!("GET {admins_path}"),
    ];
    let other_requests =
        other_requests.map(|request| (request.to_owned(), json!({"userName": "x", "displayName": "x"})));
    for (request, body) in writes.into_iter().chain(other_requests) {
        Api::new(&server, &unprivileged_token)
            .expect(403, &request, body.clone())
            .await;
        let refused = Api::new(&server, "junk").expect(401, &request, body).await;
        assert!(refused.headers.contains_key("www-authenticate"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scim2_tester_finds_one_known_deviation() {
    if test_env::requires_full("scim2-tester") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let (server, url) = tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let root = server.create_first_administrator().await;
    let key = create_provisioning_key(Api::new(&server, &root)).await;

    // The script reads the API key from its standard input, and prints one line of JSON for each check.
    let mut command = tokio::process::Command::new("scim-python");
    command
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../tests/compat/scim/check.py"
        ))
        .arg(format!("{url}/scim/v2"))
        .arg(dir.path().join("ca.crt"));
    let Ok(mut tester) = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
    else {
        return test_env::skip("scim2-tester is not installed (./test --full installs it)");
    };
    tester
        .stdin
        .take()
        .unwrap()
        .write_all(key.as_bytes())
        .await
        .unwrap();
    let output = tester.wait_with_output().await.unwrap();
    assert!(output.status.success());

    let results: Vec<Value> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| line.parse().unwrap())
        .collect();
    let failed: Vec<_> = results
        .iter()
        .filter(|result| result["status"] != "SUCCESS")
        .map(|result| &result["reason"])
        .collect();
    println!("{} checks", results.len());

    // `active` cannot be removed, because a user is always either enabled or disabled.
    assert_eq!(failed, ["PATCH modify() did not remove attribute 'active'"]);
    assert!(results.len() > 100);
    tasks.stop("the test is over");
}
