//! Scheduler tests: examples, property tests against an independent oracle, and mutants that the properties
//! must detect.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::VmId;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::*;
use crate::platform::{Host, Mismatch, Requirement};
use crate::{Alloc, Hypervisor, Resources};
use hearth_types::Labels;

const GIB: u64 = 1 << 30;
/// The random number for decisions that have at most one candidate.
const FIXED_RANDOM: u64 = 0;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    Labels::try_from(pairs.collect::<BTreeMap<_, _>>()).unwrap()
}

fn node(name: &str, claimed_gib: u64) -> NodeView {
    NodeView {
        name: name.to_owned(),
        alive: true,
        schedulable: true,
        capacity: Resources {
            vcpus: 8,
            memory_bytes: 8 * GIB,
            disk_bytes: 100 * GIB,
        },
        claimed: Resources {
            vcpus: 1,
            memory_bytes: claimed_gib * GIB,
            disk_bytes: 0,
        },
        cells: Vec::new(),
        claimed_in_cells: BTreeMap::new(),
        pools: BTreeMap::new(),
        labels: Labels::default(),
        network_mode: NetworkMode::Routed,
        architecture: "x86_64".to_owned(),
        hypervisors: BTreeSet::from([Hypervisor::KVM]),
        features: BTreeSet::new(),
        images: BTreeSet::new(),
        host: None,
    }
}

fn placement_with_memory(gib: u64) -> Placement {
    Placement {
        excluded: BTreeMap::new(),
        node: None,
        pools: BTreeMap::new(),
        platform: Requirement::default(),
        resources: Resources {
            vcpus: 1,
            memory_bytes: gib * GIB,
            disk_bytes: GIB,
        },
        one_cell: false,
        node_selector: Labels::default(),
        network_mode: None,
        hypervisor: Hypervisor::KVM,
        architecture: None,
        features: BTreeSet::new(),
        image: None,
        groups: Vec::new(),
    }
}

fn cluster(nodes: impl IntoIterator<Item = NodeView>, policy: Policy) -> Cluster {
    let mut cluster = Cluster::new(policy);
    nodes.into_iter().for_each(|node| cluster.upsert(node));
    cluster
}

fn group(rule: GroupRule, strict: bool, members: &[(&str, u32)]) -> Group {
    Group {
        name: "g".to_owned(),
        rule,
        strict,
        members: members.iter().map(|(node, n)| ((*node).to_owned(), *n)).collect(),
    }
}

fn strict_group(rule: GroupRule, members: &[(&str, u32)]) -> Group {
    group(rule, true, members)
}

fn soft_group(rule: GroupRule, members: &[(&str, u32)]) -> Group {
    group(rule, false, members)
}

/// Returns the set of nodes that are chosen over 200 different random numbers.
fn chosen_nodes(cluster: &Cluster, placement: &Placement, pick: Pick) -> BTreeSet<String> {
    (0..200)
        .map(|random| cluster.decide(placement, pick, random).unwrap().node)
        .collect()
}

#[test]
fn spread_and_pack_choose_only_among_the_best_nodes() {
    let claimed_gib_by_node = [2, 0, 0, 5, 0, 5, 0];
    let nodes = || {
        (0..)
            .zip(claimed_gib_by_node)
            .map(|(i, claimed)| node(&format!("node{i}"), claimed))
    };
    let check = |weigher, pick, expected: &[&str]| {
        let policy = Policy {
            weigher,
            ..Policy::default()
        };
        let actual = chosen_nodes(&cluster(nodes(), policy), &placement_with_memory(1), pick);
        assert_eq!(
            actual,
            expected.iter().map(|n| (*n).to_owned()).collect(),
            "{weigher:?} {pick:?}"
        );
    };
    check(
        Weigher::Spread,
        Pick::NearBest,
        &["node1", "node2", "node4", "node6"],
    );
    check(Weigher::Pack, Pick::NearBest, &["node3", "node5"]);
    // After a lost race, the third-best node is a candidate too.
    check(Weigher::Pack, Pick::AnyCandidate, &["node0", "node3", "node5"]);
}

#[test]
fn a_placement_error_lists_every_reason_for_every_node() {
    let nodes = [
        NodeView {
            alive: false,
            schedulable: false,
            ..node("dead", 7)
        },
        NodeView {
            labels: labels(&[("rack", "a")]),
            network_mode: NetworkMode::User,
            architecture: "aarch64".to_owned(),
            hypervisors: BTreeSet::new(),
            ..node("other", 0)
        },
        NodeView {
            labels: labels(&[("rack", "a")]),
            features: BTreeSet::from(["kvm".to_owned()]),
            cells: vec![
                Cell {
                    vcpus: 4,
                    memory_bytes: GIB
                };
                2
            ],
            ..node("split", 0)
        },
    ];
    let request = Placement {
        node_selector: labels(&[("rack", "a")]),
        network_mode: Some(NetworkMode::Routed),
        architecture: Some("x86_64".to_owned()),
        features: BTreeSet::from(["kvm".to_owned()]),
        one_cell: true,
        groups: vec![
            strict_group(GroupRule::Apart, &[("split", 1)]),
            strict_group(GroupRule::Together, &[("split", 1)]),
            soft_group(GroupRule::Apart, &[("other", 1)]),
        ],
        ..placement_with_memory(2)
    };
    let error = cluster(nodes, Policy::default())
        .decide(&request, Pick::NearBest, FIXED_RANDOM)
        .unwrap_err();
    expect_test::expect![
        "no node can take the VM: dead: its agent is unreachable, it is cordoned, the VM needs 2 GiB, and 1 GiB of 8 GiB memory is free, it lacks the label rack=a, it lacks the feature kvm, the VMs of affinity group g are on another node; other: its network mode is user, it does not have the hypervisor kvm, its architecture is aarch64, it lacks the feature kvm, the VMs of affinity group g are on another node; split: no single NUMA cell has enough free CPUs and memory, it already runs a VM of anti-affinity group g"
    ]
    .assert_eq(&error.to_string());
}

#[test]
fn an_empty_cluster_reports_that_it_has_no_agent() {
    let error = Cluster::default()
        .decide(&placement_with_memory(1), Pick::NearBest, FIXED_RANDOM)
        .unwrap_err();
    assert!(error.to_string().contains("no agent"));
}

#[test]
fn a_placement_error_lists_eight_nodes_and_counts_the_rest() {
    let many = cluster((0..20).map(|n| node(&format!("n{n:02}"), 8)), Policy::default());
    let text = many
        .decide(&placement_with_memory(1), Pick::NearBest, FIXED_RANDOM)
        .unwrap_err()
        .to_string();
    assert!(
        text.ends_with("n07: the VM needs 1 GiB, and 0 bytes of 8 GiB memory is free; and 12 more nodes"),
        "{text}"
    );
}

/// Returns four nodes, of which `node0` is the emptiest and `node3` the fullest.
fn unevenly_filled_cluster() -> Cluster {
    let nodes = (0..4).map(|i| node(&format!("node{i}"), i));
    cluster(nodes, Policy::default())
}

/// Returns the first node of the explanation, and checks that the scheduler chooses it at times.
fn best_node(request: &Placement, cluster: &Cluster) -> String {
    let explained = cluster.explain(request);
    assert_eq!(explained.len(), cluster.len());
    let near = chosen_nodes(cluster, request, Pick::NearBest);
    assert!(
        near.contains(&explained[0].node),
        "the best node in the explanation is never chosen"
    );
    explained[0].node.clone()
}

#[test]
fn groups_influence_placement() {
    let plain = unevenly_filled_cluster();
    let with_group = |group| Placement {
        groups: vec![group],
        ..placement_with_memory(1)
    };
    assert_eq!(best_node(&placement_with_memory(1), &plain), "node0");
    assert_eq!(
        best_node(&with_group(soft_group(GroupRule::Apart, &[("node0", 1)])), &plain),
        "node1"
    );
    assert_eq!(
        best_node(
            &with_group(strict_group(GroupRule::Apart, &[("node0", 1), ("node1", 1)])),
            &plain
        ),
        "node2"
    );
    assert_eq!(
        best_node(
            &with_group(soft_group(GroupRule::Together, &[("node3", 1)])),
            &plain
        ),
        "node3"
    );
    assert_eq!(
        best_node(
            &with_group(strict_group(GroupRule::Together, &[("node3", 1)])),
            &plain
        ),
        "node3"
    );
    // The first member of a group may go to any node, and a soft rule that cannot be satisfied does not block
    // placement.
    assert_eq!(
        best_node(&with_group(strict_group(GroupRule::Together, &[])), &plain),
        "node0"
    );
    assert_eq!(
        best_node(
            &with_group(soft_group(
                GroupRule::Apart,
                &[("node0", 2), ("node1", 1), ("node2", 1), ("node3", 1)]
            )),
            &plain
        ),
        "node1"
    );
}

#[test]
fn a_node_that_has_cached_the_image_is_preferred() {
    let mut cached = unevenly_filled_cluster();
    cached.upsert(NodeView {
        images: BTreeSet::from(["abc".to_owned()]),
        ..node("node3", 0)
    });
    let image = Placement {
        image: Some("abc".to_owned()),
        ..placement_with_memory(1)
    };
    assert_eq!(best_node(&image, &cached), "node3");
}

#[test]
fn the_smallest_cell_that_fits_is_chosen() {
    let numa_node = NodeView {
        cells: vec![
            Cell {
                vcpus: 4,
                memory_bytes: 4 * GIB,
            },
            Cell {
                vcpus: 4,
                memory_bytes: 3 * GIB,
            },
            Cell {
                vcpus: 4,
                memory_bytes: GIB,
            },
        ],
        ..node("numa", 0)
    };
    let bound = Placement {
        one_cell: true,
        ..placement_with_memory(2)
    };
    let decision = cluster([numa_node], Policy::default())
        .decide(&bound, Pick::NearBest, FIXED_RANDOM)
        .unwrap();
    assert_eq!(
        decision.limits.cell.unwrap().number,
        1,
        "the smallest cell that fits is chosen"
    );
}

/// A scheduler under test: the real one or a mutant.
type Scheduler = fn(&Cluster, &Placement, u64) -> Result<Decision, PlacementError>;

fn real_scheduler(cluster: &Cluster, placement: &Placement, random: u64) -> Result<Decision, PlacementError> {
    cluster.decide(placement, Pick::AnyCandidate, random)
}

/// An independent implementation of the filters. Returns the number of reasons to reject `node`.
fn oracle(node: &NodeView, placement: &Placement, policy: &Policy) -> usize {
    let base = node.capacity.saturating_sub(policy.reserve);
    let exceeds = |claimed: u64, added: u64, base: u64, percent: u32| {
        let allocatable = u128::from(base) * u128::from(percent) / 100;
        u128::from(claimed) + u128::from(added) > allocatable
    };
    let need = placement.resources;
    let in_use = node.claimed;
    let cell_fits = |number: usize, cell: &Cell| {
        let in_use = node.claimed_in_cells.get(&u16::try_from(number).unwrap());
        let in_use = in_use.copied().unwrap_or_default();
        !exceeds(
            in_use.vcpus.into(),
            need.vcpus.into(),
            cell.vcpus.into(),
            policy.vcpu_percent,
        ) && !exceeds(
            in_use.memory_bytes,
            need.memory_bytes,
            cell.memory_bytes,
            policy.memory_percent,
        )
    };
    let whole_node = [Cell {
        vcpus: node.capacity.vcpus,
        memory_bytes: node.capacity.memory_bytes,
    }];
    let cells = if node.cells.is_empty() {
        &whole_node[..]
    } else {
        &node.cells
    };

    let violations = [
        !node.alive,
        !node.schedulable,
        exceeds(
            in_use.vcpus.into(),
            need.vcpus.into(),
            base.vcpus.into(),
            policy.vcpu_percent,
        ),
        exceeds(
            in_use.memory_bytes,
            need.memory_bytes,
            base.memory_bytes,
            policy.memory_percent,
        ),
        exceeds(
            in_use.disk_bytes,
            need.disk_bytes,
            base.disk_bytes,
            policy.disk_percent,
        ),
        placement.one_cell
            && !cells
                .iter()
                .enumerate()
                .any(|(number, cell)| cell_fits(number, cell)),
        placement.pools.iter().any(|(pool, bytes)| {
            node.pools
                .get(pool)
                .is_none_or(|(size, claimed)| claimed + bytes > *size)
        }),
        placement
            .network_mode
            .is_some_and(|mode| mode != node.network_mode),
        !node.hypervisors.contains(&placement.hypervisor),
        placement
            .architecture
            .as_ref()
            .is_some_and(|a| *a != node.architecture),
        placement
            .node
            .as_ref()
            .is_some_and(|volume_node| *volume_node != node.name),
        placement.platform != Requirement::default() && node.host.is_none(),
    ];
    let violated_groups = placement.groups.iter().filter(|group| {
        let has_member = group.members.contains_key(&node.name);
        let has_remote_member = group.members.keys().any(|name| *name != node.name);
        group.strict
            && match group.rule {
                GroupRule::Apart => has_member,
                GroupRule::Together => !has_member && has_remote_member,
            }
    });
    let failed_checks = violations.into_iter().filter(|is_violated| *is_violated).count();
    let missing_labels = placement
        .node_selector
        .iter()
        .filter(|(key, value)| node.labels.get(key) != Some(*value))
        .count();
    let missing_features = placement.features.difference(&node.features).count();
    failed_checks + violated_groups.count() + missing_labels + missing_features
}

/// One step of a history: a request, a random number, and whether the oldest VM is deleted afterwards.
type HistoryStep = (Placement, u64, bool);

/// Runs a history of creations and deletions on a scheduler, and checks every result against the oracle.
fn check_history(
    scheduler: Scheduler,
    mut nodes: Vec<NodeView>,
    policy: &Policy,
    steps: &[HistoryStep],
) -> Result<(), String> {
    let mut allocs = vec![Alloc::default(); nodes.len()];
    let mut view = cluster(nodes.clone(), policy.clone());
    let mut placed: BTreeMap<VmId, usize> = BTreeMap::new();
    // The members per node of the one anti-affinity group and the one affinity group.
    let mut apart: BTreeMap<String, u32> = BTreeMap::new();
    let mut together: BTreeMap<String, u32> = BTreeMap::new();
    for (number, (request, random, delete_oldest)) in steps.iter().enumerate() {
        let mut request = request.clone();
        for group in &mut request.groups {
            group.members = match group.rule {
                GroupRule::Apart => apart.clone(),
                GroupRule::Together => together.clone(),
            };
        }
        let vm: VmId = format!("0190d0c0-0000-7000-8000-{number:012}").parse().unwrap();
        let reason_counts: Vec<usize> = nodes.iter().map(|node| oracle(node, &request, policy)).collect();

        // Place the VM. A chosen node must fit, and a refusal must give as many reasons as the oracle.
        let mut changed = Vec::new();
        match scheduler(&view, &request, *random) {
            Ok(decision) => {
                let index = nodes.iter().position(|node| node.name == decision.node).unwrap();
                if reason_counts[index] > 0 {
                    return Err(format!("{} cannot take {request:?}", decision.node));
                }
                if allocs[index]
                    .claim(vm, request.resources, decision.limits)
                    .is_err()
                {
                    return Err(format!("the claim does not fit {}", decision.node));
                }
                for group in &request.groups {
                    let members = match group.rule {
                        GroupRule::Apart => &mut apart,
                        GroupRule::Together => &mut together,
                    };
                    *members.entry(decision.node.clone()).or_default() += 1;
                }
                placed.insert(vm, index);
                changed.push(index);
            }
            Err(error) => {
                let reported_counts: Vec<usize> =
                    error.rejected.iter().map(|(_, reasons)| reasons.len()).collect();
                let by_name: BTreeMap<&str, usize> = nodes
                    .iter()
                    .zip(&reason_counts)
                    .map(|(node, n)| (node.name.as_str(), *n))
                    .collect();
                if reason_counts.contains(&0) {
                    return Err("refused although a node fits".to_owned());
                }
                if reported_counts != by_name.into_values().collect::<Vec<_>>() {
                    return Err("the number of reported reasons differs from the oracle's".to_owned());
                }
            }
        }
        if *delete_oldest && let Some((vm, index)) = placed.pop_first() {
            allocs[index].release(vm);
            changed.push(index);
        }

        // Show the new claims to the scheduler.
        for index in changed {
            nodes[index].claimed = allocs[index].total();
            nodes[index].claimed_in_cells = allocs[index].in_cells();
            view.upsert(nodes[index].clone());
            if !allocs[index]
                .total()
                .fits_in(policy.allocatable(nodes[index].capacity))
            {
                return Err(format!("{} is oversubscribed", nodes[index].name));
            }
        }
    }
    Ok(())
}

fn any_resources() -> impl Strategy<Value = Resources> {
    (0_u32..16, 0_u64..16, 0_u64..64).prop_map(|(vcpus, memory, disk)| Resources {
        vcpus,
        memory_bytes: memory * GIB,
        disk_bytes: disk * GIB,
    })
}

fn any_node() -> impl Strategy<Value = NodeView> {
    let cells = prop::collection::vec((1_u32..8, 1_u64..8), 0..3);
    let flags = (
        prop::bool::weighted(0.9),
        prop::bool::weighted(0.9),
        any::<[bool; 6]>(),
    );
    (any_resources(), cells, flags).prop_map(|(capacity, cells, (alive, schedulable, traits))| {
        let [
            in_rack_a,
            is_routed,
            is_x86,
            has_firecracker,
            has_kvm,
            reports_host,
        ] = traits;
        // Half of the nodes have a pool. The vCPU count doubles as the random input for it.
        let mut pools = BTreeMap::new();
        if capacity.vcpus % 2 == 0 {
            let claimed_bytes = u64::from(capacity.vcpus) * GIB;
            pools.insert("fast".to_owned(), (8 * GIB, claimed_bytes));
        }
        NodeView {
            alive,
            schedulable,
            capacity,
            claimed: Resources::default(),
            cells: cells
                .into_iter()
                .map(|(vcpus, gib)| Cell {
                    vcpus,
                    memory_bytes: gib * GIB,
                })
                .collect(),
            labels: if in_rack_a {
                labels(&[("rack", "a")])
            } else {
                labels(&[("rack", "b")])
            },
            network_mode: if is_routed {
                NetworkMode::Routed
            } else {
                NetworkMode::User
            },
            pools,
            architecture: if is_x86 { "x86_64" } else { "aarch64" }.to_owned(),
            hypervisors: [Hypervisor::KVM]
                .into_iter()
                .chain(has_firecracker.then(|| "firecracker".parse().unwrap()))
                .collect(),
            features: has_kvm.then(|| "kvm".to_owned()).into_iter().collect(),
            host: reports_host.then(|| {
                std::sync::Arc::new(Host {
                    cpu_models: ["Nehalem".to_owned()].into(),
                    ..Host::default()
                })
            }),
            ..node("", 0)
        }
    })
}

fn any_request() -> impl Strategy<Value = Placement> {
    let small = (0_u32..6, 0_u64..6, 0_u64..12);
    let rare_flag = || prop::bool::weighted(0.15);
    let requirements = (
        rare_flag(),
        rare_flag(),
        rare_flag(),
        rare_flag(),
        rare_flag(),
        prop::bool::weighted(0.3),
    );
    let volume_node =
        (rare_flag(), 0_usize..3).prop_map(|(is_set, number)| is_set.then(|| format!("node{number}")));
    let groups = (rare_flag(), rare_flag(), any::<bool>());
    (small, requirements, groups, volume_node, rare_flag()).prop_map(
        |((vcpus, memory, disk), requirements, (apart, together, strict), node, named_cpu)| {
            let (label, network, architecture, firecracker, feature, one_cell) = requirements;
            // A VM that needs no space on the node's disk gets a volume in a pool instead.
            let mut pools = BTreeMap::new();
            if disk == 0 {
                pools.insert("fast".to_owned(), (1 + memory) * GIB);
            }
            Placement {
                excluded: BTreeMap::new(),
                node,
                pools,
                platform: Requirement::to_boot(named_cpu.then_some("Nehalem"), None),
                resources: Resources {
                    vcpus,
                    memory_bytes: memory * GIB,
                    disk_bytes: disk * GIB,
                },
                one_cell,
                node_selector: if label {
                    labels(&[("rack", "a")])
                } else {
                    Labels::default()
                },
                network_mode: network.then_some(NetworkMode::Routed),
                hypervisor: if firecracker {
                    "firecracker".parse().unwrap()
                } else {
                    Hypervisor::KVM
                },
                architecture: architecture.then(|| "x86_64".to_owned()),
                features: feature.then(|| "kvm".to_owned()).into_iter().collect(),
                image: None,
                groups: [
                    apart.then(|| group(GroupRule::Apart, strict, &[])),
                    together.then(|| group(GroupRule::Together, strict, &[])),
                ]
                .into_iter()
                .flatten()
                .collect(),
            }
        },
    )
}

/// Checks random histories on a scheduler. The error describes the first failing history, after shrinking.
fn check_random_histories(scheduler: Scheduler, cases: u32) -> Result<(), String> {
    let nodes = prop::collection::vec(any_node(), 1..6).prop_map(|nodes| {
        let named = |(i, node)| NodeView {
            name: format!("node{i}"),
            ..node
        };
        nodes.into_iter().enumerate().map(named).collect::<Vec<_>>()
    });
    let steps = prop::collection::vec((any_request(), any::<u64>(), prop::bool::weighted(0.3)), 1..40);
    let policy =
        (50_u32..400, 80_u32..150, any::<bool>(), 0_u64..3).prop_map(|(cpu, memory, pack, reserve)| Policy {
            vcpu_percent: cpu,
            memory_percent: memory,
            disk_percent: 100,
            reserve: Resources {
                vcpus: 0,
                memory_bytes: reserve * GIB,
                disk_bytes: 0,
            },
            weigher: if pack { Weigher::Pack } else { Weigher::Spread },
        });
    let config = Config {
        cases,
        failure_persistence: None,
        ..Config::default()
    };
    TestRunner::new_with_rng(
        config,
        proptest::test_runner::TestRng::deterministic_rng(Default::default()),
    )
    .run(&(nodes, policy, steps), |(nodes, policy, steps)| {
        check_history(scheduler, nodes, &policy, &steps).map_err(TestCaseError::fail)
    })
    .map_err(|error| error.to_string())
}

#[test]
fn never_oversubscribes_and_reports_every_failed_filter() {
    assert_eq!(check_random_histories(real_scheduler, 2000), Ok(()));
}

/// Runs the real scheduler after applying `mutate` to every node.
fn with_mutated_nodes(
    cluster: &Cluster,
    placement: &Placement,
    random: u64,
    mutate: impl Fn(&mut NodeView),
) -> Result<Decision, PlacementError> {
    let mut mutated = Cluster::new(cluster.policy.clone());
    for entry in &cluster.entries {
        let mut node = entry.node.clone();
        mutate(&mut node);
        mutated.upsert(node);
    }
    mutated.decide(placement, Pick::AnyCandidate, random)
}

/// Runs the real scheduler after applying `mutate` to the request.
fn with_mutated_request(
    cluster: &Cluster,
    placement: &Placement,
    random: u64,
    mutate: impl Fn(&mut Placement),
) -> Result<Decision, PlacementError> {
    let mut mutated = placement.clone();
    mutate(&mut mutated);
    cluster.decide(&mutated, Pick::AnyCandidate, random)
}

/// Returns a scheduler that ignores one filter. The match is exhaustive, so a new reason needs a mutant to
/// compile.
fn mutant(reason: &RejectionReason) -> Scheduler {
    match reason {
        RejectionReason::NotAlive => {
            |view, request, random| with_mutated_nodes(view, request, random, |node| node.alive = true)
        }
        RejectionReason::NotSchedulable => {
            |view, request, random| with_mutated_nodes(view, request, random, |node| node.schedulable = true)
        }
        RejectionReason::Label(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| {
                placement.node_selector = Labels::default()
            })
        },
        RejectionReason::NetworkMode(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| placement.network_mode = None)
        },
        RejectionReason::Hypervisor(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| {
                placement.hypervisor = Hypervisor::KVM
            })
        },
        RejectionReason::Architecture(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| placement.architecture = None)
        },
        RejectionReason::Feature(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| placement.features.clear())
        },
        RejectionReason::Platform(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| {
                placement.platform = Requirement::default()
            })
        },
        RejectionReason::Device(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| placement.excluded.clear())
        },
        RejectionReason::Volume(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| placement.node = None)
        },
        RejectionReason::AntiAffinity(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| {
                placement.groups.retain(|group| group.rule != GroupRule::Apart);
            })
        },
        RejectionReason::Affinity(_) => |view, request, random| {
            with_mutated_request(view, request, random, |placement| {
                placement.groups.retain(|group| group.rule != GroupRule::Together);
            })
        },
        RejectionReason::NoPool(_) => |view, request, random| {
            with_mutated_nodes(view, request, random, |node| {
                node.pools.entry("fast".to_owned()).or_insert((8 * GIB, 0));
            })
        },
        RejectionReason::Pool(..) => |view, request, random| {
            with_mutated_nodes(view, request, random, |node| {
                node.pools.values_mut().for_each(|(_, claimed)| *claimed = 0)
            })
        },
        RejectionReason::Vcpus { .. } => {
            |view, request, random| with_mutated_nodes(view, request, random, |node| node.claimed.vcpus = 0)
        }
        RejectionReason::Memory { .. } => |view, request, random| {
            with_mutated_nodes(view, request, random, |node| node.claimed.memory_bytes = 0)
        },
        RejectionReason::Disk { .. } => |view, request, random| {
            with_mutated_nodes(view, request, random, |node| node.claimed.disk_bytes = 0)
        },
        RejectionReason::Cell => |view, request, random| {
            with_mutated_nodes(view, request, random, |node| node.claimed_in_cells.clear())
        },
    }
}

#[test]
fn every_mutant_is_detected() {
    let text = String::new;
    let free = 0;
    let allocatable = 0;
    let reasons = [
        RejectionReason::NotAlive,
        RejectionReason::NotSchedulable,
        RejectionReason::Label(text()),
        RejectionReason::NetworkMode(NetworkMode::User),
        RejectionReason::Hypervisor(Hypervisor::KVM),
        RejectionReason::Architecture(text()),
        RejectionReason::Feature(text()),
        RejectionReason::Platform(Mismatch::Unknown),
        RejectionReason::Volume(text()),
        RejectionReason::NoPool(text()),
        RejectionReason::Pool(text(), free),
        RejectionReason::AntiAffinity(text()),
        RejectionReason::Affinity(text()),
        RejectionReason::Vcpus {
            need: 0,
            free: 0,
            allocatable: 0,
        },
        RejectionReason::Memory {
            need: 0,
            free,
            allocatable,
        },
        RejectionReason::Disk {
            need: 0,
            free,
            allocatable,
        },
        RejectionReason::Cell,
    ];
    let others = other_mutants();
    let mutants = reasons
        .iter()
        .map(|reason| (format!("{reason:?} is ignored"), mutant(reason)));
    let others = others
        .into_iter()
        .map(|(description, scheduler)| (description.to_owned(), scheduler));
    for (description, scheduler) in mutants.chain(others) {
        assert!(
            check_random_histories(scheduler, 400).is_err(),
            "mutant not detected: {description}"
        );
    }
}

/// Returns mutants that do something other than ignore one filter.
fn other_mutants() -> [(&'static str, Scheduler); 3] {
    [
        ("the reserve is ignored", |view, request, random| {
            let policy = Policy {
                reserve: Resources::default(),
                ..view.policy.clone()
            };
            cluster(view.entries.iter().map(|entry| entry.node.clone()), policy).decide(
                request,
                Pick::AnyCandidate,
                random,
            )
        }),
        ("only the first reason is reported", |view, request, random| {
            real_scheduler(view, request, random).map_err(|mut error| {
                error
                    .rejected
                    .iter_mut()
                    .for_each(|(_, reasons)| reasons.truncate(1));
                error
            })
        }),
        ("a busy cluster is reported as full", |view, request, random| {
            if view.entries.iter().any(|entry| entry.node.claimed.vcpus > 4) {
                return Err(view.placement_error(request));
            }
            real_scheduler(view, request, random)
        }),
    ]
}

proptest! {
    /// The result does not depend on the order in which nodes were inserted, or on their earlier states.
    #[test]
    fn the_same_picture_gives_the_same_answer(
        nodes in prop::collection::vec((any_node(), any::<u32>()), 1..12),
        request in any_request(),
        random in any::<u64>(),
    ) {
        let named: Vec<(NodeView, u32)> = nodes.into_iter().enumerate()
            .map(|(i, (node, order))| (NodeView { name: format!("node{i}"), ..node }, order)).collect();
        let in_order = cluster(named.iter().map(|(node, _)| node.clone()), Policy::default());
        let mut shuffled = named.clone();
        shuffled.sort_by_key(|(_, order)| *order);
        let mut reordered = cluster(shuffled.iter().map(|(node, _)| NodeView { alive: !node.alive, ..node.clone() }), Policy::default());
        reordered.upsert(node("gone", 0));
        for (node, order) in shuffled {
            if order % 2 == 0 {
                reordered.remove(&node.name);
            }
            reordered.upsert(node);
        }
        prop_assert!(reordered.remove("gone") && !reordered.remove("gone"));
        prop_assert_eq!(in_order.decide(&request, Pick::NearBest, random), reordered.decide(&request, Pick::NearBest, random));
        prop_assert_eq!(in_order.explain(&request), reordered.explain(&request));
    }
}
