//! Tests of quotas, placement groups, cordons and labels, and of how placement explanations report them.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{join, join_all};
use hearth_types::{ErrorKind, Labels, Name};
use plasmavmc_client::types::{GroupCreate, GroupRule, Node, NodeUpdate, QuotaLimits, VmCreate};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::wait_until_deleted;
use crate::migration::wait_for_nodes;

async fn start_nodes(
    cluster: &Cluster,
    server: &Server,
    client: &PlasmaClient,
    count: usize,
) -> Vec<SimAgent> {
    let mut agents = Vec::new();
    for number in 1..=count {
        let node = format!("node{number:02}");
        agents.push(SimAgent::start(cluster, &node, vec![server.endpoint()], SMALL).await);
    }
    wait_for_nodes(client, count).await;
    agents
}

fn with_schedulable(schedulable: bool) -> NodeUpdate {
    NodeUpdate {
        schedulable: Some(schedulable),
        ..NodeUpdate::default()
    }
}

fn format_error(error: &ClientError) -> String {
    format!("{}: {error}", error.kind().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_holds_under_parallel_creates_and_its_usage_is_exact() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agents = start_nodes(&cluster, &server, &client, 2).await;
    let token = cluster.user_token("second", iam_client::Role::Admin, iam_client::Node::Root);
    let second_server = cluster.start_server("vmc-2").await;
    let clients = [client.clone(), cluster.client(&second_server, &token)];
    let limits = QuotaLimits {
        vms: Some(5),
        memory_bytes: Some(1 << 30),
        ..QuotaLimits::default()
    };
    client.set_quota(&project, &limits).await.unwrap();

    // Many more requests than the quota allows race on two servers.
    let creations = (0..24).map(|number| {
        let client = &clients[number % 2];
        let project = &project;
        let request = VmCreate::new(format!("vm-{number}"), "tiny");
        async move { client.create_vm(project, &request, None).await }
    });
    let mut placed = Vec::new();
    let mut errors = BTreeSet::new();
    for outcome in join_all(creations).await {
        match outcome {
            Ok(vm) => placed.push(vm),
            Err(error) => {
                errors.insert(format_error(&error));
            }
        }
    }

    // Four VMs of 256 MiB exhaust the memory quota before the limit of five VMs is reached.
    assert_eq!(placed.len(), 4);
    expect_test::expect![[r#"
        {
            "resource_exhausted: the project uses 1 GiB of memory, its quota is 1 GiB, and 256 MiB more were requested; request less, delete unused resources or ask for a higher quota; see `hearth quota show`",
        }
    "#]]
    .assert_debug_eq(&errors);
    let quota = client.get_quota(&project).await.unwrap();
    assert_eq!(quota.limits, limits);
    assert_eq!(quota.vms_used, 4);
    assert_eq!(quota.vcpus_used, 4);
    assert_eq!(quota.memory_bytes_used, 1 << 30);

    // The explanation blames the quota, not the nodes.
    let explanation = client
        .explain_creation(&project, &VmCreate::new("x", "tiny"))
        .await
        .unwrap();
    assert!(!explanation.placeable);
    assert!(explanation.quota.is_some());
    assert!(explanation.nodes.iter().all(|node| node.fits));

    // Without limits, the usage is still counted, and its record goes away with the last VM.
    let unlimited = client.set_quota(&project, &QuotaLimits::default()).await.unwrap();
    assert_eq!(unlimited.vms_used, 4);
    for vm in &placed {
        client.delete_vm(&project, &vm.name).await.unwrap();
    }
    wait_until("all keys are deleted, including the usage record", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vms_that_predate_quotas_are_counted() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agents = start_nodes(&cluster, &server, &client, 1).await;
    for vm in ["one", "two"] {
        client
            .create_vm(&project, &VmCreate::new(vm, "tiny"), None)
            .await
            .unwrap();
    }

    // Simulate the state that an older server leaves: VMs without a usage record.
    let quotas = cluster.store.list("/plasmavmc/v1/quotas/").await.unwrap();
    assert_eq!(quotas.kvs.len(), 1);
    cluster.store.delete(&quotas.kvs[0].key).await.unwrap();

    // The server's periodic sweep recreates the record.
    wait_until("the sweep recounts the usage", async || {
        (client.get_quota(&project).await.unwrap().vms_used == 2).then_some(())
    })
    .await;

    // Delete the record again. Setting a limit recounts the usage immediately.
    let limits = QuotaLimits {
        vms: Some(2),
        ..QuotaLimits::default()
    };
    cluster.store.delete(&quotas.kvs[0].key).await.unwrap();
    assert_eq!(client.set_quota(&project, &limits).await.unwrap().vms_used, 2);
    let error = client
        .create_vm(&project, &VmCreate::new("three", "tiny"), None)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("the project has 2 VMs, and its quota is 2;"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_keep_vms_apart_and_together() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agents = start_nodes(&cluster, &server, &client, 3).await;
    let missing = create_in_group(&client, &project, "x".to_owned(), "db")
        .await
        .unwrap_err();
    assert!(
        missing
            .to_string()
            .starts_with("placement group `db` not found in project `default`;"),
        "{missing}"
    );
    create_strict_groups(&client, &project).await;
    check_concurrent_placement(&client, &project).await;

    // The group `db` now has one VM on each of the three nodes.
    let db_group = client.get_group(&project, &name("db")).await.unwrap();
    assert_eq!(db_group.vms, 3);
    assert_eq!(db_group.members.len(), 3);
    let vm = db_group.members[0].clone();
    let explanation = client.explain_vm(&project, &vm.name).await.unwrap();

    // The explanation ignores the VM itself, so its own node is the only one that fits.
    let fitting_nodes: Vec<_> = explanation.nodes.iter().filter(|node| node.fits).collect();
    assert_eq!(fitting_nodes.len(), 1);
    assert!(fitting_nodes[0].current);
    assert_eq!(fitting_nodes[0].node, vm.node);

    // A group with members cannot be deleted. Deleting a member frees its node for another.
    let in_use = client.delete_group(&project, &name("db")).await.unwrap_err();
    assert_eq!(in_use.kind(), Some(ErrorKind::FailedPrecondition));
    client.delete_vm(&project, &vm.name).await.unwrap();
    wait_until_deleted(&client, &project, vm.name.as_str()).await;
    assert_eq!(client.get_group(&project, &name("db")).await.unwrap().vms, 2);
    let replacement = create_in_group(&client, &project, "db-9".to_owned(), "db")
        .await
        .unwrap();
    assert_eq!(replacement.node, Some(vm.node), "the new VM takes the freed node");
    assert_eq!(client.list_groups(&project).await.unwrap().items.len(), 2);
}

/// Creates the groups `db` and `app`. A repeated request succeeds only if its settings are the same.
async fn create_strict_groups(client: &PlasmaClient, project: &Name) {
    let strict_group = |name: &str, rule| GroupCreate {
        name: name.to_owned(),
        rule,
        strict: true,
    };
    let db = strict_group("db", GroupRule::Apart);
    client.create_group(project, &db).await.unwrap();
    client.create_group(project, &db).await.unwrap();
    let lenient_db = GroupCreate { strict: false, ..db };
    let conflict = client.create_group(project, &lenient_db).await.unwrap_err();
    assert_eq!(conflict.kind(), Some(ErrorKind::AlreadyExists));
    let app = strict_group("app", GroupRule::Together);
    client.create_group(project, &app).await.unwrap();
}

/// Creates five VMs in each group concurrently, so that they race for nodes and for the group. There are
/// three nodes, so only three VMs of `db` can be kept apart.
async fn check_concurrent_placement(client: &PlasmaClient, project: &Name) {
    let db_requests = (0..5).map(|n| create_in_group(client, project, format!("db-{n}"), "db"));
    let app_requests = (0..5).map(|n| create_in_group(client, project, format!("app-{n}"), "app"));
    let (db_results, app_results) = join(join_all(db_requests), join_all(app_requests)).await;

    let db_nodes: Vec<String> = db_results
        .iter()
        .filter_map(|result| result.as_ref().ok())
        .filter_map(|vm| vm.node.clone())
        .collect();
    assert_eq!(db_nodes.len(), 3, "one on each node");
    assert_eq!(db_nodes.iter().collect::<BTreeSet<_>>().len(), 3);
    let message = db_results
        .iter()
        .find_map(|result| result.as_ref().err())
        .unwrap()
        .to_string();
    assert!(
        message.contains("node01: it already runs a VM of anti-affinity group db"),
        "{message}"
    );

    let app_nodes: BTreeSet<_> = app_results
        .iter()
        .map(|result| result.as_ref().unwrap().node.clone())
        .collect();
    assert_eq!(app_nodes.len(), 1, "all on one node");
}

async fn create_in_group(
    client: &PlasmaClient,
    project: &Name,
    vm: String,
    group: &str,
) -> Result<plasmavmc_client::types::Vm, ClientError> {
    let mut request = VmCreate::new(vm, "tiny");
    request.groups = vec![group.to_owned()];
    client.create_vm(project, &request, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_node_that_is_down_and_empty_also_removes_its_cordon() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agents = start_nodes(&cluster, &server, &client, 2).await;
    let empty_node = name("node01");
    let used_node = name("node02");

    // The cordon sends the VM to the other node.
    client
        .update_node(&empty_node, &with_schedulable(false))
        .await
        .unwrap();
    let request = VmCreate::new("web", "tiny");
    client.create_vm(&project, &request, None).await.unwrap();

    // Only a node that is both down and empty can be deleted.
    assert!(format_error(&client.delete_node(&empty_node).await.unwrap_err()).contains("is up"));
    for agent in &agents {
        agent.kill().await;
    }
    assert!(format_error(&client.delete_node(&used_node).await.unwrap_err()).contains("has VMs"));
    client.delete_node(&empty_node).await.unwrap();
    assert!(client.get_node(&empty_node).await.unwrap_err().is_not_found());

    // The node joins again without its cordon.
    let _restarted = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("db", "tiny");
    let vm = wait_until("the node accepts VMs", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    assert_eq!(vm.node.as_deref(), Some("node01"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cordons_and_labels_restrict_placement_and_survive_an_agent_restart() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agents = start_nodes(&cluster, &server, &client, 2).await;
    let update_node = async |node: &str, update: NodeUpdate| -> Node {
        client.update_node(&name(node), &update).await.unwrap()
    };
    let tier_update = |value: Option<&str>| NodeUpdate {
        labels: BTreeMap::from([("tier".to_owned(), value.map(str::to_owned))]),
        ..NodeUpdate::default()
    };
    let set_gold_tier = tier_update(Some("gold"));
    let remove_tier = tier_update(None);

    // A cordoned node gets no new VMs.
    assert!(!update_node("node01", with_schedulable(false)).await.schedulable);
    for number in 0..3 {
        let vm = client
            .create_vm(&project, &VmCreate::new(format!("vm-{number}"), "tiny"), None)
            .await
            .unwrap();
        assert_eq!(vm.node.as_deref(), Some("node02"));
    }

    // It does not even get a VM whose selector matches no other node. The `rack` label comes from the agent.
    let labelled = update_node("node01", set_gold_tier).await;
    assert_eq!(labelled.labels.get("tier"), Some("gold"));
    assert_eq!(labelled.labels.get("rack"), Some("node01"));
    let mut request = VmCreate::new("golden", "tiny");
    request.node_selector =
        Labels::try_from(BTreeMap::from([("tier".to_owned(), "gold".to_owned())])).unwrap();
    check_refusal_names_cordon_and_label(&client, &project, &request).await;

    // Cordons and labels that an administrator has set survive a restart of the agent.
    agents[0].kill().await;
    let _restarted = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers again", async || {
        let node = client.get_node(&name("node01")).await.unwrap();
        (node.state == plasmavmc_client::types::NodeState::Ready).then_some(())
    })
    .await;
    let node = client.get_node(&name("node01")).await.unwrap();
    assert!(!node.schedulable && node.labels.get("tier") == Some("gold"));
    update_node("node01", with_schedulable(true)).await;
    let vm = client.create_vm(&project, &request, None).await.unwrap();
    assert_eq!(vm.node.as_deref(), Some("node01"));
    assert_eq!(update_node("node01", remove_tier).await.labels.get("tier"), None);

    check_invalid_node_updates(&client).await;
}

async fn check_refusal_names_cordon_and_label(client: &PlasmaClient, project: &Name, request: &VmCreate) {
    let message = client
        .create_vm(project, request, None)
        .await
        .unwrap_err()
        .to_string();
    let expected = "no node can take the VM: node01: it is cordoned; node02: it lacks the label tier=gold;";
    assert!(message.starts_with(expected), "{message}");
    let explanation = client.explain_creation(project, request).await.unwrap();
    let reasons: Vec<_> = explanation
        .nodes
        .iter()
        .map(|node| (node.node.as_str(), node.reasons.join(", ")))
        .collect();
    let expected = [
        ("node01", "it is cordoned"),
        ("node02", "it lacks the label tier=gold"),
    ];
    assert_eq!(reasons, expected.map(|(node, reason)| (node, reason.to_owned())));
}

async fn check_invalid_node_updates(client: &PlasmaClient) {
    let unknown_node_error = client
        .update_node(&name("ghost"), &with_schedulable(false))
        .await
        .unwrap_err();
    assert!(unknown_node_error.is_not_found());
    let invalid_label = NodeUpdate {
        labels: BTreeMap::from([("Bad Key".to_owned(), Some("x".to_owned()))]),
        ..NodeUpdate::default()
    };
    let error = client
        .update_node(&name("node01"), &invalid_label)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), Some(ErrorKind::InvalidArgument));
}
