//! SCIM 2.0: the requests of provisioning clients, and the compliance checks of scim2-tester.

use std::process::Stdio;

use hearth_service::tasks::Tasks;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{Api, sign_in};
use crate::common::browser::encode;
use crate::common::{PASSWORD, bootstrapped, tls};

fn patch(operations: &[Value]) -> Value {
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
    let membership_patch = |op| patch(&[json!({"op": op, "path": "members", "value": [{"value": user_id}]})]);
    scim.expect(
        200,
        &format!("PATCH /scim/v2/Groups/{group_id}"),
        membership_patch("Add"),
    )
    .await;
    let changes = patch(&[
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
    let mut ids = Vec::new();
    for name in ["amie@example.org", "arnie@example.org", "front desk"] {
        let new_user = json!({"userName": name, "emails": [{"value": "team@example.org"}]});
        ids.push(scim.expect(201, "POST /scim/v2/Users", new_user).await.str("/id"));
    }

    let amie = &ids[0];
    let arnie = &ids[1];
    let front_desk = &ids[2];

    // Each request deactivates a user, which takes effect even if the other operation fails. The other
    // operation takes a name that is in use, changes the read-only ID, or sets an address that all three
    // share.
    let replace = |path: &str, value: &str| json!({"op": "Replace", "path": path, "value": value});
    for (id, status, other_operation) in [
        (amie, 409, replace("userName", "root")),
        (arnie, 400, replace("id", "x")),
        (front_desk, 200, replace("emails.value", "TEAM@example.org")),
    ] {
        scim.expect(
            status,
            &format!("PATCH /scim/v2/Users/{id}"),
            patch(&[other_operation, replace("active", "False")]),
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

    // The group `Dev/Test` starts with all three users, and then `front desk` is deleted.
    let group_body = |name: &str, ids: &[String]| {
        let members: Vec<_> = ids.iter().map(|id| json!({"value": id})).collect();
        json!({"displayName": name, "members": members})
    };
    scim.expect(201, "POST /scim/v2/Groups", group_body("Sales – EMEA", &[]))
        .await;
    let group_id = scim
        .expect(201, "POST /scim/v2/Groups", group_body("Dev/Test", &ids))
        .await
        .str("/id");
    scim.expect(204, &format!("DELETE /scim/v2/Users/{front_desk}"), Value::Null)
        .await;

    // Each case replaces the group, and names the members that the group must have afterwards.
    for (status, body, members) in [
        // A deleted member is ignored.
        (
            200,
            group_body("Dev/Test", &[arnie.clone(), front_desk.clone()]),
            json!(["user/arnie@example.org"]),
        ),
        // Repeated members count once.
        (
            200,
            group_body("Dev/Test", &vec![arnie.clone(); 25_000]),
            json!(["user/arnie@example.org"]),
        ),
        // An invalid request must not empty the group.
        (400, json!({}), json!(["user/arnie@example.org"])),
        // The name is taken: Arnie is removed, but Amie is not added.
        (
            409,
            group_body("Sales – EMEA", std::slice::from_ref(amie)),
            json!([]),
        ),
    ] {
        scim.expect(status, &format!("PUT /scim/v2/Groups/{group_id}"), body)
            .await;
        assert_eq!(scim.get("/v1/groups/Dev%2FTest").await["members"], members);
    }
}

#[tokio::test]
async fn scim_requires_the_same_permissions_as_the_rest_api() {
    let (server, root) = bootstrapped().await;
    let admin = Api::new(&server, &root);
    let desk = admin.create_help_desk_user().await;
    let unprivileged = server.create_user(&root, "kim").await;
    let group_id = admin
        .expect(200, "PUT /v1/groups/admins", json!({"members": []}))
        .await
        .str("/id");
    server.bind(&root, "group/admins", "admin", "root").await;
    let desk_id = server.get("/v1/whoami", &desk).await.str("/id");
    let root_id = server.get("/v1/whoami", &root).await.str("/id");

    // The help desk cannot change an administrator or the administrators' group.
    let join = patch(&[json!({"op": "add", "path": "members", "value": [{"value": desk_id}]})]);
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
        Api::new(&server, &desk).expect(403, request, body.clone()).await;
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
        Api::new(&server, &unprivileged)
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
