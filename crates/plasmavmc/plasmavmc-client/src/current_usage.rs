//! The latest usage sample of a VM or node, as lists and get responses include it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metrics::MetricPoint;
use crate::rest::{ClientError, PlasmaClient};
use crate::types::Node;

/// The agent feature for reporting the latest samples.
pub const FEATURE: &str = "current_usage";

/// Average usage over the last 10 seconds that were sampled. A value that was not measured is absent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CurrentUsage {
    /// Host CPUs in use: 1.0 is one fully used CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus_used: Option<f64>,
    /// The share of its CPUs that is in use, from 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<f64>,
    /// Memory in use, without caches. A VM's guest reports it; for a guest without a balloon driver, it is what the VM costs the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_used_bytes: Option<u64>,
    /// The share of its memory that is in use, from 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_percent: Option<f64>,
    /// The host memory that a VM occupies, with its hypervisor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_memory_bytes: Option<u64>,
    /// Bytes read from disks per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_read_bytes_per_s: Option<f64>,
    /// Bytes written to disks per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_written_bytes_per_s: Option<f64>,
    /// Bytes received per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_receive_bytes_per_s: Option<f64>,
    /// Bytes sent per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_transmit_bytes_per_s: Option<f64>,
}

// JSON has no NaN, and a `MetricPoint` has only finite values.
impl Eq for CurrentUsage {}

impl From<MetricPoint> for CurrentUsage {
    fn from(point: MetricPoint) -> Self {
        Self {
            cpus_used: point.cpus_used,
            cpu_percent: percent(point.cpus_used, point.cpus),
            memory_used_bytes: point.memory_used_bytes.map(|bytes| bytes as u64),
            memory_percent: percent(point.memory_used_bytes, point.memory_size_bytes),
            host_memory_bytes: point.host_memory_bytes.map(|bytes| bytes as u64),
            disk_read_bytes_per_s: point.disk_read_bytes_per_s,
            disk_written_bytes_per_s: point.disk_written_bytes_per_s,
            network_receive_bytes_per_s: point.network_receive_bytes_per_s,
            network_transmit_bytes_per_s: point.network_transmit_bytes_per_s,
        }
    }
}

/// Rounds to one decimal. A VM's CPU time includes its hypervisor's, so the share is capped.
fn percent(used: Option<f64>, size: Option<f64>) -> Option<f64> {
    let size = size.filter(|size| *size > 0.0)?;
    let share = (used? / size).clamp(0.0, 1.0);
    Some((share * 1000.0).round() / 10.0)
}

/// A node with all the fields that the API returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeDetails {
    /// The basic fields.
    #[serde(flatten)]
    pub node: Node,
    /// The vCPUs that VMs may claim in all, with overcommit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus_allocatable: Option<u32>,
    /// The memory that VMs may claim in all, without the host's reserve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes_allocatable: Option<u64>,
    /// Its current usage, while it is up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<CurrentUsage>,
}

impl From<Node> for NodeDetails {
    fn from(node: Node) -> Self {
        Self {
            node,
            vcpus_allocatable: None,
            memory_bytes_allocatable: None,
            usage: None,
        }
    }
}

impl PlasmaClient {
    /// Lists all nodes with their usage.
    pub async fn all_node_details(&self) -> Result<Vec<NodeDetails>, ClientError> {
        #[derive(Serialize, Deserialize)]
        struct NodeDetailsList {
            items: Vec<NodeDetails>,
        }
        let request = self.rest.list_request("/v1/nodes");
        let list: NodeDetailsList = self.call("listing nodes", request).await?;
        Ok(list.items)
    }
}
