//! Tests of a project's event stream and of VM usage accounting.

use std::time::Duration;

use hearth_types::Name;
use iam_client::{Node, Role};
use plasmavmc_client::ClientError;
use plasmavmc_client::events::{Event, Events};
use plasmavmc_client::types::{OperationState, VmCreate, VmState, VmStop};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, Server, WAIT_TIMEOUT, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};

/// A VM's usage, summed over all months.
struct TotalUsage {
    is_deleted: bool,
    cpu_s: u64,
    received_bytes: u64,
    sent_bytes: u64,
    running_s: u64,
    existed_s: u64,
}

/// Reads events and appends a summary of each to `history`, until it contains `expected` as a subsequence.
async fn wait_for_events(events: &mut Events, history: &mut Vec<String>, expected: &[&str]) {
    let read_events = async {
        while !contains_in_order(history, expected) {
            match events.next().await {
                Ok(Event::Vm(vm)) => history.push(format!("{} {}", vm.name, vm.state)),
                Ok(Event::Operation(operation)) if operation.state == OperationState::Done => {
                    history.push(format!("{} done", operation.kind));
                }
                Ok(Event::Operation(_)) => {}
                Ok(Event::Gone(vm)) => history.push(format!("{vm} gone")),
                Ok(other) => panic!("{other:?}"),
                // The server is temporarily unreachable.
                Err(ClientError::Transport { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    let result = tokio::time::timeout(WAIT_TIMEOUT, read_events).await;
    assert!(result.is_ok(), "no {expected:?} in {history:?}");
}

/// Returns whether `expected` occurs in `history` in order, possibly with gaps.
fn contains_in_order(history: &[String], expected: &[&str]) -> bool {
    let mut rest = history.iter();
    expected.iter().all(|part| rest.any(|entry| entry == part))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_misses_no_events_when_its_server_dies() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    client
        .create_vm(&project, &VmCreate::new("first", "tiny"), None)
        .await
        .unwrap();

    // Subscribe from the first revision, so that the stream includes the existing VM.
    let mut events = client.events(&project, Some("1".to_owned()));
    let mut history = Vec::new();
    wait_for_events(&mut events, &mut history, &["first running"]).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    wait_for_events(&mut events, &mut history, &["web running"]).await;
    let web = wait_until_settled(&client, &project, "web").await;
    assert_eq!(web.state, VmState::Running);

    // The server dies and is replaced. The VM is stopped and deleted before the subscriber reconnects.
    let server = cluster
        .replace_server(server, "vmc-2", Cluster::default_config())
        .await;
    client
        .stop_vm(&project, &name("web"), &VmStop::default())
        .await
        .unwrap();
    wait_until_settled(&client, &project, "web").await;
    client.delete_vm(&project, &name("web")).await.unwrap();
    wait_until_deleted(&client, &project, "web").await;
    let gone_event = format!("{} gone", web.id);
    wait_for_events(
        &mut events,
        &mut history,
        &["create done", "stop done", "delete done", &gone_event],
    )
    .await;

    read_to_last_change(&cluster, &mut events).await;
    let position = events.position().map(str::to_owned);

    // Resuming after the last event yields nothing, even if that revision has been compacted.
    compact_past_last_change(&cluster).await;
    let mut events = client.events(&project, position);
    let next_event = tokio::time::timeout(Duration::from_millis(300), events.next()).await;
    assert!(next_event.is_err());

    // A position that the store does not have yields `Reset`, which tells the subscriber to list everything
    // again.
    let unknown_position = "99999999".to_owned();
    let mut events = client.events(&project, Some(unknown_position));
    assert_eq!(events.next().await.unwrap(), Event::Reset);
    assert!(events.position().is_some());

    check_outsider_cannot_subscribe(&cluster, &server, &project).await;
}

/// Reads events until the stream's position, which is a store revision, has reached the project's last
/// change. An event carries the current state rather than that of its revision. The stream may therefore have
/// reported the deletion while it is still at an earlier position.
async fn read_to_last_change(cluster: &Cluster, events: &mut Events) {
    let change_feed = cluster.store.list("/plasmavmc/v1/changes/").await.unwrap();
    let last_revision = change_feed.kvs[0].mod_revision;
    while events.position().unwrap().parse::<i64>().unwrap() < last_revision {
        tokio::time::timeout(WAIT_TIMEOUT, events.next())
            .await
            .unwrap()
            .unwrap();
    }
}

/// A user who may not list the project's VMs may not subscribe to its events.
async fn check_outsider_cannot_subscribe(cluster: &Cluster, server: &Server, project: &Name) {
    let other_project = Node::Project(cluster.iam.project("eves").unwrap());
    let token = cluster.user_token("eve", Role::Viewer, other_project);
    let outsider = cluster.client(server, &token);
    assert!(
        outsider
            .events(project, None)
            .next()
            .await
            .unwrap_err()
            .is_not_found()
    );
}

/// Advances the store's revision with unrelated writes, and compacts up to it.
async fn compact_past_last_change(cluster: &Cluster) {
    for _ in 0..2 {
        cluster.store.put("/elsewhere", "something").await.unwrap();
    }
    let revision = cluster.store.list("/elsewhere").await.unwrap().revision;
    cluster.store.compact(revision).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_is_still_reported_after_a_vm_is_deleted() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    wait_until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    wait_until_settled(&client, &project, "web").await;
    let usage = async || {
        let mut items = client.vm_usage(&project).await.unwrap();
        assert_eq!(items.len(), 1);
        let vm = items.remove(0);

        // A test that runs across the end of a month has usage in two months.
        let sum =
            |part: fn(&plasmavmc_client::types::MonthUsage) -> u64| vm.months.iter().map(part).sum::<u64>();
        TotalUsage {
            is_deleted: vm.gone_at.is_some(),
            cpu_s: sum(|month| month.cpu_s),
            received_bytes: sum(|month| month.received_bytes),
            sent_bytes: sum(|month| month.sent_bytes),
            running_s: sum(|month| month.on_s),
            existed_s: sum(|month| month.here_s),
        }
    };
    wait_until("the VM has run for a second", async || {
        (usage().await.running_s >= 1).then_some(())
    })
    .await;
    client
        .stop_vm(&project, &name("web"), &VmStop::default())
        .await
        .unwrap();
    wait_until_settled(&client, &project, "web").await;

    // The simulated agent always reports 5 CPU seconds, 70 bytes received and 30 sent. It has done so several
    // times, but the counters are counted once.
    let stopped = usage().await;
    assert_eq!(stopped.cpu_s, 5);
    assert_eq!(stopped.received_bytes, 70);
    assert_eq!(stopped.sent_bytes, 30);
    assert!(stopped.existed_s >= stopped.running_s);

    // A stopped VM goes on existing, but its running time no longer grows.
    wait_until("the stopped VM is charged only for its disk", async || {
        (usage().await.existed_s > stopped.existed_s).then_some(())
    })
    .await;
    assert_eq!(usage().await.running_s, stopped.running_s);

    client.delete_vm(&project, &name("web")).await.unwrap();
    wait_until_deleted(&client, &project, "web").await;
    let after = usage().await;

    // The node's final report, which adds one CPU second, is counted too.
    assert_eq!(after.cpu_s, 6);
    assert_eq!(after.received_bytes, 70);
    assert_eq!(after.sent_bytes, 30);
    assert_eq!(after.running_s, stopped.running_s);
    assert!(after.is_deleted);
}
