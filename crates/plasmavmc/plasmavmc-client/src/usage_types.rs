//! REST types for the resource usage of VMs.

use hearth_types::{Name, PageToken, VmId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The resource usage of a VM, for billing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmUsage {
    /// Identifier.
    #[schema(value_type = String, format = Uuid)]
    pub id: VmId,
    /// Name.
    #[schema(value_type = String)]
    pub name: Name,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// Size of the root disk in bytes, excluding volumes.
    pub disk_bytes: u64,
    /// Deletion time (RFC 3339), if the VM was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone_at: Option<String>,
    /// Usage in each of the last 14 months in which the VM existed, oldest first.
    pub months: Vec<MonthUsage>,
}

/// The resource usage of a VM in one month.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MonthUsage {
    /// Calendar month in UTC.
    #[schema(example = "2026-12")]
    pub month: String,
    /// Seconds for which the VM existed.
    pub here_s: u64,
    /// Seconds for which the VM was running.
    pub on_s: u64,
    /// CPU seconds used, including device emulation.
    pub cpu_s: u64,
    /// Bytes received over the network; 0 on nodes with a user-mode network.
    pub received_bytes: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
}

/// A page of usage records, ordered by VM identifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmUsageList {
    /// The VMs, including those deleted in the last 400 days.
    pub items: Vec<VmUsage>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub next_page_token: Option<PageToken>,
}
