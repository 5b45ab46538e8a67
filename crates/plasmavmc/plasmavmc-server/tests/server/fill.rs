//! Load test in which three servers, backed by a real Chainfire, fill many nodes exactly to capacity.
//!
//! The nodes are simulated: their records and sessions are in the store, but they have no agents. The default
//! run is scaled down; `./test --full` sends 5000 creates for 4000 slots on 200 nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures::StreamExt;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{QuotaLimits, Vm, VmCreate};

use crate::harness::{Cluster, WAIT_TIMEOUT, name};
use crate::races::{SERVERS, ServerGroup, start_three_servers};

/// Number of VMs that fit on a node.
const VMS_PER_NODE: usize = 20;
const CONCURRENT_CREATES: usize = 300;
/// VM quota of the project `limited`, which requests more VMs than this.
const VM_QUOTA: u32 = 50;
/// One request in this many goes to the project `limited`.
const LIMITED_REQUEST_INTERVAL: usize = 5;
const DEFAULT_VM_MEMORY_BYTES: u64 = 256 << 20;
/// Maximum number of consecutive retryable errors for one creation.
const MAX_RETRIES: u32 = 60;

struct TestScale {
    nodes: usize,
    creates: usize,
}

fn test_scale() -> TestScale {
    match test_env::Level::current() {
        test_env::Level::Full => TestScale {
            nodes: 200,
            creates: 5000,
        },
        _ => TestScale {
            nodes: 14,
            creates: 350,
        },
    }
}

/// Writes the node record and session key that a registered agent would have. The node fits exactly
/// `VMS_PER_NODE` VMs of the default size.
async fn register_simulated_node(cluster: &Cluster, lease: i64, node: &str) {
    let info = serde_json::json!({
        "version": 1, "network_mode": "routed", "accelerator": "tcg", "accelerator_reason": "simulated",
        "capacity": {"vcpus": 64, "memory_bytes": DEFAULT_VM_MEMORY_BYTES * VMS_PER_NODE as u64, "disk_bytes": 1_u64 << 40},
        "labels": {}, "agent_version": "sim", "boot_id": "boot", "schedulable": true, "features": ["trash"],
    });
    let info_key = format!("/plasmavmc/v1/nodes/{node}/info");
    cluster.store.put(&info_key, info.to_string()).await.unwrap();
    let session = format!("/plasmavmc/v1/sessions/{node}");
    cluster.store.put_with_lease(&session, "{}", lease).await.unwrap();
}

/// Creates a VM, retrying with the same idempotency key after `Unavailable` or `DeadlineExceeded`.
pub(crate) async fn create_with_retries(
    client: &PlasmaClient,
    project: &Name,
    vm: String,
) -> Result<Vm, (ErrorKind, String)> {
    let request = VmCreate::new(&vm, "tiny");
    let key = format!("fill-{vm}");
    let mut retries = 0;
    loop {
        match client.create_vm(project, &request, Some(&key)).await {
            Ok(vm) => return Ok(vm),
            Err(error) => match error.kind().unwrap() {
                ErrorKind::Unavailable | ErrorKind::DeadlineExceeded if retries < MAX_RETRIES => retries += 1,
                kind => return Err((kind, error.to_string())),
            },
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_slot_is_filled_once_and_quotas_are_exact() {
    let TestScale { nodes, creates } = test_scale();
    let slots = nodes * VMS_PER_NODE;
    let cluster = Cluster::start_on_chainfire().await;
    let ServerGroup { servers, clients } = start_three_servers(&cluster).await;
    cluster.iam.project("limited").unwrap();

    // The server writes the cluster id on first use, normally when the first agent connects. Listing orphans
    // has the same effect. The id must be written before the nodes: if the nodes were older than the id, the
    // server would assume that the store was restored, and wait for them to report.
    clients[0].list_orphans().await.unwrap();

    let session_ttl_s = 3600;
    let lease = cluster.store.lease_grant(session_ttl_s).await.unwrap();
    let registrations = (0..nodes).map(|number| {
        let cluster = &cluster;
        let lease = lease.id();
        async move { register_simulated_node(cluster, lease, &format!("node{number:03}")).await }
    });
    futures::stream::iter(registrations)
        .buffer_unordered(32)
        .collect::<Vec<()>>()
        .await;

    let limits = QuotaLimits {
        vms: Some(VM_QUOTA),
        ..QuotaLimits::default()
    };
    let unlimited = name("default");
    let limited = name("limited");
    clients[0].set_quota(&limited, &limits).await.unwrap();

    let started_at = Instant::now();

    // In total, the requests exceed the capacity.
    let requests = (0..creates).map(|number| {
        let project = if number % LIMITED_REQUEST_INTERVAL == 0 {
            &limited
        } else {
            &unlimited
        };
        let client = &clients[number % SERVERS];
        async move {
            let outcome = create_with_retries(client, project, format!("vm-{number}")).await;
            (project, outcome)
        }
    });
    let outcomes: Vec<_> = futures::stream::iter(requests)
        .buffer_unordered(CONCURRENT_CREATES)
        .collect()
        .await;
    let elapsed = started_at.elapsed();

    // Every request was either placed or refused for lack of a node or of quota.
    let mut placed: Vec<&Vm> = Vec::new();
    let mut refused: BTreeMap<&str, usize> = BTreeMap::new();
    let mut by_project: BTreeMap<&Name, u32> = BTreeMap::new();
    for (project, outcome) in &outcomes {
        match outcome {
            Ok(vm) => {
                *by_project.entry(project).or_default() += 1;
                placed.push(vm);
            }
            Err((ErrorKind::ResourceExhausted, text)) if text.starts_with("no node can take the VM") => {
                *refused.entry("no node").or_default() += 1;
            }
            Err((ErrorKind::ResourceExhausted, text)) if text.starts_with("the project has 50 VMs") => {
                *refused.entry("quota").or_default() += 1;
            }
            Err(other) => panic!("refused for another reason: {other:?}"),
        }
    }
    eprintln!(
        "{creates} creates for {slots} slots on {nodes} nodes through {SERVERS} servers: {} placed, refused {refused:?}, \
         {elapsed:.1?}, {:.0} placed a second",
        placed.len(),
        placed.len() as f64 / elapsed.as_secs_f64()
    );

    let limited_vms = by_project.get(&limited).copied().unwrap_or(0);
    assert!(
        limited_vms <= VM_QUOTA,
        "{limited_vms} VMs in a project that may have {VM_QUOTA}"
    );

    // The project `limited` may stay below its quota if the nodes fill up first. Apart from that, a request
    // is refused only when every slot is taken.
    let unlimited_requests = creates - creates.div_ceil(LIMITED_REQUEST_INTERVAL);
    assert_eq!(
        placed.len(),
        slots.min(unlimited_requests + limited_vms as usize),
        "not filled exactly"
    );
    assert_store_matches_responses(&cluster, &clients[1], &placed, &by_project).await;
    drop(servers);
}

/// Checks that the store matches the responses: ids and addresses are unique, no node is oversubscribed, and
/// quota usage equals the sum of the VMs.
async fn assert_store_matches_responses(
    cluster: &Cluster,
    client: &PlasmaClient,
    placed: &[&Vm],
    by_project: &BTreeMap<&Name, u32>,
) {
    let ids: BTreeSet<_> = placed.iter().map(|vm| vm.id).collect();
    let addresses: BTreeSet<_> = placed.iter().map(|vm| vm.address.unwrap()).collect();
    assert_eq!(ids.len(), placed.len(), "an id or address was assigned twice");
    assert_eq!(
        addresses.len(),
        placed.len(),
        "an id or address was assigned twice"
    );
    let mut by_node: BTreeMap<&str, u32> = BTreeMap::new();
    for vm in placed {
        *by_node.entry(vm.node.as_deref().unwrap()).or_default() += 1;
    }
    for node in client.list_nodes().await.unwrap().items {
        let placed_on_node = by_node.get(node.name.as_str()).copied().unwrap_or(0);
        assert_eq!(
            node.vms, placed_on_node,
            "{}: claims and responses differ",
            node.name
        );
        assert!(
            node.memory_bytes_claimed <= node.memory_bytes,
            "{} is oversubscribed",
            node.name
        );
    }
    for (project, vms) in by_project {
        let quota = client.get_quota(project).await.unwrap();
        assert_eq!(quota.vms_used, *vms, "{project}");
        assert_eq!(quota.vcpus_used, *vms, "{project}");
        assert_eq!(
            quota.memory_bytes_used,
            u64::from(*vms) * DEFAULT_VM_MEMORY_BYTES,
            "{project}"
        );
    }

    // Each VM has exactly one record, name, address and assignment to a node.
    for prefix in ["vms", "vmnames", "addresses", "assign"] {
        let listing = cluster
            .store
            .with_deadline(WAIT_TIMEOUT)
            .list(format!("/plasmavmc/v1/{prefix}/"))
            .await;
        assert_eq!(listing.unwrap().kvs.len(), placed.len(), "{prefix}");
    }
}
