//! The trait that a service implements to run in the simulator.
//!
//! A run injects faults, *heals* them, and then checks that the members converge. A *violation* is a broken
//! invariant, which fails the run. Each member has a Raft *host*, which runs the member's groups. A *round*
//! is one run of the host over the inputs in the member's inbox.

use raft_host::{GroupConfig, GroupId, LeaderInfo, NodeId, Peer, Reply, StateMachine};

use super::journal::SharedJournal;
use super::node::GROUP;
use super::world::World;
use kv_engine::MemoryDisk;

/// The context for starting a member's process.
#[derive(Debug)]
pub struct BootContext<'a> {
    /// The member's node id.
    pub node: u64,
    /// The state machine's disk, which outlives the process.
    pub disk: &'a MemoryDisk,
    /// The journal in which the members' state machines record what they apply.
    pub journal: SharedJournal,
    /// Simulation time, in microseconds, that passes while this member's clock advances by 100 ms.
    pub tick_us: u64,
    /// The initial members of a group that runs on all nodes. Empty for a member that joins later.
    pub initial: &'a [Peer],
}

impl BootContext<'_> {
    /// Returns the configuration for a single group that runs `machine` on all members.
    pub fn one_group(&self, machine: Box<dyn StateMachine>) -> Vec<GroupConfig> {
        vec![GroupConfig {
            id: GROUP,
            initial: self.initial.to_vec(),
            machine,
        }]
    }
}

/// Operation counts of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Number of operations in the history.
    pub operations: u64,
    /// Number of operations whose outcome is unknown.
    pub unknown_outcomes: u64,
}

/// A replicated service that runs on simulated members, together with its clients.
///
/// The value is stored in [`World::service`], so callbacks that act on the simulation take the whole world
/// instead of `self`. All randomness must come from [`super::SimRng`]s forked when the world was created, and
/// all time from [`World::now`].
pub trait Service: Sized {
    /// A handle for inspecting a member's state while its process runs.
    type View;
    /// An event that the service schedules with [`World::schedule`].
    type Event: std::fmt::Debug;
    /// The context of a request to a member's host, which is handed back with the reply.
    type RequestContext: std::fmt::Debug;
    /// The service-specific events that must each occur at least once in a batch of seeds.
    const REQUIRED_EVENTS: &'static [&'static str];
    /// Whether the simulated administrator changes the membership of [`GROUP`]. A service with other groups
    /// manages their membership itself.
    const USES_SIMULATED_ADMIN: bool = true;

    /// Opens the Raft groups of a member that is starting. An error is a violation, unless the member's log
    /// was corrupted on purpose.
    fn open(&mut self, boot: &BootContext<'_>) -> Result<(Vec<GroupConfig>, Self::View), String>;

    /// Number of idle ticks after which a group goes to sleep, or `None` if groups never sleep.
    fn sleep_ticks(&self) -> Option<u64> {
        None
    }

    /// Duration of a leader's read lease in ticks. With 0, the leader confirms every read with a quorum.
    fn lease_ticks(&self) -> u64 {
        0
    }

    /// Called once the initial members are running, to start the clients.
    fn on_start(world: &mut World<'_, Self>);

    /// Called when a scheduled event is due.
    fn on_event(world: &mut World<'_, Self>, event: Self::Event);

    /// Called when a host replies. `at` is the time of the reply, which may be slightly later than now.
    fn on_reply(world: &mut World<'_, Self>, context: Self::RequestContext, node: u64, reply: Reply, at: u64);

    /// Called when a process stops before it has replied to a request.
    fn on_request_lost(world: &mut World<'_, Self>, context: Self::RequestContext);

    /// Called before a member processes its inbox.
    fn before_round(_world: &mut World<'_, Self>, _node: u64) {}

    /// Called when a member has finished a round at time `at`. `leader` is set if its leader or term changed.
    fn after_round(_world: &mut World<'_, Self>, _node: u64, _leader: Option<LeaderInfo>, _at: u64) {}

    /// Called when a member receives a message for a group that it does not run.
    fn on_unknown_group(_world: &mut World<'_, Self>, _node: u64, _group: GroupId, _from: NodeId) {}

    /// Called after a member's process has stopped and its view has been dropped.
    fn on_node_stopped(_world: &mut World<'_, Self>, _node: u64) {}

    /// Called when the faults have been healed. A run that checks liveness then has one permanent fault.
    fn on_healed(_world: &mut World<'_, Self>) {}

    /// Returns the number of operations that have succeeded. It must keep growing after healing.
    fn successes(&self) -> u64;

    /// Makes the clients stop after their current operations.
    fn quiesce_clients(&mut self);

    /// Describes any work in progress that must finish before the members are compared.
    fn pending_work(world: &World<'_, Self>) -> Option<&'static str>;

    /// Describes how the members differ, or returns `None` if they have converged.
    fn difference(world: &World<'_, Self>) -> Option<String> {
        if world.members_agree() {
            return None;
        }
        let reason = Self::pending_work(world).unwrap_or("their states differ");
        Some(format!("{reason}, applied {:?}", world.applied_indexes()))
    }

    /// Returns a checksum of a member's whole state, for comparing members.
    fn digest(view: &Self::View) -> Result<u64, String>;

    /// Checks the clients' history at the end of the run.
    fn finish(world: &mut World<'_, Self>) -> Result<(), String>;

    /// Returns the run's operation counts.
    fn totals(&self) -> Totals;
}
