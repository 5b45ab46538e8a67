//! Tests of the threaded host, with real files and an in-process transport.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

#[path = "threads/removal.rs"]
mod removal;

use std::any::Any;
use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft_host::wire::{Body, Entry, PeerMessage, RaftMessage};
use raft_host::{
    Applied, Committed, ConfChange, ConfChangeError, DefaultFileSystem, GroupConfig, HostConfig, HostHandle,
    LogConfig, MachineError, NodeId, OpenError, Payload, Peer, ProposeError, SnapshotSink, SnapshotSource,
    StateMachine, TransferError, Transport,
};
use test_env::wait;

const LONG: Duration = Duration::from_secs(30);

/// A state machine that records every command as a line of text. Clones share the state, so a test can
/// inspect it and reuse it across restarts.
#[derive(Clone, Default)]
struct Lines {
    /// The applied index and the recorded lines.
    state: Arc<Mutex<(u64, Vec<String>)>>,
}

impl Lines {
    fn all(&self) -> Vec<String> {
        self.state.lock().unwrap().1.clone()
    }
}

impl StateMachine for Lines {
    fn applied_index(&self) -> u64 {
        self.state.lock().unwrap().0
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let mut state = self.state.lock().unwrap();
        let mut responses = Vec::new();
        for entry in entries {
            if let Payload::Command(command) = entry.payload {
                state.1.push(String::from_utf8(command.to_vec())?);
            }
            state.0 = entry.index;
            responses.push(Bytes::from(state.1.len().to_string()));
        }
        Ok(responses)
    }

    fn persist(&mut self) -> Result<u64, MachineError> {
        Ok(self.applied_index())
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        Ok(Box::new(LinesSource(self.all().join("\n").into())))
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::<LinesSink>::default())
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let sink: Box<dyn Any> = sink;
        let sink = sink.downcast::<LinesSink>().map_err(|_| "a foreign sink")?;
        let text = String::from_utf8(sink.0)?;
        *self.state.lock().unwrap() = (index, text.lines().map(str::to_owned).collect());
        Ok(())
    }

    fn remove(&mut self) -> Result<(), MachineError> {
        *self.state.lock().unwrap() = (0, Vec::new());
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
        let take = max.min(self.0.len());
        Ok((take > 0).then(|| self.0.split_to(take)))
    }
}

type Routes = Arc<Mutex<HashMap<NodeId, HostHandle>>>;

/// Delivers messages directly to the receiving host's queue.
struct Queues(Routes);

impl Transport for Queues {
    fn send(&mut self, message: PeerMessage) {
        let to = self.0.lock().unwrap().get(&message.to).cloned();
        if let Some(to) = to {
            to.step(message);
        }
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

fn config(node: NodeId, dir: &Path) -> HostConfig {
    HostConfig {
        node,
        log_dir: dir.join(format!("log-{node}")),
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

fn start(node: NodeId, dir: &Path, initial: &[Peer], lines: &Lines, routes: &Routes) -> HostHandle {
    start_as(config(node, dir), initial, lines, routes)
}

fn start_as(config: HostConfig, initial: &[Peer], lines: &Lines, routes: &Routes) -> HostHandle {
    let node = config.node;
    let group = GroupConfig {
        id: 1,
        initial: initial.to_vec(),
        machine: Box::new(lines.clone()),
    };
    let file_system = Arc::new(DefaultFileSystem);
    let handle = raft_host::start(config, file_system, Queues(routes.clone()), vec![group]).unwrap();
    routes.lock().unwrap().insert(node, handle.clone());
    handle
}

/// Stops a host and waits until it has released its files.
async fn stop(handle: HostHandle, routes: &Routes, node: NodeId) {
    routes.lock().unwrap().remove(&node);
    let mut failed = handle.failed();
    handle.shutdown();
    while failed.changed().await.is_ok() {}
    // The watch channel closes slightly before the log does.
    tokio::time::sleep(Duration::from_millis(100)).await;
}

async fn leader(of: &HostHandle) -> NodeId {
    let mut watch = of.leader(1).unwrap();
    let found = tokio::time::timeout(LONG, watch.wait_for(|info| info.leader.is_some())).await;
    found.expect("a leader in time").unwrap().leader.unwrap()
}

/// Retries a proposal until it is applied. Leadership can move on a busy machine, and the retried errors
/// guarantee that the proposal was not applied.
async fn propose(host: &HostHandle, text: String) -> Applied {
    let host = host.clone();
    wait::until_async("a leader accepts the proposal", LONG, async move || {
        match host.propose(1, text.clone().into()).await {
            Ok(applied) => Some(applied),
            Err(ProposeError::NotLeader { .. } | ProposeError::Dropped | ProposeError::Busy) => None,
            Err(error) => panic!("{error}"),
        }
    })
    .await
}

async fn until(what: &str, done: impl AsyncFnMut() -> bool) {
    wait::until_async(what, LONG, done).await;
}

/// Three hosts that form one group.
struct Three {
    dir: tempfile::TempDir,
    routes: Routes,
    lines: HashMap<NodeId, Lines>,
    hosts: HashMap<NodeId, HostHandle>,
}

fn three() -> Three {
    three_with(None)
}

fn three_with(sleep_ticks: Option<u64>) -> Three {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let peers = [peer(1), peer(2), peer(3)];
    let lines: HashMap<NodeId, Lines> = (1..=3).map(|id| (id, Lines::default())).collect();
    let hosts = (1..=3)
        .map(|id| {
            let config = HostConfig {
                sleep_ticks,
                ..config(id, dir.path())
            };
            (id, start_as(config, &peers, &lines[&id], &routes))
        })
        .collect();
    Three {
        dir,
        routes,
        lines,
        hosts,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_takes_proposals_and_reads() {
    let three = three();
    let leader = leader(&three.hosts[&1]).await;
    let mut index = 0;
    for id in 1..=3 {
        until("a leader is known", async || {
            three.hosts[&id].leader(1).unwrap().borrow().leader == Some(leader)
        })
        .await;
        let applied = propose(&three.hosts[&id], format!("from {id}")).await;
        assert_eq!(
            applied.response,
            id.to_string(),
            "the response of this node's own state machine"
        );
        assert!(applied.index > index);
        index = applied.index;
        assert_eq!(three.lines[&id].all().len() as u64, id);
    }
    for id in 1..=3 {
        assert!(three.hosts[&id].read_index(1).await.unwrap() >= index);
        assert_eq!(three.lines[&id].all(), ["from 1", "from 2", "from 3"]);
    }
    let status = three.hosts[&leader].status(1).await.unwrap();
    assert_eq!(status.leader.leader, Some(leader));
    assert!(status.applied >= index && !status.fsyncs.is_empty());
    assert_eq!(status.progress.len(), 2);
    assert_eq!(status.membership.voters().collect::<Vec<_>>(), [1, 2, 3]);

    let big = vec![0u8; (2 << 20) + 1];
    let error = three.hosts[&leader].propose(1, big.into()).await.unwrap_err();
    assert!(matches!(error, ProposeError::TooBig { .. }));
    assert_eq!(
        three.hosts[&1].propose(9, Bytes::new()).await,
        Err(ProposeError::NoGroup(9))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_groups_sleep_until_there_is_news() {
    let mut three = three_with(Some(5));
    let first = leader(&three.hosts[&1]).await;
    async fn all_asleep(three: &Three) {
        for host in three.hosts.values() {
            until("a group falls asleep", async || {
                host.status(1).await.unwrap().asleep
            })
            .await;
        }
    }
    all_asleep(&three).await;
    // A write and a read on a follower wake the group, which then goes back to sleep.
    let follower = three.hosts.keys().copied().find(|id| *id != first).unwrap();
    let applied = propose(&three.hosts[&follower], "news".to_owned()).await;
    assert!(three.hosts[&follower].read_index(1).await.unwrap() >= applied.index);
    all_asleep(&three).await;
    // A sleeping leader sends no Raft heartbeats, but its failure is still detected.
    let gone = leader(&three.hosts[&follower]).await;
    stop(three.hosts.remove(&gone).unwrap(), &three.routes, gone).await;
    let left = three.hosts.keys().copied().next().unwrap();
    until("another leader is elected", async || {
        let known = three.hosts[&left].leader(1).unwrap().borrow().leader;
        known.is_some_and(|id| id != gone)
    })
    .await;
    propose(&three.hosts[&left], "after".to_owned()).await;
    assert_eq!(three.lines[&left].all(), ["news", "after"]);
}

/// Drops the first copy of a node's first forwarded proposal, and delivers all later forwards twice.
struct Unreliable {
    queues: Queues,
    has_lost: bool,
}

impl Transport for Unreliable {
    fn send(&mut self, message: PeerMessage) {
        if matches!(message.body, Some(Body::Forward(_))) {
            if !std::mem::replace(&mut self.has_lost, true) {
                return;
            }
            self.queues.send(message.clone());
        }
        self.queues.send(message);
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_forward_is_sent_again_and_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let hosts = [1, 2, 3].map(|node| {
        let group = GroupConfig {
            id: 1,
            initial: [1, 2, 3].map(peer).into(),
            machine: Box::new(Lines::default()),
        };
        let transport = Unreliable {
            queues: Queues(routes.clone()),
            has_lost: false,
        };
        let files = Arc::new(DefaultFileSystem);
        let host = raft_host::start(config(node, dir.path()), files, transport, vec![group]).unwrap();
        routes.lock().unwrap().insert(node, host.clone());
        host
    });
    for (count, host) in (1..).zip(hosts.iter().chain(&hosts)) {
        assert_eq!(
            propose(host, "line".to_owned()).await.response,
            format!("{count}")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_proposals_share_a_sync() {
    let three = three();
    let host = three.hosts[&leader(&three.hosts[&1]).await].clone();
    let waits = (0..2000).map(|n| {
        let host = host.clone();
        async move { propose(&host, n.to_string()).await }
    });
    let waits: Vec<_> = waits.map(Box::pin).collect();
    let begin = host.status(1).await.unwrap();
    let mut set = tokio::task::JoinSet::new();
    for wait in waits {
        set.spawn(wait);
    }
    let applied = set.join_all().await;
    assert_eq!(applied.len(), 2000);
    let end = host.status(1).await.unwrap();
    assert!(end.applied - begin.applied >= 2000);
    let syncs = end.syncs - begin.syncs;
    assert!(syncs < 500, "{syncs} syncs for 2000 proposals");
    let leader_lines = three.lines[&end.node].all();
    assert_eq!(leader_lines.len(), 2000, "each proposal is applied exactly once");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_and_members_change_under_snapshots() {
    let mut three = three();
    let first = leader(&three.hosts[&1]).await;
    let other = if first == 1 { 2 } else { 1 };
    assert!(matches!(
        three.hosts[&other].transfer_leader(1, other).await,
        Err(TransferError::NotLeader { .. })
    ));
    assert_eq!(
        three.hosts[&first].transfer_leader(1, 9).await,
        Err(TransferError::NotVoter(9))
    );
    three.hosts[&first].transfer_leader(1, other).await.unwrap();
    until("the new leader has taken over", async || {
        three.hosts[&other].leader(1).unwrap().borrow().leader == Some(other)
    })
    .await;
    let host = three.hosts[&other].clone();
    for n in 0..200 {
        propose(&host, format!("line {n}")).await;
    }
    let status = host.status(1).await.unwrap();
    assert!(status.first_index > 100, "the log is compacted: {status:?}");

    assert_eq!(
        host.conf_change(1, ConfChange::Remove(other)).await,
        Err(ConfChangeError::IsLeader)
    );
    assert!(matches!(
        host.conf_change(1, ConfChange::Promote(4)).await,
        Err(ConfChangeError::Invalid(_))
    ));
    let lines = Lines::default();
    let joined = start(4, three.dir.path(), &[], &lines, &three.routes);
    let members = host
        .conf_change(1, ConfChange::AddLearner(peer(4)))
        .await
        .unwrap();
    assert!(members.get(4).unwrap().learner);
    until("the learner has caught up", async || lines.all().len() == 200).await;
    host.conf_change(1, ConfChange::Promote(4)).await.unwrap();
    let gone = (1..=3).find(|id| *id != other).unwrap();
    let members = host.conf_change(1, ConfChange::Remove(gone)).await.unwrap();
    assert_eq!(members.get(gone), None);
    assert_eq!(members.get(4).unwrap().address, "node-4");
    let moved = Peer {
        id: 4,
        address: "elsewhere".to_owned(),
    };
    let before = members.voters().count();
    let members = host.conf_change(1, ConfChange::Update(moved)).await.unwrap();
    assert_eq!(
        (members.get(4).unwrap().address.as_str(), members.voters().count()),
        ("elsewhere", before)
    );
    let nobody = ConfChange::Update(peer(77));
    assert!(matches!(
        host.conf_change(1, nobody).await,
        Err(ConfChangeError::Invalid(_))
    ));
    until("the new member knows its own address", async || {
        joined
            .membership(1)
            .unwrap()
            .borrow()
            .get(4)
            .is_some_and(|m| m.address == "elsewhere")
    })
    .await;
    let removed = three.hosts.remove(&gone).unwrap();
    stop(removed, &three.routes, gone).await;
    propose(&joined, "from the new one".to_owned()).await;
    assert_eq!(lines.all().last().unwrap(), "from the new one");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_group_is_gone_and_can_come_back() {
    let three = three();
    let leader = leader(&three.hosts[&1]).await;
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let host = &three.hosts[&away];
    until("a leader is known", async || {
        host.leader(1).unwrap().borrow().leader == Some(leader)
    })
    .await;
    propose(host, "one".to_owned()).await;
    assert!(
        !host.remove_group(1).await,
        "a group with a leader is not removed"
    );
    let change = |change| three.hosts[&leader].conf_change(1, change);
    change(ConfChange::Remove(away)).await.unwrap();
    until("the leaderless group is removed", async || {
        host.remove_group(1).await
    })
    .await;
    assert!(host.status(1).await.is_none() && three.lines[&away].all().is_empty());
    let back = GroupConfig {
        id: 1,
        initial: Vec::new(),
        machine: Box::new(three.lines[&away].clone()),
    };
    host.add_group(back).await.unwrap();
    change(ConfChange::AddLearner(peer(away))).await.unwrap();
    until("the re-added member has caught up", async || {
        three.lines[&away].all() == ["one"]
    })
    .await;
    assert!(host.status(1).await.unwrap().leader.term > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_host_has_its_log_and_a_busy_folder_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let host = start(1, dir.path(), &[peer(1)], &Lines::default(), &routes);
    leader(&host).await;
    for n in 0..30 {
        propose(&host, n.to_string()).await;
    }
    let twice = raft_host::start(
        config(1, dir.path()),
        Arc::new(DefaultFileSystem),
        Queues(routes.clone()),
        vec![],
    );
    assert!(matches!(twice, Err(OpenError::Locked { .. })), "{twice:?}");
    stop(host, &routes, 1).await;
    // Restart with an empty state machine, so that the whole log is replayed.
    let lines = Lines::default();
    let host = start(1, dir.path(), &[peer(1)], &lines, &routes);
    leader(&host).await;
    host.read_barrier(1).await.unwrap();
    assert_eq!(lines.all().len(), 30);
    stop(host.clone(), &routes, 1).await;
    assert_eq!(host.read_barrier(1).await, Err(raft_host::ReadError::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_barriers_see_every_acknowledged_write() {
    let three = Arc::new(three());
    let mut readers = tokio::task::JoinSet::new();
    for reader in 0..30 {
        let three = three.clone();
        readers.spawn(async move {
            let writes_at = 1 + reader % 3;
            let reads_at = 1 + (reader + 1) % 3;
            for round in 0..5 {
                let text = format!("{reader}/{round}");
                propose(&three.hosts[&writes_at], text.clone()).await;
                three.hosts[&reads_at].read_barrier(1).await.unwrap();
                assert!(three.lines[&reads_at].all().contains(&text), "{text} is missing");
            }
        });
    }
    readers.join_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_only_member_needs_a_majority_for_reads_once_it_has_a_second_voter() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let settings = HostConfig {
        request_timeout_ticks: 60,
        ..config(1, dir.path())
    };
    let host = start_as(settings, &[peer(1)], &Lines::default(), &routes);
    propose(&host, "first".to_owned()).await;
    for _ in 0..2 {
        host.read_barrier(1).await.unwrap();
    }
    // Node 2 is never started.
    host.conf_change(1, ConfChange::AddVoter(peer(2))).await.unwrap();
    let outcome = host.read_barrier(1).await;
    assert!(
        matches!(outcome, Err(raft_host::ReadError::TimedOut { .. })),
        "{outcome:?}"
    );
    stop(host, &routes, 1).await;
}

async fn ticks_stop(host: &HostHandle) {
    until("the host stops ticking", async || !host.is_ticking()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_only_member_stops_ticking_until_it_has_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let host = start(1, dir.path(), &[peer(1)], &Lines::default(), &routes);
    ticks_stop(&host).await;
    host.propose(1, "first".into()).await.unwrap();
    host.read_barrier(1).await.unwrap();
    ticks_stop(&host).await;
    host.conf_change(1, ConfChange::AddLearner(peer(2)))
        .await
        .unwrap();
    // After this call the first append has been dropped, so only a heartbeat can reach the learner.
    host.status(1).await.unwrap();
    let lines = Lines::default();
    let learner = start(2, dir.path(), &[], &lines, &routes);
    until("the learner has caught up", async || lines.all() == ["first"]).await;
    assert!(host.is_ticking() && learner.is_ticking());
    stop(learner, &routes, 2).await;
    host.conf_change(1, ConfChange::Remove(2)).await.unwrap();
    ticks_stop(&host).await;
    stop(host, &routes, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_added_to_a_host_without_ticks_elects_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let host = start(1, dir.path(), &[peer(1)], &Lines::default(), &routes);
    ticks_stop(&host).await;
    let group = GroupConfig {
        id: 2,
        initial: vec![peer(1)],
        machine: Box::new(Lines::default()),
    };
    host.add_group(group).await.unwrap();
    until("the host leads both groups", async || host.led().len() == 2).await;
    ticks_stop(&host).await;
    stop(host, &routes, 1).await;
}

/// Writes a log with 30 commands and closes it.
async fn closed_log(dir: &Path) {
    let routes = Routes::default();
    let host = start(1, dir, &[peer(1)], &Lines::default(), &routes);
    leader(&host).await;
    for n in 0..30 {
        propose(&host, n.to_string()).await;
    }
    stop(host, &routes, 1).await;
}

fn open(dir: &Path, lines: Lines) -> Result<HostHandle, OpenError> {
    let group = GroupConfig {
        id: 1,
        initial: vec![peer(1)],
        machine: Box::new(lines),
    };
    raft_host::start(
        config(1, dir),
        Arc::new(DefaultFileSystem),
        Queues(Routes::default()),
        vec![group],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_is_refused_with_folder_and_cure() {
    let dir = tempfile::tempdir().unwrap();
    closed_log(dir.path()).await;
    let folder = dir.path().join("log-1");
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    files.retain(|p| p.extension().is_some_and(|e| e == "raftlog"));
    let path = files.iter().max().unwrap();
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
    for attempt in 0..2 {
        let error = open(dir.path(), Lines::default()).unwrap_err();
        assert!(
            matches!(error, OpenError::Damaged { .. }),
            "attempt {attempt}: {error}"
        );
        let text = error.to_string();
        assert!(
            text.contains(folder.to_str().unwrap()) && text.contains("add it again"),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_ahead_of_its_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    closed_log(dir.path()).await;
    let ahead = Lines::default();
    ahead.state.lock().unwrap().0 = 5_000;
    let error = open(dir.path(), ahead).unwrap_err();
    assert!(matches!(error, OpenError::Mismatch { group: 1, .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_messages_of_a_peer_change_nothing() {
    let three = three();
    let leader = leader(&three.hosts[&1]).await;
    let victim = if leader == 1 { 2 } else { 1 };
    let host = &three.hosts[&victim];
    let term = host.status(1).await.unwrap().leader.term;
    let raft = |kind, index, entries| {
        Body::Raft(RaftMessage {
            kind,
            term,
            index,
            entries,
            ..RaftMessage::default()
        })
    };
    let entry = |index, term| Entry {
        index,
        term,
        ..Entry::default()
    };
    let bad = [
        None,
        Some(raft(0, 0, vec![])),
        Some(raft(2, 0, vec![entry(1, 1)])),
        Some(raft(7, 0, vec![])),
        Some(raft(99, 0, vec![])),
        Some(raft(3, 1, vec![entry(5, term)])),
        Some(raft(3, 1, vec![entry(2, term + 9)])),
        Some(raft(15, 0, vec![])),
        Some(raft(16, 0, vec![])),
    ];
    for body in bad {
        host.step(PeerMessage {
            group: 1,
            from: leader,
            to: victim,
            body: body.clone(),
        });
        host.step(PeerMessage {
            group: 1,
            from: leader,
            to: 77,
            body: body.clone(),
        });
        host.step(PeerMessage {
            group: 9,
            from: 55,
            to: victim,
            body,
        });
    }
    propose(host, "still here".to_owned()).await;
    assert!(host.failed().borrow().is_none());
}

/// Drops snapshot acknowledgements until its flag is set.
struct Hoarse(Queues, Arc<AtomicBool>);

impl Transport for Hoarse {
    fn send(&mut self, message: PeerMessage) {
        let lost = matches!(message.body, Some(Body::Ack(_))) && !self.1.load(Ordering::SeqCst);
        if !lost {
            self.0.send(message);
        }
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

/// The leader retains the entries that follow a snapshot while a slow member receives it.
#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_held_for_a_member_that_gets_a_snapshot() {
    let three = three();
    let host = three.hosts[&leader(&three.hosts[&1]).await].clone();
    for n in 0..200 {
        propose(&host, format!("line {n}")).await;
    }
    let lines = Lines::default();
    let heard = Arc::new(AtomicBool::new(false));
    let group = GroupConfig {
        id: 1,
        initial: Vec::new(),
        machine: Box::new(lines.clone()),
    };
    let transport = Hoarse(Queues(three.routes.clone()), heard.clone());
    let joined = raft_host::start(
        config(4, three.dir.path()),
        Arc::new(DefaultFileSystem),
        transport,
        vec![group],
    )
    .unwrap();
    three.routes.lock().unwrap().insert(4, joined);
    host.conf_change(1, ConfChange::AddLearner(peer(4)))
        .await
        .unwrap();
    let begun = async || {
        let status = host.status(1).await.unwrap();
        status.progress.iter().any(|p| p.id == 4 && p.snapshot)
    };
    until("the snapshot transfer has started", begun).await;
    let at = host.status(1).await.unwrap().applied;
    for n in 200..500 {
        propose(&host, format!("line {n}")).await;
    }
    let status = host.status(1).await.unwrap();
    assert!(
        status.first_index <= at + 1,
        "entries after {at} must be retained: {}",
        status.first_index
    );
    heard.store(true, Ordering::SeqCst);
    until("the learner has caught up", async || lines.all().len() == 500).await;
    until("the log is compacted again", async || {
        propose(&host, "more".to_owned()).await;
        host.status(1).await.unwrap().first_index > at + 100
    })
    .await;
}

#[test]
fn appends_leave_before_the_sync_unless_their_term_is_not_on_disk_yet() {
    use raft_host::{Host, Input};

    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let group = GroupConfig {
            id: 1,
            initial: vec![peer(1)],
            machine: Box::<Lines>::default(),
        };
        Host::open(config(1, dir.path()), Arc::new(DefaultFileSystem), vec![group]).unwrap()
    };
    // Runs a round, and returns whether it sent messages before the sync and after it.
    let round = |host: &mut Host<_>, inputs| {
        let mut early = Vec::new();
        let late = host
            .round(inputs, &mut |output| early.append(&mut output.messages))
            .unwrap();
        (!early.is_empty(), !late.messages.is_empty())
    };
    let mut host = open();
    round(&mut host, vec![Input::Campaign { group: 1 }]);
    let change = ConfChange::AddLearner(peer(2));
    round(
        &mut host,
        vec![Input::ConfChange {
            group: 1,
            id: 1,
            change,
        }],
    );
    drop(host);

    let mut host = open();
    round(&mut host, Vec::new());
    let propose = |id| Input::Propose {
        group: 1,
        id,
        data: "x".into(),
    };
    assert_eq!(
        round(&mut host, vec![Input::Campaign { group: 1 }, propose(2)]),
        (false, true)
    );
    let status = host.status(1).unwrap();
    // The learner acknowledges everything.
    let body = RaftMessage {
        kind: 4,
        term: status.leader.term,
        index: status.last_index,
        ..RaftMessage::default()
    };
    let message = PeerMessage {
        group: 1,
        from: 2,
        to: 1,
        body: Some(Body::Raft(body)),
    };
    round(&mut host, vec![Input::Peer(Box::new(message))]);
    assert!(round(&mut host, vec![propose(3)]).0);
}

#[tokio::test]
async fn a_log_of_few_large_entries_is_trimmed() {
    let dir = tempfile::tempdir().unwrap();
    let routes = Routes::default();
    let lines = Lines::default();
    let config = HostConfig {
        keep_entries: 1_000,
        ..config(1, dir.path())
    };
    let host = start_as(config.clone(), &[peer(1)], &lines, &routes);
    let trimmed = async || {
        host.trim_log().await;
        host.status(1).await.unwrap()
    };
    propose(&host, "small".to_owned()).await;
    let first_index = trimmed().await.first_index;
    assert_eq!(trimmed().await.first_index, first_index, "a small log is kept");
    let large = propose(&host, "x".repeat(7_000)).await.index;
    for _ in 0..100 {
        propose(&host, "x".repeat(7_000)).await;
    }
    assert_eq!(trimmed().await.first_index, large, "recent entries are kept");
    let status = trimmed().await;
    assert!(status.log_bytes <= config.log.purge_bytes, "{status:?}");
    stop(host, &routes, 1).await;
    let host = start_as(config, &[peer(1)], &lines, &routes);
    assert_eq!(propose(&host, "after".to_owned()).await.response, "103");
}

#[tokio::test(flavor = "multi_thread")]
async fn applied_proposals_survive_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    // The mark is only a lower bound, and the lock does not survive a reboot.
    scenario.ignore("MARK");
    scenario.ignore("LOCK");
    // In this test the rewrite file holds only its header, which raft-engine rewrites if it is torn.
    scenario.ignore("*.rewrite");
    let routes = Routes::default();
    let host = start(1, scenario.dir(), &[peer(1)], &Lines::default(), &routes);
    // These proposals fill several log files.
    for _ in 0..4 {
        let noise = (0..10_000_u32).map(|n| format!("{:x}", n.wrapping_mul(0x9e37_79b9)));
        propose(&host, noise.collect()).await;
        scenario.acknowledge("propose");
    }
    stop(host, &routes, 1).await;
}
