//! Tests of idempotency keys. A request that is repeated with the same key runs once and gets the same
//! response. Reusing a key for a different request is refused. Keys expire after their retention period.

use plasmavmc_client::types::{Power, VmCreate, VmStop};
use plasmavmc_client::{IDEMPOTENCY_KEY_HEADER, PlasmaClient};
use serde_json::Value;

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::races::{ServerGroup, start_three_servers};

enum WaitFor {
    Nothing,
    VmState(&'static str),
    VmDeletion,
}

/// A mutating request, and a conflicting request: a different one with the same method that reuses its key.
struct Mutation {
    method: &'static str,
    path: &'static str,
    /// Empty if the request has no body.
    body: &'static str,
    other_path: &'static str,
    other_body: &'static str,
    /// What the VM `web` must do before the next mutation is sent.
    wait_for: WaitFor,
}

/// Query string for uploading the raw image whose contents are `abc`.
const ABC_UPLOAD_QUERY: &str =
    "?format=raw&sha256=ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

/// The mutations under test, ordered so that each one succeeds.
const MUTATIONS: [Mutation; 15] = [
    with_other_body(
        "PATCH",
        "/nodes/node01",
        r#"{"labels": {"a": "1"}}"#,
        r#"{"labels": {"a": "2"}}"#,
    ),
    with_other_body("PUT", "/projects/default/quota", r#"{"vms": 9}"#, r#"{"vms": 8}"#),
    with_other_body(
        "POST",
        "/projects/default/groups",
        r#"{"name": "db", "rule": "apart"}"#,
        r#"{"name": "db", "rule": "apart", "strict": true}"#,
    ),
    Mutation {
        wait_for: WaitFor::VmState("running"),
        ..with_other_body(
            "POST",
            "/projects/default/vms",
            r#"{"name": "web", "image": "tiny"}"#,
            r#"{"name": "web", "image": "tiny", "vcpus": 2}"#,
        )
    },
    Mutation {
        wait_for: WaitFor::VmState("stopped"),
        ..with_other_body(
            "POST",
            "/projects/default/vms/web/stop",
            "{}",
            r#"{"force": true}"#,
        )
    },
    Mutation {
        wait_for: WaitFor::VmState("running"),
        ..with_other_path(
            "POST",
            "/projects/default/vms/web/start",
            "/projects/default/vms/db/start",
        )
    },
    with_other_path(
        "POST",
        "/projects/default/vms/web/reset",
        "/projects/default/vms/db/reset",
    ),
    Mutation {
        wait_for: WaitFor::VmDeletion,
        ..with_other_path("DELETE", "/projects/default/vms/web", "/projects/default/vms/db")
    },
    with_other_path(
        "DELETE",
        "/projects/default/groups/db",
        "/projects/default/groups/web",
    ),
    // An upload has a body, but its conflicting request differs only in the image's name.
    Mutation {
        other_path: "/images/cba",
        ..with_other_body("PUT", "/images/abc", "abc", "abc")
    },
    with_other_path("DELETE", "/images/abc", "/images/tiny"),
    Mutation {
        other_path: "/projects/default/images/cba",
        ..with_other_body("PUT", "/projects/default/images/abc", "abc", "abc")
    },
    with_other_path(
        "POST",
        "/projects/default/images/abc/publish",
        "/projects/default/images/cba/publish",
    ),
    with_other_path(
        "POST",
        "/projects/default/images/abc/unpublish",
        "/projects/default/images/abc/publish",
    ),
    with_other_path(
        "DELETE",
        "/projects/default/images/abc",
        "/projects/default/images/cba",
    ),
];

/// A mutation whose conflicting request differs in its body.
const fn with_other_body(
    method: &'static str,
    path: &'static str,
    body: &'static str,
    other_body: &'static str,
) -> Mutation {
    Mutation {
        method,
        path,
        body,
        other_path: path,
        other_body,
        wait_for: WaitFor::Nothing,
    }
}

/// A mutation without a body, whose conflicting request differs in its path.
const fn with_other_path(method: &'static str, path: &'static str, other_path: &'static str) -> Mutation {
    Mutation {
        other_path,
        ..with_other_body(method, path, "", "")
    }
}

#[derive(Debug, PartialEq)]
struct RawResponse {
    status: u16,
    body: Value,
}

struct RawClient<'a> {
    http: reqwest::Client,
    server: &'a Server,
    token: String,
}

impl RawClient<'_> {
    async fn send(&self, method: &str, path: &str, body: &'static str, key: &str) -> RawResponse {
        let query = if method == "PUT" && path.contains("/images/") {
            ABC_UPLOAD_QUERY
        } else {
            ""
        };
        let url = format!("https://{}/v1{path}{query}", self.server.address);
        let request = self.http.request(method.parse().unwrap(), url);
        let request = request
            .bearer_auth(&self.token)
            .header(IDEMPOTENCY_KEY_HEADER, key);
        let request = if body.is_empty() {
            request
        } else {
            request.header("content-type", "application/json").body(body)
        };
        let response = request.send().await.unwrap();
        let status = response.status().as_u16();
        let body = response.bytes().await.unwrap();
        let body = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&body).unwrap()
        };
        RawResponse { status, body }
    }
}

/// Returns the id of each mutating operation in the OpenAPI document, and whether it accepts an idempotency
/// key.
fn mutating_operations() -> Vec<(String, bool)> {
    let openapi: Value = serde_json::from_str(&plasmavmc_server::openapi_json()).unwrap();
    let mut operations = Vec::new();
    for methods in openapi["paths"].as_object().unwrap().values() {
        for (method, operation) in methods.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap().to_owned();
            // `explain_creation` is a POST that changes nothing.
            if method != "get" && id != "explain_creation" {
                let parameters = operation["parameters"].as_array().unwrap();
                let accepts_key = parameters.iter().any(|p| p["name"] == "Idempotency-Key");
                operations.push((id, accepts_key));
            }
        }
    }
    operations
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_mutation_runs_once_per_idempotency_key() {
    for (operation, accepts_key) in mutating_operations() {
        assert!(accepts_key, "`{operation}` takes no idempotency key");
    }
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    let token = cluster.user_token("rita", iam_client::Role::Admin, iam_client::Node::Root);
    let http = cluster.http_client();
    let raw_client = RawClient {
        http,
        server: &server,
        token,
    };
    for (number, mutation) in MUTATIONS.iter().enumerate() {
        let method = mutation.method;
        let path = mutation.path;
        let key = format!("key-{number}");

        // The first request takes effect.
        let first = raw_client.send(method, path, mutation.body, &key).await;
        assert!((200..300).contains(&first.status), "{method} {path}: {first:?}");
        match mutation.wait_for {
            WaitFor::VmDeletion => crate::lifecycle::wait_until_deleted(&client, &project, "web").await,
            WaitFor::VmState(state) => {
                let vm = wait_until_settled(&client, &project, "web").await;
                assert_eq!(vm.state.as_str(), state, "{method} {path}");
            }
            WaitFor::Nothing => {}
        }

        // The same request with the same key gets the same response.
        let replayed = raw_client.send(method, path, mutation.body, &key).await;
        assert_eq!(replayed, first, "{method} {path}");

        // A different request with that key is refused.
        let conflicting = raw_client
            .send(method, mutation.other_path, mutation.other_body, &key)
            .await;
        assert_eq!(conflicting.status, 409, "{method} {path}: {conflicting:?}");
        let message = conflicting.body["error"]["message"].as_str().unwrap();
        assert!(message.contains("used for a different request"), "{message}");

        let key_with_space = "a b";
        let invalid_key_response = raw_client.send(method, path, mutation.body, key_with_space).await;
        assert_eq!(
            invalid_key_response.status, 400,
            "{method} {path}: {invalid_key_response:?}"
        );
    }

    // The mutations have deleted their VM, group and images again, and no replay has recreated them.
    assert_eq!(
        client.list_images().await.unwrap().items.len(),
        1,
        "only `tiny` is left"
    );
    let remaining_keys = cluster.vm_keys().await;
    assert!(
        remaining_keys.iter().all(|key| key.contains("/quotas/")),
        "only the quota is left: {remaining_keys:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_retry_does_not_undo_a_newer_change() {
    let cluster = Cluster::start().await;
    let ServerGroup { servers, clients } = start_three_servers(&cluster).await;
    let project = name("default");
    let _agent = SimAgent::start(&cluster, "node01", vec![servers[0].endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    wait_until("the VM is placed", async || {
        clients[0].create_vm(&project, &request, None).await.ok()
    })
    .await;
    wait_until_settled(&clients[0], &project, "web").await;

    // Send the same stop request twelve times concurrently, spread over all servers. It takes effect once, so
    // the VM's generation, which counts its changes, goes from 1 to 2.
    let idempotent_clients: Vec<_> = clients
        .iter()
        .map(|client| client.with_idempotency_key("stop-1"))
        .collect();
    let options = VmStop::default();
    let web = name("web");
    let stop = |client: &PlasmaClient| {
        let client = client.clone();
        let project = project.clone();
        let web = web.clone();
        async move { client.stop_vm(&project, &web, &options).await.unwrap() }
    };
    let stops = (0..12).map(|n| stop(&idempotent_clients[n % idempotent_clients.len()]));
    let responses = futures::future::join_all(stops).await;
    assert!(responses.iter().all(|response| *response == responses[0]));
    assert_eq!(responses[0].generation, 2);
    wait_until_settled(&clients[0], &project, "web").await;

    // Start the VM again. A late retry of the stop gets its old response and leaves the VM running.
    clients[1].start_vm(&project, &web).await.unwrap();
    wait_until_settled(&clients[0], &project, "web").await;
    assert_eq!(stop(&idempotent_clients[2]).await, responses[0]);
    let vm = clients[0].get_vm(&project, &web).await.unwrap();
    assert_eq!(vm.desired_power, Power::On);
    assert_eq!(vm.generation, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_records_expire() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let limits = plasmavmc_client::types::QuotaLimits::default();
    client.set_quota(&project, &limits).await.unwrap();
    let record_count = async || {
        let prefix = "/plasmavmc/v1/requests/";
        cluster.store.list(prefix).await.unwrap().kvs.len()
    };

    // One record is for the quota and one for the image upload.
    assert_eq!(record_count().await, 2);

    // A server that keeps the records for only one second deletes them.
    server.stop().await;
    let mut config = Cluster::default_config();
    config.request_memory_s = 1;
    let _short_retention_server = cluster.start_server_with("vmc-2", config).await;
    wait_until("the idempotency records expire", async || {
        (record_count().await == 0).then_some(())
    })
    .await;
}
