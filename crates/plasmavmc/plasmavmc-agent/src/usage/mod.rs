//! Measures the resource usage of this node and its VMs, and records its history.

mod cpu_wait;
mod history;
mod host;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use plasmavmc_client::agent::{UsageCounters, UsagePoint};
use plasmavmc_client::metrics::{all_metrics, all_values};
use plasmavmc_hypervisor::{MachineId, cpu_time_ms};
use tokio::time::MissedTickBehavior;

use self::history::MetricValues;
use crate::node::Node;
pub(crate) use cpu_wait::CpuWait;
pub(crate) use history::History;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// An older measurement is not reported as current.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The latest sample by VM id. The node's own sample has the empty id.
#[derive(Debug, Default)]
pub(crate) struct LatestSamples(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    taken_at: Option<Instant>,
    by_vm: BTreeMap<String, UsagePoint>,
}

impl LatestSamples {
    pub(crate) fn get<Map: FromIterator<(String, UsagePoint)>>(&self) -> Map {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The sampler can hang on a failing disk.
        let is_current = samples
            .taken_at
            .is_some_and(|taken_at| taken_at.elapsed() < MAX_AGE);
        samples.by_vm.clone().into_iter().filter(|_| is_current).collect()
    }

    fn set(&self, by_vm: BTreeMap<String, UsagePoint>, taken_at: Instant) {
        let samples = Samples {
            taken_at: Some(taken_at),
            by_vm,
        };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = samples;
    }
}

/// Returns the counters of those VMs in `vm_ids` that run on this node. If `vm_ids` is empty, returns the
/// counters of the node and of all its running VMs.
pub(crate) fn counters(node: &Node, vm_ids: &[String]) -> Vec<UsageCounters> {
    if vm_ids.is_empty() {
        let vms = node.vms.ids().into_iter().filter_map(|id| vm_counters(node, &id));
        return std::iter::once(host::counters(&node.data_dir))
            .chain(vms)
            .collect();
    }
    let ids = vm_ids
        .iter()
        .filter_map(|id| MachineId::try_from(id.clone()).ok());
    ids.filter_map(|id| vm_counters(node, &id)).collect()
}

fn vm_counters(node: &Node, id: &MachineId) -> Option<UsageCounters> {
    let guest = node.guests.get(id).ok()?;
    let spec = node.vms.spec(id)?;
    let probe = guest.probe();
    // A VM's task does not probe during a long step, such as a disk move. Unchanged counters would show an idle
    // disk.
    let disks = probe.disks.filter(|_| guest.is_probe_younger_than(MAX_AGE));
    let cpu_wait_ms = guest.cpu_wait().read_ms(guest.pid);
    let host_memory_bytes = host::resident_bytes(guest.pid);
    let (vcpus, memory_bytes) = guest.size().unwrap_or((spec.vcpus, spec.memory_bytes));
    // Traffic is counted only on tap devices. A node has them, like the firewall, unless it uses QEMU's
    // user-mode networking.
    let has_tap = node.network.has_firewall();
    let traffic = has_tap.then(|| node.network.traffic(&node.vms.port(id)));
    let memory_used_bytes = probe.memory_used_bytes.or(host_memory_bytes);
    Some(UsageCounters {
        vm_id: id.to_string(),
        name: spec.name,
        project: spec.project,
        cpu_ms: Some(cpu_time_ms(guest.pid)?),
        cpus: Some(vcpus.into()),
        memory_used_bytes: memory_used_bytes.map(|bytes| bytes.min(memory_bytes)),
        memory_total_bytes: Some(memory_bytes),
        disk_read_bytes: disks.map(|disks| disks.read_bytes),
        disk_written_bytes: disks.map(|disks| disks.written_bytes),
        disk_reads: disks.map(|disks| disks.reads),
        disk_writes: disks.map(|disks| disks.writes),
        network_received_bytes: traffic.map(|traffic| traffic.received_bytes),
        network_sent_bytes: traffic.map(|traffic| traffic.sent_bytes),
        storage_used_bytes: None,
        storage_total_bytes: None,
        host_memory_bytes,
        cpu_wait_ms,
    })
}

/// Records a sample at regular intervals until the agent stops.
pub(crate) async fn record(node: Arc<Node>) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sampler = Sampler::default();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.tasks.stopping() => return,
        }
        let node = node.clone();
        let sample_task = tokio::task::spawn_blocking(move || sampler.sample(&node));
        sampler = sample_task.await.unwrap_or_default();
    }
}

#[derive(Debug, Default)]
struct Sampler {
    /// The previous sample by VM id. The node's own sample has the empty id.
    last: BTreeMap<String, (Instant, MetricValues)>,
    /// Whether recording failed in the previous round. Only the first of consecutive failures is logged.
    failing: bool,
}

impl Sampler {
    /// Records one sample of the node and of each running VM. Returns the state for the next round.
    fn sample(self, node: &Node) -> Self {
        let now = Instant::now();
        let now_s = hearth_service::clock::now_s();
        let mut next = Self::default();
        let mut latest = BTreeMap::new();
        let node_and_all_vms = &[];
        for usage in counters(node, node_and_all_vms) {
            let current = all_values(&usage);
            let last = self.last.get(&usage.vm_id);
            let point = history_point(
                &current,
                last.map(|(sampled_at, values)| (now - *sampled_at, values)),
            );
            // The node's empty id is not a valid VM id, so it becomes `None`, the node's own history.
            let vm = MachineId::try_from(usage.vm_id.clone()).ok();
            if let Err(error) = node.history.add(vm.as_ref(), now_s, &point) {
                if !self.failing && !next.failing {
                    tracing::warn!(%error, "cannot record metrics");
                }
                next.failing = true;
            }
            // If the VM was removed during sampling, delete the history file that was just recreated.
            if let Some(id) = &vm
                && node.vms.spec(id).is_none()
            {
                node.history.remove(id);
            }
            latest.insert(usage.vm_id.clone(), history::wire_point(now_s, &point));
            next.last.insert(usage.vm_id, (now, current));
        }
        node.latest_usage.set(latest, now);
        next
    }
}

/// Converts a sample into a history point: gauges are unchanged, and counters become rates since the previous
/// sample. A counter that was reset has no rate.
fn history_point(current: &MetricValues, last: Option<(Duration, &MetricValues)>) -> MetricValues {
    std::array::from_fn(|index| {
        let value = current[index]?;
        if !all_metrics().nth(index)?.is_counter {
            return Some(value);
        }
        let (elapsed, last_values) = last?;
        let rate = (value - last_values[index]?) / elapsed.as_secs_f64();
        (rate >= 0.0).then_some(rate)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_sample_is_not_current() {
        let latest = LatestSamples::default();
        let samples = BTreeMap::from([(String::new(), UsagePoint::default())]);
        latest.set(samples.clone(), Instant::now());
        assert_eq!(latest.get::<BTreeMap<_, _>>(), samples);
        latest.set(samples, Instant::now().checked_sub(MAX_AGE).unwrap());
        assert_eq!(latest.get::<Vec<_>>(), []);
    }

    #[test]
    fn counters_become_rates_and_a_restart_is_a_gap() {
        let sample = |cpu_ms| {
            all_values(&UsageCounters {
                cpu_ms: Some(cpu_ms),
                cpus: Some(2),
                ..UsageCounters::default()
            })
        };
        let interval = Duration::from_secs(10);
        // The first three metrics are the CPU seconds (a counter), the CPU count (a gauge) and the memory,
        // which is not set here. Without an earlier sample, the counter has no rate.
        assert_eq!(history_point(&sample(1000), None)[..3], [None, Some(2.0), None]);
        // 5 s of CPU time in 10 s.
        assert_eq!(
            history_point(&sample(6000), Some((interval, &sample(1000))))[0],
            Some(0.5)
        );
        // The counter went backwards, as after a restart of the guest.
        assert_eq!(
            history_point(&sample(10), Some((interval, &sample(1000))))[0],
            None
        );
    }
}
