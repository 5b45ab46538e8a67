//! A single-node cluster that tests drive with one-line requests of the form `STATUS METHOD PATH [JSON]`.
//! `STATUS` is the expected status, and a relative `PATH` is resolved under the project `default`.

use iam_client::{Node, Role};
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server, wait_until};

pub(crate) const FULL_NODE: NodeProfile = NodeProfile {
    features: &[
        "volumes",
        "boot_volumes",
        "security_groups",
        "networks",
        "vm_update",
        "snapshots",
        "ipv6",
        plasmavmc_client::nics::FEATURE,
        plasmavmc_client::storage::PROTECTION_FEATURE,
        plasmavmc_client::update::REBUILD_FEATURE,
    ],
    ..SMALL
};

pub(crate) struct RestFixture {
    pub(crate) nodes: Vec<SimAgent>,
    pub(crate) server: Server,
    pub(crate) cluster: Cluster,
    pub(crate) token: String,
    http: reqwest::Client,
    url: String,
}

/// Parses a request line. Returns the expected status, and the request as a JSON object with the fields
/// `method`, `path` and `body`.
pub(crate) fn parse_request_line(line: &str) -> (u16, Value) {
    let words: Vec<_> = line.trim().splitn(4, ' ').collect();
    let status = words[0].parse().unwrap();
    let method = words[1];
    let path = words[2];
    let prefix = if path.starts_with('/') {
        ""
    } else {
        "/v1/projects/default/"
    };
    let body = words
        .get(3)
        .map(|body| serde_json::from_str::<Value>(body).unwrap());
    (
        status,
        json!({"method": method, "path": format!("{prefix}{path}"), "body": body}),
    )
}

impl RestFixture {
    pub(crate) async fn start() -> Self {
        Self::start_with(FULL_NODE).await
    }

    pub(crate) async fn start_with(node: NodeProfile) -> Self {
        let cluster = Cluster::start().await;
        let (server, client, _) = cluster.start_default_server().await;
        let mut rest = Self {
            nodes: Vec::new(),
            token: cluster.user_token("rita", Role::Admin, Node::Root),
            http: cluster.http_client(),
            url: client.base_url().to_string(),
            server,
            cluster,
        };
        rest.add_node(node).await;
        rest
    }

    /// Drops the connections to a server that was killed.
    pub(crate) fn reconnect(&mut self) {
        self.http = self.cluster.http_client();
    }

    /// Starts a simulated agent and waits until the API lists its node.
    pub(crate) async fn add_node(&mut self, profile: NodeProfile) {
        let index = self.nodes.len();
        self.nodes.push(
            SimAgent::start(
                &self.cluster,
                &format!("node{index}"),
                vec![self.server.endpoint()],
                profile,
            )
            .await,
        );
        wait_until("the node is listed", async || {
            let nodes = self.run("200 GET /v1/nodes").await;
            let is_listed = nodes["items"].get(index).is_some();
            is_listed.then_some(())
        })
        .await;
    }

    /// Sends one request line and returns the response body. If the status is not the expected one, returns
    /// the actual status and the body as the error.
    pub(crate) async fn send(&self, line: &str) -> Result<Value, Value> {
        let (expected_status, request) = parse_request_line(line);
        let url = format!("{}{}", self.url, request["path"].as_str().unwrap());
        let method = request["method"].as_str().unwrap().parse().unwrap();
        let mut builder = self.http.request(method, url);
        if !request["body"].is_null() {
            builder = builder.json(&request["body"]);
        }
        let response = builder.bearer_auth(&self.token).send().await.unwrap();
        let actual_status = response.status().as_u16();
        let body = response.json().await.unwrap_or_default();
        if actual_status == expected_status {
            Ok(body)
        } else {
            Err(json!([actual_status, body]))
        }
    }

    /// Sends each line, checks its status, and waits for its operation to finish. Returns the last response
    /// body.
    pub(crate) async fn run(&self, lines: &str) -> Value {
        let mut body = Value::Null;
        for line in lines.lines() {
            body = self.send(line).await.expect(line);
            if let Some(id) = body["operation"].as_str() {
                let operation_request = format!("200 GET operations/{id}");
                wait_until(line, async || {
                    let operation = self.send(&operation_request).await.ok()?;
                    (operation["state"] == "done").then_some(())
                })
                .await;
            }
        }
        body
    }
}
