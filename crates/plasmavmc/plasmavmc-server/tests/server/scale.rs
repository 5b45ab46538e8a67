//! Scale test with many agents and VMs, during which servers are killed repeatedly.
//!
//! The agents are simulated and speak the real protocol. The store is a real Chainfire member. The default
//! run is scaled down; `./test --full` uses 1000 agents and 20 000 VMs.

use std::time::{Duration, Instant};

use futures::StreamExt;
use plasmavmc_client::types::VmState;
use test_env::wait;

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::fill::create_with_retries;
use crate::harness::{Cluster, Server, name};
use crate::races::SERVERS;

const CONCURRENT_CREATES: usize = 100;
/// Number of projects over which the VMs are spread.
const PROJECTS: usize = 40;
const CONCURRENT_AGENT_STARTS: usize = 32;
/// The memory of a VM whose request does not specify any.
const DEFAULT_VM_MEMORY_MIB: u64 = 256;
/// Each node has room for this many VMs beyond its even share.
const SPARE_VMS_PER_NODE: usize = 5;

struct Scale {
    agents: usize,
    vms: usize,
    kill_interval: Duration,
    /// Interval of the servers' periodic reconciliation, in seconds.
    sweep_s: u64,
    /// Time limit for all nodes to register and all VMs to run.
    timeout: Duration,
}

fn scale() -> Scale {
    match test_env::Level::current() {
        test_env::Level::Full => Scale {
            agents: 1000,
            vms: 20_000,
            kill_interval: Duration::from_secs(30),
            sweep_s: 30,
            timeout: Duration::from_secs(1800),
        },
        _ => Scale {
            agents: 10,
            vms: 60,
            kill_interval: Duration::from_secs(2),
            sweep_s: 1,
            timeout: Duration::from_secs(180),
        },
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_agents_converge_while_servers_are_killed() {
    let scale = scale();
    let cluster = Cluster::start_on_chainfire().await;
    let projects: Vec<_> = (0..PROJECTS)
        .map(|number| name(&format!("project{number}")))
        .collect();
    for project in &projects {
        cluster.iam.project(project.as_str()).unwrap();
    }
    let token = cluster.admin_token();
    let mut config = Cluster::default_config();
    config.sweep_s = scale.sweep_s;
    let mut servers = Vec::new();
    for number in 0..SERVERS {
        servers.push(
            cluster
                .start_server_with(&format!("vmc-{number}"), config.clone())
                .await,
        );
    }
    let clients: Vec<_> = servers
        .iter()
        .map(|server| cluster.client_with(server, token.clone()))
        .collect();
    cluster.import_image(&clients[0], "tiny").await;
    let hubs: Vec<_> = servers.iter().map(Server::endpoint).collect();
    let profile = NodeProfile {
        vcpus: 64,
        memory_mib: DEFAULT_VM_MEMORY_MIB * (scale.vms / scale.agents + SPARE_VMS_PER_NODE) as u64,
        ..SMALL
    };

    // Start the agents, spread over the servers.
    let started_at = Instant::now();
    let agent_starts = (0..scale.agents).map(|number| {
        let cluster = &cluster;
        let mut hubs = hubs.clone();
        hubs.rotate_left(number % SERVERS);
        async move { SimAgent::start(cluster, &format!("node{number:04}"), hubs, profile).await }
    });
    let agents: Vec<_> = futures::stream::iter(agent_starts)
        .buffer_unordered(CONCURRENT_AGENT_STARTS)
        .collect()
        .await;
    let remaining = || scale.timeout.saturating_sub(started_at.elapsed());
    wait::until_async("all nodes register", remaining(), async || {
        clients[0].list_nodes().await.unwrap().items.len() >= scale.agents
    })
    .await;
    eprintln!(
        "{} agents registered after {:.1?}",
        scale.agents,
        started_at.elapsed()
    );

    // Create the VMs and wait until they run, while servers are killed.
    let load_started_at = Instant::now();
    let create_vms = async {
        let requests = (0..scale.vms).map(|number| {
            let client = &clients[number % SERVERS];
            let project = &projects[number % PROJECTS];
            async move {
                let started_at = Instant::now();
                create_with_retries(client, project, format!("vm-{number}"))
                    .await
                    .unwrap();
                started_at.elapsed()
            }
        });
        let mut latencies: Vec<_> = futures::stream::iter(requests)
            .buffer_unordered(CONCURRENT_CREATES)
            .collect()
            .await;
        latencies.sort_unstable();
        let placed_in = load_started_at.elapsed();
        let vm_count = latencies.len();
        eprintln!(
            "{vm_count} VMs placed in {placed_in:.1?}, {:.0} a second with {CONCURRENT_CREATES} at once; a response took p50 {:.0?}, p99 {:.0?}",
            vm_count as f64 / placed_in.as_secs_f64(),
            latencies[vm_count / 2],
            latencies[vm_count * 99 / 100]
        );

        // Count the guests on the agents, because polling the API for all VMs would add load of its own.
        wait::until_async("all guests run", remaining(), async || {
            agents.iter().map(|agent| agent.guests().len()).sum::<usize>() >= vm_count
        })
        .await;
        eprintln!(
            "all guests run {:.1?} after the last was placed",
            load_started_at.elapsed() - placed_in
        );
    };
    let mut kills = 0;
    // Dropping the sender tells `kill_servers` that the load has ended.
    let (done_tx, mut done_rx) = tokio::sync::oneshot::channel::<()>();
    let load = async move {
        create_vms.await;
        drop(done_tx);
    };

    // Kill a server whenever `kill_interval` passes before the load ends. The loop ends only between kills,
    // so every killed server gets a replacement at its address, to which the clients keep sending requests.
    let kill_servers = async {
        while tokio::time::timeout(scale.kill_interval, &mut done_rx)
            .await
            .is_err()
        {
            let victim = servers.remove(0);
            kills += 1;
            let name = format!("vmc-{}", SERVERS + kills);
            servers.push(cluster.replace_server(victim, &name, config.clone()).await);
        }
    };
    tokio::join!(load, kill_servers);

    // Kill one more server. Its agents reconnect and resend the reports that the killed servers missed.
    let last = servers.remove(0);
    servers.push(cluster.replace_server(last, "vmc-last", config.clone()).await);
    let last_kill_at = Instant::now();
    wait::until_async("all VMs are known to run", remaining(), async || {
        let mut running = 0;
        for project in &projects {
            // A failed request counts as no VMs, so the wait continues.
            let vms = clients[1].all_vms(project, usize::MAX).await.unwrap_or_default();
            running += vms.iter().filter(|vm| vm.state == VmState::Running).count();
        }
        running == scale.vms
    })
    .await;
    eprintln!(
        "{kills} servers killed; all VMs are known to run {:.1?} after the last kill",
        last_kill_at.elapsed()
    );

    check_no_duplicates(&cluster, &agents, &scale).await;
}

/// Every VM was created once and started once.
async fn check_no_duplicates(cluster: &Cluster, agents: &[SimAgent], scale: &Scale) {
    let restarted_guests = agents
        .iter()
        .flat_map(SimAgent::guests)
        .filter(|guest| guest.starts != 1)
        .count();
    assert_eq!(restarted_guests, 0, "guests were started more than once");
    let store = cluster.store.with_deadline(scale.timeout);
    for prefix in ["vms", "vmnames", "addresses", "assign"] {
        let listing = store.list(format!("/plasmavmc/v1/{prefix}/")).await.unwrap();
        assert_eq!(listing.kvs.len(), scale.vms, "{prefix}");
    }
}
