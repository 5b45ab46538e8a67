//! Tests of edge plans and load balancer placement on small in-memory states.
//!
//! A node's *plan* lists the external (*edge*) addresses that it serves. One node *announces* an address on
//! the LAN. A *relay* is a port on a backend's node that passes a load balancer's traffic to the VM.

use std::collections::BTreeMap;

use hearth_types::{Labels, Name, ProjectId, VmId};
use plasmavmc_client::edge::{LoadBalancerHealthCheck, LoadBalancerListener, TransportProtocol};
use plasmavmc_store::Stored;
use plasmavmc_store::network::edge::{
    Allocation, BalancerSettings, EdgeRecord, FloatingIp, Forward, LoadBalancer, Pool, StatusRecord, Target,
};
use uuid::Uuid;

use super::placement::Candidates;
use super::state::{EdgeState, RoutedNic, VmSummary};
use crate::node_cache::DrainState::{self, Active, Draining};

const PROJECT: ProjectId = ProjectId::from_uuid(Uuid::from_u128(1));
const VM_ON_A: u128 = 1;
const VM_ON_B: u128 = 2;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn target(vm: u128) -> Target {
    Target {
        vm: VmId::from_uuid(Uuid::from_u128(vm)),
        nic: 0,
        serial: 0,
    }
}

fn forward(port: u16, vm: u128) -> Forward {
    Forward {
        protocol: TransportProtocol::Tcp,
        port,
        last_port: port,
        target: target(vm),
        target_port: 22,
    }
}

fn web_labels() -> Labels {
    BTreeMap::from([("app".to_owned(), "web".to_owned())])
        .try_into()
        .unwrap()
}

fn allocation() -> Allocation {
    Allocation {
        address: "192.0.2.7".parse().unwrap(),
        pool: name("public"),
        created_at_ms: 0,
        is_node_address: false,
    }
}

/// Builds a state with the live nodes a, b and c, at 10.0.0.1 to 10.0.0.3. Nodes a and b each run one VM with
/// [`web_labels`]. `edit` adds the project's external addresses.
fn three_nodes(edit: impl FnOnce(&mut EdgeRecord)) -> EdgeState {
    let mut state = EdgeState::default();
    for (number, node) in [(1_u8, "a"), (2, "b"), (3, "c")] {
        state.live_nodes.insert(name(node));
        let status = StatusRecord {
            version: 1,
            node_address: Some([10, 0, 0, number].into()),
            addresses: BTreeMap::new(),
            unreachable: [].into(),
        };
        state.statuses.insert(name(node), status);
    }
    for (number, node) in [(VM_ON_A, "a"), (VM_ON_B, "b")] {
        let nic = RoutedNic {
            serial: 0,
            has_ipv6: false,
        };
        let summary = VmSummary {
            name: name("vm"),
            labels: web_labels(),
            node: name(node),
            migrating_to: None,
            running: true,
            nics: [(0, nic)].into(),
        };
        state
            .vms
            .entry(PROJECT)
            .or_default()
            .insert(target(number).vm, summary);
    }
    let mut value = EdgeRecord::new(name("shop"));
    edit(&mut value);
    state.projects.insert(PROJECT, Stored { value, revision: 1 });
    state
}

fn with_floating_ip(attached: Option<Target>, forwards: Vec<Forward>) -> EdgeState {
    let ip = FloatingIp {
        allocation: allocation(),
        description: String::new(),
        attached,
        forwards,
        labels: Labels::default(),
    };
    three_nodes(|record| {
        record.floating_ips.insert(name("ip"), ip);
    })
}

fn vm_mut(state: &mut EdgeState, number: u128) -> &mut VmSummary {
    state
        .vms
        .get_mut(&PROJECT)
        .unwrap()
        .get_mut(&target(number).vm)
        .unwrap()
}

/// Makes `node` report that it has no working link for the address of [`allocation`].
fn lose_link(state: &mut EdgeState, node: &str) {
    let status = state.statuses.get_mut(&name(node)).unwrap();
    status.unreachable.insert(allocation().address);
}

/// Runs a placement and stores its changes. Returns the node and relay ports of the load balancer `lb`, as
/// `NODE [PORTS]`.
fn place(state: &mut EdgeState, nodes: &[(&str, DrainState)]) -> String {
    let candidates: Candidates = nodes
        .iter()
        .map(|(node, drain_state)| (name(node), *drain_state))
        .collect();
    for (project, value) in state.placement_changes(&candidates) {
        state.projects.insert(project, Stored { value, revision: 2 });
    }
    assert!(
        state.placement_changes(&candidates).is_empty(),
        "a second pass changes something"
    );
    let balancer = &state.projects[&PROJECT].value.load_balancers[&name("lb")];
    let ports: Vec<u16> = balancer.relays.iter().map(|relay| relay.port).collect();
    format!("{} {ports:?}", balancer.node.as_ref().unwrap())
}

/// Returns how many addresses the plans of nodes a, b and c have.
fn address_counts(state: &EdgeState) -> [usize; 3] {
    ["a", "b", "c"].map(|node| state.plan(&name(node)).addresses.len())
}

#[test]
fn a_floating_ip_goes_to_both_nodes_of_a_migration_and_not_to_a_replaced_nic() {
    let mut state = with_floating_ip(Some(target(VM_ON_A)), Vec::new());
    assert_eq!(address_counts(&state), [1, 0, 0]);
    vm_mut(&mut state, VM_ON_A).migrating_to = Some(name("c"));
    assert_eq!(address_counts(&state), [1, 0, 1]);
    // Another serial means that a new NIC has replaced the one with the floating IP.
    vm_mut(&mut state, VM_ON_A).nics.get_mut(&0).unwrap().serial = 9;
    assert_eq!(address_counts(&state), [0, 0, 0]);
}

#[test]
fn one_live_node_announces_port_forwards() {
    let mut state = with_floating_ip(None, vec![forward(2201, VM_ON_A), forward(2202, VM_ON_B)]);
    let announcers =
        |state: &EdgeState| ["a", "b"].map(|node| state.plan(&name(node)).addresses[0].announce_forwards);
    assert_eq!(address_counts(&state), [1, 1, 0]);
    assert_eq!(announcers(&state), [true, false]);
    let plan = state.plan(&name("a"));
    let peers: Vec<&str> = plan.addresses[0]
        .forwards
        .iter()
        .map(|forward| forward.peer.as_str())
        .collect();
    // The peer is the address of the target VM's node. It is empty for a VM on the same node.
    assert_eq!(peers, ["", "10.0.0.2"]);

    // Node b takes over when node a fails.
    state.live_nodes.remove(&name("a"));
    assert_eq!(announcers(&state), [false, true]);
}

#[test]
fn a_load_balancer_moves_only_when_it_must_and_backends_keep_their_ports() {
    let mut listener = LoadBalancerListener::default();
    // This is also the first relay port, so the relays must start at 61001.
    listener.port = 61_000;
    let balancer = LoadBalancer {
        labels: Labels::default(),
        allocation: allocation(),
        settings: BalancerSettings {
            selector: web_labels(),
            listeners: vec![listener],
            check: LoadBalancerHealthCheck::default(),
            allowed_sources: Vec::new(),
        },
        node: None,
        relays: Vec::new(),
    };
    let mut state = three_nodes(|record| {
        record.load_balancers.insert(name("lb"), balancer);
    });

    // The first placement chooses node a and a port for each VM. The relay on node b expects traffic from a.
    assert_eq!(
        place(&mut state, &[("a", Active), ("b", Active)]),
        "a [61001, 61002]"
    );
    assert_eq!(state.plan(&name("b")).relays[0].peer, "10.0.0.1");

    // The load balancer moves when node a fails, and does not move back when it returns.
    assert_eq!(place(&mut state, &[("b", Active)]), "b [61001, 61002]");
    assert_eq!(
        place(&mut state, &[("a", Active), ("b", Active)]),
        "b [61001, 61002]"
    );

    // A stopped backend loses its relay, and a draining node loses the load balancer.
    vm_mut(&mut state, VM_ON_A).running = false;
    assert_eq!(place(&mut state, &[("a", Active), ("b", Draining)]), "a [61002]");
    // Without candidates, the load balancer stays.
    assert_eq!(place(&mut state, &[]), "a [61002]");

    // Other nodes list the address as standby, because the load balancer may move to them.
    assert_eq!(state.plan(&name("c")).standby[0].address, "192.0.2.7");

    // The load balancer leaves a node without a link for its address, even for a node that is being drained.
    lose_link(&mut state, "a");
    assert_eq!(place(&mut state, &[("a", Active), ("b", Draining)]), "b [61002]");
    // It stays where it is if no node has a link.
    lose_link(&mut state, "b");
    assert_eq!(place(&mut state, &[("a", Active), ("b", Active)]), "b [61002]");
}

#[test]
fn node_address_forwards_only_granted_ports_on_the_owner_and_target_nodes() {
    let mut state = with_floating_ip(None, vec![forward(80, VM_ON_A), forward(81, VM_ON_B)]);
    let record = &mut state.projects.get_mut(&PROJECT).unwrap().value;
    record
        .floating_ips
        .get_mut(&name("ip"))
        .unwrap()
        .allocation
        .is_node_address = true;
    // Node c owns the address and grants only port 80.
    let pool = Pool {
        ranges: vec!["192.0.2.7".parse().unwrap()],
        node: Some(name("c")),
        ports: vec![(80, 80)],
        ..Default::default()
    };
    state.pools.pools.insert(name("public"), pool);

    let [on_a, on_b, on_c] = ["a", "b", "c"].map(|node| state.plan(&name(node)).node_addresses.pop());
    // Node a hosts the target of port 80.
    let on_a = on_a.unwrap();
    assert!(!on_a.announce_forwards);
    assert_eq!(on_a.forwards.len(), 1);
    // Node b hosts only the target of port 81, which is not granted.
    assert_eq!(on_b, None);
    // Node c announces its own address.
    let on_c = on_c.unwrap();
    assert!(on_c.announce_forwards);
    assert_eq!(on_c.forwards.len(), 1);

    // A node's own address is not listed among the ordinary addresses.
    assert_eq!(address_counts(&state), [0, 0, 0]);
}
