//! Kills a command in a guest when its caller loses access.
//!
//! Commands are not polled, because that would take their results out of the guest. Killing one that has ended does nothing.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearth_types::VmId;
use iam_client::access::RequestAccess;
use plasmavmc_vms::App;
use plasmavmc_vms::guest::Guest;
use tokio::sync::oneshot;

/// As many as an agent runs in one guest.
const MAX_PER_VM: usize = 64;

/// Process IDs, oldest first. Dropping a sender ends the watch.
type Watches = VecDeque<(u32, oneshot::Sender<()>)>;

/// The commands that this server has started and has not seen end.
#[derive(Clone, Default)]
pub(super) struct Commands(Arc<Mutex<HashMap<VmId, Watches>>>);

impl Commands {
    fn change(&self, vm: VmId, change: impl FnOnce(&mut Watches)) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let watches = all.entry(vm).or_default();
        change(watches);
        if watches.is_empty() {
            all.remove(&vm);
        }
    }

    pub(super) fn forget(&self, vm: VmId, pid: u32) {
        self.change(vm, |watches| watches.retain(|(other, _)| *other != pid));
    }

    pub(super) async fn watch(
        &self,
        app: &App,
        mut guest: Guest,
        pid: u32,
        timeout: Duration,
        access: RequestAccess,
    ) {
        let vm = guest.vm_id();
        let (watch, forgotten) = oneshot::channel();
        self.forget(vm, pid);
        self.change(vm, |watches| {
            if watches.len() == MAX_PER_VM {
                watches.pop_front();
            }
            watches.push_back((pid, watch));
        });
        let kill = async {
            access.revoked().await;
            guest.kill(app, pid).await;
        };
        tokio::select! {
            _ = tokio::time::timeout(timeout, kill) => self.forget(vm, pid),
            _ = forgotten => {}
            () = app.tasks().stopping() => {}
        }
    }
}
