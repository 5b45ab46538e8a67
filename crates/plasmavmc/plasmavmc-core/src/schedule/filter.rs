//! The scheduler's filters, which reject nodes that cannot run a VM.
//!
//! All filters run in [`judge`], which passes each rejection to a [`Listener`]. Scheduling stops at the first
//! rejection and builds no text, while an explanation collects all of them.

use std::ops::ControlFlow;

use super::node::{GroupRule, Placement, Slot};
use crate::platform::Mismatch;
use crate::request::size_text;
use crate::{Hypervisor, NetworkMode};

/// Why a node cannot run a VM. The messages are shown to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WhyNot {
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
    /// The named storage pool has only this many free bytes.
    #[error("its storage pool `{}` has {} free", .0, size_text(*.1))]
    Pool(String, u64),
    #[error("it already runs a VM of anti-affinity group {0}")]
    Apart(String),
    #[error("the VMs of affinity group {0} are on another node")]
    Together(String),
    #[error("the VM needs {need}, and {free} of {room} virtual CPUs are free")]
    Vcpus { need: u32, free: u32, room: u32 },
    #[error("the VM needs {}, and {} of {} memory is free", size_text(*.need), size_text(*.free), size_text(*.room))]
    Memory { need: u64, free: u64, room: u64 },
    #[error("the VM needs {}, and {} of {} disk space is free", size_text(*.need), size_text(*.free), size_text(*.room))]
    Disk { need: u64, free: u64, room: u64 },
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
trait Listener {
    fn against(&mut self, why: impl FnOnce() -> WhyNot) -> ControlFlow<()>;
}

struct First;

impl Listener for First {
    fn against(&mut self, _: impl FnOnce() -> WhyNot) -> ControlFlow<()> {
        ControlFlow::Break(())
    }
}

struct All(Vec<WhyNot>);

impl Listener for All {
    fn against(&mut self, why: impl FnOnce() -> WhyNot) -> ControlFlow<()> {
        self.0.push(why());
        ControlFlow::Continue(())
    }
}

/// Returns whether the node passes all filters.
pub(super) fn fits(slot: &Slot, wanted: &Placement) -> bool {
    judge(slot, wanted, &mut First).is_continue()
}

/// Returns all reasons why the node cannot run the VM.
pub(super) fn reasons(slot: &Slot, wanted: &Placement) -> Vec<WhyNot> {
    let mut all = All(Vec::new());
    let _ = judge(slot, wanted, &mut all);
    all.0
}

fn judge(slot: &Slot, wanted: &Placement, listener: &mut impl Listener) -> ControlFlow<()> {
    let node = &slot.node;
    if !node.alive {
        listener.against(|| WhyNot::NotAlive)?;
    }
    if !node.schedulable {
        listener.against(|| WhyNot::NotSchedulable)?;
    }
    has_room(slot, wanted, listener)?;
    is_suitable(slot, wanted, listener)?;
    for group in wanted.groups.iter().filter(|group| group.strict) {
        let here = group.members_on(&node.name) > 0;
        match group.rule {
            GroupRule::Apart if here => listener.against(|| WhyNot::Apart(group.name.clone()))?,
            GroupRule::Together if !here && !group.members.is_empty() => {
                listener.against(|| WhyNot::Together(group.name.clone()))?;
            }
            GroupRule::Apart | GroupRule::Together => {}
        }
    }
    ControlFlow::Continue(())
}

fn has_room(slot: &Slot, wanted: &Placement, listener: &mut impl Listener) -> ControlFlow<()> {
    let free = slot.free;
    let room = slot.room;
    let need = wanted.resources;
    if need.vcpus > free.vcpus {
        listener.against(|| WhyNot::Vcpus {
            need: need.vcpus,
            free: free.vcpus,
            room: room.vcpus,
        })?;
    }
    if need.memory_bytes > free.memory_bytes {
        listener.against(|| WhyNot::Memory {
            need: need.memory_bytes,
            free: free.memory_bytes,
            room: room.memory_bytes,
        })?;
    }
    if need.disk_bytes > free.disk_bytes {
        listener.against(|| WhyNot::Disk {
            need: need.disk_bytes,
            free: free.disk_bytes,
            room: room.disk_bytes,
        })?;
    }
    for (pool, bytes) in &wanted.pools {
        match slot.pools.get(pool) {
            None => listener.against(|| WhyNot::NoPool(pool.clone()))?,
            Some(free) if free < bytes => listener.against(|| WhyNot::Pool(pool.clone(), *free))?,
            Some(_) => {}
        }
    }
    if wanted.one_cell && slot.cell_for(wanted).is_none() {
        listener.against(|| WhyNot::Cell)?;
    }
    ControlFlow::Continue(())
}

fn is_suitable(slot: &Slot, wanted: &Placement, listener: &mut impl Listener) -> ControlFlow<()> {
    let node = &slot.node;
    for (key, value) in wanted.node_selector.iter() {
        if node.labels.get(key) != Some(value) {
            listener.against(|| WhyNot::Label(format!("{key}={value}")))?;
        }
    }
    if wanted.network_mode.is_some_and(|mode| mode != node.network_mode) {
        listener.against(|| WhyNot::NetworkMode(node.network_mode))?;
    }
    if !node.hypervisors.contains(&wanted.hypervisor) {
        listener.against(|| WhyNot::Hypervisor(wanted.hypervisor.clone()))?;
    }
    if wanted
        .architecture
        .as_ref()
        .is_some_and(|architecture| *architecture != node.architecture)
    {
        listener.against(|| WhyNot::Architecture(node.architecture.clone()))?;
    }
    if let Some(own) = wanted.node.as_ref().filter(|own| **own != node.name) {
        listener.against(|| WhyNot::Volume(own.clone()))?;
    }
    for mismatch in wanted.platform.mismatches(node.host.as_deref()) {
        listener.against(|| WhyNot::Platform(mismatch))?;
    }
    if let Some(why) = wanted.excluded.get(&node.name) {
        listener.against(|| WhyNot::Device(why.clone()))?;
    }
    for feature in &wanted.features {
        if !node.features.contains(feature) {
            listener.against(|| WhyNot::Feature(feature.clone()))?;
        }
    }
    ControlFlow::Continue(())
}
