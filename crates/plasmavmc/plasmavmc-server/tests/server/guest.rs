//! Tests of guest agent calls and metrics, including through a server that the node is not connected to.
//!
//! The guest's responses, such as exit codes and CPU usage, are fixed values from `agent_guest.rs`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::TryStreamExt;
use hearth_service::client::{ChannelOptions, channel};
use hearth_types::{ErrorKind, Name};
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::agent::ForwardedGuestCall;
use plasmavmc_client::agent::guest_calls_client::GuestCallsClient;
use plasmavmc_client::guest::{ExecCreate, FEATURE, FILE_CHUNK_BYTES, GuestAgentState, MAX_OUTPUT_BYTES};
use plasmavmc_client::types::VmCreate;
use serde_json::json;

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::wait_until_settled;

const WITH_GUEST_AGENT: NodeProfile = NodeProfile {
    features: &[FEATURE],
    ..SMALL
};

async fn create_running_vm(client: &PlasmaClient, project: &Name, vm: &str) {
    let request = VmCreate::new(vm, "tiny");
    wait_until("the VM is placed", async || {
        client.create_vm(project, &request, None).await.ok()
    })
    .await;
    wait_until_settled(client, project, vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_server_reaches_the_guest() {
    let mut cluster = Cluster::start().await;

    // With a host address, servers forward calls to each other. The client uses one server, and the agent is
    // connected to the other.
    cluster.host_address = Some([127, 0, 0, 1].into());
    let (_server, client, project) = cluster.start_default_server().await;
    let agent_server = cluster.start_server("other").await;
    let _agent = SimAgent::start(
        &cluster,
        "node01",
        vec![agent_server.endpoint()],
        WITH_GUEST_AGENT,
    )
    .await;
    let web = name("web");
    create_running_vm(&client, &project, "web").await;
    assert_eq!(
        client.guest_info(&project, &web).await.unwrap().agent,
        GuestAgentState::Connected
    );

    check_exec(&client, &project, &web).await;
    check_file_copies(&client, &project, &web).await;

    // The simulated node has a value only for the CPUs in use.
    let since_s = 60;
    let point = client
        .vm_metrics(&project, &web, since_s)
        .await
        .unwrap()
        .points
        .remove(0);
    assert_eq!(point.cpus_used, Some(0.25));
    assert_eq!(point.cpus, None);

    // Only servers may forward calls.
    let node = cluster.identity("node/node02");
    let hub = channel(&agent_server.endpoint(), Some(&node), &ChannelOptions::default()).unwrap();
    let result = GuestCallsClient::new(hub)
        .forward(ForwardedGuestCall::default())
        .await;
    assert_eq!(result.unwrap_err().code(), tonic::Code::PermissionDenied);
}

/// A command starts once per idempotency key. The simulated guest echoes its input, writes the maximum amount
/// to stderr and exits with code 3.
async fn check_exec(client: &PlasmaClient, project: &Name, web: &Name) {
    let mut exec = ExecCreate::default();
    let error = client.start_exec(project, web, &exec).await.unwrap_err();
    assert_eq!(error.kind(), Some(ErrorKind::InvalidArgument));

    exec.command = vec!["cat".to_owned()];
    exec.stdin_base64 = BASE64.encode(b"\0\xff");
    let idempotent_client = client.with_idempotency_key("once");
    let pid = idempotent_client
        .start_exec(project, web, &exec)
        .await
        .unwrap()
        .pid;
    assert_eq!(
        idempotent_client
            .start_exec(project, web, &exec)
            .await
            .unwrap()
            .pid,
        pid
    );
    assert_ne!(client.start_exec(project, web, &exec).await.unwrap().pid, pid);

    let wait_s = 0;
    let finished_exec = client.get_exec(project, web, pid, wait_s).await.unwrap();
    assert_eq!(finished_exec.exit_code, Some(3));
    assert_eq!(finished_exec.stdout_base64, exec.stdin_base64);
    assert_eq!(
        BASE64.decode(finished_exec.stderr_base64).unwrap().len(),
        MAX_OUTPUT_BYTES
    );
}

/// Files of several chunks, of exactly one, and of none are copied intact.
async fn check_file_copies(client: &PlasmaClient, project: &Name, web: &Name) {
    let path_that_needs_escaping = "/a &b";
    for length in [5 * FILE_CHUNK_BYTES + 1, FILE_CHUNK_BYTES, 0] {
        let contents = Vec::from_iter((0..length).map(|index| (index % 251) as u8));
        let reader = Box::new(std::io::Cursor::new(contents.clone()));
        client
            .write_guest_file(project, web, path_that_needs_escaping, 0o600, reader)
            .await
            .unwrap();
        let stream = client
            .read_guest_file(project, web, path_that_needs_escaping)
            .await
            .unwrap();
        let chunks: Vec<_> = stream.try_collect().await.unwrap();
        assert!(chunks.concat() == contents);
    }
    let missing_file_error = client
        .read_guest_file(project, web, "/missing")
        .await
        .err()
        .unwrap();
    assert_eq!(missing_file_error.to_string(), "VM `web`: no such file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_projects_metrics_exclude_other_projects() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_GUEST_AGENT).await;
    let other = cluster.iam.project("other").unwrap();
    let token = cluster.user_token("sam", Role::Operator, Node::Project(other));
    create_running_vm(&client, &project, "web").await;
    create_running_vm(&cluster.client(&server, &token), &name("other"), "shop").await;
    let http = cluster.http_client();
    let url = format!("https://{}/v1/projects/other/metrics", server.address);
    let response = http.get(url).bearer_auth(token).send().await.unwrap();
    let text = response.text().await.unwrap();

    // The metrics of `other` have one sample for the node and one for `shop`, but none for `web`.
    let samples = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
    let [up, cpu] = samples[..] else { panic!("{text}") };
    assert_eq!(up, "hearth_node_up{node=\"node01\"} 1");
    let labels = "hearth_vm_cpu_seconds_total{node=\"node01\",project=\"other\",name=\"shop\",vm=\"";
    assert!(cpu.starts_with(labels) && cpu.ends_with(" 1.5"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_vms_and_nodes_show_their_usage_and_are_discovered() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let profile = NodeProfile {
        features: &[FEATURE, plasmavmc_client::current_usage::FEATURE],
        ..SMALL
    };
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    let token = cluster.user_token("ada", Role::Admin, Node::Root);
    let get = async |path: &str| {
        let url = format!("https://{}/v1/{path}", server.endpoint());
        let response = cluster
            .http_client()
            .get(url)
            .bearer_auth(&token)
            .send()
            .await
            .unwrap();
        response.json::<serde_json::Value>().await.unwrap()
    };
    let mut stopped = VmCreate::new("off", "tiny");
    stopped.start = false;
    client.create_vm(&project, &stopped, None).await.unwrap();
    create_running_vm(&client, &project, "db").await;

    let expected =
        json!({"cpus_used": 2.0, "cpu_percent": 25.0, "memory_used_bytes": 1024, "memory_percent": 25.0});
    assert_eq!(get("projects/default/vms/db").await["usage"], expected);
    let vms = get("projects/default/vms").await;
    assert_eq!(vms["items"][0].get("usage"), None);
    assert_eq!(vms["items"][1]["usage"], expected);
    assert_eq!(get("nodes").await["items"][0]["usage"]["cpus_used"], 0.5);

    let overview = get("overview").await;
    assert_eq!(overview["vms"][1]["name"], "db");
    assert_eq!(overview["vms"][1]["usage"], expected);
    let first_page = get("nodes/node01/vms?limit=1").await;
    let token = first_page["next_page_token"].as_str().unwrap();
    let second_page = get(&format!("nodes/node01/vms?limit=1&page_token={token}")).await;
    assert_eq!(first_page["items"][0]["name"], "off");
    assert_eq!(second_page["items"][0]["name"], "db");
    assert_eq!(second_page.get("next_page_token"), None);

    let targets = get("projects/default/scrape-targets?port=8080").await;
    let address = vms["items"][1]["address"].as_str().unwrap();
    assert_eq!(targets[0]["targets"], json!([format!("{address}:8080")]));
    assert_eq!(targets[0]["labels"]["vm"], "db");
    assert_eq!(targets.get(1), None);
    assert_eq!(
        get("projects/default/scrape-targets?label_selector=env").await,
        json!([])
    );
    let misspelt = get("projects/default/scrape-targets?selector=env").await;
    assert_eq!(misspelt["error"]["kind"], "invalid_argument");
}
