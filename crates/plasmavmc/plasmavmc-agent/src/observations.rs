//! The latest observation of each VM. VM tasks publish here, and the current session sends the changes to the
//! control plane.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use plasmavmc_client::agent::{Observed, VmState};
use plasmavmc_hypervisor::MachineId;
use tokio::sync::watch;

/// Holds one observation per VM, so memory use stays bounded while the control plane is unreachable.
#[derive(Debug)]
pub(crate) struct Observations {
    latest: Mutex<BTreeMap<MachineId, Observed>>,
    /// Counts the changes, in order to wake subscribers.
    version: watch::Sender<u64>,
}

impl Observations {
    pub(crate) fn new() -> Self {
        Self {
            latest: Mutex::default(),
            version: watch::channel(0).0,
        }
    }

    /// Stores an observation with the VM's next sequence number, unless it equals the previous one.
    pub(crate) fn put(&self, id: &MachineId, mut observed: Observed) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(previous) = latest.get(id) {
            // Compare everything but the sequence number.
            observed.seq = previous.seq;
            if observed == *previous {
                return;
            }
            observed.seq += 1;
        } else {
            observed.seq = 1;
        }
        tracing::info!(vm = %id, epoch = observed.epoch, state = observed.state().as_str_name(),
            reason = %observed.reason, "observed");
        latest.insert(id.clone(), observed);
        drop(latest);
        self.version.send_modify(|v| *v += 1);
    }

    /// Drops the observation of a VM that has been removed. Returns `false` if the VM still exists.
    pub(crate) fn remove_if_gone(&self, id: &MachineId) -> bool {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let gone = latest.get(id).is_none_or(|o| o.state() == VmState::Gone);
        if gone {
            latest.remove(id);
        }
        gone
    }

    /// Returns a snapshot of all observations.
    pub(crate) fn all(&self) -> BTreeMap<MachineId, Observed> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether a highly available guest runs. The observations call such a guest `movable`.
    pub(crate) fn has_ha_guests(&self) -> bool {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest
            .values()
            .flat_map(|observed| &observed.running)
            .any(|guest| guest.movable)
    }

    /// Returns a receiver that is notified whenever an observation changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_increases_and_duplicates_do_not_notify() {
        let observations = Observations::new();
        let id = MachineId::try_from("a".to_owned()).unwrap();
        let mut changed = observations.subscribe();
        let running = Observed {
            epoch: 1,
            state: VmState::Running as i32,
            ..Default::default()
        };
        observations.put(&id, running.clone());
        assert!(changed.has_changed().unwrap());
        changed.mark_unchanged();
        observations.put(&id, running);
        assert!(!changed.has_changed().unwrap());
        assert!(!observations.remove_if_gone(&id));
        observations.put(
            &id,
            Observed {
                epoch: 1,
                state: VmState::Gone as i32,
                ..Default::default()
            },
        );
        assert_eq!(observations.all()[&id].seq, 2);
        assert!(observations.remove_if_gone(&id));
        assert!(observations.all().is_empty());
    }
}
