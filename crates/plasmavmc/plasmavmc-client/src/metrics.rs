//! The resource usage of VMs and nodes: its history, and its current values in the Prometheus format.

use hearth_types::Name;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agent::{UsageCounters, UsageHistory, UsagePoint};
pub use crate::current_usage::CurrentUsage;
use crate::rest::{ClientError, PlasmaClient};

/// How far back the recorded history reaches: 30 days.
pub const MAX_HISTORY_S: u64 = 30 * 86_400;

/// The definition of one metric.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Metric {
    /// The Prometheus name, without the prefix `hearth_vm_` or `hearth_node_`.
    pub name: &'static str,
    /// The Prometheus help text.
    pub help: &'static str,
    /// Whether the metric is a monotonic counter. The history stores a counter's rate.
    pub is_counter: bool,
}

const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric {
        name,
        help,
        is_counter: true,
    }
}

const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric {
        name,
        help,
        is_counter: false,
    }
}

/// The metrics of nodes and VMs, in the order of the agent protocol.
pub const METRICS: [Metric; 12] = [
    counter("cpu_seconds", "Host CPU time used"),
    gauge("cpus", "Number of CPUs"),
    gauge("memory_used_bytes", "Memory in use"),
    gauge("memory_size_bytes", "Memory size"),
    counter("disk_read_bytes", "Bytes read from disks"),
    counter("disk_written_bytes", "Bytes written to disks"),
    counter("disk_reads", "Disk read requests"),
    counter("disk_writes", "Disk write requests"),
    counter("network_receive_bytes", "Bytes received"),
    counter("network_transmit_bytes", "Bytes sent"),
    gauge(
        "storage_used_bytes",
        "Space used on the data directory's file system",
    ),
    gauge("storage_size_bytes", "Size of the data directory's file system"),
];

/// The metrics that only VMs have. They follow [`METRICS`] in the agent protocol.
pub const VM_METRICS: [Metric; 2] = [
    gauge("host_memory_bytes", "Host memory that the VM occupies"),
    counter("cpu_wait_seconds", "Time that the VM has waited for a host CPU"),
];

/// The number of [`METRICS`] and [`VM_METRICS`] together.
pub const METRIC_COUNT: usize = METRICS.len() + VM_METRICS.len();

/// Returns [`METRICS`], then [`VM_METRICS`].
pub fn all_metrics() -> impl Iterator<Item = Metric> {
    METRICS.into_iter().chain(VM_METRICS)
}

/// Returns the values of `counters` in the order of [`all_metrics`].
#[must_use]
pub fn all_values(counters: &UsageCounters) -> [Option<f64>; METRIC_COUNT] {
    let vm_values = [
        counters.host_memory_bytes.map(|bytes| bytes as f64),
        counters.cpu_wait_ms.map(|wait_ms| wait_ms as f64 / 1000.0),
    ];
    let mut values = values(counters).into_iter().chain(vm_values);
    std::array::from_fn(|_| values.next().flatten())
}

/// Returns the values of `counters` in the order of [`METRICS`]. A value that was not measured is `None`.
#[must_use]
pub fn values(counters: &UsageCounters) -> [Option<f64>; METRICS.len()] {
    let as_float = |value: Option<u64>| value.map(|value| value as f64);
    let cpu_seconds = as_float(counters.cpu_ms).map(|cpu_ms| cpu_ms / 1000.0);
    [
        cpu_seconds,
        as_float(counters.cpus),
        as_float(counters.memory_used_bytes),
        as_float(counters.memory_total_bytes),
        as_float(counters.disk_read_bytes),
        as_float(counters.disk_written_bytes),
        as_float(counters.disk_reads),
        as_float(counters.disk_writes),
        as_float(counters.network_received_bytes),
        as_float(counters.network_sent_bytes),
        as_float(counters.storage_used_bytes),
        as_float(counters.storage_total_bytes),
    ]
}

/// Encodes the counters of nodes and VMs as `hearth_node_*` and `hearth_vm_*`.
///
/// Each entry holds the name of the reporting node, and the counters of that node or of one of its VMs.
#[derive(Debug, Default)]
pub struct Exposition(Vec<(String, UsageCounters)>);

impl Exposition {
    /// Adds the counters that a node has reported.
    pub fn add(&mut self, node: &str, counters: Vec<UsageCounters>) {
        self.0
            .extend(counters.into_iter().map(|usage| (node.to_owned(), usage)));
    }
}

/// What a set of counters describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Node,
    Vm,
}

impl Subject {
    fn of(usage: &UsageCounters) -> Self {
        if usage.vm_id.is_empty() {
            Self::Node
        } else {
            Self::Vm
        }
    }
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        for (prefix, subject) in [("hearth_node", Subject::Node), ("hearth_vm", Subject::Vm)] {
            for (index, metric) in all_metrics().enumerate() {
                // A metric has one sample for each node or VM that has measured it.
                let mut samples = Vec::new();
                for (node, usage) in &self.0 {
                    if Subject::of(usage) == subject
                        && let Some(value) = all_values(usage)[index]
                    {
                        samples.push((node, usage, value));
                    }
                }
                if samples.is_empty() {
                    continue;
                }

                let kind = if metric.is_counter {
                    MetricType::Counter
                } else {
                    MetricType::Gauge
                };
                let name = format!("{prefix}_{}", metric.name);
                let mut family = encoder.encode_descriptor(&name, metric.help, None, kind)?;
                for (node, usage, value) in samples {
                    let labels = labels(node, usage);
                    let sample = family.encode_family(&labels)?;
                    if metric.is_counter {
                        ConstCounter::new(value).encode(sample)?;
                    } else {
                        ConstGauge::new(value).encode(sample)?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn labels(node: &str, usage: &UsageCounters) -> Vec<(&'static str, String)> {
    let mut labels = vec![("node", sanitize_label(node))];
    if Subject::of(usage) == Subject::Vm {
        labels.push(("project", sanitize_label(&usage.project)));
        labels.push(("name", sanitize_label(&usage.name)));
        labels.push(("vm", sanitize_label(&usage.vm_id)));
    }
    labels
}

/// Sanitizes a label value. Valid values are names and ids, so any other character that a node sends is
/// replaced.
fn sanitize_label(value: &str) -> String {
    value.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}

/// The usage history of a VM or node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct MetricHistory {
    /// Seconds that each point averages over: 10 for up to an hour of history, 120 for up to a day, else 3600.
    pub step_s: u32,
    /// Oldest first. Times without samples have no point.
    pub points: Vec<MetricPoint>,
}

/// Average usage over one step. Values that were not measured are null.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct MetricPoint {
    /// The start of the step, in seconds since 1970.
    pub time_s: u64,
    /// Host CPUs in use: 1.0 is one fully used CPU.
    pub cpus_used: Option<f64>,
    /// Number of CPUs.
    pub cpus: Option<f64>,
    /// Memory in use, without caches. A VM's guest reports it; for a guest without a balloon driver, it is what the VM costs the host.
    pub memory_used_bytes: Option<f64>,
    /// Memory size.
    pub memory_size_bytes: Option<f64>,
    /// Bytes read from disks per second.
    pub disk_read_bytes_per_s: Option<f64>,
    /// Bytes written to disks per second.
    pub disk_written_bytes_per_s: Option<f64>,
    /// Disk read requests per second.
    pub disk_reads_per_s: Option<f64>,
    /// Disk write requests per second.
    pub disk_writes_per_s: Option<f64>,
    /// Bytes received per second.
    pub network_receive_bytes_per_s: Option<f64>,
    /// Bytes sent per second.
    pub network_transmit_bytes_per_s: Option<f64>,
    /// Space used on the file system of a node's data directory.
    pub storage_used_bytes: Option<f64>,
    /// Size of the file system of a node's data directory.
    pub storage_size_bytes: Option<f64>,
    /// The host memory that a VM occupies, with its hypervisor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_memory_bytes: Option<f64>,
    /// A VM's threads that wait for a host CPU, on average.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus_waiting: Option<f64>,
}

impl From<UsagePoint> for MetricPoint {
    fn from(point: UsagePoint) -> Self {
        // Rounds to three decimals. The fields below are in the order of `all_metrics`.
        let value = |index: usize| {
            let value = point.values.get(index).filter(|value| value.is_finite())?;
            Some((f64::from(*value) * 1000.0).round() / 1000.0)
        };
        Self {
            time_s: point.time_s,
            cpus_used: value(0),
            cpus: value(1),
            memory_used_bytes: value(2),
            memory_size_bytes: value(3),
            disk_read_bytes_per_s: value(4),
            disk_written_bytes_per_s: value(5),
            disk_reads_per_s: value(6),
            disk_writes_per_s: value(7),
            network_receive_bytes_per_s: value(8),
            network_transmit_bytes_per_s: value(9),
            storage_used_bytes: value(10),
            storage_size_bytes: value(11),
            host_memory_bytes: value(12),
            cpus_waiting: value(13),
        }
    }
}

impl From<UsageHistory> for MetricHistory {
    fn from(history: UsageHistory) -> Self {
        Self {
            step_s: history.step_s,
            points: history.points.into_iter().map(MetricPoint::from).collect(),
        }
    }
}

impl PlasmaClient {
    /// Gets a VM's usage over the last `since_s` seconds.
    pub async fn vm_metrics(
        &self,
        project: &Name,
        vm: &Name,
        since_s: u64,
    ) -> Result<MetricHistory, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/metrics?since_s={since_s}");
        self.call("reading metrics", self.rest.request(Method::GET, &path))
            .await
    }

    /// Gets a node's usage over the last `since_s` seconds.
    pub async fn node_metrics(&self, node: &Name, since_s: u64) -> Result<MetricHistory, ClientError> {
        let path = format!("/v1/nodes/{node}/metrics?since_s={since_s}");
        self.call("reading metrics", self.rest.request(Method::GET, &path))
            .await
    }
}
