//! Scheduler tests: examples, property tests against an independent oracle, and mutants that the properties
//! must detect. A mutant is a scheduler with one deliberate bug.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::{Labels, VmId};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRng, TestRunner};

use super::*;
use crate::platform::{Host, Mismatch, Requirement};
use crate::{Alloc, Hypervisor, Resources};

const GIB: u64 = 1 << 30;
/// The random number for decisions that have at most one candidate.
const FIXED_RANDOM: u64 = 0;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    Labels::try_from(pairs.collect::<BTreeMap<_, _>>()).unwrap()
}

fn pool_of_8_gib(claimed_bytes: u64) -> PoolState {
    PoolState::Usable {
        size_bytes: 8 * GIB,
        claimed_bytes,
    }
}

/// Returns a node with 8 GiB of memory, of which `claimed_gib` are claimed.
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

/// `members` has the number of the group's VMs on each node.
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

/// Returns the node that the explanation ranks first, and checks that the scheduler chooses that node for
/// some random number.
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
    let cluster = unevenly_filled_cluster();
    let best_with = |group| {
        let request = Placement {
            groups: vec![group],
            ..placement_with_memory(1)
        };
        best_node(&request, &cluster)
    };
    assert_eq!(best_node(&placement_with_memory(1), &cluster), "node0");

    // Anti-affinity chooses the emptiest node that has no member.
    assert_eq!(best_with(soft_group(GroupRule::Apart, &[("node0", 1)])), "node1");
    assert_eq!(
        best_with(strict_group(GroupRule::Apart, &[("node0", 1), ("node1", 1)])),
        "node2"
    );

    // Affinity chooses the member's node, although it is the fullest.
    assert_eq!(
        best_with(soft_group(GroupRule::Together, &[("node3", 1)])),
        "node3"
    );
    assert_eq!(
        best_with(strict_group(GroupRule::Together, &[("node3", 1)])),
        "node3"
    );

    // The first member of a group may go to any node.
    assert_eq!(best_with(strict_group(GroupRule::Together, &[])), "node0");

    // A soft rule that cannot be satisfied does not block placement. A node with the fewest members wins.
    let on_every_node = [("node0", 2), ("node1", 1), ("node2", 1), ("node3", 1)];
    assert_eq!(best_with(soft_group(GroupRule::Apart, &on_every_node)), "node1");
}

#[test]
fn a_node_that_has_cached_the_image_is_preferred() {
    let mut cached = unevenly_filled_cluster();
    // `node3` becomes as empty as `node0`, and is the only node that has the image.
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

type DecisionResult = Result<Decision, PlacementError>;

/// A scheduler under test: the real one or a mutant. The last argument is the random number.
type Scheduler = dyn Fn(&Cluster, &Placement, u64) -> DecisionResult;

fn real_scheduler(cluster: &Cluster, placement: &Placement, random: u64) -> DecisionResult {
    cluster.decide(placement, Pick::AnyCandidate, random)
}

/// The oracle: an independent implementation of the filters. Returns the number of reasons to reject `node`.
fn count_rejection_reasons(node: &NodeView, placement: &Placement, policy: &Policy) -> usize {
    count_capacity_shortages(node, placement, policy)
        + count_unmet_requirements(node, placement)
        + count_violated_groups(node, placement)
}

fn count_true(conditions: &[bool]) -> usize {
    conditions.iter().filter(|condition| **condition).count()
}

fn count_capacity_shortages(node: &NodeView, placement: &Placement, policy: &Policy) -> usize {
    let usable = node.capacity.saturating_sub(policy.reserve);
    let need = placement.resources;
    let exceeds = |claimed: u64, added: u64, capacity: u64, percent: u32| {
        let allocatable = u128::from(capacity) * u128::from(percent) / 100;
        u128::from(claimed) + u128::from(added) > allocatable
    };
    let exceeds_vcpus = |claimed: Resources, capacity: u32| {
        exceeds(
            claimed.vcpus.into(),
            need.vcpus.into(),
            capacity.into(),
            policy.vcpu_percent,
        )
    };
    let exceeds_memory = |claimed: Resources, capacity: u64| {
        exceeds(
            claimed.memory_bytes,
            need.memory_bytes,
            capacity,
            policy.memory_percent,
        )
    };

    let cell_fits = |number: usize, cell: &Cell| {
        let claimed = node.claimed_in_cells.get(&u16::try_from(number).unwrap());
        let claimed = claimed.copied().unwrap_or_default();
        !exceeds_vcpus(claimed, cell.vcpus) && !exceeds_memory(claimed, cell.memory_bytes)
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

    let some_cell_fits = cells
        .iter()
        .enumerate()
        .any(|(number, cell)| cell_fits(number, cell));

    let lacks_pool_space = placement
        .pools
        .iter()
        .any(|(pool, bytes)| match node.pools.get(pool) {
            Some(PoolState::Usable {
                size_bytes,
                claimed_bytes,
            }) => claimed_bytes + bytes > *size_bytes,
            _ => true,
        });

    count_true(&[
        exceeds_vcpus(node.claimed, usable.vcpus),
        exceeds_memory(node.claimed, usable.memory_bytes),
        exceeds(
            node.claimed.disk_bytes,
            need.disk_bytes,
            usable.disk_bytes,
            policy.disk_percent,
        ),
        placement.one_cell && !some_cell_fits,
        lacks_pool_space,
    ])
}

fn count_unmet_requirements(node: &NodeView, placement: &Placement) -> usize {
    let failed_checks = count_true(&[
        !node.alive,
        !node.schedulable,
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
        // A node that reports its platform always has the one CPU model that requests ask for.
        placement.platform != Requirement::default() && node.host.is_none(),
    ]);
    let missing_labels = placement
        .node_selector
        .iter()
        .filter(|(key, value)| node.labels.get(key) != Some(*value))
        .count();
    let missing_features = placement.features.difference(&node.features).count();
    failed_checks + missing_labels + missing_features
}

fn count_violated_groups(node: &NodeView, placement: &Placement) -> usize {
    let is_violated = |group: &Group| {
        let has_member = group.members.contains_key(&node.name);
        let has_remote_member = group.members.keys().any(|name| *name != node.name);
        match group.rule {
            GroupRule::Apart => has_member,
            GroupRule::Together => !has_member && has_remote_member,
        }
    };
    placement
        .groups
        .iter()
        .filter(|group| group.strict && is_violated(group))
        .count()
}

/// One step of a history, which tries to place one VM.
#[derive(Clone, Debug)]
struct HistoryStep {
    request: Placement,
    random: u64,
    /// Whether the oldest VM is deleted afterwards.
    delete_oldest: bool,
}

/// The state of a cluster during a history.
struct Simulation {
    nodes: Vec<NodeView>,
    /// The claims on each node, in the order of `nodes`.
    allocs: Vec<Alloc>,
    /// What the scheduler sees.
    view: Cluster,
    /// The index of each VM's node.
    placed: BTreeMap<VmId, usize>,
    /// The members per node of the history's only anti-affinity group.
    apart_members: BTreeMap<String, u32>,
    /// The members per node of the history's only affinity group.
    together_members: BTreeMap<String, u32>,
}

impl Simulation {
    fn new(nodes: Vec<NodeView>, policy: &Policy) -> Self {
        Self {
            allocs: vec![Alloc::default(); nodes.len()],
            view: cluster(nodes.clone(), policy.clone()),
            nodes,
            placed: BTreeMap::new(),
            apart_members: BTreeMap::new(),
            together_members: BTreeMap::new(),
        }
    }

    fn group_members(&mut self, rule: GroupRule) -> &mut BTreeMap<String, u32> {
        match rule {
            GroupRule::Apart => &mut self.apart_members,
            GroupRule::Together => &mut self.together_members,
        }
    }

    /// Checks that the chosen node can take `vm`, and places the VM there. Returns the node's index.
    fn place(&mut self, vm: VmId, request: &Placement, decision: &Decision) -> Result<usize, String> {
        let index = self
            .nodes
            .iter()
            .position(|node| node.name == decision.node)
            .unwrap();
        if count_rejection_reasons(&self.nodes[index], request, &self.view.policy) > 0 {
            return Err(format!("{} cannot take {request:?}", decision.node));
        }
        let claimed = self.allocs[index].claim(vm, request.resources, decision.limits);
        if claimed.is_err() {
            return Err(format!("the claim does not fit {}", decision.node));
        }
        for group in &request.groups {
            let members = self.group_members(group.rule);
            *members.entry(decision.node.clone()).or_default() += 1;
        }
        self.placed.insert(vm, index);
        Ok(index)
    }

    /// Checks that no node fits, and that `error` gives as many reasons for each node as the oracle.
    fn check_refusal(&self, request: &Placement, error: &PlacementError) -> Result<(), String> {
        // The error lists the nodes by name, so sort the oracle's counts in the same way.
        let mut counts_by_name: BTreeMap<&str, usize> = BTreeMap::new();
        for node in &self.nodes {
            let count = count_rejection_reasons(node, request, &self.view.policy);
            counts_by_name.insert(node.name.as_str(), count);
        }
        let expected_counts: Vec<usize> = counts_by_name.into_values().collect();
        if expected_counts.contains(&0) {
            return Err("refused although a node fits".to_owned());
        }
        let reported_counts: Vec<usize> = error.rejected.iter().map(|(_, reasons)| reasons.len()).collect();
        if reported_counts != expected_counts {
            return Err("the number of reported reasons differs from the oracle's".to_owned());
        }
        Ok(())
    }

    /// Shows a node's current claims to the scheduler, and checks that they fit the node.
    fn publish_claims(&mut self, index: usize) -> Result<(), String> {
        let node = &mut self.nodes[index];
        node.claimed = self.allocs[index].total();
        node.claimed_in_cells = self.allocs[index].in_cells();
        self.view.upsert(node.clone());
        if !node.claimed.fits_in(self.view.policy.allocatable(node.capacity)) {
            return Err(format!("{} is oversubscribed", node.name));
        }
        Ok(())
    }
}

/// Runs a history of creations and deletions on a scheduler, and checks every result against the oracle.
fn check_history(
    scheduler: &Scheduler,
    nodes: Vec<NodeView>,
    policy: &Policy,
    steps: &[HistoryStep],
) -> Result<(), String> {
    let mut simulation = Simulation::new(nodes, policy);
    for (number, step) in steps.iter().enumerate() {
        let mut request = step.request.clone();
        for group in &mut request.groups {
            group.members = simulation.group_members(group.rule).clone();
        }
        // The ids increase with the step, so the first entry of `placed` is the oldest VM.
        let vm: VmId = format!("0190d0c0-0000-7000-8000-{number:012}").parse().unwrap();

        let mut changed_nodes = Vec::new();
        match scheduler(&simulation.view, &request, step.random) {
            Ok(decision) => {
                let index = simulation.place(vm, &request, &decision)?;
                changed_nodes.push(index);
            }
            Err(error) => simulation.check_refusal(&request, &error)?,
        }
        if step.delete_oldest
            && let Some((oldest_vm, index)) = simulation.placed.pop_first()
        {
            simulation.allocs[index].release(oldest_vm);
            changed_nodes.push(index);
        }
        for index in changed_nodes {
            simulation.publish_claims(index)?;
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

/// Generates nodes without a name, which the caller assigns.
fn any_node() -> impl Strategy<Value = NodeView> {
    let cells = prop::collection::vec((1_u32..8, 1_u64..8), 0..3);
    let usually = || prop::bool::weighted(0.9);
    let flags = (usually(), usually(), any::<[bool; 6]>());
    (any_resources(), cells, flags).prop_map(|(capacity, cells, (alive, schedulable, traits))| {
        let [
            in_rack_a,
            is_routed,
            is_x86,
            has_firecracker,
            has_kvm,
            reports_host,
        ] = traits;
        // The number of vCPUs also serves as a random number for the pool: about half of the nodes have a
        // pool of 8 GiB, which may be empty, partly claimed or overfull.
        let mut pools = BTreeMap::new();
        let has_pool = capacity.vcpus % 2 == 0;
        if has_pool {
            let claimed_bytes = u64::from(capacity.vcpus) * GIB;
            pools.insert("fast".to_owned(), pool_of_8_gib(claimed_bytes));
        }
        let mut hypervisors = BTreeSet::from([Hypervisor::KVM]);
        if has_firecracker {
            hypervisors.insert("firecracker".parse().unwrap());
        }
        let mut features = BTreeSet::new();
        if has_kvm {
            features.insert("kvm".to_owned());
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
            hypervisors,
            features,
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

/// Generates small requests. Each requirement is rare, so that many requests fit some node.
fn any_request() -> impl Strategy<Value = Placement> {
    let size = (0_u32..6, 0_u64..6, 0_u64..12);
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
    (size, requirements, groups, volume_node, rare_flag()).prop_map(
        |(size, requirements, groups, volume_node, needs_named_cpu)| {
            let (vcpus, memory_gib, disk_gib) = size;
            let (needs_label, needs_routed, needs_x86, needs_firecracker, needs_kvm, one_cell) = requirements;
            let (joins_apart, joins_together, strict) = groups;

            let mut placement = Placement {
                resources: Resources {
                    vcpus,
                    memory_bytes: memory_gib * GIB,
                    disk_bytes: disk_gib * GIB,
                },
                node: volume_node,
                one_cell,
                ..placement_with_memory(0)
            };
            // A VM that needs no space on the node's disk gets a volume in a pool instead.
            if disk_gib == 0 {
                placement.pools.insert("fast".to_owned(), (1 + memory_gib) * GIB);
            }
            if needs_named_cpu {
                placement.platform = Requirement::to_boot(Some("Nehalem"), None);
            }
            if needs_label {
                placement.node_selector = labels(&[("rack", "a")]);
            }
            if needs_routed {
                placement.network_mode = Some(NetworkMode::Routed);
            }
            if needs_x86 {
                placement.architecture = Some("x86_64".to_owned());
            }
            if needs_firecracker {
                placement.hypervisor = "firecracker".parse().unwrap();
            }
            if needs_kvm {
                placement.features.insert("kvm".to_owned());
            }
            // `check_history` fills in the members of the groups.
            if joins_apart {
                placement.groups.push(group(GroupRule::Apart, strict, &[]));
            }
            if joins_together {
                placement.groups.push(group(GroupRule::Together, strict, &[]));
            }
            placement
        },
    )
}

/// Checks random histories on a scheduler. The error describes the first failing history, after shrinking.
fn check_random_histories(scheduler: &Scheduler, cases: u32) -> Result<(), String> {
    let nodes = prop::collection::vec(any_node(), 1..6).prop_map(|nodes| {
        let named = |(i, node)| NodeView {
            name: format!("node{i}"),
            ..node
        };
        nodes.into_iter().enumerate().map(named).collect::<Vec<_>>()
    });
    let step = (any_request(), any::<u64>(), prop::bool::weighted(0.3)).prop_map(
        |(request, random, delete_oldest)| HistoryStep {
            request,
            random,
            delete_oldest,
        },
    );
    let steps = prop::collection::vec(step, 1..40);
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
    let rng = TestRng::deterministic_rng(Default::default());
    let mut runner = TestRunner::new_with_rng(config, rng);
    let result = runner.run(&(nodes, policy, steps), |(nodes, policy, steps)| {
        check_history(scheduler, nodes, &policy, &steps).map_err(TestCaseError::fail)
    });
    result.map_err(|error| error.to_string())
}

#[test]
fn never_oversubscribes_and_reports_every_failed_filter() {
    assert_eq!(check_random_histories(&real_scheduler, 2000), Ok(()));
}

/// Returns a mutant that runs the real scheduler after applying `mutate` to every node.
fn mutating_nodes(mutate: fn(&mut NodeView)) -> Box<Scheduler> {
    Box::new(move |view: &Cluster, request: &Placement, random: u64| {
        let mut mutated = Cluster::new(view.policy.clone());
        for entry in &view.entries {
            let mut node = entry.node.clone();
            mutate(&mut node);
            mutated.upsert(node);
        }
        real_scheduler(&mutated, request, random)
    })
}

/// Returns a mutant that runs the real scheduler after applying `mutate` to the request.
fn mutating_request(mutate: fn(&mut Placement)) -> Box<Scheduler> {
    Box::new(move |view: &Cluster, request: &Placement, random: u64| {
        let mut mutated = request.clone();
        mutate(&mut mutated);
        real_scheduler(view, &mutated, random)
    })
}

/// Returns a mutant that ignores the filter for `reason`. The match is exhaustive, so a new reason does not
/// compile until it has a mutant.
fn mutant_ignoring(reason: &RejectionReason) -> Box<Scheduler> {
    match reason {
        RejectionReason::NotAlive => mutating_nodes(|node| node.alive = true),
        RejectionReason::NotSchedulable => mutating_nodes(|node| node.schedulable = true),
        RejectionReason::Label(_) => mutating_request(|request| request.node_selector = Labels::default()),
        RejectionReason::NetworkMode(_) => mutating_request(|request| request.network_mode = None),
        RejectionReason::Hypervisor(_) => mutating_request(|request| request.hypervisor = Hypervisor::KVM),
        RejectionReason::Architecture(_) => mutating_request(|request| request.architecture = None),
        RejectionReason::Feature(_) => mutating_request(|request| request.features.clear()),
        RejectionReason::Platform(_) => mutating_request(|request| request.platform = Requirement::default()),
        RejectionReason::Device(_) => mutating_request(|request| request.excluded.clear()),
        RejectionReason::Volume(_) => mutating_request(|request| request.node = None),
        RejectionReason::AntiAffinity(_) => mutating_request(|request| {
            request.groups.retain(|group| group.rule != GroupRule::Apart);
        }),
        RejectionReason::Affinity(_) => mutating_request(|request| {
            request.groups.retain(|group| group.rule != GroupRule::Together);
        }),
        RejectionReason::NoPool(_) | RejectionReason::UnusablePool { .. } => mutating_nodes(|node| {
            node.pools.entry("fast".to_owned()).or_insert(pool_of_8_gib(0));
        }),
        RejectionReason::Pool(..) => mutating_nodes(|node| {
            node.pools.values_mut().for_each(|pool| *pool = pool_of_8_gib(0));
        }),
        RejectionReason::Vcpus { .. } => mutating_nodes(|node| node.claimed.vcpus = 0),
        RejectionReason::Memory { .. } => mutating_nodes(|node| node.claimed.memory_bytes = 0),
        RejectionReason::Disk { .. } => mutating_nodes(|node| node.claimed.disk_bytes = 0),
        RejectionReason::Cell => mutating_nodes(|node| node.claimed_in_cells.clear()),
    }
}

#[test]
fn every_mutant_is_detected() {
    // Only the variant selects the mutant, so all fields are placeholders. `Device` is left out, because
    // random requests never exclude a node.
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
    let assert_detected = |description: &str, scheduler: &Scheduler| {
        assert!(
            check_random_histories(scheduler, 400).is_err(),
            "mutant not detected: {description}"
        );
    };
    for reason in &reasons {
        assert_detected(
            &format!("{reason:?} is ignored"),
            mutant_ignoring(reason).as_ref(),
        );
    }
    assert_detected("the reserve is ignored", &mutant_without_reserve);
    assert_detected("only the first reason is reported", &mutant_reporting_one_reason);
    assert_detected("a busy cluster is reported as full", &mutant_refusing_when_busy);
}

fn mutant_without_reserve(view: &Cluster, request: &Placement, random: u64) -> DecisionResult {
    let policy = Policy {
        reserve: Resources::default(),
        ..view.policy.clone()
    };
    let nodes = view.entries.iter().map(|entry| entry.node.clone());
    real_scheduler(&cluster(nodes, policy), request, random)
}

fn mutant_reporting_one_reason(view: &Cluster, request: &Placement, random: u64) -> DecisionResult {
    let mut result = real_scheduler(view, request, random);
    if let Err(error) = &mut result {
        for (_, reasons) in &mut error.rejected {
            reasons.truncate(1);
        }
    }
    result
}

fn mutant_refusing_when_busy(view: &Cluster, request: &Placement, random: u64) -> DecisionResult {
    if view.entries.iter().any(|entry| entry.node.claimed.vcpus > 4) {
        return Err(view.placement_error(request));
    }
    real_scheduler(view, request, random)
}

proptest! {
    /// The result does not depend on the order in which nodes were inserted, or on their earlier states.
    #[test]
    fn the_same_picture_gives_the_same_answer(
        nodes in prop::collection::vec((any_node(), any::<u32>()), 1..12),
        request in any_request(),
        random in any::<u64>(),
    ) {
        // Each node comes with a random number, which decides its position in the second cluster.
        let mut named: Vec<(NodeView, u32)> = Vec::new();
        for (i, (node, order)) in nodes.into_iter().enumerate() {
            named.push((NodeView { name: format!("node{i}"), ..node }, order));
        }
        let in_order = cluster(named.iter().map(|(node, _)| node.clone()), Policy::default());

        // The second cluster starts with outdated nodes in another order, and with one extra node.
        let mut shuffled = named;
        shuffled.sort_by_key(|(_, order)| *order);
        let outdated = shuffled.iter().map(|(node, _)| NodeView { alive: !node.alive, ..node.clone() });
        let mut reordered = cluster(outdated, Policy::default());
        reordered.upsert(node("gone", 0));

        // Bring it up to date. About half of the nodes are removed first; the others are replaced in place.
        for (node, order) in shuffled {
            if order % 2 == 0 {
                reordered.remove(&node.name);
            }
            reordered.upsert(node);
        }
        prop_assert!(reordered.remove("gone"));
        prop_assert!(!reordered.remove("gone"));

        prop_assert_eq!(
            in_order.decide(&request, Pick::NearBest, random),
            reordered.decide(&request, Pick::NearBest, random)
        );
        prop_assert_eq!(in_order.explain(&request), reordered.explain(&request));
    }
}
