//! Measures a one-node cloud started by `hearth up` in its own namespaces: first idle, and then while it
//! creates VMs on 1000 simulated agents. An agent is the program on each node that runs the node's VMs.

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
/// The address of the VM service, for both API clients and agents.
const SERVER: &str = "127.0.0.1:8444";
const CHAINFIRE: &str = "127.0.0.1:2379";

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
            measure_idle(table, platform, duration)?;
        }

        // Keep the VMs off the real node.
        platform.hearth("node cordon node01").ok()?;
        let mut projects: Vec<Name> = Vec::new();
        for number in 0..PROJECTS {
            platform.hearth(&format!("iam project create p{number}")).ok()?;
            projects.push(format!("p{number}").parse()?);
        }
        // The rounds that create all their VMs in `p0` would exceed its default quota.
        let unlimited = "quota set --project p0 --vms none --cpus none";
        platform.hearth(unlimited).ok()?;
        tokio::runtime::Runtime::new()?.block_on(measure_vm_creation(table, platform, &projects, rounds))
    })
}

fn measure_idle(table: &mut Table, platform: &Platform, duration: Duration) -> Result<()> {
    let cpu_before = total_cpu_time(platform)?;
    std::thread::sleep(duration);
    let cpu_used = total_cpu_time(platform)?.saturating_sub(cpu_before);
    let core_percent = 100.0 * cpu_used.div_duration_f64(duration);
    table.add(
        "idle one-node cloud: % of a core",
        Side::Hearth,
        Sample::cost(core_percent),
    );
    let memory = Sample::cost(memory_mib(platform)?);
    table.add("idle one-node cloud: memory, MiB", Side::Hearth, memory);
    Ok(())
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
    // The rounds alternate between one project and all projects, so that each gets `rounds` samples.
    let total_rounds = 2 * rounds;
    for round in 0..total_rounds {
        let (label, round_projects) = match round % 2 {
            0 => ("one project".to_owned(), &projects[..1]),
            _ => (format!("{PROJECTS} projects"), projects),
        };
        let sample = create_vms(&client, round_projects, created_count).await?;
        created_count += VMS_PER_ROUND;
        table.add(&format!("VMs created a second, {label}"), Side::Hearth, sample);
        agents
            .wait_until(|progress| progress.assignments.load(Ordering::Relaxed) >= created_count)
            .await?;
        wait_until_published(&chainfire, created_count).await?;
        // The first and the last round also show how the figures change as the VMs accumulate.
        if round == 0 || round + 1 == total_rounds {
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

/// Runs one round, and returns the number of VMs accepted and placed per second. The VMs are numbered from
/// `first_number`.
async fn create_vms(client: &PlasmaClient, projects: &[Name], first_number: usize) -> Result<Sample> {
    let started = Instant::now();
    let numbers = first_number..first_number + VMS_PER_ROUND;
    let requests = futures::stream::iter(numbers).map(async |number| {
        let name = format!("vm-{number}");
        let sent_at = Instant::now();
        let project = &projects[number % projects.len()];
        let idempotency_key = Some(name.as_str());
        client
            .create_vm(project, &VmCreate::new(&name, "tiny"), idempotency_key)
            .await?;
        anyhow::Ok(sent_at.elapsed())
    });
    let mut latencies: Vec<Duration> = requests
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_collect()
        .await?;
    let rate = VMS_PER_ROUND as f64 / started.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let p99_ms = latencies[VMS_PER_ROUND * 99 / 100].as_secs_f64() * 1000.0;
    Ok(Sample::rate(rate, Some(p99_ms)))
}

/// Waits until every VM has its DNS name, which shows that the server has processed the agents' reports.
async fn wait_until_published(chainfire: &Client, vms: usize) -> Result<()> {
    let prefix = plasmavmc_client::names::PREFIX;
    let count_names = chainfire_client::wire::etcdserverpb::RangeRequest {
        key: prefix.into(),
        range_end: chainfire_client::prefix_end(prefix.as_bytes()),
        count_only: true,
        ..Default::default()
    };
    let started = Instant::now();
    while chainfire.range(count_names.clone()).await?.count < i64::try_from(vms)? {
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
    /// Connects all agents, and returns a Chainfire client. The caller needs it to count the DNS names.
    async fn connect(&mut self, platform: &Platform, authority: &Authority) -> Result<Client> {
        let dir = platform.sandbox().path();
        let issue_identity = |name: &str, path: &str| {
            write_certificate(dir, authority, name, path)?;
            anyhow::Ok(Identity::load(&TlsConfig {
                ca: dir.join("ca"),
                cert: dir.join(format!("{name}.crt")),
                key: dir.join(format!("{name}.key")),
            })?)
        };
        let operator = issue_identity("operator", "operator/root")?;
        let chainfire = Client::connect(&ClientConfig::new([CHAINFIRE.to_owned()]), Some(operator))?;
        let lease = chainfire.lease_grant(3600).await?;
        for number in 1..=AGENTS {
            let node = format!("sim{number:04}");
            // A node counts as alive while its session key exists. The simulated agents do not write theirs.
            chainfire
                .put_with_lease(format!("/plasmavmc/v1/sessions/{node}"), "{}", lease.id())
                .await?;
            let identity = issue_identity(&node, &format!("node/{node}"))?;
            let connection = channel(SERVER, Some(&identity), &ChannelOptions::default())?;
            self.sessions
                .spawn(agent::run(connection, node, self.progress.clone()));
            if number % CONNECT_BATCH_SIZE == 0 {
                self.wait_until(|progress| progress.connected.load(Ordering::Relaxed) >= number)
                    .await?;
            }
        }
        Ok(chainfire)
    }

    /// Polls the agents' counters until `is_reached` holds. Fails if a session ends or the time runs out.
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
