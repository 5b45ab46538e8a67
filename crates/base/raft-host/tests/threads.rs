//! Tests of the threaded host, with real files and an in-process transport. A *host* runs the Raft groups of
//! one node. Unless a test says otherwise, every host runs the one group `GROUP`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

#[path = "threads/background.rs"]
mod background;
#[path = "threads/removal.rs"]
mod removal;
#[path = "threads/sockets.rs"]
mod sockets;

use std::any::Any;
use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::MessageType;
use raft_host::wire::{Body, Entry, PeerMessage, RaftMessage};
use raft_host::{
    AppliedProposal, Checkpoint, Committed, ConfChange, ConfChangeError, DefaultFileSystem, GroupConfig,
    Host, HostConfig, HostHandle, Input, LogConfig, LogSync, MachineError, NodeId, OpenError, Output,
    Payload, Peer, ProposeError, SnapshotSink, SnapshotSource, StateMachine, TransferError, Transport,
};
use test_env::wait;

const GROUP: u64 = 1;
const UNKNOWN_GROUP: u64 = 9;
const UNKNOWN_NODE: NodeId = 77;
/// The node that joins a cluster of the nodes 1 to 3.
const NEW_NODE: NodeId = 4;
/// The initial voters that a node is given when it joins a running group.
const NO_INITIAL_VOTERS: &[Peer] = &[];
/// The command that a `LineMachine` does not apply on the host's thread.
const SLOW_COMMAND: &[u8] = b"slow";
const TIMEOUT: Duration = Duration::from_secs(30);

/// A state machine that records every command as a line of text. Clones share the state, so a test can
/// inspect it and reuse it across restarts. The response to a command is the number of lines so far.
#[derive(Clone, Default)]
struct LineMachine {
    state: Arc<Mutex<LineState>>,
}

#[derive(Default)]
struct LineState {
    applied_index: u64,
    lines: Vec<String>,
}

impl LineMachine {
    fn lines(&self) -> Vec<String> {
        self.state.lock().unwrap().lines.clone()
    }
}

impl StateMachine for LineMachine {
    fn applied_index(&self) -> u64 {
        self.state.lock().unwrap().applied_index
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let mut state = self.state.lock().unwrap();
        let mut responses = Vec::new();
        for entry in entries {
            if let Payload::Command(command) = entry.payload {
                state.lines.push(String::from_utf8(command.to_vec())?);
            }
            state.applied_index = entry.index;
            responses.push(Bytes::from(state.lines.len().to_string()));
        }
        Ok(responses)
    }

    fn set_log_sync(&mut self, _: LogSync) {}

    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        let is_slow = |entry: &Committed<'_>| matches!(entry.payload, Payload::Command(SLOW_COMMAND));
        entries.iter().position(is_slow).unwrap_or(entries.len())
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let applied = self.applied_index();
        Box::new(move || Ok(applied))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        Ok(Box::new(LinesSource(self.lines().join("\n").into())))
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::<LinesSink>::default())
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let sink: Box<dyn Any> = sink;
        let sink = sink.downcast::<LinesSink>().map_err(|_| "a foreign sink")?;
        let text = String::from_utf8(sink.0)?;
        *self.state.lock().unwrap() = LineState {
            applied_index: index,
            lines: text.lines().map(str::to_owned).collect(),
        };
        Ok(())
    }

    fn remove(&mut self) -> Result<(), MachineError> {
        *self.state.lock().unwrap() = LineState::default();
        Ok(())
    }
}

#[derive(Default)]
struct LinesSink(Vec<u8>);

impl SnapshotSink for LinesSink {
    fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
        self.0.extend_from_slice(data);
        Ok(())
    }
}

struct LinesSource(Bytes);

impl SnapshotSource for LinesSource {
    fn next_chunk(&mut self, max: usize) -> Result<Option<Bytes>, MachineError> {
        let len = max.min(self.0.len());
        Ok((len > 0).then(|| self.0.split_to(len)))
    }
}

/// The running hosts. A message to a node that is not listed is lost.
type Routes = Arc<Mutex<HashMap<NodeId, HostHandle>>>;

/// Delivers messages directly to the receiving host's queue.
struct LocalTransport(Routes);

impl Transport for LocalTransport {
    fn send(&mut self, message: PeerMessage) {
        let receiver = self.0.lock().unwrap().get(&message.to).cloned();
        if let Some(receiver) = receiver {
            receiver.step(message);
        }
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

/// Returns settings with small limits, so that tests soon reach compaction and multi-chunk snapshots.
fn config(node: NodeId, dir: &Path) -> HostConfig {
    HostConfig {
        node,
        log_dir: dir.join(format!("log-{node}")),
        // Identifies the process; any number will do.
        incarnation: 7 * node,
        seed: 1,
        // This gives an election timeout of at least half a second, because test machines are busy.
        tick: Duration::from_millis(50),
        request_timeout_ticks: 500,
        compact_entries: 50,
        keep_entries: 10,
        snapshot_chunk_bytes: 100,
        log: LogConfig {
            file_bytes: 64 << 10,
            purge_bytes: 256 << 10,
            prefill_bytes: 0,
        },
        ..HostConfig::default()
    }
}

fn peer(id: NodeId) -> Peer {
    Peer {
        id,
        address: format!("node-{id}"),
    }
}

/// `initial` lists the group's first voters.
fn group_config(initial: &[Peer], machine: &LineMachine) -> GroupConfig {
    GroupConfig {
        id: GROUP,
        initial: initial.to_vec(),
        machine: Box::new(machine.clone()),
    }
}

fn start(node: NodeId, dir: &Path, initial: &[Peer], machine: &LineMachine, routes: &Routes) -> HostHandle {
    start_with_config(config(node, dir), initial, machine, routes)
}

fn start_with_config(
    config: HostConfig,
    initial: &[Peer],
    machine: &LineMachine,
    routes: &Routes,
) -> HostHandle {
    let node = config.node;
    let group = group_config(initial, machine);
    let file_system = Arc::new(DefaultFileSystem);
    let handle = raft_host::start(config, file_system, LocalTransport(routes.clone()), vec![group]).unwrap();
    routes.lock().unwrap().insert(node, handle.clone());
    handle
}

/// Stops a host and waits until it has released its files.
async fn stop(handle: HostHandle, routes: &Routes, node: NodeId) {
    routes.lock().unwrap().remove(&node);
    let mut failure_watch = handle.failed();
    handle.shutdown();
    // The watch closes when the host thread stops, which is slightly before the log is closed.
    while failure_watch.changed().await.is_ok() {}
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// Returns the leader as `host` knows it now.
fn known_leader(host: &HostHandle) -> Option<NodeId> {
    host.leader(GROUP).unwrap().borrow().leader
}

async fn wait_for_leader(host: &HostHandle) -> NodeId {
    let mut watch = host.leader(GROUP).unwrap();
    let result = tokio::time::timeout(TIMEOUT, watch.wait_for(|info| info.leader.is_some())).await;
    result.expect("a leader in time").unwrap().leader.unwrap()
}

/// Retries a proposal until it is applied. Leadership can move on a busy machine, and the retried errors
/// guarantee that the proposal was not applied.
async fn propose(host: &HostHandle, text: String) -> AppliedProposal {
    let host = host.clone();
    wait::until_async("a leader accepts the proposal", TIMEOUT, async move || {
        let result = host.propose(GROUP, text.clone().into()).await;
        match result {
            Ok(applied) => Some(applied),
            Err(ProposeError::NotLeader { .. } | ProposeError::Dropped | ProposeError::Busy) => None,
            Err(error) => panic!("{error}"),
        }
    })
    .await
}

async fn wait_until(description: &str, condition: impl AsyncFnMut() -> bool) {
    wait::until_async(description, TIMEOUT, condition).await;
}

/// Three hosts that form one group.
struct TestCluster {
    dir: tempfile::TempDir,
    routes: Routes,
    machines: HashMap<NodeId, LineMachine>,
    hosts: HashMap<NodeId, HostHandle>,
}

fn start_cluster() -> TestCluster {
    start_cluster_with_sleep_ticks(None)
}

/// With `sleep_ticks`, the group sleeps (sends no Raft heartbeats) once it has been idle for that many ticks.
fn start_cluster_with_sleep_ticks(sleep_ticks: Option<u64>) -> TestCluster {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let peers = [peer(1), peer(2), peer(3)];
    let machines: HashMap<NodeId, LineMachine> = (1..=3).map(|id| (id, LineMachine::default())).collect();
    let hosts = (1..=3)
        .map(|id| {
            let config = HostConfig {
                sleep_ticks,
                ..config(id, dir.path())
            };
            (id, start_with_config(config, &peers, &machines[&id], &routes))
        })
        .collect();
    TestCluster {
        dir,
        routes,
        machines,
        hosts,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_accepts_proposals_and_reads() {
    let cluster = start_cluster();
    let leader = wait_for_leader(&cluster.hosts[&1]).await;

    // Each node proposes one line, so the response to node `id` is a line count of `id`.
    let mut last_index = 0;
    for id in 1..=3 {
        wait_until("a leader is known", async || {
            known_leader(&cluster.hosts[&id]) == Some(leader)
        })
        .await;
        let applied = propose(&cluster.hosts[&id], format!("from {id}")).await;
        assert_eq!(
            applied.response,
            id.to_string(),
            "the response of this node's own state machine"
        );
        assert!(applied.index > last_index);
        last_index = applied.index;
        assert_eq!(cluster.machines[&id].lines().len() as u64, id);
    }

    // After a linearizable read, every node has all three lines.
    for id in 1..=3 {
        assert!(cluster.hosts[&id].read_index(GROUP).await.unwrap() >= last_index);
        assert_eq!(cluster.machines[&id].lines(), ["from 1", "from 2", "from 3"]);
    }

    let status = cluster.hosts[&leader].status(GROUP).await.unwrap();
    assert_eq!(status.leader.leader, Some(leader));
    assert!(status.applied >= last_index && !status.fsyncs.is_empty());
    let follower_count = 2;
    assert_eq!(status.progress.len(), follower_count);
    assert_eq!(status.membership.voters().collect::<Vec<_>>(), [1, 2, 3]);

    // One byte more than the default `max_proposal_bytes`.
    let big = vec![0u8; (2 << 20) + 1];
    let error = cluster.hosts[&leader]
        .propose(GROUP, big.into())
        .await
        .unwrap_err();
    assert!(matches!(error, ProposeError::TooBig { .. }));
    assert_eq!(
        cluster.hosts[&1].propose(UNKNOWN_GROUP, Bytes::new()).await,
        Err(ProposeError::NoGroup(UNKNOWN_GROUP))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_groups_sleep_until_there_is_activity() {
    let mut cluster = start_cluster_with_sleep_ticks(Some(5));
    let first_leader = wait_for_leader(&cluster.hosts[&1]).await;
    async fn wait_until_all_asleep(cluster: &TestCluster) {
        for host in cluster.hosts.values() {
            wait_until("a group falls asleep", async || {
                host.status(GROUP).await.unwrap().asleep
            })
            .await;
        }
    }
    wait_until_all_asleep(&cluster).await;

    // A write and a read on a follower wake the group, which then goes back to sleep.
    let follower = cluster
        .hosts
        .keys()
        .copied()
        .find(|id| *id != first_leader)
        .unwrap();
    let applied = propose(&cluster.hosts[&follower], "news".to_owned()).await;
    assert!(cluster.hosts[&follower].read_index(GROUP).await.unwrap() >= applied.index);
    wait_until_all_asleep(&cluster).await;

    // A sleeping leader sends no Raft heartbeats, but its failure is still detected.
    let stopped_leader = wait_for_leader(&cluster.hosts[&follower]).await;
    let leader_host = cluster.hosts.remove(&stopped_leader).unwrap();
    stop(leader_host, &cluster.routes, stopped_leader).await;
    let survivor = cluster.hosts.keys().copied().next().unwrap();
    wait_until("another leader is elected", async || {
        known_leader(&cluster.hosts[&survivor]).is_some_and(|id| id != stopped_leader)
    })
    .await;
    propose(&cluster.hosts[&survivor], "after".to_owned()).await;
    assert_eq!(cluster.machines[&survivor].lines(), ["news", "after"]);
}

/// Drops the first copy of a node's first forwarded proposal, and delivers all later forwards twice.
struct LossyTransport {
    inner: LocalTransport,
    has_dropped: bool,
}

impl Transport for LossyTransport {
    fn send(&mut self, message: PeerMessage) {
        if matches!(message.body, Some(Body::Forward(_))) {
            if !self.has_dropped {
                self.has_dropped = true;
                return;
            }
            self.inner.send(message.clone());
        }
        self.inner.send(message);
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_forward_is_sent_again_and_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let hosts = [1, 2, 3].map(|node| {
        let group = group_config(&[1, 2, 3].map(peer), &LineMachine::default());
        let transport = LossyTransport {
            inner: LocalTransport(routes.clone()),
            has_dropped: false,
        };
        let file_system = Arc::new(DefaultFileSystem);
        let host = raft_host::start(config(node, dir.path()), file_system, transport, vec![group]).unwrap();
        routes.lock().unwrap().insert(node, host.clone());
        host
    });
    // Each host proposes twice. The response counts the lines, so it would reveal a duplicate.
    let mut expected_lines = 0;
    for _ in 0..2 {
        for host in &hosts {
            let applied = propose(host, "line".to_owned()).await;
            expected_lines += 1;
            assert_eq!(applied.response, expected_lines.to_string());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_proposals_share_a_sync() {
    let cluster = start_cluster();
    let leader = wait_for_leader(&cluster.hosts[&1]).await;
    let host = cluster.hosts[&leader].clone();
    let status_before = host.status(GROUP).await.unwrap();
    let mut proposals = tokio::task::JoinSet::new();
    for n in 0..2000 {
        let host = host.clone();
        proposals.spawn(async move { propose(&host, n.to_string()).await });
    }
    let applied = proposals.join_all().await;
    assert_eq!(applied.len(), 2000);
    let status_after = host.status(GROUP).await.unwrap();
    assert!(status_after.applied - status_before.applied >= 2000);
    let syncs = status_after.syncs - status_before.syncs;
    assert!(syncs < 500, "{syncs} syncs for 2000 proposals");
    let leader_lines = cluster.machines[&status_after.node].lines();
    assert_eq!(leader_lines.len(), 2000, "each proposal is applied exactly once");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_and_membership_changes_work_with_snapshots() {
    let mut cluster = start_cluster();
    let first_leader = wait_for_leader(&cluster.hosts[&1]).await;
    let new_leader = if first_leader == 1 { 2 } else { 1 };

    check_leadership_transfer(&cluster, first_leader, new_leader).await;

    // Compact the log, so that a new member needs a snapshot.
    let host = cluster.hosts[&new_leader].clone();
    for n in 0..200 {
        propose(&host, format!("line {n}")).await;
    }
    let status = host.status(GROUP).await.unwrap();
    assert!(status.first_index > 100, "the log is compacted: {status:?}");

    // The leader cannot be removed, and a node that is not a member cannot be promoted.
    assert_eq!(
        host.conf_change(GROUP, ConfChange::Remove(new_leader)).await,
        Err(ConfChangeError::IsLeader)
    );
    assert!(matches!(
        host.conf_change(GROUP, ConfChange::Promote(NEW_NODE)).await,
        Err(ConfChangeError::Invalid(_))
    ));

    // The new node joins as a learner, becomes a voter, and replaces an old voter.
    let new_machine = LineMachine::default();
    let new_host = start(
        NEW_NODE,
        cluster.dir.path(),
        NO_INITIAL_VOTERS,
        &new_machine,
        &cluster.routes,
    );
    let members = host
        .conf_change(GROUP, ConfChange::AddLearner(peer(NEW_NODE)))
        .await
        .unwrap();
    assert!(members.get(NEW_NODE).unwrap().learner);
    wait_until("the learner has caught up", async || {
        new_machine.lines().len() == 200
    })
    .await;
    host.conf_change(GROUP, ConfChange::Promote(NEW_NODE))
        .await
        .unwrap();
    let removed_id = (1..=3).find(|id| *id != new_leader).unwrap();
    let members = host
        .conf_change(GROUP, ConfChange::Remove(removed_id))
        .await
        .unwrap();
    assert_eq!(members.get(removed_id), None);
    assert_eq!(members.get(NEW_NODE).unwrap().address, "node-4");

    check_address_change(&host, &new_host, members.voters().count()).await;

    // The group works without the removed node.
    let removed = cluster.hosts.remove(&removed_id).unwrap();
    stop(removed, &cluster.routes, removed_id).await;
    propose(&new_host, "from the new one".to_owned()).await;
    assert_eq!(new_machine.lines().last().unwrap(), "from the new one");
}

/// Only the leader can transfer leadership, and only to a voter.
async fn check_leadership_transfer(cluster: &TestCluster, first_leader: NodeId, new_leader: NodeId) {
    assert!(matches!(
        cluster.hosts[&new_leader]
            .transfer_leader(GROUP, new_leader)
            .await,
        Err(TransferError::NotLeader { .. })
    ));
    let non_member = 9;
    assert_eq!(
        cluster.hosts[&first_leader]
            .transfer_leader(GROUP, non_member)
            .await,
        Err(TransferError::NotVoter(non_member))
    );
    cluster.hosts[&first_leader]
        .transfer_leader(GROUP, new_leader)
        .await
        .unwrap();
    wait_until("the new leader has taken over", async || {
        known_leader(&cluster.hosts[&new_leader]) == Some(new_leader)
    })
    .await;
}

/// Changes the address of `NEW_NODE` through the `leader`, and checks that the voters stay as they are.
async fn check_address_change(leader: &HostHandle, new_host: &HostHandle, voters_before: usize) {
    let moved = Peer {
        id: NEW_NODE,
        address: "elsewhere".to_owned(),
    };
    let members = leader
        .conf_change(GROUP, ConfChange::Update(moved))
        .await
        .unwrap();
    assert_eq!(members.get(NEW_NODE).unwrap().address.as_str(), "elsewhere");
    assert_eq!(members.voters().count(), voters_before);
    let update_of_non_member = ConfChange::Update(peer(UNKNOWN_NODE));
    assert!(matches!(
        leader.conf_change(GROUP, update_of_non_member).await,
        Err(ConfChangeError::Invalid(_))
    ));
    wait_until("the new member knows its own address", async || {
        new_host
            .membership(GROUP)
            .unwrap()
            .borrow()
            .get(NEW_NODE)
            .is_some_and(|m| m.address == "elsewhere")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_group_is_deleted_and_can_be_added_again() {
    let cluster = start_cluster();
    let leader = wait_for_leader(&cluster.hosts[&1]).await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let host = &cluster.hosts[&follower];
    wait_until("a leader is known", async || known_leader(host) == Some(leader)).await;
    propose(host, "one".to_owned()).await;
    assert!(
        !host.remove_group(GROUP).await,
        "a group with a leader is not removed"
    );

    // A node that is no longer a member loses its leader, and can then delete the group with its state.
    let change_members = |change| cluster.hosts[&leader].conf_change(GROUP, change);
    change_members(ConfChange::Remove(follower)).await.unwrap();
    wait_until("the leaderless group is removed", async || {
        host.remove_group(GROUP).await
    })
    .await;
    assert!(host.status(GROUP).await.is_none() && cluster.machines[&follower].lines().is_empty());

    // The node joins again with an empty log.
    let empty_group = group_config(NO_INITIAL_VOTERS, &cluster.machines[&follower]);
    host.add_group(empty_group).await.unwrap();
    change_members(ConfChange::AddLearner(peer(follower)))
        .await
        .unwrap();
    wait_until("the re-added member has caught up", async || {
        cluster.machines[&follower].lines() == ["one"]
    })
    .await;
    assert!(host.status(GROUP).await.unwrap().leader.term > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_host_replays_its_log_and_a_locked_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let host = start(1, dir.path(), &[peer(1)], &LineMachine::default(), &routes);
    wait_for_leader(&host).await;
    for n in 0..30 {
        propose(&host, n.to_string()).await;
    }

    let second_start = raft_host::start(
        config(1, dir.path()),
        Arc::new(DefaultFileSystem),
        LocalTransport(routes.clone()),
        vec![],
    );
    assert!(
        matches!(second_start, Err(OpenError::Locked { .. })),
        "{second_start:?}"
    );
    stop(host, &routes, 1).await;

    // Restart with an empty state machine, so that the whole log is replayed.
    let machine = LineMachine::default();
    let host = start(1, dir.path(), &[peer(1)], &machine, &routes);
    wait_for_leader(&host).await;
    host.read_barrier(GROUP).await.unwrap();
    assert_eq!(machine.lines().len(), 30);
    stop(host.clone(), &routes, 1).await;
    assert_eq!(host.read_barrier(GROUP).await, Err(raft_host::ReadError::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_barriers_see_every_acknowledged_write() {
    let cluster = Arc::new(start_cluster());
    // Thirty concurrent tasks each write through one node and then read through the next node. Concurrent
    // calls of `read_barrier` share one read-index request.
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..30 {
        let cluster = cluster.clone();
        tasks.spawn(async move {
            let write_node = 1 + task % 3;
            let read_node = 1 + (task + 1) % 3;
            for round in 0..5 {
                let text = format!("{task}/{round}");
                propose(&cluster.hosts[&write_node], text.clone()).await;
                cluster.hosts[&read_node].read_barrier(GROUP).await.unwrap();
                assert!(
                    cluster.machines[&read_node].lines().contains(&text),
                    "{text} is missing"
                );
            }
        });
    }
    tasks.join_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_needs_a_majority_for_reads_once_it_has_a_second_voter() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let settings = HostConfig {
        request_timeout_ticks: 60,
        ..config(1, dir.path())
    };
    let host = start_with_config(settings, &[peer(1)], &LineMachine::default(), &routes);
    propose(&host, "first".to_owned()).await;
    // The first read confirms that the node is the only member. From then on, reads skip the confirmation.
    for _ in 0..2 {
        host.read_barrier(GROUP).await.unwrap();
    }
    // Node 2 is never started, so there is no majority to confirm a read.
    host.conf_change(GROUP, ConfChange::AddVoter(peer(2)))
        .await
        .unwrap();
    let outcome = host.read_barrier(GROUP).await;
    assert!(
        matches!(outcome, Err(raft_host::ReadError::TimedOut { .. })),
        "{outcome:?}"
    );
    stop(host, &routes, 1).await;
}

async fn wait_until_ticks_stop(host: &HostHandle) {
    wait_until("the host stops ticking", async || !host.is_ticking()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_stops_ticking_until_it_has_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let host = start(1, dir.path(), &[peer(1)], &LineMachine::default(), &routes);
    wait_until_ticks_stop(&host).await;
    host.propose(GROUP, "first".into()).await.unwrap();
    host.read_barrier(GROUP).await.unwrap();
    wait_until_ticks_stop(&host).await;

    host.conf_change(GROUP, ConfChange::AddLearner(peer(2)))
        .await
        .unwrap();
    // `status` returns only after the host has sent its first append to node 2. That append is lost, because
    // node 2 is not running yet. Only a heartbeat, which needs ticks, can then reach the learner.
    host.status(GROUP).await.unwrap();
    let learner_machine = LineMachine::default();
    let learner = start(2, dir.path(), NO_INITIAL_VOTERS, &learner_machine, &routes);
    wait_until("the learner has caught up", async || {
        learner_machine.lines() == ["first"]
    })
    .await;
    assert!(host.is_ticking() && learner.is_ticking());

    stop(learner, &routes, 2).await;
    host.conf_change(GROUP, ConfChange::Remove(2)).await.unwrap();
    wait_until_ticks_stop(&host).await;
    stop(host, &routes, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_added_to_a_host_without_ticks_elects_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let host = start(1, dir.path(), &[peer(1)], &LineMachine::default(), &routes);
    wait_until_ticks_stop(&host).await;
    let group = GroupConfig {
        id: 2,
        initial: vec![peer(1)],
        machine: Box::new(LineMachine::default()),
    };
    host.add_group(group).await.unwrap();
    wait_until("the host leads both groups", async || {
        host.led_groups().len() == 2
    })
    .await;
    wait_until_ticks_stop(&host).await;
    stop(host, &routes, 1).await;
}

/// Writes a log with 30 commands and closes it.
async fn write_closed_log(dir: &Path) {
    let routes = Routes::default();
    let host = start(1, dir, &[peer(1)], &LineMachine::default(), &routes);
    wait_for_leader(&host).await;
    for n in 0..30 {
        propose(&host, n.to_string()).await;
    }
    stop(host, &routes, 1).await;
}

/// Starts node 1 again on the log that `write_closed_log` left in `dir`.
fn reopen_host(dir: &Path, machine: LineMachine) -> Result<HostHandle, OpenError> {
    let group = group_config(&[peer(1)], &machine);
    raft_host::start(
        config(1, dir),
        Arc::new(DefaultFileSystem),
        LocalTransport(Routes::default()),
        vec![group],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_is_refused_with_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    write_closed_log(dir.path()).await;

    // Flip one bit in the middle of the newest log file.
    let log_dir = dir.path().join("log-1");
    let mut files: Vec<_> = std::fs::read_dir(&log_dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    files.retain(|p| p.extension().is_some_and(|e| e == "raftlog"));
    let path = files.iter().max().unwrap();
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();

    // The first attempt may truncate the damaged tail. The second must still refuse the log.
    for attempt in 0..2 {
        let error = reopen_host(dir.path(), LineMachine::default()).unwrap_err();
        assert!(
            matches!(error, OpenError::Damaged { .. }),
            "attempt {attempt}: {error}"
        );
        let text = error.to_string();
        assert!(
            text.contains(log_dir.to_str().unwrap()) && error.is_damage(),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_ahead_of_its_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_closed_log(dir.path()).await;
    let ahead = LineMachine::default();
    ahead.state.lock().unwrap().applied_index = 5_000;
    let error = reopen_host(dir.path(), ahead).unwrap_err();
    assert!(
        matches!(error, OpenError::Mismatch { group: GROUP, .. }),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_messages_of_a_peer_change_nothing() {
    let cluster = start_cluster();
    let leader = wait_for_leader(&cluster.hosts[&1]).await;
    let victim = if leader == 1 { 2 } else { 1 };
    let host = &cluster.hosts[&victim];
    let term = host.status(GROUP).await.unwrap().leader.term;
    let bodies = malformed_bodies(term);

    // Send each one to the member, to an unknown node, and to an unknown group.
    for body in bodies {
        host.step(PeerMessage {
            group: GROUP,
            from: leader,
            to: victim,
            body: body.clone(),
        });
        host.step(PeerMessage {
            group: GROUP,
            from: leader,
            to: UNKNOWN_NODE,
            body: body.clone(),
        });
        let unknown_sender = 55;
        host.step(PeerMessage {
            group: UNKNOWN_GROUP,
            from: unknown_sender,
            to: victim,
            body,
        });
    }
    propose(host, "still here".to_owned()).await;
    assert!(host.failed().borrow().is_none());
}

fn malformed_bodies(term: u64) -> Vec<Option<Body>> {
    let message = |kind, previous_index, entries| {
        Body::Raft(RaftMessage {
            kind,
            term,
            index: previous_index,
            entries,
            ..RaftMessage::default()
        })
    };
    let empty_message = |kind| message(kind, 0, vec![]);
    let append_after_index_1 = |entry| message(MessageType::MsgAppend as i32, 1, vec![entry]);
    let entry_at = |index, term| Entry {
        index,
        term,
        ..Entry::default()
    };

    let unknown_kind = 99;
    let future_term = term + 9;
    vec![
        // A message without a body.
        None,
        // Kinds that peers may not send.
        Some(empty_message(MessageType::MsgHup as i32)),
        Some(message(MessageType::MsgPropose as i32, 0, vec![entry_at(1, 1)])),
        Some(empty_message(MessageType::MsgSnapshot as i32)),
        Some(empty_message(unknown_kind)),
        // An append that skips the indexes 2 to 4.
        Some(append_after_index_1(entry_at(5, term))),
        // An entry whose term is later than the message's.
        Some(append_after_index_1(entry_at(2, future_term))),
        // Reads without a context.
        Some(empty_message(MessageType::MsgReadIndex as i32)),
        Some(empty_message(MessageType::MsgReadIndexResp as i32)),
    ]
}

/// Drops snapshot acknowledgements until its flag is set.
struct AckDroppingTransport {
    inner: LocalTransport,
    deliver_acks: Arc<AtomicBool>,
}

impl Transport for AckDroppingTransport {
    fn send(&mut self, message: PeerMessage) {
        let is_dropped =
            matches!(message.body, Some(Body::Ack(_))) && !self.deliver_acks.load(Ordering::SeqCst);
        if !is_dropped {
            self.inner.send(message);
        }
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

/// The leader retains the entries that follow a snapshot while a slow member receives it.
#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_retained_for_a_member_that_receives_a_snapshot() {
    let cluster = start_cluster();
    let leader = wait_for_leader(&cluster.hosts[&1]).await;
    let host = cluster.hosts[&leader].clone();
    // The log is compacted during these proposals, so a new member needs a snapshot.
    for n in 0..200 {
        propose(&host, format!("line {n}")).await;
    }

    // Add a learner whose snapshot transfer stalls.
    let learner_machine = LineMachine::default();
    let deliver_acks = Arc::new(AtomicBool::new(false));
    let group = group_config(NO_INITIAL_VOTERS, &learner_machine);
    let transport = AckDroppingTransport {
        inner: LocalTransport(cluster.routes.clone()),
        deliver_acks: deliver_acks.clone(),
    };
    let new_host = raft_host::start(
        config(NEW_NODE, cluster.dir.path()),
        Arc::new(DefaultFileSystem),
        transport,
        vec![group],
    )
    .unwrap();
    cluster.routes.lock().unwrap().insert(NEW_NODE, new_host);
    host.conf_change(GROUP, ConfChange::AddLearner(peer(NEW_NODE)))
        .await
        .unwrap();
    let transfer_started = async || {
        let status = host.status(GROUP).await.unwrap();
        status
            .progress
            .iter()
            .any(|follower| follower.id == NEW_NODE && follower.snapshot)
    };
    wait_until("the snapshot transfer has started", transfer_started).await;

    // Without the stalled transfer, these proposals would compact the log several times.
    let applied_at_start = host.status(GROUP).await.unwrap().applied;
    for n in 200..500 {
        propose(&host, format!("line {n}")).await;
    }
    let status = host.status(GROUP).await.unwrap();
    assert!(
        status.first_index <= applied_at_start + 1,
        "entries after {applied_at_start} must be retained: {}",
        status.first_index
    );

    // Once the transfer finishes, the leader may compact again.
    deliver_acks.store(true, Ordering::SeqCst);
    wait_until("the learner has caught up", async || {
        learner_machine.lines().len() == 500
    })
    .await;
    wait_until("the log is compacted again", async || {
        propose(&host, "more".to_owned()).await;
        host.status(GROUP).await.unwrap().first_index > applied_at_start + 100
    })
    .await;
}

/// Runs the jobs in `output` and the rounds that follow them, until the host is idle. Returns `output` with
/// the messages and replies of those rounds.
fn settle(host: &mut Host<DefaultFileSystem>, mut output: Output) -> Output {
    while !output.jobs.is_empty() || output.is_unfinished {
        output.jobs.drain(..).for_each(raft_host::Job::run);
        let next = host.round([]).unwrap();
        output.messages.extend(next.messages);
        output.replies.extend(next.replies);
        output.jobs = next.jobs;
        output.is_unfinished = next.is_unfinished;
    }
    output
}

/// When a round sent messages, relative to the sync of its log writes.
struct Sent {
    before_sync: bool,
    after_sync: bool,
}

#[test]
fn appends_are_sent_before_the_sync_only_if_their_term_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let group = group_config(&[peer(1)], &LineMachine::default());
        Host::open(config(1, dir.path()), Arc::new(DefaultFileSystem), vec![group]).unwrap()
    };
    // This test drives the host without a thread. A round handles the inputs, and its jobs sync the log.
    let round = |host: &mut Host<_>, inputs: Vec<Input>| {
        let mut output = host.round(inputs).unwrap();
        let early_messages = std::mem::take(&mut output.messages);
        let final_output = settle(host, output);
        Sent {
            before_sync: !early_messages.is_empty(),
            after_sync: !final_output.messages.is_empty(),
        }
    };

    // Set up a sole voter with a learner, node 2.
    let mut host = open();
    round(&mut host, vec![Input::Campaign { group: GROUP }]);
    let change = ConfChange::AddLearner(peer(2));
    round(
        &mut host,
        vec![Input::ConfChange {
            group: GROUP,
            id: 1,
            change,
        }],
    );
    drop(host);

    // After a restart, the voter wins a new term and appends in the same round.
    let mut host = open();
    round(&mut host, Vec::new());
    let propose = |request_id| Input::Propose {
        group: GROUP,
        id: request_id,
        data: "x".into(),
    };
    let sent = round(&mut host, vec![Input::Campaign { group: GROUP }, propose(2)]);
    assert!(!sent.before_sync, "the new term is not durable yet");
    assert!(sent.after_sync);

    // The learner acknowledges everything, so that the leader sends the next entry at once.
    let status = host.status(GROUP).unwrap();
    let body = RaftMessage {
        kind: MessageType::MsgAppendResponse as i32,
        term: status.leader.term,
        index: status.last_index,
        ..RaftMessage::default()
    };
    let message = PeerMessage {
        group: GROUP,
        from: 2,
        to: 1,
        body: Some(Body::Raft(body)),
    };
    round(&mut host, vec![Input::Peer(Box::new(message))]);
    // The term is durable now, so the append need not wait for the sync.
    let sent = round(&mut host, vec![propose(3)]);
    assert!(sent.before_sync);
}

#[tokio::test]
async fn a_log_of_few_large_entries_is_trimmed() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let machine = LineMachine::default();
    let config = HostConfig {
        keep_entries: 1_000,
        ..config(1, dir.path())
    };
    let host = start_with_config(config.clone(), &[peer(1)], &machine, &routes);
    // A trim drops the entries that were applied before the previous trim, but only if the log is larger than
    // `purge_bytes`.
    let trim = async || {
        host.trim_log().await;
        host.status(GROUP).await.unwrap()
    };
    propose(&host, "small".to_owned()).await;
    let first_index = trim().await.first_index;
    assert_eq!(trim().await.first_index, first_index, "a small log is kept");

    // The log grows large. The first trim drops only the small entry, and the second drops the large entries.
    let first_large_index = propose(&host, "x".repeat(7_000)).await.index;
    for _ in 0..100 {
        propose(&host, "x".repeat(7_000)).await;
    }
    assert_eq!(
        trim().await.first_index,
        first_large_index,
        "recent entries are kept"
    );
    let status = trim().await;
    assert!(status.log_bytes <= config.log.purge_bytes, "{status:?}");

    // The host restarts on the trimmed log.
    stop(host, &routes, 1).await;
    let host = start_with_config(config, &[peer(1)], &machine, &routes);
    // One small line, 101 large ones, and this one.
    assert_eq!(propose(&host, "after".to_owned()).await.response, "103");
}

#[tokio::test(flavor = "multi_thread")]
async fn applied_proposals_survive_a_power_cut() {
    // `begin` runs this test again under `strace`, and checks that all files are durable at every
    // `acknowledge`. Only that second run gets a scenario.
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    // Neither file needs to be durable. `MARK` records a lower bound for the end of the log, so an older
    // value is still correct. The lock does not survive a reboot anyway.
    scenario.ignore("MARK");
    scenario.ignore("LOCK");
    // raft-engine copies old entries into `*.rewrite` files. Here that file holds only its header, which
    // raft-engine writes again if it is torn.
    scenario.ignore("*.rewrite");
    let routes = Routes::default();
    let host = start(1, scenario.dir(), &[peer(1)], &LineMachine::default(), &routes);
    // These proposals fill several log files.
    for _ in 0..4 {
        // Pseudo-random text, so that the log's compression does not shrink it much.
        let incompressible_text = (0..10_000_u32).map(|n| format!("{:x}", n.wrapping_mul(0x9e37_79b9)));
        propose(&host, incompressible_text.collect()).await;
        scenario.acknowledge("propose");
    }
    stop(host, &routes, 1).await;
}
