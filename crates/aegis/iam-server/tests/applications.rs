//! Permissions that applications define, and the AuthZEN 1.0 certification scenario, whose fixture uses them.
//!
//! An application registers actions of the form `TYPE.VERB`, such as `record.read`. Roles refer to them with
//! the application's name in front: `archive.record.read`.

use serde_json::{Value, json};

use crate::common::relying_party::call;
use crate::common::{Server, bootstrapped};

const ALLOWED: bool = true;
const DENIED: bool = false;

/// A server with the scenario's data: the application `archive`, its two records, and the users alice and bob.
struct Fixture {
    server: Server,
    /// The administrator's access token.
    root: String,
}

fn user(id: &str) -> Value {
    json!({"type": "user", "id": id})
}

fn record(id: &str) -> Value {
    json!({"type": "record", "id": id})
}

fn with_properties(mut entity: Value, properties: Value) -> Value {
    entity["properties"] = properties;
    entity
}

fn action(name: &str) -> Value {
    json!({"name": name})
}

fn request(subject: &Value, action: &Value, resource: &Value) -> Value {
    json!({"subject": subject, "action": action, "resource": resource})
}

impl Fixture {
    async fn new() -> Self {
        let (server, root) = bootstrapped().await;
        let fixture = Self { server, root };

        // Register the application, with one active and one archived record.
        let resources = [("record-1", "active"), ("record-2", "archived")]
            .map(|(id, status)| json!({"type": "record", "id": id, "tags": {"status": status}}));
        let application = json!({
            "actions": ["record.read", "record.write", "record.delete"],
            "on": "project/default",
            "resources": resources,
        });
        fixture
            .expect_status(200, "PUT", "/v1/applications/archive", application)
            .await;

        // Create one role per action, and the users.
        for verb in ["read", "write", "delete"] {
            fixture
                .expect_status(
                    201,
                    "POST",
                    "/v1/roles",
                    json!({"name": verb, "actions": [format!("archive.record.{verb}")]}),
                )
                .await;
        }
        for name in ["alice", "bob"] {
            fixture.server.create_user(&fixture.root, name).await;
        }

        // Grant the roles. A condition tests the record's tags. With the prefix `subject.` or `action.`, it
        // tests a property that the request gives to the subject or the action.
        for (name, role, condition) in [
            ("alice", "read", json!(null)),
            ("bob", "read", json!(null)),
            ("alice", "write", json!({"not_tags": {"status": "archived"}})),
            ("bob", "write", json!({"tags": {"status": "archived"}})),
            ("alice", "write", json!({"tags": {"subject.role": "admin"}})),
            ("alice", "delete", json!({"tags": {"action.soft": "true"}})),
        ] {
            let binding = json!({
                "subject": format!("user/{name}"),
                "role": role,
                "on": "project/default",
                "condition": condition,
            });
            fixture.expect_status(201, "POST", "/v1/bindings", binding).await;
        }
        fixture
    }

    /// Sends a request as the administrator, asserts its status and returns its body.
    async fn expect_status(&self, status: u16, method: &str, path: &str, body: Value) -> Value {
        let response = call(&self.server, &self.root, method, path, body.clone()).await;
        assert_eq!(
            response.status, status,
            "{method} {path} {body}: {}",
            response.text
        );
        serde_json::from_str(&response.text).unwrap_or_default()
    }

    /// Posts `body` to an AuthZEN endpoint.
    async fn post_authzen(&self, endpoint: &str, body: Value) -> Value {
        self.expect_status(200, "POST", &format!("/access/v1/{endpoint}"), body)
            .await
    }

    async fn allows(&self, subject: &Value, action: &Value, resource: &Value) -> bool {
        self.post_authzen("evaluation", request(subject, action, resource))
            .await["decision"]
            .as_bool()
            .unwrap()
    }
}

/// Returns an array with the value of `field` in each item.
fn column(items: &Value, field: &str) -> Value {
    items
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item[field].clone())
        .collect()
}

#[tokio::test]
async fn certification_basic_and_batch() {
    let fixture = Fixture::new().await;
    let alice = user("alice");
    let bob = user("bob");
    let read = action("read");
    let write = action("write");
    let record_1 = record("record-1");
    let archived = with_properties(record("record-2"), json!({"status": "archived"}));
    let with_admin_role = |user: &Value| with_properties(user.clone(), json!({"role": "admin"}));
    let soft_delete = with_properties(action("delete"), json!({"soft": true}));
    let hard_delete = with_properties(action("delete"), json!({"soft": false}));

    let cases = [
        (&alice, &read, &record_1, ALLOWED),
        (&alice, &write, &record_1, ALLOWED),
        (&bob, &read, &record_1, ALLOWED),
        (&bob, &write, &record_1, DENIED),
        // Alice may write an archived record only with the property `role: admin`.
        (&alice, &write, &archived, DENIED),
        (&with_admin_role(&bob), &write, &archived, ALLOWED),
        (&with_admin_role(&alice), &write, &archived, ALLOWED),
        (&alice, &soft_delete, &record_1, ALLOWED),
        (&alice, &hard_delete, &record_1, DENIED),
        // A property in the request overrides the registered tag.
        (
            &alice,
            &write,
            &with_properties(record_1.clone(), json!({"status": "archived"})),
            DENIED,
        ),
        // A resource's property cannot pose as the subject's.
        (
            &alice,
            &write,
            &with_properties(record("record-2"), json!({"subject.role": "admin"})),
            DENIED,
        ),
    ];
    for (subject, action, resource, expected) in cases {
        assert_eq!(
            fixture.allows(subject, action, resource).await,
            expected,
            "{subject} {action} {resource}"
        );
    }

    // A batch of the same requests gets the same decisions. The unknown field `future` is ignored.
    let requests = cases.map(|(subject, action, resource, _)| request(subject, action, resource));
    let batch = fixture
        .post_authzen(
            "evaluations",
            json!({"evaluations": requests, "context": {"ip": "192.0.2.1"}, "future": 1}),
        )
        .await;
    assert_eq!(
        column(&batch["evaluations"], "decision"),
        json!(cases.map(|(.., expected)| expected))
    );

    check_invalid_batch_items(&fixture, &alice, &read, &record_1).await;

    // Without a list of evaluations, the batch endpoint evaluates a single request.
    assert_eq!(
        fixture
            .post_authzen("evaluations", request(&alice, &read, &record_1))
            .await["decision"],
        true
    );

    check_malformed_requests(&fixture, &alice, &read, &record_1).await;
}

/// Certification case c-3-4-1: an invalid item is denied, and the others are evaluated.
async fn check_invalid_batch_items(fixture: &Fixture, alice: &Value, read: &Value, record_1: &Value) {
    let items = json!([
        {"resource": record_1},
        // The three invalid items lack the resource, the resource's type and the action's name.
        {},
        {"resource": {"id": "record-1"}},
        {"resource": record_1, "action": {}},
        {"resource": record_1},
    ]);
    let batch = fixture
        .post_authzen(
            "evaluations",
            json!({"subject": alice, "action": read, "evaluations": items}),
        )
        .await;
    assert_eq!(
        column(&batch["evaluations"], "decision"),
        json!([ALLOWED, DENIED, DENIED, DENIED, ALLOWED])
    );
    assert_eq!(batch["evaluations"][1]["context"]["error"]["status"], 400);
}

/// Malformed requests are rejected.
async fn check_malformed_requests(fixture: &Fixture, alice: &Value, read: &Value, record_1: &Value) {
    for path in ["/access/v1/evaluation", "/access/v1/evaluations"] {
        // The subject is not an object, the action's name is not a string, or all fields are missing.
        for body in [
            request(&json!("alice"), read, record_1),
            request(alice, &json!({"name": 1}), record_1),
            json!({}),
        ] {
            fixture.expect_status(400, "POST", path, body).await;
        }

        // The content type is wrong, or the body is empty.
        let auth = crate::common::RequestAuth::Token(fixture.root.clone());
        for (content_type, body) in [
            ("text/plain", request(alice, read, record_1).to_string()),
            ("application/json", String::new()),
        ] {
            let response = fixture.server.send("POST", path, &auth, content_type, body).await;
            assert_eq!(response.status, 400, "{content_type}");
        }
    }
}

#[tokio::test]
async fn certification_search() {
    let fixture = Fixture::new().await;
    let alice = user("alice");
    let read = action("read");
    let write = action("write");
    let record_1 = record("record-1");
    let any_user = json!({"type": "user"});
    let any_record = json!({"type": "record"});
    let no_action = Value::Null;
    let admin_bob = with_properties(user("bob"), json!({"role": "admin"}));
    let archived = with_properties(record("record-2"), json!({"status": "archived"}));

    // Each row has the kind of entity to search for, the request, and the IDs or names that must be found.
    // The administrator `root` may do everything, so every search for users finds it.
    for (search, mut body, expected) in [
        (
            "subject",
            request(&any_user, &read, &record_1),
            json!(["alice", "bob", "root"]),
        ),
        // The ID of the entity that is searched for is ignored.
        (
            "subject",
            request(&alice, &read, &record_1),
            json!(["alice", "bob", "root"]),
        ),
        (
            "subject",
            request(&any_user, &write, &archived),
            json!(["bob", "root"]),
        ),
        (
            "subject",
            request(&json!({"type": "spaceship"}), &read, &record_1),
            json!([]),
        ),
        (
            "resource",
            request(&alice, &read, &record_1),
            json!(["record-1", "record-2"]),
        ),
        (
            "resource",
            request(&alice, &write, &any_record),
            json!(["record-1"]),
        ),
        (
            "resource",
            request(&admin_bob, &write, &any_record),
            json!(["record-2"]),
        ),
        (
            "action",
            request(&alice, &no_action, &record_1),
            json!(["read", "write"]),
        ),
        (
            "action",
            request(&admin_bob, &no_action, &archived),
            json!(["read", "write"]),
        ),
        (
            "action",
            request(&user("nobody"), &no_action, &record_1),
            json!([]),
        ),
    ] {
        // Searches are not paginated, so the limit has no effect.
        body["page"] = json!({"limit": 1});
        let response = fixture
            .post_authzen(&format!("search/{search}"), body.clone())
            .await;
        let id_field = if search == "action" { "name" } else { "id" };
        assert_eq!(
            column(&response["results"], id_field),
            expected,
            "{search} {body}"
        );
    }

    // Certification case c-4-7: only the entity that is searched for may lack its ID.
    for (search, body) in [
        ("subject", request(&any_user, &read, &any_record)),
        ("subject", request(&any_user, &no_action, &record_1)),
        ("resource", request(&any_user, &read, &any_record)),
        ("action", request(&any_user, &no_action, &record_1)),
        ("action", request(&alice, &no_action, &any_record)),
    ] {
        fixture
            .expect_status(400, "POST", &format!("/access/v1/search/{search}"), body)
            .await;
    }
}

#[tokio::test]
async fn application_permissions_behave_like_built_in_ones() {
    let fixture = Fixture::new().await;
    let alice = user("alice");
    let read = action("read");
    let record_1 = record("record-1");

    check_alternative_names(&fixture, &record_1).await;
    check_ambiguous_type(&fixture, &alice, &read, &record_1).await;
    check_denies_and_boundaries(&fixture, &alice, &read, &record_1).await;
    check_roles_keep_actions_defined(&fixture).await;
    check_invalid_definitions(&fixture).await;
}

/// A request may name a user by ID, an action by its full name, and an unregistered resource.
async fn check_alternative_names(fixture: &Fixture, record_1: &Value) {
    let alice_id = fixture
        .expect_status(200, "GET", "/v1/users/alice", Value::Null)
        .await["id"]
        .clone();
    assert!(
        fixture
            .allows(
                &user(alice_id.as_str().unwrap()),
                &action("archive.record.read"),
                &record("unlisted")
            )
            .await
    );

    // An action that the application does not define is denied even to the administrator.
    assert!(!fixture.allows(&user("root"), &action("shred"), record_1).await);

    // Hearth's own check endpoint knows the application's actions too.
    let check = json!({"subject": "user/alice", "action": "archive.record.read", "on": "project/default"});
    assert_eq!(
        fixture.expect_status(200, "POST", "/v1/check", check).await["allowed"],
        true
    );
}

/// Once a second application defines the type `record`, a request must prefix the type with an application.
async fn check_ambiguous_type(fixture: &Fixture, alice: &Value, read: &Value, record_1: &Value) {
    fixture
        .expect_status(
            200,
            "PUT",
            "/v1/applications/music",
            json!({"actions": ["record.read"]}),
        )
        .await;
    assert!(!fixture.allows(alice, read, record_1).await);
    for (kind, expected) in [("archive.record", ALLOWED), ("music.record", DENIED)] {
        assert_eq!(
            fixture
                .allows(alice, read, &json!({"type": kind, "id": "x"}))
                .await,
            expected
        );
    }
    fixture
        .expect_status(204, "DELETE", "/v1/applications/music", Value::Null)
        .await;
}

/// Deny policies and permission boundaries apply.
async fn check_denies_and_boundaries(fixture: &Fixture, alice: &Value, read: &Value, record_1: &Value) {
    // The deny policy affects only the action and the user that it names.
    let deny =
        json!({"on": "project/default", "actions": ["archive.record.read"], "subjects": ["user/alice"]});
    fixture.expect_status(201, "POST", "/v1/denies", deny).await;
    assert!(!fixture.allows(alice, read, record_1).await);
    assert!(fixture.allows(alice, &action("write"), record_1).await);
    assert!(fixture.allows(&user("bob"), read, record_1).await);

    // A boundary caps Bob's permissions at those of `operator`, which lacks the application's actions.
    let boundary = json!({"subject": "user/bob", "limit": {"role": "operator", "on": "root"}});
    fixture
        .expect_status(200, "PUT", "/v1/boundaries", boundary)
        .await;
    assert!(!fixture.allows(&user("bob"), read, record_1).await);
}

/// A role can contain only defined actions, and actions that a role contains cannot be removed.
async fn check_roles_keep_actions_defined(fixture: &Fixture) {
    fixture
        .expect_status(
            400,
            "POST",
            "/v1/roles",
            json!({"name": "typo", "actions": ["archive.record.raed"]}),
        )
        .await;

    // The fixture's roles contain `record.write` and `record.delete`, which both requests would remove.
    fixture
        .expect_status(412, "DELETE", "/v1/applications/archive", Value::Null)
        .await;
    fixture
        .expect_status(
            412,
            "PUT",
            "/v1/applications/archive",
            json!({"actions": ["record.read"]}),
        )
        .await;
}

/// Invalid definitions are rejected.
async fn check_invalid_definitions(fixture: &Fixture) {
    for (name, body) in [
        // The name of one of Hearth's services.
        ("iam", json!({"actions": ["user.create"]})),
        ("wiki", json!({"actions": []})),
        // Actions that are not `TYPE.VERB`.
        ("wiki", json!({"actions": ["wiki.page.edit"]})),
        ("wiki", json!({"actions": ["page.*"]})),
        // A resource of a type that has no actions.
        (
            "wiki",
            json!({"actions": ["page.edit"], "resources": [{"type": "blog", "id": "a"}]}),
        ),
    ] {
        fixture
            .expect_status(400, "PUT", &format!("/v1/applications/{name}"), body)
            .await;
    }
}

#[tokio::test]
async fn granting_an_application_permission_requires_holding_it() {
    let fixture = Fixture::new().await;

    // Bob may edit roles, bindings and applications. Of the archive's actions, he holds only `read`.
    let mut actions = vec![
        "iam.role.update",
        "iam.binding.create",
        "iam.application.set",
        "archive.record.read",
    ];
    fixture
        .expect_status(
            201,
            "POST",
            "/v1/roles",
            json!({"name": "delegate", "actions": actions}),
        )
        .await;
    fixture
        .server
        .bind(&fixture.root, "user/bob", "delegate", "root")
        .await;

    // Each refused request would give Bob `delete`, or extend its reach. He can grant only `read`.
    let bob = fixture.server.sign_in("bob").await;
    let binding = |role: &str| json!({"subject": "user/bob", "role": role, "on": "root"});
    let moved_to_root = json!({"actions": ["record.read", "record.write", "record.delete"], "on": "root"});
    actions.push("archive.record.delete");
    for (method, path, body, status) in [
        ("PUT", "/v1/roles/delegate", json!({"actions": actions}), 403),
        ("POST", "/v1/bindings", binding("delete"), 403),
        ("PUT", "/v1/applications/archive", moved_to_root, 403),
        ("POST", "/v1/bindings", binding("read"), 201),
    ] {
        let response = call(&fixture.server, &bob, method, path, body).await;
        assert_eq!(response.status, status, "{path}: {}", response.text);
    }
}
