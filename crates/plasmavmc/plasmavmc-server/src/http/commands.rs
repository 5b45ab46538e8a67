//! Tracks the commands started in guests, and kills a command when its caller loses access.
//!
//! Each tracked command has a watch: a task that waits for the caller's access to be revoked. A watch does
//! not poll its command, because polling would consume the result in the guest. A watch can therefore outlive
//! its command, which is harmless: killing a command that has ended does nothing.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearth_types::VmId;
use iam_client::access::RequestAccess;
use plasmavmc_vms::App;
use plasmavmc_vms::vm::guest::Guest;
use tokio::sync::oneshot;

/// Equal to the number of commands that an agent runs in one guest. Beyond it, the oldest watch is dropped.
const MAX_WATCHES_PER_VM: usize = 64;

/// The watched process IDs of one VM, oldest first. Dropping a sender ends its watch.
type Watches = VecDeque<(u32, oneshot::Sender<()>)>;

/// The commands that this server has started and has not yet seen finish.
#[derive(Clone, Default)]
pub(super) struct CommandTracker(Arc<Mutex<HashMap<VmId, Watches>>>);

impl CommandTracker {
    /// Runs a closure on the VM's watches, and removes the VM's entry if none is left.
    fn with_watches(&self, vm: VmId, change: impl FnOnce(&mut Watches)) {
        let mut watches_by_vm = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let watches = watches_by_vm.entry(vm).or_default();
        change(watches);
        if watches.is_empty() {
            watches_by_vm.remove(&vm);
        }
    }

    pub(super) fn unwatch(&self, vm: VmId, pid: u32) {
        self.with_watches(vm, |watches| watches.retain(|(other, _)| *other != pid));
    }

    /// Kills the command if `access` is revoked. Returns after that, or when `timeout` passes, the watch is
    /// removed, or the server stops.
    pub(super) async fn watch(
        &self,
        app: &App,
        mut guest: Guest,
        pid: u32,
        timeout: Duration,
        access: RequestAccess,
    ) {
        let vm = guest.vm_id();
        let (cancel_sender, cancelled) = oneshot::channel();
        // The guest may have reused the process ID of an earlier command that is still watched.
        self.unwatch(vm, pid);
        self.with_watches(vm, |watches| {
            if watches.len() == MAX_WATCHES_PER_VM {
                watches.pop_front();
            }
            watches.push_back((pid, cancel_sender));
        });
        let kill_when_revoked = async {
            access.revoked().await;
            guest.kill(app, pid).await;
        };
        tokio::select! {
            _ = tokio::time::timeout(timeout, kill_when_revoked) => self.unwatch(vm, pid),
            _ = cancelled => {}
            () = app.tasks().stopping() => {}
        }
    }
}
