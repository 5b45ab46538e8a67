//! Requests that name resources by ID, and lists that select VMs by label.

use hearth_types::{ErrorKind, ListOptions, Name};
use iam_client::{Node, Role};
use plasmavmc_client::types::VmCreate;
use reqwest::Method;
use serde_json::{Value, json};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, body, name, wait_until};
use crate::rest::RestFixture;

async fn id_of(rest: &RestFixture, line: &str) -> String {
    rest.run(line).await["id"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paths_and_bodies_take_ids_also_in_a_dry_run() {
    let rest = RestFixture::start().await;
    let image = id_of(&rest, "200 GET /v1/images/tiny").await;
    let created = rest
        .run(&format!(r#"202 POST vms {{"name": "web", "image": "{image}"}}"#))
        .await;
    assert_eq!(created["image"], "tiny");
    let vm = created["id"].as_str().unwrap();
    let project = created["project_id"].as_str().unwrap();
    let volume = id_of(
        &rest,
        r#"202 POST volumes {"name": "data", "size_bytes": 1048576}"#,
    )
    .await;
    let snapshot = id_of(
        &rest,
        &format!(r#"202 POST vms/{vm}/snapshots {{"name": "before"}}"#),
    )
    .await;

    for (path, expected) in [
        (format!("/v1/projects/{project}/vms/{vm}"), "web"),
        (format!("vms/{}", vm.to_uppercase()), "web"),
        (format!("vms/web/snapshots/{snapshot}"), "before"),
        (format!("volumes/{volume}"), "data"),
        (format!("images/{image}"), "tiny"),
        (format!("/v1/images/{image}"), "tiny"),
    ] {
        assert_eq!(rest.run(&format!("200 GET {path}")).await["name"], expected);
    }
    rest.run(&format!("404 GET vms/{volume}")).await;

    // A label is user data, even if its key and value look like a reference.
    let labeled = rest
        .run(&format!(r#"202 PATCH vms/{vm} {{"labels": {{"vm": "{vm}"}}}}"#))
        .await;
    assert_eq!(labeled["labels"]["vm"], vm);

    let base = format!("/v1/projects/{project}");
    let requests = json!({"requests": [
        {"method": "POST", "path": format!("{base}/volumes/{volume}/attach"), "body": {"vm": vm}},
        {"method": "GET", "path": format!("{base}/volumes?field_selector=vm%3Dweb")},
        {"method": "POST", "path": format!("{base}/vms/{vm}/clone"), "body": {"name": "copy", "snapshot": snapshot}},
        {"method": "GET", "path": format!("{base}/vms?label_selector=!vm&field_selector=name%3Dweb")},
    ]});
    let responses = &rest
        .run(&format!("200 POST /v1/dry-run/plasmavmc {requests}"))
        .await["responses"];
    assert_eq!(responses[1]["body"]["items"][0]["name"], "data", "{responses}");
    assert_eq!(responses[2]["status"], 202, "{responses}");
    assert_eq!(responses[3]["body"]["items"], json!([]), "{responses}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_looks_like_an_id_is_a_name() {
    let rest = RestFixture::start().await;
    let name = "abcdef01-2345-7890-abcd-ef0123456789";
    rest.run(&format!(
        r#"202 POST volumes {{"name": "{name}", "size_bytes": 1048576}}"#
    ))
    .await;
    assert_eq!(rest.run(&format!("200 GET volumes/{name}")).await["name"], name);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_reveals_nothing_of_another_project_and_skips_no_permission() {
    let mut rest = RestFixture::start().await;
    let created = rest
        .run(r#"202 POST vms {"name": "secret", "image": "tiny"}"#)
        .await;
    let vm = created["id"].as_str().unwrap();
    let project = created["project_id"].as_str().unwrap();

    rest.token = rest.cluster.user_token("viewer", Role::Viewer, Node::Root);
    rest.run(&format!("403 DELETE vms/{vm}")).await;

    let other = rest.cluster.iam.project("other").unwrap();
    rest.token = rest
        .cluster
        .user_token("stranger", Role::Admin, Node::Project(other));
    for path in [
        format!("{project}/vms/{vm}"),
        format!("other/vms/{vm}"),
        format!("{other}/vms/{vm}"),
    ] {
        let error = rest
            .run(&format!("404 GET /v1/projects/{path}"))
            .await
            .to_string();
        assert!(!error.contains("secret") && !error.contains("default"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_by_id_has_an_etag_an_audit_record_with_the_name_and_a_safe_retry() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    let create = async || client.create_vm(&project, &request, None).await.ok();
    let first = wait_until("the VM is created", create).await;
    let id = first.id.to_string();
    let by_id = client.get_vm(&project, &Name::or_id(&id).unwrap()).await.unwrap();
    assert_eq!(by_id.name, name("web"));

    let http = cluster.http_client();
    let token = cluster.user_token("rita", Role::Admin, Node::Root);
    let url = format!("{}/v1/projects/default/vms/{id}", client.base_url());
    let delete = async |header: &str, value: &str| {
        let request = http.request(Method::DELETE, &url).bearer_auth(&token);
        request.header(header, value).send().await.unwrap()
    };
    assert_eq!(delete("if-match", "\"stale\"").await.status(), 412);
    assert_eq!(delete("idempotency-key", "once").await.status(), 202);
    let outbox = cluster.store.list("/plasmavmc/v1/api/audit/").await.unwrap();
    let records: String = outbox
        .kvs
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.value))
        .collect();
    assert!(
        records.contains("delete_vm") && !records.contains(&format!("vm/{id}")),
        "{records}"
    );

    // The name passes to a new VM, which the old ID must not reach.
    let is_gone = async || client.get_vm(&project, &name("web")).await.err();
    wait_until("the VM is gone", is_gone).await;
    let second = wait_until("the name is taken again", create).await;
    let replayed: Value = delete("idempotency-key", "once").await.json().await.unwrap();
    assert_eq!(replayed["id"], id, "{replayed}");
    assert_eq!(delete("idempotency-key", "another").await.status(), 404);
    assert_eq!(client.get_vm(&project, &name("web")).await.unwrap().id, second.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_by_label_sees_the_latest_write_of_another_server_and_reads_only_its_result() {
    let cluster = Cluster::start_on_chainfire().await;
    let (server, writer, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], SMALL).await;
    let second_server = cluster.start_server("second").await;
    let options = ListOptions {
        label_selector: "env=test".parse().unwrap(),
        ..ListOptions::default()
    };
    let reader = cluster.client_with(&second_server, cluster.admin_token());
    let selecting = reader.with_list_options(options);
    let selected = async || {
        let vms = selecting.all_vms(&project, usize::MAX).await.unwrap();
        vms.iter().map(|vm| vm.name.to_string()).collect::<String>()
    };
    let create = async |vm: &str, env: &str| {
        let request = body(json!({"name": vm, "image": "tiny", "labels": {"env": env}}));
        wait_until("the VM is created", async || {
            writer.create_vm(&project, &request, None).await.ok()
        })
        .await
    };

    create("a", "test").await;
    let unselected = create("b", "testing").await;
    assert_eq!(selected().await, "a");
    create("c", "test").await;
    assert_eq!(selected().await, "ac");
    for (env, expected) in [("test", "abc"), ("testing", "ac")] {
        let update = body(json!({"labels": {"env": env}}));
        let relabel = async || writer.update_vm(&project, &name("b"), &update, None).await.ok();
        wait_until("the VM is relabeled", relabel).await;
        assert_eq!(selected().await, expected);
    }

    // A compaction removes the history from which the index would catch up.
    create("d", "test").await;
    let revision = cluster
        .store
        .put("/plasmavmc/v1/unused", "")
        .await
        .unwrap()
        .revision;
    cluster.store.compact(revision).await.unwrap();
    assert_eq!(selected().await, "acd");

    // A list that read this record would fail.
    let key = plasmavmc_store::keys::vm(unselected.project_id, unselected.id);
    let unreadable = json!({"version": 1, "id": unselected.id}).to_string();
    cluster.store.put(key, unreadable).await.unwrap();
    assert_eq!(selected().await, "acd");
    let error = reader.all_vms(&project, usize::MAX).await.unwrap_err();
    assert_ne!(error.kind(), Some(ErrorKind::Unavailable), "{error}");
}
