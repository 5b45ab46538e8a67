//! AuthZEN 1.0: evaluation, evaluations, searches, discovery.

use crate::common;
use crate::common::{Server, bootstrapped};
use serde_json::{Value, json};

async fn ask(server: &Server, token: &str, path: &str, body: Value) -> Value {
    let answer = server.post(path, Some(token), &body).await;
    assert_eq!(answer.status, 200, "{path}: {}", answer.text);
    answer.json()
}

fn tuple(kind: &str, id: &str) -> Value {
    json!({"type": kind, "id": id})
}

async fn cast() -> (Server, String) {
    let (server, root) = bootstrapped().await;
    server.project(&root, "alpha").await;
    server.project(&root, "omega").await;
    server.user(&root, "ada").await;
    server.user(&root, "ben").await;
    server.bind(&root, "user/ada", "operator", "project/alpha").await;
    (server, root)
}

#[tokio::test]
async fn one_decision_and_its_reason() {
    let (server, root) = cast().await;
    let evaluation = |subject: Value, action: &str, resource: Value| json!({"subject": subject, "action": {"name": action}, "resource": resource, "unknown": 1});
    for (subject, action, resource, expected) in [
        (
            tuple("user", "ada"),
            "vmc.vm.start",
            tuple("project", "alpha"),
            true,
        ),
        (
            tuple("user", "ada"),
            "iam.binding.create",
            tuple("project", "alpha"),
            false,
        ),
        (
            tuple("user", "ada"),
            "vmc.vm.start",
            tuple("project", "omega"),
            false,
        ),
        (tuple("user", "ada"), "vmc.vm.start", tuple("root", "root"), false),
        // Unknown subjects, actions and resources are denied instead of causing an error.
        (
            tuple("user", "nobody"),
            "vmc.vm.start",
            tuple("project", "alpha"),
            false,
        ),
        (
            tuple("group", "ada"),
            "vmc.vm.start",
            tuple("project", "alpha"),
            false,
        ),
        (
            tuple("user", "ada"),
            "vmc.vm.levitate",
            tuple("project", "alpha"),
            false,
        ),
        (
            tuple("user", "ada"),
            "vmc.vm.start",
            tuple("project", "nowhere"),
            false,
        ),
        (tuple("user", "ada"), "vmc.vm.start", tuple("vm", "web"), false),
        (
            tuple("user", "ada"),
            "vmc.vm.start",
            json!({"type": "vm", "id": "web", "properties": {"project": "alpha"}}),
            true,
        ),
    ] {
        let body = evaluation(subject, action, resource);
        let answer = ask(&server, &root, "/access/v1/evaluation", body.clone()).await;
        assert_eq!(answer["decision"], json!(expected), "{body}");
        if expected {
            assert!(
                answer["context"]["because"][0]
                    .as_str()
                    .unwrap()
                    .starts_with("binding/"),
                "{answer}"
            );
        }
    }
    for body in [
        json!({}),
        json!({"subject": tuple("user", "ada"), "action": {"name": "vmc.vm.start"}}),
        json!({"subject": {"type": "user"}, "action": {"name": "x"}, "resource": tuple("root", "root")}),
        json!({"subject": "ada", "action": {"name": "x"}, "resource": tuple("root", "root")}),
    ] {
        let answer = server.post("/access/v1/evaluation", Some(&root), &body).await;
        assert_eq!(answer.status, 400, "{body}: {}", answer.text);
    }
    assert_eq!(
        server
            .post("/access/v1/evaluation", None, &json!({}))
            .await
            .status,
        401
    );
}

/// A caller that may not see a project gets the same response as for a missing project, on every endpoint.
#[tokio::test]
async fn an_invisible_resource_answers_as_a_missing_one() {
    let (server, _) = cast().await;
    let ben = server.sign_in("ben").await;
    let body = |project: &str| json!({"subject": tuple("user", "ada"), "action": {"name": "vmc.vm.start"}, "resource": tuple("project", project)});
    for path in [
        "/access/v1/evaluation",
        "/access/v1/search/subject",
        "/access/v1/search/action",
    ] {
        let real = server.post(path, Some(&ben), &body("alpha")).await;
        let none = server.post(path, Some(&ben), &body("nope")).await;
        assert_eq!((real.status, &real.text), (none.status, &none.text), "{path}");
    }
    let places = ask(&server, &ben, "/access/v1/search/resource", body("x")).await;
    assert_eq!(places["results"], json!([]));
}

#[tokio::test]
async fn several_decisions_take_what_they_lack_and_stop_where_they_are_told() {
    let (server, root) = cast().await;
    let resource = |project: &str| json!({"resource": tuple("project", project)});
    let mut body = json!({
        "subject": tuple("user", "ada"), "action": {"name": "vmc.vm.start"},
        "evaluations": [resource("alpha"), resource("omega"), resource("alpha")],
    });
    for (semantic, expected) in [
        (None, vec![true, false, true]),
        (Some("execute_all"), vec![true, false, true]),
        (Some("deny_on_first_deny"), vec![true, false]),
        (Some("permit_on_first_permit"), vec![true]),
    ] {
        if let Some(semantic) = semantic {
            body["options"] = json!({"evaluations_semantic": semantic});
        }
        let answer = ask(&server, &root, "/access/v1/evaluations", body.clone()).await;
        let decisions = answer["evaluations"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| one["decision"].as_bool().unwrap());
        assert_eq!(decisions.collect::<Vec<_>>(), expected, "{semantic:?}");
    }
    body["evaluations"] = json!([]);
    body["resource"] = tuple("project", "alpha");
    assert_eq!(
        ask(&server, &root, "/access/v1/evaluations", body.clone()).await["decision"],
        json!(true)
    );
    body["evaluations"] = json!(vec![resource("alpha"); 101]);
    assert_eq!(
        server
            .post("/access/v1/evaluations", Some(&root), &body)
            .await
            .status,
        400
    );
}

#[tokio::test]
async fn searches_and_discovery() {
    let (server, root) = cast().await;
    let who = json!({"subject": {"type": "user"}, "action": {"name": "vmc.vm.start"}, "resource": tuple("project", "alpha")});
    let found = ask(&server, &root, "/access/v1/search/subject", who).await;
    assert_eq!(
        found["results"],
        json!([tuple("user", "ada"), tuple("user", "root")])
    );
    let places = json!({"subject": tuple("user", "ada"), "action": {"name": "vmc.vm.start"}, "resource": {"type": "project"}});
    let found = ask(&server, &root, "/access/v1/search/resource", places).await;
    assert_eq!(found["results"], json!([tuple("project", "alpha")]));
    let what = json!({"subject": tuple("user", "ada"), "resource": tuple("project", "alpha")});
    let found = ask(&server, &root, "/access/v1/search/action", what).await;
    let names: Vec<&str> = found["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["name"].as_str().unwrap())
        .collect();
    assert!(
        names.contains(&"vmc.vm.start") && !names.contains(&"iam.binding.create"),
        "{names:?}"
    );
    let found = server.get("/.well-known/authzen-configuration", "").await.json();
    assert_eq!(found["policy_decision_point"], json!(common::URL));
    for endpoint in [
        "access_evaluation",
        "access_evaluations",
        "search_subject",
        "search_resource",
        "search_action",
    ] {
        let address = found[format!("{endpoint}_endpoint")].as_str().unwrap();
        assert!(address.starts_with(common::URL), "{endpoint}: {address}");
    }
}

#[tokio::test]
async fn the_same_is_asked_over_grpc() {
    use tonic::Code;
    let dir = tempfile::tempdir().unwrap();
    let tasks = hearth_service::tasks::Tasks::new();
    let (server, url) = common::tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let root = server.first_administrator().await;
    let ada = server.user(&root, "ada").await;
    let stranger = server.user(&root, "sten").await;
    server.bind(&root, "user/ada", "viewer", "project/default").await;
    let mut client = common::tls::decisions(dir.path(), &url);
    let now = server.aegis.authorizer().revision();
    for (token, subject, action, at_least_revision, expected) in [
        (ada.as_str(), "", "vmc.vm.get", now, Ok(true)),
        (&ada, "", "vmc.vm.delete", 0, Ok(false)),
        (&root, "user/ada", "vmc.vm.get", 0, Ok(true)),
        (&stranger, "user/ada", "vmc.vm.get", 0, Err(Code::NotFound)),
        ("nonsense", "", "vmc.vm.get", 0, Err(Code::Unauthenticated)),
        (&ada, "", "fly", 0, Err(Code::InvalidArgument)),
        (&ada, "", "vmc.vm.get", now + 100, Err(Code::Unavailable)),
    ] {
        let question = iam_client::grpc::CheckRequest {
            subject: subject.into(),
            action: action.into(),
            on: "project/default".into(),
            at_least_revision,
        };
        let answer = client.check(common::tls::asked_by(token, question)).await;
        assert_eq!(
            answer
                .map(|answer| answer.get_ref().allowed)
                .map_err(|status| status.code()),
            expected,
            "{subject} {action}"
        );
    }
}
