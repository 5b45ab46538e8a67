//! Tests that SSH keys and user data are validated and passed from the request to the agent.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use iam_client::{Node, Role};
use serde_json::{Value, json};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, wait_until};
use crate::lifecycle::{SSH_KEY, wait_until_settled};

/// `#!/bin/sh\n`, compressed with gzip.
const GZIPPED_USER_DATA: &str = "H4sIAAAAAAAAA1NW1E/KzNMvzuACAB2d+wQKAAAA";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_user_data_are_validated_and_reach_the_agent_normalized() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    let http = cluster.http_client();
    let token = cluster.user_token("creator", Role::Admin, Node::Root);
    let post = async |mut body: Value| {
        body["name"] = "web".into();
        body["image"] = "tiny".into();
        let url = format!("https://{}/v1/projects/{project}/vms", server.address);
        let response = http
            .post(url)
            .bearer_auth(&token)
            .json(&body)
            .send()
            .await
            .unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };

    for (body, expected) in [
        (json!({ "ssh_keys": [SSH_KEY, "404: Not Found"] }), "number 2"),
        (json!({ "ssh_keys": ["# nobody"] }), "no key"),
        (json!({ "user_data_base64": "#cloud-config" }), "not valid Base64"),
        (
            json!({ "user_data_base64": &GZIPPED_USER_DATA[..20] }),
            "truncated",
        ),
        (
            json!({ "user_data_base64": STANDARD.encode("#".repeat(70_000)) }),
            "too long",
        ),
        (
            json!({ "user_data_base64": GZIPPED_USER_DATA, "user_data": "x" }),
            "give one of them",
        ),
        (json!({ "userdata": "x" }), "unknown field"),
        (json!({ "vcpus": "two" }), "vcpus"),
    ] {
        let (status, text) = post(body).await;
        assert!(
            status == 400 && text.contains(expected),
            "{expected}: {status} {text}"
        );
    }

    // An older CLI sends comment lines as key entries. The key has a byte order mark, tabs and a CRLF.
    let keys = [
        "# team keys".to_owned(),
        format!("\u{feff}{}\r\n", SSH_KEY.replace(' ', "\t")),
    ];
    let body = json!({ "ssh_keys": keys, "user_data_base64": GZIPPED_USER_DATA });
    let (status, text) = post(body).await;
    assert_eq!(status, 202, "{text}");
    wait_until_settled(&client, &project, "web").await;
    let spec = agent.guests().pop().unwrap().assignment.spec.unwrap();
    assert_eq!(spec.ssh_keys, [SSH_KEY]);
    assert_eq!(spec.user_data, "#!/bin/sh\n");
}
