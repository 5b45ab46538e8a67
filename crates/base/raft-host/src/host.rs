//! The core: all groups of one node, driven in rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_engine::env::FileSystem;

use crate::group::{Group, Trust};
use crate::log::Log;
use crate::nodes::Nodes;
use crate::{
    Applied, ConfChange, ConfChangeError, Fatal, GroupConfig, GroupId, HostConfig, LeaderInfo, Membership,
    NodeId, OpenError, PeerMessage, ProposeError, ReadError, Status, TransferError,
};

/// The caller's number for a request; it comes back in the [`Reply`].
pub type RequestId = u64;

/// Passes over the groups in one round: work that makes more work (a vote won, an entry committed) is done at
/// once, but a round ends.
const MAX_PASSES: usize = 64;
/// Unknown groups reported in one round; peers speak of the others again.
const MAX_UNKNOWN: usize = 64;

/// What happens to a host.
#[derive(Clone, Debug)]
pub enum Input {
    /// [`HostConfig::tick`] has passed.
    Tick,
    /// What a clock says that only goes forward, also while the process stands still; read after everything else of the round
    /// arrived. Only leases need it ([`HostConfig::lease_ticks`]); a round without it has none.
    Clock(Duration),
    /// A message arrived; its sender is authentic.
    Peer(Box<PeerMessage>),
    /// Replicate a command.
    Propose {
        /// The group.
        group: GroupId,
        /// Comes back in [`Reply::Proposed`].
        id: RequestId,
        /// The command.
        data: Bytes,
    },
    /// Ask for the point of a linearizable read.
    ReadIndex {
        /// The group.
        group: GroupId,
        /// Comes back in [`Reply::Read`].
        id: RequestId,
    },
    /// Change the members.
    ConfChange {
        /// The group.
        group: GroupId,
        /// Comes back in [`Reply::ConfChanged`].
        id: RequestId,
        /// The change.
        change: ConfChange,
    },
    /// Hand leadership over.
    Transfer {
        /// The group.
        group: GroupId,
        /// Comes back in [`Reply::Transferred`].
        id: RequestId,
        /// The new leader.
        to: NodeId,
    },
    /// Messages to a node do not arrive.
    Unreachable {
        /// The node.
        node: NodeId,
    },
    /// If the log is larger than [`crate::LogConfig::purge_bytes`], drop the entries that were applied before the previous
    /// `TrimLog`, however few they are.
    TrimLog,
    /// Stand in an election now, without waiting for the time-out: for a group that was just made.
    Campaign {
        /// The group.
        group: GroupId,
    },
}

impl Input {
    /// The request's number, for inputs that are answered.
    pub fn request(&self) -> Option<RequestId> {
        match self {
            Input::Propose { id, .. }
            | Input::ReadIndex { id, .. }
            | Input::ConfChange { id, .. }
            | Input::Transfer { id, .. } => Some(*id),
            Input::Tick
            | Input::Clock(_)
            | Input::TrimLog
            | Input::Peer(_)
            | Input::Unreachable { .. }
            | Input::Campaign { .. } => None,
        }
    }
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// To [`Input::Propose`].
    Proposed(RequestId, Result<Applied, ProposeError>),
    /// To [`Input::ReadIndex`].
    Read(RequestId, Result<u64, ReadError>),
    /// To [`Input::ConfChange`].
    ConfChanged(RequestId, Result<Membership, ConfChangeError>),
    /// To [`Input::Transfer`].
    Transferred(RequestId, Result<(), TransferError>),
}

impl Reply {
    /// The request's number.
    pub fn id(&self) -> RequestId {
        match self {
            Reply::Proposed(id, _)
            | Reply::Read(id, _)
            | Reply::ConfChanged(id, _)
            | Reply::Transferred(id, _) => *id,
        }
    }
}

/// What a round brings about.
#[derive(Debug, Default)]
pub struct Output {
    /// To send, in this order per receiver.
    pub messages: Vec<PeerMessage>,
    /// Answers.
    pub replies: Vec<Reply>,
    /// Groups whose leader or term changed.
    pub leaders: Vec<(GroupId, LeaderInfo)>,
    /// Members whose address became known (`Some`) or that are gone (`None`).
    pub addresses: Vec<(NodeId, Option<String>)>,
    /// Groups whose members changed.
    pub memberships: Vec<(GroupId, Membership)>,
    /// Groups that a peer spoke of and that do not run here, with that peer.
    pub unknown: Vec<(GroupId, NodeId)>,
}

/// Does something to those of these groups in which something can happen.
fn each_awake<F: FileSystem>(
    groups: &mut BTreeMap<GroupId, Box<Group<F>>>,
    ids: &BTreeSet<GroupId>,
    mut act: impl FnMut(&mut Group<F>) -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    for id in ids {
        if let Some(group) = groups
            .get_mut(id)
            .filter(|group| !group.is_asleep() && !group.has_ended())
        {
            act(group)?;
        }
    }
    Ok(())
}

/// All groups of one node. See the crate's documentation.
///
/// One host a thread: raft-engine caches the last block it read per thread, by file and offset but not by engine,
/// and would hand one host another's entries. (The simulator runs many on one thread, and empties that cache.)
pub struct Host<F: FileSystem> {
    config: HostConfig,
    log: Log<F>,
    groups: BTreeMap<GroupId, Box<Group<F>>>,
    /// Those that get ticks.
    awake: BTreeSet<GroupId>,
    /// Those that the round looks at: its cost does not grow with groups to which nothing has happened.
    touched: BTreeSet<GroupId>,
    nodes: Nodes,
    /// Ticks since the start.
    now: u64,
    /// What the clock said in this round.
    clock: Option<Duration>,
    /// The error that stopped it.
    stopped: Option<Fatal>,
}

impl<F: FileSystem> std::fmt::Debug for Host<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host")
            .field("node", &self.config.node)
            .finish_non_exhaustive()
    }
}

impl<F: FileSystem> Host<F> {
    /// Opens the log and all groups. What was committed but not yet in a state machine is applied in the first
    /// round.
    pub fn open(
        config: HostConfig,
        file_system: Arc<F>,
        groups: Vec<GroupConfig>,
    ) -> Result<Host<F>, OpenError> {
        if config.node == 0 {
            return Err(OpenError::Config("node id 0 is not allowed".to_owned()));
        }
        let mut log = Log::open(&config.log_dir, &config.log, file_system)?;
        let mut open = BTreeMap::new();
        for group in groups {
            let id = group.id;
            if id == GroupId::MAX || open.contains_key(&id) {
                return Err(OpenError::Config(format!(
                    "group id {id} is reserved or used twice"
                )));
            }
            open.insert(
                id,
                Box::new(Group::open(&config, &mut log, group, Trust::Committed)?),
            );
        }
        log.confirm().map_err(|e| OpenError::Io {
            dir: config.log_dir.clone(),
            what: e.what,
        })?;
        Ok(Host {
            nodes: Nodes::new(&config),
            config,
            log,
            awake: open.keys().copied().collect(),
            touched: open.keys().copied().collect(),
            groups: open,
            now: 0,
            clock: None,
            stopped: None,
        })
    }

    /// Opens one more group, as [`Host::open`] does: one that was split off, or one that this node joins. Between two
    /// rounds only. The same group again is an error.
    pub fn add_group(&mut self, group: GroupConfig) -> Result<(), OpenError> {
        let id = group.id;
        if let Some(fatal) = &self.stopped {
            return Err(OpenError::Config(fatal.to_string()));
        }
        if id == GroupId::MAX || self.groups.contains_key(&id) {
            return Err(OpenError::Config(format!(
                "group id {id} is reserved or used twice"
            )));
        }
        let group = Group::open(&self.config, &mut self.log, group, Trust::Committed)?;
        self.groups.insert(id, Box::new(group));
        self.awake.insert(id);
        self.touched.insert(id);
        Ok(())
    }

    /// Removes a group from this node: its state first ([`crate::StateMachine::remove`]), then its log, but for term and vote: it may
    /// be added again. Also one that an earlier life of this process had, and that does not run now. `None`: the group has a leader,
    /// and stays; whoever thought that it is left over was wrong. Between two rounds only.
    pub fn remove_group(&mut self, id: GroupId) -> Result<Option<Vec<Reply>>, Fatal> {
        if let Some(fatal) = &self.stopped {
            return Err(fatal.clone());
        }
        if self.groups.get(&id).is_some_and(|group| !group.is_leftover()) {
            return Ok(None);
        }
        self.awake.remove(&id);
        let replies = self
            .groups
            .remove(&id)
            .map_or(Ok(Vec::new()), |group| group.remove());
        let done = replies.and_then(|replies| match self.log.forget(id) {
            Ok(()) => Ok(Some(replies)),
            Err(e) => Err(Fatal {
                what: format!("forgetting the log of group {id} failed: {e}"),
            }),
        });
        if let Err(fatal) = &done {
            self.stopped = Some(fatal.clone());
        }
        done
    }

    /// Takes everything that happened since the last round. After an error every further round fails alike.
    ///
    /// `early` is called before the log is synced, with what need not wait for that: a leader's appends, so that its followers
    /// write beside it (Ongaro's thesis, 10.2.1), and the answers for what was committed before. What it takes out holds even
    /// if the round fails; what it leaves comes with the rest.
    pub fn round(&mut self, inputs: Vec<Input>, early: &mut dyn FnMut(&mut Output)) -> Result<Output, Fatal> {
        if let Some(fatal) = &self.stopped {
            return Err(fatal.clone());
        }
        let result = self.run_round(inputs, early);
        if let Err(fatal) = &result {
            self.stopped = Some(fatal.clone());
        }
        result
    }

    fn run_round(&mut self, inputs: Vec<Input>, early: &mut dyn FnMut(&mut Output)) -> Result<Output, Fatal> {
        let mut out = Output::default();
        self.clock = None;
        let ticked = inputs.iter().any(|input| matches!(input, Input::Tick));
        let trims = inputs.iter().any(|input| matches!(input, Input::TrimLog));
        for input in inputs {
            self.take(input, &mut out)?;
        }
        each_awake(&mut self.groups, &self.touched, |group| {
            group.issue_reads(self.now, self.clock);
            Ok(())
        })?;
        for _ in 0..MAX_PASSES {
            let mut batch = self.log.batch();
            let mut busy = false;
            each_awake(&mut self.groups, &self.touched, |group| {
                busy |= group.begin_ready(&mut self.log, &mut batch, self.now, &mut out)?;
                Ok(())
            })?;
            if !busy {
                break;
            }
            if batch.has_only_entries() {
                early(&mut out);
            }
            self.log.commit(batch)?;
            each_awake(&mut self.groups, &self.touched, |group| {
                group.finish_ready(&mut self.log, self.now, &mut out)
            })?;
        }
        let mut compacted = false;
        each_awake(&mut self.groups, &self.touched, |group| {
            compacted |= group.end_round(&mut self.log, self.now, &mut out)?;
            group.rest(&self.nodes, self.now, ticked, &mut out);
            Ok(())
        })?;
        for id in std::mem::take(&mut self.touched) {
            if self.groups.get(&id).is_some_and(|group| !group.is_asleep()) {
                self.awake.insert(id);
            } else {
                self.awake.remove(&id);
            }
        }
        if compacted {
            self.log.purge()?;
        }
        if trims {
            self.trim_log()?;
        }
        Ok(out)
    }

    fn trim_log(&mut self) -> Result<(), Fatal> {
        // The queue of rewritten records always counts as one file.
        let used = self.log.used_bytes();
        let is_large = used > self.config.log.purge_bytes + self.config.log.file_bytes;
        let mut batch = self.log.batch();
        for group in self.groups.values_mut().filter(|group| !group.has_ended()) {
            let old = group.age_entries(used, self.now);
            if is_large {
                group.compact(&mut batch, old)?;
            }
        }
        self.log.commit(batch)?;
        if is_large { self.log.purge() } else { Ok(()) }
    }

    /// A group that is asked for something.
    fn roused(&mut self, group: GroupId) -> Option<&mut Group<F>> {
        self.touched.insert(group);
        let group = self.groups.get_mut(&group).filter(|group| !group.has_ended())?;
        group.wake(self.now);
        Some(group)
    }

    fn take(&mut self, input: Input, out: &mut Output) -> Result<(), Fatal> {
        let now = self.now;
        match input {
            Input::Tick => {
                self.now += 1;
                let changed = self.nodes.tick(self.now, &self.groups, out);
                if !changed.is_empty() {
                    for (id, group) in self
                        .groups
                        .iter_mut()
                        .filter(|(_, group)| group.concerns(&changed))
                    {
                        group.wake(self.now);
                        self.touched.insert(*id);
                    }
                }
                self.touched.extend(&self.awake);
                each_awake(&mut self.groups, &self.touched, |group| group.tick(self.now, out))?;
            }
            // At the end of the round, when no group has work outstanding.
            Input::TrimLog => {}
            Input::Clock(clock) => self.clock = Some(clock),
            Input::Unreachable { node } => {
                each_awake(&mut self.groups, &self.awake, |group| {
                    group.unreachable(node);
                    Ok(())
                })?;
            }
            Input::Peer(message) => {
                if message.to != self.config.node || message.from == self.config.node {
                    tracing::debug!(
                        to = message.to,
                        from = message.from,
                        "a message for somebody else is dropped"
                    );
                } else if message.group == GroupId::MAX {
                    self.nodes.heard(&message, self.now);
                } else if let Some(group) = self.groups.get_mut(&message.group) {
                    if !group.has_ended() {
                        self.touched.insert(message.group);
                        group.peer(*message, self.now, out)?;
                    }
                } else if out.unknown.len() < MAX_UNKNOWN {
                    out.unknown.push((message.group, message.from));
                }
            }
            Input::Campaign { group } => {
                if let Some(group) = self.roused(group) {
                    group.campaign();
                }
            }
            Input::Propose { group, id, data } => match self.roused(group) {
                Some(g) => g.propose(id, data, now, out),
                None => out
                    .replies
                    .push(Reply::Proposed(id, Err(ProposeError::NoGroup(group)))),
            },
            Input::ReadIndex { group, id } => match self.roused(group) {
                Some(g) => g.read(id, now),
                None => out.replies.push(Reply::Read(id, Err(ReadError::NoGroup(group)))),
            },
            Input::ConfChange { group, id, change } => match self.roused(group) {
                Some(g) => g.conf_change(id, &change, now, out),
                None => out
                    .replies
                    .push(Reply::ConfChanged(id, Err(ConfChangeError::NoGroup(group)))),
            },
            Input::Transfer { group, id, to } => match self.roused(group) {
                Some(g) => g.transfer(id, to, now, out),
                None => out
                    .replies
                    .push(Reply::Transferred(id, Err(TransferError::NoGroup(group)))),
            },
        }
        Ok(())
    }

    /// Whether a tick can have any effect before the next other input. Looks at every group.
    pub(crate) fn needs_ticks(&self) -> bool {
        // Hibernation counts ticks, and replaces the groups' heartbeats by the nodes'.
        self.config.sleep_ticks.is_some() || self.groups.values().any(|group| group.needs_ticks(self.now))
    }

    /// How many groups sleep.
    pub fn sleeping(&self) -> usize {
        self.groups.len() - self.awake.len()
    }

    pub(crate) fn sync_latency(&self) -> Arc<crate::log::SyncLatency> {
        self.log.latency.clone()
    }

    /// A group's state.
    pub fn status(&self, group: GroupId) -> Option<Status> {
        let status = self.groups.get(&group)?.status(self.now);
        let times = self.log.times();
        Some(Status {
            log_bytes: self.log.used_bytes(),
            syncs: times.count,
            fsyncs: times.latest.iter().copied().collect(),
            sync_classes: times.classes(),
            sync_total: times.total,
            ..status
        })
    }

    /// Who leads a group, as known here.
    pub fn leader(&self, group: GroupId) -> Option<LeaderInfo> {
        self.groups.get(&group).map(|group| group.leader())
    }

    /// The members of a group, as applied here.
    pub fn membership(&self, group: GroupId) -> Option<&Membership> {
        self.groups.get(&group).map(|group| group.membership())
    }

    /// Addresses of all members of all groups, for the transport's start.
    pub fn addresses(&self) -> Vec<(NodeId, String)> {
        let members = self.groups.values().flat_map(|g| &g.membership().members);
        members.map(|m| (m.id, m.address.clone())).collect()
    }

    /// The state machine of a group, for tests that look inside it.
    pub fn machine(&self, group: GroupId) -> Option<&dyn crate::StateMachine> {
        self.groups.get(&group).map(|group| group.machine())
    }
}
