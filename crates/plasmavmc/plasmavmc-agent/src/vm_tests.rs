//! Tests of the VM task against a fake hypervisor, for situations that are hard to reproduce with a real one.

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
use crate::node::{Node, Parts};
use crate::supervisor;
use crate::vm_table::Refused;

const IMAGE: &[u8] = b"an image";
const LIMIT: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct OneImage;

struct OnePiece(Option<Bytes>);

impl ImageSource for OneImage {
    fn open(&self, _: &str, _: u64) -> BoxFuture<'_, Result<Box<dyn ImageStream>, String>> {
        async { Ok(Box::new(OnePiece(Some(Bytes::from_static(IMAGE)))) as Box<dyn ImageStream>) }.boxed()
    }
}

impl ImageStream for OnePiece {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        let piece = self.0.take();
        async move { Ok(piece) }.boxed()
    }
}

/// A node whose agent can be stopped and restarted with the same fake host and data directory.
pub(crate) struct World {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) host: FakeHost,
    pub(crate) node: Arc<Node>,
    pub(crate) tasks: Tasks,
}

fn within(limit: Duration) -> crate::ShutdownLimits {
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
    start_node_with(dir, Arc::new(hypervisor)).await.0
}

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
        accelerator: plasmavmc_hypervisor::Preference::Tcg,
        resolver: None,
        resolvers: vec!["127.0.0.1:9".parse().unwrap()],
        lan: None,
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
    let images = ImageCache::open(&dir.join("images"), 1, Arc::new(OneImage)).unwrap();
    let (journal, entries) = Journal::open(&dir.join("journal")).unwrap();
    let mut registry = HypervisorRegistry::new();
    registry.register(hypervisor);
    let data_dir = dir.to_owned();
    let parts = Parts {
        config,
        data_dir,
        registry,
        images,
        network,
        journal,
        tasks: tasks.clone(),
        identity: None,
        fail_points: FailPoints::here(),
    };
    (supervisor::start(parts, entries), tasks)
}

impl World {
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

    pub(crate) fn assign(&self, assignment: Assignment) -> Result<(), Refused> {
        supervisor::assign(&self.node, assignment)
    }

    pub(crate) async fn restart(&mut self) {
        self.stop_agent().await;
        (self.node, self.tasks) = start_node(self.dir.path(), &self.host).await;
    }

    pub(crate) async fn stop_agent(&self) {
        self.tasks.stop("test");
        assert!(self.tasks.finished(LIMIT).await);
    }

    pub(crate) async fn observed(&self, wanted: VmState) -> Observed {
        self.observed_with(wanted, |_| true).await
    }

    pub(crate) async fn observed_with(&self, wanted: VmState, fits: impl Fn(&Observed) -> bool) -> Observed {
        let mut changed = self.node.observations.subscribe();
        let waiting = async {
            loop {
                let seen = self.node.observations.all();
                if let Some(o) = seen.get(&id()).filter(|o| o.state() == wanted && fits(o)) {
                    return o.clone();
                }
                changed.changed().await.unwrap();
            }
        };
        let result = tokio::time::timeout(LIMIT, waiting).await;
        result.unwrap_or_else(|_| panic!("no {wanted:?}: {:?}", self.node.observations.all()))
    }
}

pub(crate) fn wanted(power: Power) -> Assignment {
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
        epoch: 5,
        generation: 1,
        power: power.into(),
        delete: false,
        spec: Some(spec),
        graceful_stop_timeout_s: 1,
        ..Default::default()
    }
}

#[tokio::test]
async fn lower_epochs_are_refused_also_after_a_restart_and_after_deletion() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Running).await;
    let stale = Assignment {
        epoch: 4,
        delete: true,
        ..wanted(Power::Off)
    };
    let refuses = |node: &Arc<Node>| {
        let refused = supervisor::assign(node, stale.clone()).unwrap_err();
        assert!(
            matches!(
                refused,
                Refused::Epoch {
                    offered: 4,
                    highest: 5
                }
            ),
            "{refused}"
        );
    };
    refuses(&world.node);
    world.restart().await;
    refuses(&world.node);
    world
        .assign(Assignment {
            delete: true,
            ..wanted(Power::On)
        })
        .unwrap();
    world.observed(VmState::Gone).await;
    assert_eq!(world.node.vms.ids(), []);
    world.restart().await;
    refuses(&world.node);
    // A control plane that was restored from a backup assigns the VM again, in the epoch in which it was
    // removed.
    let again = world.assign(wanted(Power::On));
    assert!(matches!(again, Err(Refused::Removed)), "{again:?}");
    world.observed(VmState::Gone).await;
    assert_eq!(world.host.starts(), 1);
    world.stop_agent().await;
}

#[tokio::test]
async fn metrics_count_what_is_observed() {
    let Some(world) = World::new().await else { return };
    let health = hearth_service::health::Health::new("agent");
    crate::metrics::register(&health, &world.node);
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Running).await;
    let text = health.metrics();
    assert!(text.contains("hearth_agent_vms{state=\"running\"} 1\n"), "{text}");
    assert!(text.contains("hearth_agent_vms{state=\"failed\"} 0\n"), "{text}");
    assert!(text.contains("hearth_agent_memory_bytes 536870912\n"), "{text}");
    world.stop_agent().await;
}

#[tokio::test]
async fn a_higher_epoch_ends_the_older_incarnation_first() {
    let Some(world) = World::new().await else { return };
    world.assign(wanted(Power::On)).unwrap();
    let old = world.observed(VmState::Running).await;
    world
        .assign(Assignment {
            epoch: 6,
            ..wanted(Power::On)
        })
        .unwrap();
    let new = world
        .observed_with(VmState::Running, |o| o.epoch == 6 && o.pid != old.pid)
        .await;
    assert_eq!(
        (world.host.starts(), world.host.running(&id()).unwrap().epoch),
        (2, 6)
    );
    assert!(new.pid != 0);
    world.stop_agent().await;
}

#[tokio::test]
async fn a_guest_that_switched_itself_off_stays_off_until_something_else_is_wanted() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Running).await;
    world.host.power_off(&id());
    let off = world.observed(VmState::Stopped).await;
    assert_eq!(off.reason, "the guest shut down");
    world.restart().await;
    world.observed(VmState::Stopped).await;
    assert_eq!(world.host.starts(), 1);
    world
        .assign(Assignment {
            generation: 2,
            ..wanted(Power::On)
        })
        .unwrap();
    world
        .observed_with(VmState::Running, |o| o.observed_generation == 2)
        .await;
    assert_eq!(world.host.starts(), 2);
    world.stop_agent().await;
}

#[tokio::test]
async fn a_vanished_process_and_failed_starts_are_said_and_tried_again() {
    let Some(world) = World::new().await else { return };
    world.host.fail_starts(1);
    world.assign(wanted(Power::On)).unwrap();
    let failed = world.observed(VmState::Failed).await;
    assert_eq!(failed.reason, "imitation failed: told to fail");
    let first = world.observed(VmState::Running).await;
    world.host.crash(&id());
    let failed = world.observed(VmState::Failed).await;
    assert_eq!(failed.reason, "the hypervisor process exited unexpectedly");
    world
        .observed_with(VmState::Running, |o| o.pid != first.pid)
        .await;
    world.stop_agent().await;
}

#[tokio::test]
async fn a_deaf_guest_is_ended_at_its_deadline_and_a_stop_can_be_taken_back() {
    let Some(world) = World::new().await else { return };
    world.assign(wanted(Power::On)).unwrap();
    let running = world.observed(VmState::Running).await;
    world.host.deaf_guests(true);
    let patient = Assignment {
        graceful_stop_timeout_s: 3600,
        generation: 2,
        ..wanted(Power::Off)
    };
    world.assign(patient).unwrap();
    world.observed(VmState::Stopping).await;
    world
        .assign(Assignment {
            generation: 3,
            ..wanted(Power::On)
        })
        .unwrap();
    let still = world
        .observed_with(VmState::Running, |o| o.observed_generation == 3)
        .await;
    assert_eq!(still.pid, running.pid);
    // The guest reacts late to the power button. The agent caused this shutdown, so it starts the guest
    // again.
    world.host.power_off(&id());
    world
        .observed_with(VmState::Running, |o| o.pid != running.pid)
        .await;
    let asked = tokio::time::Instant::now();
    world
        .assign(Assignment {
            generation: 4,
            ..wanted(Power::Off)
        })
        .unwrap();
    world.observed(VmState::Stopped).await;
    assert!(
        asked.elapsed() >= Duration::from_secs(1),
        "the guest was killed before its deadline"
    );
    assert!(world.host.running(&id()).is_none());
    world.stop_agent().await;
}

#[tokio::test]
async fn guests_are_adopted_and_held_guests_come_back_with_the_next_agent() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.assign(wanted(Power::On)).unwrap();
    let running = world.observed(VmState::Running).await;
    world.restart().await;
    assert_eq!(world.observed(VmState::Running).await.pid, running.pid);
    assert_eq!(world.host.starts(), 1);
    let held = world.node.vms.stop_guests(within(Duration::from_secs(5))).await;
    assert_eq!(held, BTreeMap::from([(id(), Some(StopOutcome::SwitchedOff))]));
    assert!(world.host.running(&id()).is_none());
    world.host.deaf_guests(true);
    world.restart().await;
    world.observed(VmState::Running).await;
    let held = world.node.vms.stop_guests(within(Duration::ZERO)).await;
    assert_eq!(held, BTreeMap::from([(id(), Some(StopOutcome::Forced))]));
    world.stop_agent().await;
}

#[tokio::test]
async fn a_vm_that_is_assigned_while_the_node_goes_down_waits_for_the_next_agent() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.node.vms.stop_guests(within(Duration::ZERO)).await;
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Stopped).await;
    assert_eq!(world.host.starts(), 0);
    world.restart().await;
    world.observed(VmState::Running).await;
    world.stop_agent().await;
}

#[tokio::test]
async fn an_action_has_one_effect_however_often_it_comes() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Running).await;
    for _ in 0..3 {
        world.node.vms.reset_once("a1", "vm-1", 5).await.unwrap();
    }
    world.restart().await;
    world.node.vms.reset_once("a1", "vm-1", 5).await.unwrap();
    assert_eq!(world.host.resets(&id()), 1);
    world.observed(VmState::Running).await;
    assert!(
        world.node.vms.reset_once("a2", "vm-1", 4).await.is_err(),
        "a reset in a stale epoch must fail"
    );
    assert!(
        world.node.vms.reset_once("a3", "vm-2", 5).await.is_err(),
        "a reset of an unknown VM must fail"
    );
    assert_eq!(world.host.resets(&id()), 1);
    world.stop_agent().await;
}

#[tokio::test]
async fn what_is_not_assigned_any_more_is_left_alone_and_strangers_are_reported() {
    let Some(world) = World::new().await else { return };
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Running).await;
    world.node.unassigned(&id());
    assert!(world.host.running(&id()).is_some());
    assert_eq!(world.node.vms.ids(), [id()]);
    world.stop_agent().await;
    // Without the journal, the guest has no assignment. The agent reports it as an orphan and leaves it
    // running.
    std::fs::remove_dir_all(world.dir.path().join("journal")).unwrap();
    let (node, tasks) = start_node(world.dir.path(), &world.host).await;
    assert_eq!(node.orphans(), ["machine vm-1 has no assignment"]);
    assert!(world.host.running(&id()).is_some());
    tasks.stop("test");
    assert!(tasks.finished(LIMIT).await);
}

fn with_policy(restart: Restart, generation: u64) -> Assignment {
    let mut assignment = Assignment {
        generation,
        ..wanted(Power::On)
    };
    assignment.spec.as_mut().unwrap().set_restart(restart);
    assignment
}

#[tokio::test]
async fn a_guest_that_is_always_restarted_comes_back_unless_it_was_stopped() {
    let Some(world) = World::new().await else { return };
    world.assign(with_policy(Restart::Always, 1)).unwrap();
    let first = world.observed(VmState::Running).await;
    world.host.power_off(&id());
    world
        .observed_with(VmState::Running, |o| o.pid != first.pid)
        .await;
    let mut off = with_policy(Restart::Always, 2);
    off.set_power(Power::Off);
    world.assign(off).unwrap();
    world.observed(VmState::Stopped).await;
    assert_eq!(world.host.starts(), 2);
    world.stop_agent().await;
}

#[tokio::test]
async fn a_guest_that_is_never_restarted_stays_off_whether_an_agent_saw_its_crash_or_not() {
    let Some(mut world) = World::new().await else {
        return;
    };
    for (generation, seen) in [(1, true), (2, false)] {
        world.assign(with_policy(Restart::Never, generation)).unwrap();
        world.observed(VmState::Running).await;
        if seen {
            world.host.crash(&id());
            world.observed(VmState::Stopped).await;
        } else {
            world.stop_agent().await;
            world.host.crash(&id());
        }
        world.restart().await;
        let off = world.observed(VmState::Stopped).await;
        assert!(off.reason.contains("restart policy is `never`"), "{off:?}");
        assert_eq!(u64::from(world.host.starts()), generation);
    }
    world.stop_agent().await;
}

#[tokio::test]
async fn a_panicked_guest_follows_its_restart_policy() {
    let Some(world) = World::new().await else { return };
    world.assign(with_policy(Restart::OnFailure, 1)).unwrap();
    let first = world.observed(VmState::Running).await;
    world.host.panic(&id());
    let failed = world.observed(VmState::Failed).await;
    assert_eq!(failed.reason, "the guest's kernel panicked");
    world
        .observed_with(VmState::Running, |o| o.pid != first.pid)
        .await;

    world.assign(with_policy(Restart::Never, 2)).unwrap();
    world
        .observed_with(VmState::Running, |o| o.observed_generation == 2)
        .await;
    world.host.panic(&id());
    let off = world.observed(VmState::Stopped).await;
    assert_eq!(
        off.reason,
        "the guest's kernel panicked; the restart policy is `never`"
    );
    world.stop_agent().await;
}

#[tokio::test]
async fn a_rescue_takes_one_new_start_also_when_the_agent_ends_in_the_middle() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.assign(wanted(Power::On)).unwrap();
    world.observed(VmState::Running).await;
    let mut rescue = Assignment {
        generation: 2,
        boot_generation: 2,
        graceful_stop_timeout_s: 60,
        ..wanted(Power::On)
    };
    let spec = rescue.spec.as_mut().unwrap();
    spec.rescue = spec.image.clone();
    world.host.deaf_guests(true);
    world.assign(rescue).unwrap();
    world.observed(VmState::Stopping).await;
    world.stop_agent().await;
    // The restarted agent does not know that its predecessor pressed the power button.
    world.host.power_off(&id());
    for _ in 0..2 {
        world.restart().await;
        world.observed(VmState::Running).await;
        assert!(world.host.running(&id()).unwrap().rescue.is_some());
        assert_eq!(world.host.starts(), 2);
    }
    world.stop_agent().await;
}
