//! The faults that the nemesis (Jepsen's name for the fault injector) injects into a cluster of four stores.

use std::net::SocketAddr;
use std::time::Duration;

use flaredb_client::wire::own::StoreChange;
use nix::sys::signal::Signal;
use testkit::isolation::{Disk, IsolatedNamespace};
use testkit::sim::SimRng;
use tokio::time::sleep;

use super::restart_pd;
use crate::common::{Cluster, Server, retry_transient, until};

pub(crate) const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const DISK_MIB: u32 = 400;
const STORE_COUNT: usize = 4;
/// Store number n runs with the Unix group ID `GROUP_ID_BASE + n`.
const GROUP_ID_BASE: u32 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    Kill,
    Pause,
    /// Partitions a store from the other stores and the placement driver. Clients can still reach it.
    Isolate,
    /// Restarts the placement driver and one store with shifted clocks.
    ClockJump,
    /// Has the placement driver move replicas off a store, and then cancels that.
    Drain,
    /// One-way partition: the store can connect to the other stores, but they cannot connect to it.
    BlockInbound,
    /// Fills the disks of two stores, so that at least one of them holds a region that is being written to.
    FullDisks,
    KillAll,
}

pub(crate) const FAULTS: [Fault; 8] = {
    use Fault::*;
    [
        Kill,
        Pause,
        Isolate,
        ClockJump,
        Drain,
        BlockInbound,
        FullDisks,
        KillAll,
    ]
};

/// Returns the environment variables that set a process's wall clock `ahead_s` seconds ahead.
pub(crate) fn shifted_clock_env(ahead_s: u64) -> Vec<(&'static str, String)> {
    vec![
        ("LD_PRELOAD", FAKETIME.to_owned()),
        ("FAKETIME", format!("+{ahead_s}")),
        ("DONT_FAKE_MONOTONIC", "1".to_owned()),
    ]
}

fn port(address: &str) -> u16 {
    address.parse::<SocketAddr>().unwrap().port()
}

pub(crate) struct Nemesis<'a> {
    /// The private network and mount namespaces, or `None` if this host cannot create them.
    namespace: Option<&'a IsolatedNamespace>,
    disks: Vec<Disk>,
    rng: SimRng,
    pd_clock_offset_s: u64,
}

impl<'a> Nemesis<'a> {
    /// Starts the stores. Inside a namespace, each store gets its own disk, and its own Unix group ID, by
    /// which the firewall recognises the packets that it sends.
    pub(crate) fn start(
        cluster: &mut Cluster,
        namespace: Option<&'a IsolatedNamespace>,
        seed: u64,
    ) -> Nemesis<'a> {
        let mut disks = Vec::new();
        for (store, number) in cluster.stores.iter_mut().zip(1..) {
            if let Some(namespace) = namespace {
                store.group = GROUP_ID_BASE + number;
                let data_dir = cluster.dir.path().join(format!("store-{number}"));
                disks.push(namespace.mount_disk(&data_dir, DISK_MIB).unwrap());
            }
            store.start();
        }
        Nemesis {
            namespace,
            disks,
            rng: SimRng::new(seed),
            pd_clock_offset_s: 0,
        }
    }

    /// Injects one fault, and recovers from it before returning.
    pub(crate) async fn inject(&mut self, cluster: &mut Cluster, fault: Fault) {
        let victim = usize::try_from(self.rng.below(STORE_COUNT as u64)).unwrap();
        let until_fault_ends = sleep(Duration::from_millis(self.rng.between(2_000, 5_000)));
        match (fault, self.namespace) {
            // Without a namespace, network and disk faults are replaced by a kill.
            (Fault::Kill, _) | (Fault::Isolate | Fault::BlockInbound | Fault::FullDisks, None) => {
                cluster.stores[victim].kill();
                until_fault_ends.await;
                cluster.stores[victim].start();
            }
            (Fault::Pause, _) => {
                cluster.stores[victim].signal(Signal::SIGSTOP);
                until_fault_ends.await;
                cluster.stores[victim].signal(Signal::SIGCONT);
            }
            (Fault::Isolate | Fault::BlockInbound, Some(namespace)) => {
                // `cut` drops the packets from a group to a port. First cut those to the victim.
                let victim_port = port(&cluster.store_addresses[victim]);
                for store in &cluster.stores {
                    namespace.cut(store.group, victim_port).unwrap();
                }
                if fault == Fault::Isolate {
                    // Also cut those from the victim.
                    let victim_group = cluster.stores[victim].group;
                    for address in cluster.store_addresses.iter().chain([&cluster.pd_address]) {
                        namespace.cut(victim_group, port(address)).unwrap();
                    }
                }
                until_fault_ends.await;
                println!("{} packets dropped", namespace.heal().unwrap());
            }
            (Fault::ClockJump, _) => {
                // Timestamps come from the placement driver's clock, so its jump expires all locks at once.
                self.pd_clock_offset_s += 30;
                cluster.pd.environment = shifted_clock_env(self.pd_clock_offset_s);
                restart_pd(cluster).await;
                cluster.stores[victim].kill();
                cluster.stores[victim].environment = shifted_clock_env(self.rng.below(5));
                cluster.stores[victim].start();
            }
            (Fault::Drain, _) => {
                let pd = cluster.pd();
                let name = format!("store-{}", victim + 1);
                until("a drain", async || {
                    pd.change_store(&name, StoreChange::Drain).await.is_ok()
                })
                .await;
                until_fault_ends.await;
                retry_transient(|| pd.change_store(&name, StoreChange::Undrain))
                    .await
                    .unwrap();
            }
            (Fault::FullDisks, Some(_)) => {
                let second_victim = (victim + 1) % STORE_COUNT;
                self.fill_disks(cluster, [victim, second_victim]).await;
            }
            (Fault::KillAll, _) => {
                cluster.stores.iter_mut().for_each(Server::kill);
                cluster.stores.iter_mut().for_each(Server::start);
            }
        }
    }

    async fn fill_disks(&self, cluster: &mut Cluster, victims: [usize; 2]) {
        let filler_files = victims.map(|victim| self.disks[victim].fill().unwrap());
        until("a store that cannot write exits", async || {
            cluster.stores.iter_mut().any(Server::has_exited)
        })
        .await;
        // Closing the files frees the space.
        drop(filler_files);
        for victim in victims {
            cluster.stores[victim].kill();
            cluster.stores[victim].start();
        }
    }
}
