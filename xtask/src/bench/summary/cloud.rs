//! Measures a one-node cloud started by `hearth up` in its own namespaces: first idle, and then while it
//! creates VMs on 1000 simulated agents.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chainfire_client::{Client, ClientConfig};
use futures::{StreamExt, TryStreamExt};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::{config::TlsConfig, pki::Authority, tls::Identity};
use hearth_tests::Platform;
use hearth_types::Name;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use plasmavmc_client::types::VmCreate;
use plasmavmc_client::{PlasmaClient, StaticToken, tls_from_ca};
use tokio::task::JoinSet;

use super::agent::{self, Progress};
use crate::bench::cluster::write_certificate;
use crate::bench::procfs::{proc_field_mib, process_cpu_time};
use crate::bench::programs::Programs;
use crate::bench::summary::table::{Sample, Side, Table};

const AGENTS: usize = 1000;
/// Number of agents that connect concurrently.
const CONNECT_BATCH_SIZE: usize = 50;
const VMS_PER_ROUND: usize = 2000;
const CONCURRENT_REQUESTS: usize = 100;
const PROJECTS: usize = 40;
/// Time for the services to finish their startup work.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const SERVER: &str = "127.0.0.1:8444";

pub(super) fn measure(
    table: &mut Table,
    programs: &Programs,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    // Every agent has its own connection, so raise the limit on open files to its maximum.
    let (_, open_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, open_files, open_files)?;
    Platform::scenario_with_binary(programs.hearthd.with_file_name("hearth"), |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        std::thread::sleep(SETTLE_TIME);
        for _ in 0..rounds {
            let before = total_cpu_time(platform)?;
            std::thread::sleep(duration);
            let share = total_cpu_time(platform)?
                .saturating_sub(before)
                .div_duration_f64(duration);
            table.add(
                "idle one-node cloud: % of a core",
                Side::Hearth,
                Sample::cost(100.0 * share),
            );
            table.add(
                "idle one-node cloud: memory, MiB",
                Side::Hearth,
                Sample::cost(memory_mib(platform)?),
            );
        }
        // Keep the VMs off the real node.
        platform.hearth("node cordon node01").ok()?;
        let mut projects: Vec<Name> = Vec::new();
        for number in 0..PROJECTS {
            platform.hearth(&format!("iam project create p{number}")).ok()?;
            projects.push(format!("p{number}").parse()?);
        }
        // The single-project rounds would exceed the default quota.
        let unlimited = "quota set --project p0 --vms none --cpus none";
        platform.hearth(unlimited).ok()?;
        tokio::runtime::Runtime::new()?.block_on(measure_vm_creation(table, platform, &projects, rounds))
    })
}

fn pids(platform: &Platform) -> impl Iterator<Item = u32> {
    platform.sandbox().processes().into_iter().map(|(pid, _)| pid)
}

fn total_cpu_time(platform: &Platform) -> Result<Duration> {
    pids(platform).map(process_cpu_time).sum()
}

/// Returns the total PSS, so that the executable that the processes share is counted once.
fn memory_mib(platform: &Platform) -> Result<f64> {
    pids(platform)
        .map(|pid| proc_field_mib(pid, "smaps_rollup", "Pss:"))
        .sum()
}

async fn measure_vm_creation(
    table: &mut Table,
    platform: &Platform,
    projects: &[Name],
    rounds: usize,
) -> Result<()> {
    let read = |name: &str| std::fs::read_to_string(platform.data().join("pki").join(name));
    let authority = Authority::load(&read("ca.crt")?, &read("ca.key")?)?;
    let mut agents = Agents::default();
    let chainfire = agents.connect(platform, &authority).await?;
    let tls = tls_from_ca(authority.cert_pem().as_bytes())?;
    let token = Arc::new(StaticToken(platform.access_token()?));
    let client = PlasmaClient::new(&format!("https://{SERVER}"), tls, token)?;
    let mut created_count = 0;
    // The rounds alternate between one project and all projects.
    for round in 0..2 * rounds {
        let (shape, projects) = match round % 2 {
            0 => ("one project".to_owned(), &projects[..1]),
            _ => (format!("{PROJECTS} projects"), projects),
        };
        let sample = create_vms(&client, projects, created_count).await?;
        created_count += VMS_PER_ROUND;
        table.add(&format!("VMs created a second, {shape}"), Side::Hearth, sample);
        agents
            .wait_until(|progress| progress.assignments.load(Ordering::Relaxed) >= created_count)
            .await?;
        wait_until_published(&chainfire, created_count).await?;
        // The first and the last round also show how the figures change as the VMs accumulate.
        if round == 0 || round + 1 == 2 * rounds {
            let title = format!("{AGENTS} nodes, {created_count} VMs");
            table.add(&format!("{title}: VMs created a second"), Side::Hearth, sample);
            table.add(
                &format!("{title}: memory, MiB"),
                Side::Hearth,
                Sample::cost(memory_mib(platform)?),
            );
        }
    }
    Ok(())
}

/// Runs one round, and returns the number of VMs accepted and placed per second.
async fn create_vms(client: &PlasmaClient, projects: &[Name], first: usize) -> Result<Sample> {
    let started = Instant::now();
    let requests = futures::stream::iter(first..first + VMS_PER_ROUND).map(async |number| {
        let name = format!("vm-{number}");
        let sent_at = Instant::now();
        let project = &projects[number % projects.len()];
        client
            .create_vm(project, &VmCreate::new(&name, "tiny"), Some(&name))
            .await?;
        anyhow::Ok(sent_at.elapsed())
    });
    let mut latencies: Vec<Duration> = requests
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_collect()
        .await?;
    let rate = VMS_PER_ROUND as f64 / started.elapsed().as_secs_f64();
    latencies.sort_unstable();
    Ok(Sample::rate(
        rate,
        Some(latencies[VMS_PER_ROUND * 99 / 100].as_secs_f64() * 1000.0),
    ))
}

/// Waits until every VM has its DNS name, which shows that the server has processed the agents' reports.
async fn wait_until_published(chainfire: &Client, vms: usize) -> Result<()> {
    let prefix = plasmavmc_client::names::PREFIX;
    let count = chainfire_client::wire::etcdserverpb::RangeRequest {
        key: prefix.into(),
        range_end: chainfire_client::prefix_end(prefix.as_bytes()),
        count_only: true,
        ..Default::default()
    };
    let started = Instant::now();
    while chainfire.range(count.clone()).await?.count < i64::try_from(vms)? {
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "not all VMs got their DNS names"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    eprintln!(
        "{vms} VMs run {:.1?} after the last was assigned",
        started.elapsed()
    );
    Ok(())
}

#[derive(Default)]
struct Agents {
    sessions: JoinSet<Result<()>>,
    progress: Arc<Progress>,
}

impl Agents {
    /// Connects all agents, and returns the Chainfire client that wrote their session keys.
    async fn connect(&mut self, platform: &Platform, authority: &Authority) -> Result<Client> {
        let dir = platform.sandbox().path();
        let identity = |name: &str, path: &str| {
            write_certificate(dir, authority, name, path)?;
            anyhow::Ok(Identity::load(&TlsConfig {
                ca: dir.join("ca"),
                cert: dir.join(format!("{name}.crt")),
                key: dir.join(format!("{name}.key")),
            })?)
        };
        let operator = identity("operator", "operator/root")?;
        let chainfire = Client::connect(&ClientConfig::new(["127.0.0.1:2379".to_owned()]), Some(operator))?;
        let lease = chainfire.lease_grant(3600).await?;
        for number in 1..=AGENTS {
            let node = format!("sim{number:04}");
            // A node counts as alive while its session key exists.
            chainfire
                .put_with_lease(format!("/plasmavmc/v1/sessions/{node}"), "{}", lease.id())
                .await?;
            let identity = identity(&node, &format!("node/{node}"))?;
            let hub = channel(SERVER, Some(&identity), &ChannelOptions::default())?;
            self.sessions.spawn(agent::run(hub, node, self.progress.clone()));
            if number % CONNECT_BATCH_SIZE == 0 {
                self.wait_until(|progress| progress.connected.load(Ordering::Relaxed) >= number)
                    .await?;
            }
        }
        Ok(chainfire)
    }

    async fn wait_until(&mut self, is_reached: impl Fn(&Progress) -> bool) -> Result<()> {
        let started = Instant::now();
        while !is_reached(&self.progress) {
            if let Some(session_result) = self.sessions.try_join_next() {
                session_result?.context("an agent's session ended")?;
            }
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "the agents are stuck at {:?}",
                self.progress
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}
