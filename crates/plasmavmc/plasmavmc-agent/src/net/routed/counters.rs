//! Polls the nftables counters of the packets that each guest's firewall has dropped.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use hearth_service::clock::next_tick;
use hearth_service::tasks::{Kind, chain};
use plasmavmc_hypervisor::MachineId;

use super::{POLL_INTERVAL, Routed, State, tap_name};
use crate::net::error::NetError;
use crate::net::table::{self, Drops};

impl State {
    /// Reads the drop counters of routed and bridged ports. A missing counter means that another program
    /// changed the tables, and triggers a repair. `recent` is a listing of the routed ports' counters that
    /// the caller has already made.
    pub(super) async fn read_drop_counters(&mut self, recent: Option<Drops>) -> Result<Drops, NetError> {
        let routed = self.table.drops(recent).await?;
        let bridged = self.bridged.drops().await?;
        let are_counters_missing = routed.is_none() || bridged.is_none();
        if are_counters_missing {
            self.repairs.is_firewall_lost = true;
            self.events.wake();
        }
        let mut drops = routed.unwrap_or_default();
        drops.extend(bridged.unwrap_or_default());
        Ok(drops)
    }
}

impl Routed {
    /// Starts the task that reads the drop counters every `POLL_INTERVAL`.
    pub(super) fn start_counter_poller(&self) {
        let state = self.state.clone();
        let drops = self.drops.clone();
        let node_tasks = self.tasks.clone();
        self.tasks
            .spawn("counters of dropped packets", Kind::Background, async move {
                loop {
                    tokio::select! {
                        () = next_tick(POLL_INTERVAL) => {}
                        () = node_tasks.stopping() => return Ok(()),
                    }
                    #[cfg(test)]
                    if state.lock().await.is_polling_disabled {
                        continue;
                    }
                    // With many ports, listing the counters takes seconds. The lock is not held meanwhile, so
                    // that rule changes do not wait. An unused table has no counters, so it is not listed.
                    let table_to_list = {
                        let table = &state.lock().await.table;
                        table.is_used().then(|| table.name().to_owned())
                    };
                    let recent = match table_to_list {
                        Some(name) => match table::counters(&name).await {
                            Ok(recent) => Some(recent),
                            // nft restarts its listing whenever the rules change, so it may time out.
                            Err(error) => {
                                tracing::warn!(error = %chain(&error), "cannot read the guests' counters; retrying");
                                continue;
                            }
                        },
                        None => None,
                    };
                    match state.lock().await.read_drop_counters(recent).await {
                        Ok(counters) => *drops.lock().unwrap_or_else(PoisonError::into_inner) = counters,
                        Err(error) => {
                            tracing::warn!(error = %chain(&error), "cannot read the guests' firewall rules; retrying");
                        }
                    }
                }
            });
    }

    /// Returns the number of dropped packets to or from a guest, by reason, as of the last poll.
    pub(in crate::net) fn drops(&self, id: &MachineId) -> BTreeMap<&'static str, u64> {
        let drops = self.drops.lock().unwrap_or_else(PoisonError::into_inner);
        drops.get(&tap_name(id)).cloned().unwrap_or_default()
    }
}
