//! Authorization checks through AuthZEN 1.0, OpenID's standard API for them, and through gRPC.

use crate::common;
use crate::common::{Server, bootstrapped};
use serde_json::{Value, json};

const ALLOWED: bool = true;
const DENIED: bool = false;

async fn post_ok(server: &Server, token: &str, path: &str, body: Value) -> Value {
    let response = server.post(path, Some(token), &body).await;
    assert_eq!(response.status, 200, "{path}: {}", response.text);
    response.json()
}

fn entity(kind: &str, id: &str) -> Value {
    json!({"type": kind, "id": id})
}

/// Starts a server on which ada is an operator of the project `alpha` and ben has no role. Returns it with
/// root's access token.
async fn setup() -> (Server, String) {
    let (server, root) = bootstrapped().await;
    server.create_project(&root, "alpha").await;
    server.create_project(&root, "omega").await;
    server.create_user(&root, "ada").await;
    server.create_user(&root, "ben").await;
    server.bind(&root, "user/ada", "operator", "project/alpha").await;
    (server, root)
}

#[tokio::test]
async fn evaluation_returns_a_decision_and_its_reason() {
    let (server, root) = setup().await;
    // The server must ignore the field `unknown`.
    let evaluation = |subject: Value, action: &str, resource: Value| json!({"subject": subject, "action": {"name": action}, "resource": resource, "unknown": 1});
    let ada = || entity("user", "ada");
    let alpha = || entity("project", "alpha");
    let vm_in_alpha = json!({"type": "vm", "id": "web", "properties": {"project": "alpha"}});
    for (subject, action, resource, expected) in [
        (ada(), "vmc.vm.start", alpha(), ALLOWED),
        // Her role covers neither this action nor other scopes.
        (ada(), "iam.binding.create", alpha(), DENIED),
        (ada(), "vmc.vm.start", entity("project", "omega"), DENIED),
        (ada(), "vmc.vm.start", entity("root", "root"), DENIED),
        // Unknown subjects, actions and resources are denied instead of causing an error.
        (entity("user", "nobody"), "vmc.vm.start", alpha(), DENIED),
        (entity("group", "ada"), "vmc.vm.start", alpha(), DENIED),
        (ada(), "vmc.vm.levitate", alpha(), DENIED),
        (ada(), "vmc.vm.start", entity("project", "nowhere"), DENIED),
        // A VM is allowed only if the request names its project.
        (ada(), "vmc.vm.start", entity("vm", "web"), DENIED),
        (ada(), "vmc.vm.start", vm_in_alpha, ALLOWED),
    ] {
        let body = evaluation(subject, action, resource);
        let response = post_ok(&server, &root, "/access/v1/evaluation", body.clone()).await;
        assert_eq!(response["decision"], json!(expected), "{body}");
        if expected == ALLOWED {
            let reason = response["context"]["because"][0].as_str().unwrap();
            assert!(reason.starts_with("binding/"), "{response}");
        }
    }

    check_invalid_evaluations(&server, &root).await;
}

/// Malformed and unauthenticated requests are errors.
async fn check_invalid_evaluations(server: &Server, root: &str) {
    for body in [
        json!({}),
        json!({"subject": entity("user", "ada"), "action": {"name": "vmc.vm.start"}}),
        json!({"subject": {"type": "user"}, "action": {"name": "x"}, "resource": entity("root", "root")}),
        json!({"subject": "ada", "action": {"name": "x"}, "resource": entity("root", "root")}),
    ] {
        let response = server.post("/access/v1/evaluation", Some(root), &body).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text);
    }
    let response = server.post("/access/v1/evaluation", None, &json!({})).await;
    assert_eq!(response.status, 401);
}

/// A caller that may not see a project gets the same response as for a missing project, on every endpoint.
#[tokio::test]
async fn hidden_and_missing_resources_get_the_same_response() {
    let (server, _) = setup().await;
    let ben = server.sign_in("ben").await;
    let body = |project: &str| {
        json!({
            "subject": entity("user", "ada"),
            "action": {"name": "vmc.vm.start"},
            "resource": entity("project", project),
        })
    };
    for path in [
        "/access/v1/evaluation",
        "/access/v1/search/subject",
        "/access/v1/search/action",
    ] {
        let hidden = server.post(path, Some(&ben), &body("alpha")).await;
        let missing = server.post(path, Some(&ben), &body("nope")).await;
        assert_eq!(hidden.status, missing.status, "{path}");
        assert_eq!(hidden.text, missing.text, "{path}");
    }

    // A search for resources ignores the ID in the request, and finds no project that ben may not see.
    let resources = post_ok(&server, &ben, "/access/v1/search/resource", body("x")).await;
    assert_eq!(resources["results"], json!([]));
}

#[tokio::test]
async fn batch_evaluations_inherit_defaults_and_honour_the_stop_semantic() {
    let (server, root) = setup().await;
    let resource = |project: &str| json!({"resource": entity("project", project)});
    let mut body = json!({
        "subject": entity("user", "ada"), "action": {"name": "vmc.vm.start"},
        "evaluations": [resource("alpha"), resource("omega"), resource("alpha")],
    });
    // Without the option, every item is evaluated. Two of the semantics stop the batch early.
    for (semantic, expected) in [
        (None, vec![ALLOWED, DENIED, ALLOWED]),
        (Some("execute_all"), vec![ALLOWED, DENIED, ALLOWED]),
        (Some("deny_on_first_deny"), vec![ALLOWED, DENIED]),
        (Some("permit_on_first_permit"), vec![ALLOWED]),
    ] {
        if let Some(semantic) = semantic {
            body["options"] = json!({"evaluations_semantic": semantic});
        }
        let response = post_ok(&server, &root, "/access/v1/evaluations", body.clone()).await;
        let decisions = response["evaluations"]
            .as_array()
            .unwrap()
            .iter()
            .map(|evaluation| evaluation["decision"].as_bool().unwrap());
        assert_eq!(decisions.collect::<Vec<_>>(), expected, "{semantic:?}");
    }

    // An empty batch is a single evaluation of the defaults.
    body["evaluations"] = json!([]);
    body["resource"] = entity("project", "alpha");
    assert_eq!(
        post_ok(&server, &root, "/access/v1/evaluations", body.clone()).await["decision"],
        json!(true)
    );

    // A batch of more than 100 items is rejected.
    body["evaluations"] = json!(vec![resource("alpha"); 101]);
    let response = server.post("/access/v1/evaluations", Some(&root), &body).await;
    assert_eq!(response.status, 400);
}

#[tokio::test]
async fn searches_and_discovery() {
    let (server, root) = setup().await;

    // Who may start a VM in `alpha`?
    let subject_search = json!({
        "subject": {"type": "user"},
        "action": {"name": "vmc.vm.start"},
        "resource": entity("project", "alpha"),
    });
    let response = post_ok(&server, &root, "/access/v1/search/subject", subject_search).await;
    assert_eq!(
        response["results"],
        json!([entity("user", "ada"), entity("user", "root")])
    );

    // In which projects may ada start a VM?
    let resource_search = json!({
        "subject": entity("user", "ada"),
        "action": {"name": "vmc.vm.start"},
        "resource": {"type": "project"},
    });
    let response = post_ok(&server, &root, "/access/v1/search/resource", resource_search).await;
    assert_eq!(response["results"], json!([entity("project", "alpha")]));

    // What may ada do in `alpha`?
    let action_search = json!({"subject": entity("user", "ada"), "resource": entity("project", "alpha")});
    let response = post_ok(&server, &root, "/access/v1/search/action", action_search).await;
    let names: Vec<&str> = response["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|action| action["name"].as_str().unwrap())
        .collect();
    assert!(names.contains(&"vmc.vm.start"), "{names:?}");
    assert!(!names.contains(&"iam.binding.create"), "{names:?}");

    // The discovery document lists all endpoints, and needs no valid token.
    let response = server.get("/.well-known/authzen-configuration", "").await.json();
    assert_eq!(response["policy_decision_point"], json!(common::URL));
    for endpoint in [
        "access_evaluation",
        "access_evaluations",
        "search_subject",
        "search_resource",
        "search_action",
    ] {
        let address = response[format!("{endpoint}_endpoint")].as_str().unwrap();
        assert!(address.starts_with(common::URL), "{endpoint}: {address}");
    }
}

#[tokio::test]
async fn checks_work_over_grpc() {
    use tonic::Code;
    let dir = tempfile::tempdir().unwrap();
    let tasks = hearth_service::tasks::Tasks::new();
    let (server, url) = common::tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let root = server.create_first_administrator().await;
    let ada = server.create_user(&root, "ada").await;
    let stranger = server.create_user(&root, "sten").await;
    server.bind(&root, "user/ada", "viewer", "project/default").await;
    let mut client = common::tls::connect_decisions(dir.path(), &url);
    let revision = server.aegis.authorizer().revision();

    // An empty subject asks about the caller. A check can require the server to know at least a given
    // revision of the policy, where 0 requires none.
    let caller = "";
    let any_revision = 0;
    let future_revision = revision + 100;
    for (token, subject, action, at_least_revision, expected) in [
        (ada.as_str(), caller, "vmc.vm.get", revision, Ok(ALLOWED)),
        (&ada, caller, "vmc.vm.delete", any_revision, Ok(DENIED)),
        (&root, "user/ada", "vmc.vm.get", any_revision, Ok(ALLOWED)),
        // The stranger cannot see the project.
        (
            &stranger,
            "user/ada",
            "vmc.vm.get",
            any_revision,
            Err(Code::NotFound),
        ),
        (
            "nonsense",
            caller,
            "vmc.vm.get",
            any_revision,
            Err(Code::Unauthenticated),
        ),
        // The action does not exist.
        (&ada, caller, "fly", any_revision, Err(Code::InvalidArgument)),
        (
            &ada,
            caller,
            "vmc.vm.get",
            future_revision,
            Err(Code::Unavailable),
        ),
    ] {
        let request = iam_client::grpc::CheckRequest {
            subject: subject.into(),
            action: action.into(),
            on: "project/default".into(),
            at_least_revision,
        };
        let response = client
            .check(common::tls::request_with_token(token, request))
            .await;
        assert_eq!(
            response
                .map(|response| response.get_ref().allowed)
                .map_err(|status| status.code()),
            expected,
            "{subject} {action}"
        );
    }
}
