//! Scale test with many agents and VMs, during which servers are killed repeatedly.
//!
//! The agents are simulated and speak the real protocol. The store is a real Chainfire member. The default
//! run is scaled down; `./test --full` uses 1000 agents and 20 000 VMs.

use std::time::{Duration, Instant};

use futures::StreamExt;
use plasmavmc_client::types::VmState;
use test_env::wait;

use crate::agent::{SMALL, SimAgent, Size};
use crate::fill::create;
use crate::harness::{Cluster, Server, name};
use crate::races::SERVERS;

const AT_ONCE: usize = 100;
/// Number of projects over which the VMs are spread.
const PROJECTS: usize = 40;
const COMING: usize = 32;

struct Scale {
    agents: usize,
    vms: usize,
    kill_every: Duration,
    sweep_s: u64,
    /// Time limit for all nodes to register and all VMs to run.
    patience: Duration,
}

fn scale() -> Scale {
    match test_env::Level::current() {
        test_env::Level::Full => Scale {
            agents: 1000,
            vms: 20_000,
            kill_every: Duration::from_secs(30),
            sweep_s: 30,
            patience: Duration::from_secs(1800),
        },
        _ => Scale {
            agents: 10,
            vms: 60,
            kill_every: Duration::from_secs(2),
            sweep_s: 1,
            patience: Duration::from_secs(180),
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
        cluster.world.project(project.as_str()).unwrap();
    }
    let token = cluster.admin_token();
    let mut config = Cluster::config();
    config.sweep_s = scale.sweep_s;
    let mut servers = Vec::new();
    for number in 0..SERVERS {
        servers.push(
            cluster
                .server_with(&format!("vmc-{number}"), config.clone())
                .await,
        );
    }
    let clients: Vec<_> = servers
        .iter()
        .map(|server| cluster.client_with(server, token.clone()))
        .collect();
    cluster.import(&clients[0], "tiny").await;
    let hubs: Vec<_> = servers.iter().map(Server::endpoint).collect();
    let size = Size {
        vcpus: 64,
        memory_mib: 256 * (scale.vms / scale.agents + 5) as u64,
        ..SMALL
    };
    let begin = Instant::now();
    let coming = (0..scale.agents).map(|number| {
        let cluster = &cluster;
        let mut hubs = hubs.clone();
        hubs.rotate_left(number % SERVERS);
        async move { SimAgent::start(cluster, &format!("node{number:04}"), hubs, size).await }
    });
    let agents: Vec<_> = futures::stream::iter(coming)
        .buffer_unordered(COMING)
        .collect()
        .await;
    let remaining = || scale.patience.saturating_sub(begin.elapsed());
    wait::until_async("all nodes register", remaining(), async || {
        clients[0].list_nodes().await.unwrap().items.len() >= scale.agents
    })
    .await;
    eprintln!("{} agents registered after {:.1?}", scale.agents, begin.elapsed());

    let started = Instant::now();
    let running = async {
        let asked = (0..scale.vms).map(|number| {
            let client = &clients[number % SERVERS];
            let project = &projects[number % PROJECTS];
            async move {
                let begin = Instant::now();
                create(client, project, format!("vm-{number}")).await.unwrap();
                begin.elapsed()
            }
        });
        let mut took: Vec<_> = futures::stream::iter(asked)
            .buffer_unordered(AT_ONCE)
            .collect()
            .await;
        took.sort_unstable();
        let placed_in = started.elapsed();
        let all = took.len();
        eprintln!(
            "{all} VMs placed in {placed_in:.1?}, {:.0} a second with {AT_ONCE} at once; a response took p50 {:.0?}, p99 {:.0?}",
            all as f64 / placed_in.as_secs_f64(),
            took[all / 2],
            took[all * 99 / 100]
        );
        // Count the guests on the agents, because polling the API for all VMs would add load of its own.
        wait::until_async("all guests run", remaining(), async || {
            agents.iter().map(|agent| agent.guests().len()).sum::<usize>() >= all
        })
        .await;
        eprintln!(
            "all guests run {:.1?} after the last was placed",
            started.elapsed() - placed_in
        );
    };
    let mut kills = 0;
    let (over, mut is_over) = tokio::sync::oneshot::channel::<()>();
    let running = async move {
        running.await;
        drop(over);
    };
    // The loop ends only between kills, so every killed server is replaced. Its clients keep sending requests
    // to that address.
    let killing = async {
        while tokio::time::timeout(scale.kill_every, &mut is_over)
            .await
            .is_err()
        {
            let victim = servers.remove(0);
            kills += 1;
            let name = format!("vmc-{}", SERVERS + kills);
            servers.push(cluster.replace(victim, &name, config.clone()).await);
        }
    };
    tokio::join!(running, killing);
    // Kill one more server, so that agents resend the reports that the previous ones missed.
    let last = servers.remove(0);
    servers.push(cluster.replace(last, "vmc-last", config.clone()).await);
    let healed = Instant::now();
    wait::until_async("all VMs are known to run", remaining(), async || {
        let mut running = 0;
        for project in &projects {
            let vms = clients[1].all_vms(project, usize::MAX).await.unwrap_or_default();
            running += vms.iter().filter(|vm| vm.state == VmState::Running).count();
        }
        running == scale.vms
    })
    .await;
    eprintln!(
        "{kills} servers killed; all VMs are known to run {:.1?} after the last kill",
        healed.elapsed()
    );
    let twice = agents
        .iter()
        .flat_map(SimAgent::guests)
        .filter(|guest| guest.starts != 1)
        .count();
    assert_eq!(twice, 0, "guests were started more than once");
    let store = cluster.store.with_deadline(scale.patience);
    for prefix in ["vms", "vmnames", "addresses", "assign"] {
        let listing = store.list(format!("/plasmavmc/v1/{prefix}/")).await.unwrap();
        assert_eq!(listing.kvs.len(), scale.vms, "{prefix}");
    }
}
