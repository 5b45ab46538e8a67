//! Tests of a project's event stream and of VM usage accounting.

use std::time::Duration;

use iam_client::{Node, Role};
use plasmavmc_client::ClientError;
use plasmavmc_client::events::{Event, Events};
use plasmavmc_client::types::{OperationState, VmCreate, VmState, VmStop};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, PATIENCE, name, until};
use crate::lifecycle::{gone, settled};

/// Reads events and appends a summary of each to `history`, until it contains `expected` as a subsequence.
async fn follow(events: &mut Events, story: &mut Vec<String>, parts: &[&str]) {
    let told = async {
        while !tells(story, parts) {
            match events.next().await {
                Ok(Event::Vm(vm)) => story.push(format!("{} {}", vm.name, vm.state)),
                Ok(Event::Operation(one)) if one.state == OperationState::Done => {
                    story.push(format!("{} done", one.kind));
                }
                Ok(Event::Operation(_)) => {}
                Ok(Event::Gone(vm)) => story.push(format!("{vm} gone")),
                Ok(other) => panic!("{other:?}"),
                // The server is temporarily unreachable.
                Err(ClientError::Transport { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    let ended = tokio::time::timeout(PATIENCE, told).await;
    assert!(ended.is_ok(), "no {parts:?} in {story:?}");
}

/// Returns whether `expected` occurs in `history` in order, possibly with gaps.
fn tells(story: &[String], parts: &[&str]) -> bool {
    let mut rest = story.iter();
    parts.iter().all(|part| rest.any(|told| told == part))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_follows_a_project_misses_nothing_when_its_server_dies() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    client
        .create_vm(&project, &VmCreate::new("first", "tiny"), None)
        .await
        .unwrap();
    // Subscribe from the first revision, so that the stream includes the existing VM.
    let mut events = client.events(&project, Some("1".to_owned()));
    let mut seen = Vec::new();
    follow(&mut events, &mut seen, &["first running"]).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    follow(&mut events, &mut seen, &["web running"]).await;
    let web = settled(&client, &project, "web").await;
    assert_eq!(web.state, VmState::Running);

    // The VM is stopped and deleted before the subscriber reconnects.
    let server = cluster.replace(server, "vmc-2", Cluster::config()).await;
    client
        .stop_vm(&project, &name("web"), &VmStop::default())
        .await
        .unwrap();
    settled(&client, &project, "web").await;
    client.delete_vm(&project, &name("web")).await.unwrap();
    gone(&client, &project, "web").await;
    let end = format!("{} gone", web.id);
    follow(
        &mut events,
        &mut seen,
        &["create done", "stop done", "delete done", &end],
    )
    .await;
    // Events carry the current state, so the deletion may be reported before the stream has reached the last
    // change.
    let last = cluster.store.list("/plasmavmc/v1/changes/").await.unwrap().kvs[0].mod_revision;
    while events.position().unwrap().parse::<i64>().unwrap() < last {
        tokio::time::timeout(PATIENCE, events.next())
            .await
            .unwrap()
            .unwrap();
    }
    let position = events.position().map(str::to_owned);

    // Resuming after the last event yields nothing, even if that revision has been compacted. Resuming from a
    // position that never existed yields a reset.
    for _ in 0..2 {
        cluster.store.put("/elsewhere", "something").await.unwrap();
    }
    let now = cluster.store.list("/elsewhere").await.unwrap().revision;
    cluster.store.compact(now).await.unwrap();
    let mut events = client.events(&project, position);
    assert!(
        tokio::time::timeout(Duration::from_millis(300), events.next())
            .await
            .is_err()
    );
    let mut events = client.events(&project, Some("99999999".to_owned()));
    assert_eq!(events.next().await.unwrap(), Event::Reset);
    assert!(events.position().is_some());

    // A user who may not list the project's VMs may not subscribe to its events.
    let elsewhere = Node::Project(cluster.world.project("eves").unwrap());
    let stranger = cluster.user("eve", Role::Viewer, elsewhere);
    let stranger = cluster.client(&server, &stranger);
    assert!(
        stranger
            .events(&project, None)
            .next()
            .await
            .unwrap_err()
            .is_not_found()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_vm_has_taken_is_known_after_its_end() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    settled(&client, &project, "web").await;
    // Returns (is deleted, (CPU seconds, bytes received, bytes sent), seconds running, seconds in existence).
    let usage = async || {
        let mut all = client.vm_usage(&project).await.unwrap();
        assert_eq!(all.len(), 1);
        let vm = all.remove(0);
        // A test that runs across the end of a month has usage in two months.
        let sum =
            |part: fn(&plasmavmc_client::types::MonthUsage) -> u64| vm.months.iter().map(part).sum::<u64>();
        let counted = (sum(|m| m.cpu_s), sum(|m| m.received_bytes), sum(|m| m.sent_bytes));
        (vm.gone_at.is_some(), counted, sum(|m| m.on_s), sum(|m| m.here_s))
    };
    until("the VM has run for a second", async || {
        (usage().await.2 >= 1).then_some(())
    })
    .await;
    client
        .stop_vm(&project, &name("web"), &VmStop::default())
        .await
        .unwrap();
    settled(&client, &project, "web").await;
    let (_, counted, on_s, here_s) = usage().await;
    assert_eq!(counted, (5, 70, 30), "repeated reports are counted once");
    assert!(here_s >= on_s);
    until("the stopped VM is charged only for its disk", async || {
        (usage().await.3 > here_s).then_some(())
    })
    .await;
    assert_eq!(usage().await.2, on_s);

    client.delete_vm(&project, &name("web")).await.unwrap();
    gone(&client, &project, "web").await;
    let after = usage().await;
    // The node's final report, which adds one CPU second, is counted too.
    assert_eq!((after.0, after.1, after.2), (true, (6, 70, 30), on_s));
}
