//! The conventions shared by all REST APIs: paging, ETags and client failover.

use std::sync::Arc;

use iam_client::{Node, Role};
use plasmavmc_client::types::{GroupCreate, GroupRule, VmCreate};
use plasmavmc_client::{PlasmaClient, StaticToken, tls_from_ca};
use reqwest::Method;
use serde_json::{Value, json};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};

#[test]
fn every_list_takes_a_limit_and_a_page_token() {
    let document: Value = serde_json::from_str(&plasmavmc_server::openapi_json()).unwrap();
    let operations = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .map(|item| &item["get"]);
    let lists: Vec<_> = operations
        .filter(|get| {
            get["operationId"]
                .as_str()
                .is_some_and(|id| id.starts_with("list_"))
        })
        .collect();
    assert!(!lists.is_empty());
    for list in lists {
        let has_parameter = |name: &str| {
            list["parameters"]
                .as_array()
                .unwrap()
                .iter()
                .any(|parameter| parameter["name"] == name)
        };
        assert!(
            has_parameter("limit") && has_parameter("page_token"),
            "{}",
            list["operationId"]
        );
        let reference = list["responses"]["200"]["content"]["application/json"]["schema"]["$ref"]
            .as_str()
            .unwrap();
        let schema = document.pointer(reference.strip_prefix('#').unwrap()).unwrap();
        assert!(schema["properties"]["next_page_token"].is_object(), "{schema}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_are_paged_and_a_stale_if_match_changes_nothing() {
    let cluster = Cluster::start().await;
    let (_server, client, project) = cluster.start_default_server().await;
    let http = cluster.http_client();
    let token = cluster.user_token("rita", Role::Admin, Node::Root);
    let request = |method, path: &str| {
        let url = format!("{}/v1/projects/default/{path}", client.base_url());
        http.request(method, url).bearer_auth(&token)
    };
    for group in ["b", "c", "a"] {
        let group = GroupCreate {
            name: group.to_owned(),
            rule: GroupRule::Apart,
            strict: false,
        };
        client.create_group(&project, &group).await.unwrap();
    }

    // Returns the concatenated names on a page, and the token of the next page.
    let page = async |query: &str| {
        let page: Value = request(Method::GET, &format!("groups?{query}"))
            .send()
            .await
            .unwrap()
            .json()
            .await
            .unwrap();
        let names = page["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["name"].as_str().unwrap());
        (
            names.collect::<String>(),
            page["next_page_token"].as_str().map(str::to_owned),
        )
    };
    assert_eq!(page("").await, ("abc".to_owned(), None));
    let (first, next) = page("limit=2").await;
    assert_eq!(first, "ab");
    assert_eq!(
        page(&format!("limit=2&page_token={}", next.unwrap())).await,
        ("c".to_owned(), None)
    );

    // The first update makes the ETag stale.
    let etag = request(Method::GET, "quota").send().await.unwrap().headers()["etag"].clone();
    for (vms, status) in [(5, 200), (6, 412)] {
        let update = request(Method::PUT, "quota")
            .header("if-match", &etag)
            .json(&json!({"vms": vms}));
        assert_eq!(update.send().await.unwrap().status(), status);
    }
    assert_eq!(client.get_quota(&project).await.unwrap().limits.vms, Some(5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_uploads_and_consoles_fail_over_to_the_endpoint_that_responds() {
    let cluster = Cluster::start().await;
    let (server, direct, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], SMALL).await;
    let closed_port = test_env::free_port().unwrap();
    let urls = format!("https://127.0.0.1:{}, {}", closed_port.port(), direct.base_url());
    let token = Arc::new(StaticToken(cluster.user_token("rita", Role::Admin, Node::Root)));
    let tls = tls_from_ca(cluster.ca_pem().as_bytes()).unwrap();

    // A new client each time, so that each call starts at the dead endpoint.
    let client = || PlasmaClient::new(&urls, tls.clone(), token.clone()).unwrap();

    cluster.import_image(&client(), "second").await;
    let creator = client();
    let request = VmCreate::new("web", "second");
    wait_until("the VM is created", async || {
        creator.create_vm(&project, &request, None).await.ok()
    })
    .await;
    assert_eq!(creator.base_url(), direct.base_url());
    let web = name("web");
    wait_until("the VM runs", async || {
        direct
            .get_vm(&project, &web)
            .await
            .unwrap()
            .is_settled()
            .then_some(())
    })
    .await;
    client().console(&project, &web).await.unwrap().close().await;
}
