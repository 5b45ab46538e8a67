//! Tests of the VM task against a fake hypervisor, for situations that are hard to reproduce with a real one.
//!
//! An assignment has two counters. The *epoch* is a fencing token, and the *generation* is the version of the
//! desired state, which a report echoes as `observed_generation`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use hearth_service::fail_points::FailPoints;
use hearth_service::tasks::Tasks;
use plasmavmc_client::agent::{Assignment, ImageRef, Nic, Observed, Power, Restart, VmSpec, VmState};
use plasmavmc_hypervisor::fake::{FakeHost, FakeHypervisor};
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, Hypervisor, HypervisorRegistry, KvmBackend, MachineId,
};
use sha2::{Digest, Sha256};

use crate::command::StopOutcome;
use crate::config::{AgentConfig, NetworkPreference};
use crate::images::{ImageCache, ImageSource, ImageStream};
use crate::journal::Journal;
use crate::net::Network;
use crate::node::{Node, NodeComponents};
use crate::supervisor;
use crate::vm_table::AssignError;

const IMAGE: &[u8] = b"an image";
const TIMEOUT: Duration = Duration::from_secs(20);
/// The epoch of [`vm_assignment`].
const EPOCH: u64 = 5;
const STALE_EPOCH: u64 = EPOCH - 1;

#[derive(Debug)]
struct StaticImageSource;

struct SingleChunkStream(Option<Bytes>);

impl ImageSource for StaticImageSource {
    fn open(&self, _: &str, _: u64) -> BoxFuture<'_, Result<Box<dyn ImageStream>, String>> {
        async { Ok(Box::new(SingleChunkStream(Some(Bytes::from_static(IMAGE)))) as Box<dyn ImageStream>) }
            .boxed()
    }
}

impl ImageStream for SingleChunkStream {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        let chunk = self.0.take();
        async move { Ok(chunk) }.boxed()
    }
}

/// A node whose agent can be stopped and restarted with the same fake host and data directory.
pub(crate) struct AgentFixture {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) host: FakeHost,
    pub(crate) node: Arc<Node>,
    pub(crate) tasks: Tasks,
}

/// Uses `limit` both for each guest and for all guests together.
fn shutdown_limits(limit: Duration) -> crate::ShutdownLimits {
    crate::ShutdownLimits {
        guest: limit,
        total: limit,
    }
}

pub(crate) fn id() -> MachineId {
    MachineId::try_from("vm-1".to_owned()).unwrap()
}

pub(crate) async fn start_node(dir: &std::path::Path, host: &FakeHost) -> (Arc<Node>, Tasks) {
    start_node_with(dir, Arc::new(FakeHypervisor::new(host.clone()))).await
}

/// Starts a node that stores real disk files in `dir/vms`, for tests that start no guest.
pub(crate) async fn node_with_disks(dir: &std::path::Path) -> Arc<Node> {
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "a test".to_owned(),
    };
    let hypervisor = KvmBackend::new(&dir.join("vms"), accelerator).unwrap();
    let (node, _tasks) = start_node_with(dir, Arc::new(hypervisor)).await;
    node
}

/// Starts an agent that keeps its data in `dir`. Its control plane and resolver are at port 9, where nothing
/// listens: the tests assign VMs directly.
async fn start_node_with(dir: &std::path::Path, hypervisor: Arc<dyn Hypervisor>) -> (Arc<Node>, Tasks) {
    let tasks = Tasks::new();
    let config = AgentConfig {
        guard_dir: None,
        shared_dir: None,
        ceph: None,
        migration_listen: None,
        pools: BTreeMap::new(),
        node: "node01".parse().unwrap(),
        hubs: vec!["127.0.0.1:9".to_owned()],
        network: NetworkPreference::User,
        accelerator: plasmavmc_hypervisor::AcceleratorPreference::Tcg,
        resolver: None,
        resolvers: vec!["127.0.0.1:9".parse().unwrap()],
        lan: None,
        api_address: None,
        vcpus: 2,
        memory_mib: 512,
        probe_image: None,
        verdict_dir: None,
        hypervisors: BTreeMap::new(),
        image_cache_mib: 1,
        metrics_listen: None,
        forward_ports: Vec::new(),
        user_outbound: false,
        labels: BTreeMap::new(),
    };
    let network = Network::open(&config, dir, None, &tasks).await.unwrap();
    let images = ImageCache::open(&dir.join("images"), 1, Arc::new(StaticImageSource)).unwrap();
    let (journal, entries) = Journal::open(&dir.join("journal")).unwrap();
    let mut registry = HypervisorRegistry::new();
    registry.register(hypervisor);
    let data_dir = dir.to_owned();
    let parts = NodeComponents {
        config,
        data_dir,
        registry,
        images,
        network,
        journal,
        tasks: tasks.clone(),
        identity: None,
        fail_points: FailPoints::in_process(),
    };
    (supervisor::start(parts, entries), tasks)
}

impl AgentFixture {
    /// Returns `None` if `genisoimage`, which builds the seed drives, is not installed.
    pub(crate) async fn new() -> Option<Self> {
        if std::process::Command::new("genisoimage")
            .arg("--version")
            .output()
            .is_err()
        {
            println!("SKIPPED: `genisoimage` is not installed (package genisoimage)");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let host = FakeHost::new();
        let (node, tasks) = start_node(dir.path(), &host).await;
        Some(Self {
            dir,
            host,
            node,
            tasks,
        })
    }

    pub(crate) fn assign(&self, assignment: Assignment) -> Result<(), AssignError> {
        supervisor::assign(&self.node, assignment)
    }

    pub(crate) async fn restart(&mut self) {
        self.stop_agent().await;
        (self.node, self.tasks) = start_node(self.dir.path(), &self.host).await;
    }

    pub(crate) async fn stop_agent(&self) {
        self.tasks.stop("test");
        assert!(self.tasks.finished(TIMEOUT).await);
    }

    pub(crate) async fn wait_for_state(&self, state: VmState) -> Observed {
        self.wait_for_state_with(state, |_| true).await
    }

    pub(crate) async fn wait_for_state_with(
        &self,
        state: VmState,
        predicate: impl Fn(&Observed) -> bool,
    ) -> Observed {
        let mut changed = self.node.observations.subscribe();
        let waiting = async {
            loop {
                let observations = self.node.observations.all();
                if let Some(observed) = observations.get(&id())
                    && observed.state() == state
                    && predicate(observed)
                {
                    return observed.clone();
                }
                changed.changed().await.unwrap();
            }
        };
        let result = tokio::time::timeout(TIMEOUT, waiting).await;
        result.unwrap_or_else(|_| panic!("no {state:?}: {:?}", self.node.observations.all()))
    }
}

/// Assigns the VM [`id`] in [`EPOCH`] and generation 1, with one second for a graceful stop.
pub(crate) fn vm_assignment(power: Power) -> Assignment {
    let nic = Nic {
        mac: "02:00:00:00:00:01".to_owned(),
        address: Ipv4Addr::new(127, 77, 0, 1).to_string(),
        prefix_length: 16,
        ..Default::default()
    };
    let image = ImageRef {
        id: "tiny".to_owned(),
        sha256: hex::encode(Sha256::digest(IMAGE)),
        size_bytes: IMAGE.len() as u64,
        format: "raw".to_owned(),
    };
    let spec = VmSpec {
        name: "web".to_owned(),
        hostname: "web".to_owned(),
        vcpus: 1,
        memory_bytes: 64 << 20,
        image: Some(image),
        nic: Some(nic),
        ..Default::default()
    };
    Assignment {
        vm_id: "vm-1".to_owned(),
        epoch: EPOCH,
        generation: 1,
        power: power.into(),
        delete: false,
        spec: Some(spec),
        graceful_stop_timeout_s: 1,
        ..Default::default()
    }
}

#[tokio::test]
async fn lower_epochs_are_rejected_even_after_restart_and_deletion() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    let stale = Assignment {
        epoch: STALE_EPOCH,
        delete: true,
        ..vm_assignment(Power::Off)
    };
    let assert_rejects_stale = |node: &Arc<Node>| {
        let error = supervisor::assign(node, stale.clone()).unwrap_err();
        assert!(
            matches!(
                error,
                AssignError::Epoch {
                    offered: STALE_EPOCH,
                    highest: EPOCH
                }
            ),
            "{error}"
        );
    };
    assert_rejects_stale(&fixture.node);
    fixture.restart().await;
    assert_rejects_stale(&fixture.node);

    // The agent remembers the epoch even after the VM is deleted.
    fixture
        .assign(Assignment {
            delete: true,
            ..vm_assignment(Power::On)
        })
        .unwrap();
    fixture.wait_for_state(VmState::Gone).await;
    assert_eq!(fixture.node.vms.ids(), []);
    fixture.restart().await;
    assert_rejects_stale(&fixture.node);

    // A control plane that was restored from a backup assigns the VM again, in the epoch in which it was
    // removed.
    let result = fixture.assign(vm_assignment(Power::On));
    assert!(matches!(result, Err(AssignError::Removed)), "{result:?}");
    fixture.wait_for_state(VmState::Gone).await;
    assert_eq!(fixture.host.starts(), 1);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn metrics_count_vms_by_observed_state() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    let health = hearth_service::health::Health::new("agent");
    crate::metrics::register(&health, &fixture.node);
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    let text = health.metrics();
    assert!(text.contains("hearth_agent_vms{state=\"running\"} 1\n"), "{text}");
    assert!(text.contains("hearth_agent_vms{state=\"failed\"} 0\n"), "{text}");
    // The fixture's node has 512 MiB.
    assert!(text.contains("hearth_agent_memory_bytes 536870912\n"), "{text}");
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_higher_epoch_stops_the_old_guest_before_starting_a_new_one() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    let old = fixture.wait_for_state(VmState::Running).await;
    fixture
        .assign(Assignment {
            epoch: EPOCH + 1,
            ..vm_assignment(Power::On)
        })
        .unwrap();
    let new = fixture
        .wait_for_state_with(VmState::Running, |o| o.epoch == EPOCH + 1 && o.pid != old.pid)
        .await;
    assert_eq!(fixture.host.starts(), 2);
    assert_eq!(fixture.host.running(&id()).unwrap().epoch, EPOCH + 1);
    assert!(new.pid != 0);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_guest_that_powers_itself_off_stays_off_until_the_next_generation() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    fixture.host.power_off(&id());
    let stopped = fixture.wait_for_state(VmState::Stopped).await;
    assert_eq!(stopped.reason, "the guest shut down");
    fixture.restart().await;
    fixture.wait_for_state(VmState::Stopped).await;
    assert_eq!(fixture.host.starts(), 1);
    fixture
        .assign(Assignment {
            generation: 2,
            ..vm_assignment(Power::On)
        })
        .unwrap();
    fixture
        .wait_for_state_with(VmState::Running, |o| o.observed_generation == 2)
        .await;
    assert_eq!(fixture.host.starts(), 2);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn failed_starts_and_crashes_are_reported_and_retried() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.host.fail_starts(1);
    fixture.assign(vm_assignment(Power::On)).unwrap();
    let failed = fixture.wait_for_state(VmState::Failed).await;
    assert_eq!(failed.reason, "imitation failed: told to fail");
    let first = fixture.wait_for_state(VmState::Running).await;
    fixture.host.crash(&id());
    let failed = fixture.wait_for_state(VmState::Failed).await;
    assert_eq!(failed.reason, "the hypervisor process exited unexpectedly");
    fixture
        .wait_for_state_with(VmState::Running, |o| o.pid != first.pid)
        .await;
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_stop_can_be_cancelled_and_an_unresponsive_guest_is_killed_at_the_deadline() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    let running = fixture.wait_for_state(VmState::Running).await;

    // The guest ignores a stop. Generation 3 cancels the stop before its deadline, so the process survives.
    fixture.host.set_ignore_power_button(true);
    let slow_stop = Assignment {
        graceful_stop_timeout_s: 3600,
        generation: 2,
        ..vm_assignment(Power::Off)
    };
    fixture.assign(slow_stop).unwrap();
    fixture.wait_for_state(VmState::Stopping).await;
    fixture
        .assign(Assignment {
            generation: 3,
            ..vm_assignment(Power::On)
        })
        .unwrap();
    let still_running = fixture
        .wait_for_state_with(VmState::Running, |o| o.observed_generation == 3)
        .await;
    assert_eq!(still_running.pid, running.pid);

    // The guest reacts late to the power button. The agent caused this shutdown, so it starts the guest
    // again.
    fixture.host.power_off(&id());
    fixture
        .wait_for_state_with(VmState::Running, |o| o.pid != running.pid)
        .await;

    // This stop is not cancelled. The guest ignores it, and is killed after the one second that it is given.
    let stop_requested_at = tokio::time::Instant::now();
    fixture
        .assign(Assignment {
            generation: 4,
            ..vm_assignment(Power::Off)
        })
        .unwrap();
    fixture.wait_for_state(VmState::Stopped).await;
    assert!(
        stop_requested_at.elapsed() >= Duration::from_secs(1),
        "the guest was killed before its deadline"
    );
    assert!(fixture.host.running(&id()).is_none());
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_restarted_agent_adopts_running_guests_and_starts_those_stopped_for_shutdown() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    let running = fixture.wait_for_state(VmState::Running).await;
    fixture.restart().await;
    assert_eq!(fixture.wait_for_state(VmState::Running).await.pid, running.pid);
    assert_eq!(fixture.host.starts(), 1);

    // The node shuts down, and the guest obeys the power button.
    let outcomes = fixture
        .node
        .vms
        .stop_guests(shutdown_limits(Duration::from_secs(5)))
        .await;
    assert_eq!(outcomes, BTreeMap::from([(id(), Some(StopOutcome::PoweredOff))]));
    assert!(fixture.host.running(&id()).is_none());

    // The next agent starts the guest again. This time the guest ignores the power button and is killed.
    fixture.host.set_ignore_power_button(true);
    fixture.restart().await;
    fixture.wait_for_state(VmState::Running).await;
    let outcomes = fixture
        .node
        .vms
        .stop_guests(shutdown_limits(Duration::ZERO))
        .await;
    assert_eq!(outcomes, BTreeMap::from([(id(), Some(StopOutcome::Forced))]));
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_vm_deleted_during_node_shutdown_is_not_reported_as_running() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    let deletion = Assignment {
        delete: true,
        ..vm_assignment(Power::On)
    };
    fixture.assign(deletion).unwrap();
    let limits = shutdown_limits(Duration::from_secs(5));
    let outcomes = fixture.node.vms.stop_guests(limits).await;
    assert!(outcomes[&id()].is_some(), "{outcomes:?}");
    assert!(fixture.host.running(&id()).is_none());
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_vm_assigned_during_node_shutdown_starts_only_after_the_agent_restarts() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture
        .node
        .vms
        .stop_guests(shutdown_limits(Duration::ZERO))
        .await;
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Stopped).await;
    assert_eq!(fixture.host.starts(), 0);
    fixture.restart().await;
    fixture.wait_for_state(VmState::Running).await;
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_redelivered_action_takes_effect_once() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;

    // The same action id resets the guest only once, even across a restart of the agent.
    for _ in 0..3 {
        fixture.node.vms.reset_once("a1", "vm-1", EPOCH).await.unwrap();
    }
    fixture.restart().await;
    fixture.node.vms.reset_once("a1", "vm-1", EPOCH).await.unwrap();
    assert_eq!(fixture.host.resets(&id()), 1);

    fixture.wait_for_state(VmState::Running).await;
    assert!(
        fixture
            .node
            .vms
            .reset_once("a2", "vm-1", STALE_EPOCH)
            .await
            .is_err(),
        "a reset in a stale epoch must fail"
    );
    assert!(
        fixture.node.vms.reset_once("a3", "vm-2", EPOCH).await.is_err(),
        "a reset of an unknown VM must fail"
    );
    assert_eq!(fixture.host.resets(&id()), 1);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn unassigned_guests_keep_running_and_orphans_are_reported() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    fixture.node.handle_unassigned(&id());
    assert!(fixture.host.running(&id()).is_some());
    assert_eq!(fixture.node.vms.ids(), [id()]);
    fixture.stop_agent().await;
    // Without the journal, the guest has no assignment. The agent reports it as an orphan and leaves it
    // running.
    std::fs::remove_dir_all(fixture.dir.path().join("journal")).unwrap();
    let (node, tasks) = start_node(fixture.dir.path(), &fixture.host).await;
    assert_eq!(node.orphans(), ["machine vm-1 has no assignment"]);
    assert!(fixture.host.running(&id()).is_some());
    tasks.stop("test");
    assert!(tasks.finished(TIMEOUT).await);
}

fn with_policy(restart: Restart, generation: u64) -> Assignment {
    let mut assignment = Assignment {
        generation,
        ..vm_assignment(Power::On)
    };
    assignment.spec.as_mut().unwrap().set_restart(restart);
    assignment
}

#[tokio::test]
async fn restart_policy_always_restarts_a_guest_unless_a_stop_was_requested() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(with_policy(Restart::Always, 1)).unwrap();
    let first = fixture.wait_for_state(VmState::Running).await;
    fixture.host.power_off(&id());
    fixture
        .wait_for_state_with(VmState::Running, |o| o.pid != first.pid)
        .await;
    let mut power_off = with_policy(Restart::Always, 2);
    power_off.set_power(Power::Off);
    fixture.assign(power_off).unwrap();
    fixture.wait_for_state(VmState::Stopped).await;
    assert_eq!(fixture.host.starts(), 2);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn restart_policy_never_applies_even_if_the_agent_was_down_during_the_crash() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    for (generation, agent_sees_crash) in [(1, true), (2, false)] {
        fixture.assign(with_policy(Restart::Never, generation)).unwrap();
        fixture.wait_for_state(VmState::Running).await;
        if agent_sees_crash {
            fixture.host.crash(&id());
            fixture.wait_for_state(VmState::Stopped).await;
        } else {
            fixture.stop_agent().await;
            fixture.host.crash(&id());
        }
        fixture.restart().await;
        let stopped = fixture.wait_for_state(VmState::Stopped).await;
        assert!(
            stopped.reason.contains("restart policy is `never`"),
            "{stopped:?}"
        );
        // Each generation has started the guest exactly once.
        assert_eq!(u64::from(fixture.host.starts()), generation);
    }
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_panicked_guest_follows_its_restart_policy() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(with_policy(Restart::OnFailure, 1)).unwrap();
    let first = fixture.wait_for_state(VmState::Running).await;
    fixture.host.panic(&id());
    let failed = fixture.wait_for_state(VmState::Failed).await;
    assert_eq!(failed.reason, "the guest's kernel panicked");
    fixture
        .wait_for_state_with(VmState::Running, |o| o.pid != first.pid)
        .await;

    fixture.assign(with_policy(Restart::Never, 2)).unwrap();
    fixture
        .wait_for_state_with(VmState::Running, |o| o.observed_generation == 2)
        .await;
    fixture.host.panic(&id());
    let stopped = fixture.wait_for_state(VmState::Stopped).await;
    assert_eq!(
        stopped.reason,
        "the guest's kernel panicked; the restart policy is `never`"
    );
    fixture.stop_agent().await;
}

#[tokio::test]
async fn rescue_restarts_the_guest_once_even_if_the_agent_is_interrupted() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;

    // A higher `boot_generation` requests a restart, here into the rescue image. The agent stops while it is
    // waiting for the guest to shut down.
    let mut rescue = Assignment {
        generation: 2,
        boot_generation: 2,
        graceful_stop_timeout_s: 60,
        ..vm_assignment(Power::On)
    };
    let spec = rescue.spec.as_mut().unwrap();
    spec.rescue = spec.image.clone();
    fixture.host.set_ignore_power_button(true);
    fixture.assign(rescue).unwrap();
    fixture.wait_for_state(VmState::Stopping).await;
    fixture.stop_agent().await;

    // The guest shuts down while no agent runs. The next agent does not know that the power button was
    // pressed, but must start the rescue image. The agent after that must not restart the guest again.
    fixture.host.power_off(&id());
    for _ in 0..2 {
        fixture.restart().await;
        fixture.wait_for_state(VmState::Running).await;
        assert!(fixture.host.running(&id()).unwrap().rescue.is_some());
        assert_eq!(fixture.host.starts(), 2);
    }
    fixture.stop_agent().await;
}
