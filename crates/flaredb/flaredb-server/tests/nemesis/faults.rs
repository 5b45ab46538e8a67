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

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    Kill,
    Pause,
    /// Partitions a store from the other stores and the placement driver. Clients can still reach it.
    Isolate,
    /// Restarts the placement driver and one store with shifted clocks.
    ClockJump,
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
    namespace: Option<&'a IsolatedNamespace>,
    disks: Vec<Disk>,
    rng: SimRng,
    pd_clock_offset_s: u64,
}

impl<'a> Nemesis<'a> {
    /// Starts the stores. Inside a network namespace, each store gets its own group ID, by which its traffic
    /// is filtered, and its own disk.
    pub(crate) fn start(
        cluster: &mut Cluster,
        namespace: Option<&'a IsolatedNamespace>,
        seed: u64,
    ) -> Nemesis<'a> {
        let mut disks = Vec::new();
        for (store, number) in cluster.stores.iter_mut().zip(1..) {
            if let Some(namespace) = namespace {
                store.group = 60_000 + number;
                disks.push(
                    namespace
                        .mount_disk(&cluster.dir.path().join(format!("store-{number}")), DISK_MIB)
                        .unwrap(),
                );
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
        let victim = usize::try_from(self.rng.below(4)).unwrap();
        let fault_duration = sleep(Duration::from_millis(self.rng.between(2_000, 5_000)));
        match (fault, self.namespace) {
            // Without a namespace, network and disk faults are replaced by a kill.
            (Fault::Kill, _) | (Fault::Isolate | Fault::BlockInbound | Fault::FullDisks, None) => {
                cluster.stores[victim].kill();
                fault_duration.await;
                cluster.stores[victim].start();
            }
            (Fault::Pause, _) => {
                cluster.stores[victim].signal(Signal::SIGSTOP);
                fault_duration.await;
                cluster.stores[victim].signal(Signal::SIGCONT);
            }
            (Fault::Isolate | Fault::BlockInbound, Some(namespace)) => {
                for other in &cluster.stores {
                    namespace
                        .cut(other.group, port(&cluster.store_addresses[victim]))
                        .unwrap();
                }
                if fault == Fault::Isolate {
                    for other in cluster.store_addresses.iter().chain([&cluster.pd_address]) {
                        namespace.cut(cluster.stores[victim].group, port(other)).unwrap();
                    }
                }
                fault_duration.await;
                println!("{} packets dropped", namespace.heal().unwrap());
            }
            (Fault::ClockJump, _) => {
                // The jump makes the TTLs of all locks expire at once.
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
                fault_duration.await;
                retry_transient(|| pd.change_store(&name, StoreChange::Undrain))
                    .await
                    .unwrap();
            }
            (Fault::FullDisks, Some(_)) => self.fill_disks(cluster, [victim, (victim + 1) % 4]).await,
            (Fault::KillAll, _) => {
                cluster.stores.iter_mut().for_each(Server::kill);
                cluster.stores.iter_mut().for_each(Server::start);
            }
        }
    }

    async fn fill_disks(&self, cluster: &mut Cluster, victims: [usize; 2]) {
        let ballast = victims.map(|victim| self.disks[victim].fill().unwrap());
        until("a store that cannot write exits", async || {
            cluster.stores.iter_mut().any(Server::has_exited)
        })
        .await;
        drop(ballast);
        for victim in victims {
            cluster.stores[victim].kill();
            cluster.stores[victim].start();
        }
    }
}
