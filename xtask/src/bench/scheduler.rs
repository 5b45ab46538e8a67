//! `cargo xtask-release bench scheduler`: measures the placement decisions per second of PlasmaVMC's
//! scheduler, in memory. Each decision's resource claim is applied to the cluster view before the next
//! decision.
//!
//! The nodes differ in size, labels and cached images, and one in ten is cordoned or dead. The cost of
//! writing a decision to Chainfire is not included.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_types::Labels;
use plasmavmc_core::{
    Cell, Cluster, Group, GroupRule, Hypervisor, NetworkMode, NodeView, Pick, Placement, Policy, Resources,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::measurement::micros_since;
use super::procfs::load_average;

/// Cluster sizes to measure.
const NODE_COUNTS: [usize; 3] = [100, 1000, 5000];
const GIB: u64 = 1 << 30;

pub(super) fn run(seconds: u64) -> Result<()> {
    println!("nodes  request     decisions/s  p50 us  p99 us  refused");
    for nodes in NODE_COUNTS {
        for (request_name, constrained) in [("plain", false), ("grouped", true)] {
            measure(nodes, request_name, constrained, Duration::from_secs(seconds))?;
        }
    }
    println!("load average {:.2}", load_average());
    Ok(())
}

/// Places VMs for `duration`, or until the scheduler refuses one, and prints one row.
fn measure(nodes: usize, request_name: &str, constrained: bool, duration: Duration) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut cluster = Cluster::new(Policy::default());
    for number in 0..nodes {
        cluster.upsert(node(number, &mut rng)?);
    }
    let mut placement = request(constrained)?;
    let mut latencies_us = Vec::new();
    let mut refused = 0_u64;
    let started_at = Instant::now();
    while started_at.elapsed() < duration {
        let decision_started_at = Instant::now();
        let result = cluster.decide(&placement, Pick::NearBest, rng.random());
        let Ok(decision) = result else {
            refused += 1;
            break;
        };
        // Apply the claim to the cluster view. A node's claims are reset once they exceed 16 GiB, so that the
        // cluster does not fill up.
        let mut updated_node = cluster
            .node(&decision.node)
            .context("a chosen node is there")?
            .clone();
        updated_node.claimed = updated_node.claimed.saturating_add(placement.resources);
        if updated_node.claimed.memory_bytes > 16 * GIB {
            updated_node.claimed = Resources::default();
        }
        cluster.upsert(updated_node);
        // On every eighth decision, the anti-affinity group's one member moves to the chosen node. The node
        // that the group excludes therefore varies.
        let decision_count = latencies_us.len();
        if constrained && decision_count.is_multiple_of(8) {
            placement.groups = anti_affinity_groups(&decision.node);
        }
        latencies_us.push(micros_since(decision_started_at));
    }

    let rate = latencies_us.len() as f64 / started_at.elapsed().as_secs_f64();
    latencies_us.sort_unstable();
    let percentile = |percent: usize| {
        latencies_us
            .get(latencies_us.len() * percent / 100)
            .copied()
            .unwrap_or(0)
    };
    println!(
        "{nodes:>5}  {request_name:<10} {rate:>12.0} {:>7} {:>7} {refused:>8}",
        percentile(50),
        percentile(99)
    );
    Ok(())
}

fn node(number: usize, rng: &mut SmallRng) -> Result<NodeView> {
    let memory_gib = [32, 64, 128].get(number % 3).copied().unwrap_or(32);
    let rack = BTreeMap::from([("rack".to_owned(), format!("rack{}", number % 4))]);
    Ok(NodeView {
        pools: BTreeMap::new(),
        name: format!("node{number:05}"),
        // Of every 20 nodes, one is dead and another is cordoned.
        alive: number % 20 != 7,
        schedulable: number % 20 != 13,
        capacity: Resources {
            vcpus: 32,
            memory_bytes: memory_gib * GIB,
            disk_bytes: 1000 * GIB,
        },
        claimed: Resources {
            vcpus: rng.random_range(0..16),
            memory_bytes: rng.random_range(0..16) * GIB,
            disk_bytes: rng.random_range(0..100) * GIB,
        },
        // Two equal NUMA cells.
        cells: vec![
            Cell {
                vcpus: 16,
                memory_bytes: memory_gib / 2 * GIB
            };
            2
        ],
        claimed_in_cells: BTreeMap::new(),
        host: None,
        labels: Labels::try_from(rack)?,
        network_mode: NetworkMode::Routed,
        architecture: "x86_64".to_owned(),
        hypervisors: BTreeSet::from([Hypervisor::KVM]),
        features: BTreeSet::from(["kvm".to_owned()]),
        images: if number.is_multiple_of(2) {
            BTreeSet::from(["image".to_owned()])
        } else {
            BTreeSet::new()
        },
    })
}

/// Returns one anti-affinity group, whose only member runs on `node`.
fn anti_affinity_groups(node: &str) -> Vec<Group> {
    vec![Group {
        name: "web".to_owned(),
        rule: GroupRule::Apart,
        strict: true,
        members: BTreeMap::from([(node.to_owned(), 1)]),
    }]
}

/// Returns the request for a small VM. A `constrained` VM also needs a certain rack, KVM and a single NUMA
/// cell, and belongs to an anti-affinity group.
fn request(constrained: bool) -> Result<Placement> {
    let selector = if constrained {
        BTreeMap::from([("rack".to_owned(), "rack1".to_owned())])
    } else {
        BTreeMap::new()
    };
    Ok(Placement {
        excluded: Default::default(),
        resources: Resources {
            vcpus: 1,
            memory_bytes: GIB,
            disk_bytes: 4 * GIB,
        },
        one_cell: constrained,
        node_selector: Labels::try_from(selector)?,
        network_mode: None,
        hypervisor: Hypervisor::KVM,
        architecture: constrained.then(|| "x86_64".to_owned()),
        node: None,
        pools: BTreeMap::new(),
        platform: plasmavmc_core::platform::Requirement::default(),
        features: if constrained {
            BTreeSet::from(["kvm".to_owned()])
        } else {
            BTreeSet::new()
        },
        image: Some("image".to_owned()),
        groups: if constrained {
            anti_affinity_groups("node00000")
        } else {
            Vec::new()
        },
    })
}
