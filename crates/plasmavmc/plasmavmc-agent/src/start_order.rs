//! The order in which journaled VMs start after the host boots. Each project has its own order, so no tenant
//! delays another.
//!
//! ```text
//!   Starting ──an earlier VM blocks──> Waiting ──its turn──> Starting ──its guest runs──> Started
//! ```
//!
//! A VM leaves the queue when it should no longer run on this node, and bypasses it when a user starts it.
//! VMs that are assigned after the agent has started never enter the queue.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::MachineId;
use tokio::time::Instant;

/// How long a VM that is ready waits for an earlier VM that cannot start. It exceeds the back-off between
/// failed starts.
const MAX_BLOCKED_WAIT: Duration = Duration::from_secs(300);

/// A VM's place in the order of starts and shutdowns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartPosition {
    pub(crate) project: String,
    pub(crate) order: u32,
    pub(crate) shutdown_timeout: Option<Duration>,
    name: String,
    /// How long later VMs wait after this one has started.
    delay: Duration,
}

impl StartPosition {
    pub(crate) fn from_assignment(vm: &Assignment) -> Self {
        let spec = vm.spec.as_ref();
        let settings = spec.and_then(|spec| spec.settings().ok()).unwrap_or_default();
        let seconds = |seconds: u32| Duration::from_secs(seconds.into());
        Self {
            project: spec.map(|spec| spec.project.clone()).unwrap_or_default(),
            name: spec.map(|spec| spec.name.clone()).unwrap_or_default(),
            // A VM without a start order starts last.
            order: settings.start_order.unwrap_or(u32::MAX),
            delay: seconds(settings.start_delay_s.unwrap_or(0)),
            shutdown_timeout: settings.shutdown_timeout_s.map(seconds),
        }
    }

    /// Whether this VM starts before `other`. VMs of different projects are not ordered.
    pub(crate) fn is_before(&self, other: &Self) -> bool {
        self.order < other.order && self.project == other.project
    }
}

#[derive(Debug, Clone, Copy)]
enum StartState {
    /// The VM is preparing or trying to start, and is not held up by the start order.
    Starting {
        since: Instant,
    },
    /// The VM is ready, and waits only for an earlier VM.
    Waiting {
        since: Instant,
    },
    Started {
        at: Instant,
    },
}

#[derive(Debug)]
struct QueueEntry {
    position: StartPosition,
    /// The power generation at boot. A different one means a user's request, which bypasses the queue.
    power_generation: u64,
    state: StartState,
    /// Whether the VM has been allowed to start. If so, its retries do not wait again.
    had_turn: bool,
}

#[derive(Debug)]
pub(crate) struct StartQueue(Mutex<BTreeMap<MachineId, QueueEntry>>);

impl StartQueue {
    pub(crate) fn new<'a>(vms: impl Iterator<Item = (&'a MachineId, &'a Assignment)>, now: Instant) -> Self {
        let new_entry = |vm| QueueEntry {
            position: StartPosition::from_assignment(vm),
            power_generation: power_generation(vm),
            state: StartState::Starting { since: now },
            had_turn: false,
        };
        Self(Mutex::new(
            vms.map(|(id, vm)| (id.clone(), new_entry(vm))).collect(),
        ))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MachineId, QueueEntry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a changed assignment.
    pub(crate) fn update(&self, id: &MachineId, vm: &Assignment) {
        if let Some(entry) = self.lock().get_mut(id) {
            entry.position = StartPosition::from_assignment(vm);
            let is_user_request = entry.power_generation != power_generation(vm);
            if is_user_request {
                entry.had_turn = true;
            }
        }
    }

    pub(crate) fn remove(&self, id: &MachineId) {
        self.lock().remove(id);
    }

    pub(crate) fn mark_started(&self, id: &MachineId, at: Instant) {
        if let Some(entry) = self.lock().get_mut(id)
            && !matches!(entry.state, StartState::Started { .. })
        {
            entry.state = StartState::Started { at };
            entry.had_turn = true;
        }
    }

    /// Records that something other than the start order prevents the VM from starting.
    pub(crate) fn mark_unable_to_start(&self, id: &MachineId, now: Instant) {
        if let Some(entry) = self.lock().get_mut(id)
            && matches!(entry.state, StartState::Waiting { .. })
        {
            entry.state = StartState::Starting { since: now };
        }
    }

    /// Called for a VM that is ready to start. Returns the name of the VM that it must wait for, or `None` if
    /// it may start, and updates its state accordingly.
    pub(crate) fn blocker(&self, id: &MachineId, now: Instant) -> Option<String> {
        let mut entries = self.lock();
        // A VM that is not in the queue may start.
        let entry = entries.get(id)?;
        if entry.had_turn {
            return None;
        }
        let ready_since = match entry.state {
            StartState::Waiting { since } => since,
            _ => now,
        };
        let earlier = entries
            .values()
            .filter(|other| other.position.is_before(&entry.position));
        // An earlier VM blocks while it is trying to start, while it waits itself, and during its start
        // delay. The first case is limited, counting from when it began to try or this VM became ready,
        // whichever is later.
        let blocking = earlier.filter(|other| match other.state {
            StartState::Starting { since } => now < since.max(ready_since) + MAX_BLOCKED_WAIT,
            StartState::Waiting { .. } => true,
            StartState::Started { at } => now < at + other.position.delay,
        });
        let blocker = blocking
            .max_by_key(|other| other.position.order)
            .map(|other| other.position.name.clone());

        let entry = entries.get_mut(id)?;
        entry.had_turn = blocker.is_none();
        entry.state = if entry.had_turn {
            StartState::Starting { since: now }
        } else {
            StartState::Waiting { since: ready_since }
        };
        blocker
    }
}

/// The generation of the last power request. Only a newer one starts a guest that has shut itself down.
pub(crate) fn power_generation(assignment: &Assignment) -> u64 {
    match assignment.power_generation {
        // If the field is unset, every new generation counts as a power request.
        0 => assignment.generation,
        generation => generation,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use plasmavmc_client::agent::VmSpec;

    use super::*;

    /// Builds an assignment from `PROJECT/NAME` and the JSON members of its settings.
    pub(crate) fn vm(path: &str, settings: &str) -> (MachineId, Assignment) {
        let (project, name) = path.split_once('/').unwrap();
        let spec = VmSpec {
            project: project.to_owned(),
            name: name.to_owned(),
            settings_json: format!("{{{settings}}}"),
            ..VmSpec::default()
        };
        (
            MachineId::try_from(name.to_owned()).unwrap(),
            Assignment {
                spec: Some(spec),
                ..Assignment::default()
            },
        )
    }

    /// Returns the second at which each of `db`, `app`, `plain` and `other` starts, given the second at which
    /// it becomes ready.
    fn start_times(ready_at: [u64; 4]) -> [u64; 4] {
        let vms = [
            vm("a/db", r#""start_order":1,"start_delay_s":600"#),
            vm("a/app", r#""start_order":2,"start_delay_s":10"#),
            vm("a/plain", ""),
            vm("b/other", r#""start_order":5"#),
        ];
        let boot = Instant::now();
        let queue = StartQueue::new(vms.iter().map(|(id, vm)| (id, vm)), boot);
        let mut started = [None; 4];
        // Step a simulated clock past the latest time that any test expects.
        for second in 0..9000 {
            let now = boot + Duration::from_secs(second);
            for (index, (id, _)) in vms.iter().enumerate() {
                if started[index].is_none() && second >= ready_at[index] && queue.blocker(id, now).is_none() {
                    queue.mark_started(id, now);
                    started[index] = Some(second);
                }
            }
        }
        started.map(Option::unwrap)
    }

    #[test]
    fn start_delay_affects_only_the_same_project() {
        assert_eq!(start_times([0; 4]), [0, 600, 610, 0]);
    }

    #[test]
    fn ha_vms_keep_their_order_when_the_quorum_comes_late() {
        // Highly available VMs become ready only once the cluster has a quorum, here after two hours and in
        // reverse order. The time before that must not count against `MAX_BLOCKED_WAIT`.
        assert_eq!(start_times([7260, 7230, 7200, 0]), [7260, 7860, 7870, 0]);
    }

    #[test]
    fn vm_that_cannot_start_blocks_others_for_a_limited_time() {
        assert_eq!(start_times([8000, 0, 0, 0]), [8000, 300, 310, 0]);
    }
}
