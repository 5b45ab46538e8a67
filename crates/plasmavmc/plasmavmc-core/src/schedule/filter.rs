//! The scheduler's filters, which reject nodes that cannot run a VM.
//!
//! All filters run in [`apply_filters`], which passes each rejection to a [`RejectionSink`]. Scheduling stops
//! at the first rejection and builds no text, while an explanation collects all of them.

use std::ops::ControlFlow;

use hearth_text::format::exact_size;

use super::node::{GroupRule, NodeEntry, Placement, PoolState};
use crate::platform::Mismatch;
use crate::{Hypervisor, NetworkMode};

/// Why a node cannot run a VM. The messages are shown to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectionReason {
    #[error("its agent is unreachable")]
    NotAlive,
    #[error("it is cordoned")]
    NotSchedulable,
    #[error("it lacks the label {0}")]
    Label(String),
    #[error("its network mode is {}", .0.as_str())]
    NetworkMode(NetworkMode),
    #[error("it does not have the hypervisor {}", .0.as_str())]
    Hypervisor(Hypervisor),
    #[error("its architecture is {}", if .0.is_empty() { "unknown" } else { .0 })]
    Architecture(String),
    #[error("it lacks the feature {0}{remedy}", remedy = remedy(.0))]
    Feature(String),
    /// The node's QEMU or CPU is incompatible.
    #[error(transparent)]
    Platform(Mismatch),
    /// The node lacks a passthrough device.
    #[error("{0}")]
    Device(String),
    #[error("one of the VM's volumes is local to node {0}")]
    Volume(String),
    #[error("it has no storage pool `{0}`")]
    NoPool(String),
    #[error("it cannot use its storage pool `{pool}`: {error}")]
    UnusablePool { pool: String, error: String },
    /// The named storage pool has only this many free bytes.
    #[error("its storage pool `{}` has {} free", .0, exact_size(*.1))]
    Pool(String, u64),
    #[error("it already runs a VM of anti-affinity group {0}")]
    AntiAffinity(String),
    #[error("the VMs of affinity group {0} are on another node")]
    Affinity(String),
    #[error("the VM needs {need}, and {free} of {allocatable} virtual CPUs are free")]
    Vcpus { need: u32, free: u32, allocatable: u32 },
    #[error("the VM needs {}, and {} of {} memory is free", exact_size(*.need), exact_size(*.free), exact_size(*.allocatable))]
    Memory { need: u64, free: u64, allocatable: u64 },
    #[error("the VM needs {}, and {} of {} disk space is free", exact_size(*.need), exact_size(*.free), exact_size(*.allocatable))]
    Disk { need: u64, free: u64, allocatable: u64 },
    #[error("no single NUMA cell has enough free CPUs and memory")]
    Cell,
}

/// Returns a hint on how to enable a feature that depends on a package, or an empty string.
fn remedy(feature: &str) -> &'static str {
    match feature {
        "uefi" | "secure_boot" => " (install the package ovmf there and restart its agent)",
        "tpm" => " (install the package swtpm there and restart its agent)",
        _ => "",
    }
}

/// Receives rejection reasons, and decides whether filtering continues.
trait RejectionSink {
    fn reject(&mut self, reason: impl FnOnce() -> RejectionReason) -> ControlFlow<()>;
}

struct StopAtFirst;

impl RejectionSink for StopAtFirst {
    fn reject(&mut self, _: impl FnOnce() -> RejectionReason) -> ControlFlow<()> {
        ControlFlow::Break(())
    }
}

struct CollectAll(Vec<RejectionReason>);

impl RejectionSink for CollectAll {
    fn reject(&mut self, reason: impl FnOnce() -> RejectionReason) -> ControlFlow<()> {
        self.0.push(reason());
        ControlFlow::Continue(())
    }
}

/// Returns whether the node passes all filters.
pub(super) fn fits(entry: &NodeEntry, placement: &Placement) -> bool {
    apply_filters(entry, placement, &mut StopAtFirst).is_continue()
}

/// Returns all reasons why the node cannot run the VM.
pub(super) fn reasons(entry: &NodeEntry, placement: &Placement) -> Vec<RejectionReason> {
    let mut collector = CollectAll(Vec::new());
    // `CollectAll` never stops the filters, so the result says nothing.
    let _ = apply_filters(entry, placement, &mut collector);
    collector.0
}

fn apply_filters(entry: &NodeEntry, placement: &Placement, sink: &mut impl RejectionSink) -> ControlFlow<()> {
    let node = &entry.node;
    if !node.alive {
        sink.reject(|| RejectionReason::NotAlive)?;
    }
    if !node.schedulable {
        sink.reject(|| RejectionReason::NotSchedulable)?;
    }
    check_capacity(entry, placement, sink)?;
    check_requirements(entry, placement, sink)?;
    // Groups that are not strict only affect the score.
    for group in placement.groups.iter().filter(|group| group.strict) {
        let has_member = group.members_on(&node.name) > 0;
        match group.rule {
            GroupRule::Apart if has_member => {
                sink.reject(|| RejectionReason::AntiAffinity(group.name.clone()))?
            }
            GroupRule::Together if !has_member && !group.members.is_empty() => {
                sink.reject(|| RejectionReason::Affinity(group.name.clone()))?;
            }
            GroupRule::Apart | GroupRule::Together => {}
        }
    }
    ControlFlow::Continue(())
}

fn check_capacity(
    entry: &NodeEntry,
    placement: &Placement,
    sink: &mut impl RejectionSink,
) -> ControlFlow<()> {
    let free = entry.free;
    let allocatable = entry.allocatable;
    let need = placement.resources;
    if need.vcpus > free.vcpus {
        sink.reject(|| RejectionReason::Vcpus {
            need: need.vcpus,
            free: free.vcpus,
            allocatable: allocatable.vcpus,
        })?;
    }
    if need.memory_bytes > free.memory_bytes {
        sink.reject(|| RejectionReason::Memory {
            need: need.memory_bytes,
            free: free.memory_bytes,
            allocatable: allocatable.memory_bytes,
        })?;
    }
    if need.disk_bytes > free.disk_bytes {
        sink.reject(|| RejectionReason::Disk {
            need: need.disk_bytes,
            free: free.disk_bytes,
            allocatable: allocatable.disk_bytes,
        })?;
    }
    for (pool, needed_bytes) in &placement.pools {
        match entry.pool_free_bytes.get(pool) {
            None => sink.reject(|| match entry.node.pools.get(pool) {
                Some(PoolState::Unusable(error)) => RejectionReason::UnusablePool {
                    pool: pool.clone(),
                    error: error.clone(),
                },
                _ => RejectionReason::NoPool(pool.clone()),
            })?,
            Some(free) if free < needed_bytes => {
                sink.reject(|| RejectionReason::Pool(pool.clone(), *free))?
            }
            Some(_) => {}
        }
    }
    if placement.one_cell && entry.cell_for(placement).is_none() {
        sink.reject(|| RejectionReason::Cell)?;
    }
    ControlFlow::Continue(())
}

fn check_requirements(
    entry: &NodeEntry,
    placement: &Placement,
    sink: &mut impl RejectionSink,
) -> ControlFlow<()> {
    let node = &entry.node;
    for (key, value) in placement.node_selector.iter() {
        if node.labels.get(key) != Some(value) {
            sink.reject(|| RejectionReason::Label(format!("{key}={value}")))?;
        }
    }
    if let Some(mode) = placement.network_mode
        && mode != node.network_mode
    {
        sink.reject(|| RejectionReason::NetworkMode(node.network_mode))?;
    }
    if !node.hypervisors.contains(&placement.hypervisor) {
        sink.reject(|| RejectionReason::Hypervisor(placement.hypervisor.clone()))?;
    }
    if let Some(architecture) = &placement.architecture
        && *architecture != node.architecture
    {
        sink.reject(|| RejectionReason::Architecture(node.architecture.clone()))?;
    }
    if let Some(volume_node) = &placement.node
        && *volume_node != node.name
    {
        sink.reject(|| RejectionReason::Volume(volume_node.clone()))?;
    }
    for mismatch in placement.platform.mismatches(node.host.as_deref()) {
        sink.reject(|| RejectionReason::Platform(mismatch))?;
    }
    if let Some(reason) = placement.excluded.get(&node.name) {
        sink.reject(|| RejectionReason::Device(reason.clone()))?;
    }
    for feature in &placement.features {
        if !node.features.contains(feature) {
            sink.reject(|| RejectionReason::Feature(feature.clone()))?;
        }
    }
    ControlFlow::Continue(())
}
