//! `cargo xtask bench fleet`: how the cost of requests, and of an idle agent, grows with the number of VMs.
//!
//! One cluster of three nodes is filled with stopped VMs. A request's cost is the CPU time of all servers that
//! take part in it, less what they use while idle.

use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, wait};
use serde_json::{Value, json};

use super::args::BenchArgs;
use super::procfs::{load_average, usage};

const API: &str = "https://127.0.0.1:8440/v1";
const SERVERS: [&str; 5] = ["api", "plasmavmc", "chainfire-1", "chainfire-2", "chainfire-3"];
/// The number of VMs that have the label `role=db`, at every size.
const LABELLED_VMS: u32 = 20;
const MEASUREMENT_TIME: Duration = Duration::from_secs(5);
/// An agent polls a VM at the full rate for 40 s after its last change.
const SETTLE_TIME: Duration = Duration::from_secs(50);
const IDLE_TIME: Duration = Duration::from_secs(30);

/// What the console's overview requests from PlasmaVMC when it opens.
const OVERVIEW: &[&str] = &[
    "nodes",
    "overview",
    "nodes/node01/pools",
    "nodes/node02/pools",
    "nodes/node03/pools",
];

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    Platform::scenario_with_binary(args.hearth.canonicalize()?, |platform| {
        let fleet = Fleet::start(platform)?;
        let mut vm_count = 0;
        for &size in &args.vms {
            fleet.create_vms(vm_count..size)?;
            vm_count = size;
            fleet.measure(size)?;
        }
        Ok(())
    })
}

struct Fleet<'a> {
    platform: &'a Platform,
    api_key: String,
}

impl<'a> Fleet<'a> {
    fn start(platform: &'a Platform) -> Result<Self> {
        platform.up("--nodes 3 --no-first-vm")?;
        let mut overcommit = platform.hearth("config set --restart");
        for resource in ["vcpu", "memory", "disk"] {
            overcommit = overcommit.words(&format!("plasmavmc.{resource}_percent 1000000"));
        }
        overcommit.ok()?;
        platform.wait_until_healthy(120)?;
        platform.hearth("quota set --vms 20000").ok()?;
        let api_key = platform.create_key("iam key create bench --role admin --on root")?;
        Ok(Self { platform, api_key })
    }

    /// Returns the lines of a curl configuration that every request needs.
    fn common_options(&self) -> String {
        let ca_file = self.platform.data().join("pki/ca.crt");
        format!(
            "cacert = \"{}\"\nheader = \"Authorization: Bearer {}\"\nfail-with-body\n",
            ca_file.display(),
            self.api_key
        )
    }

    fn curl(configuration: String) -> Cmd {
        Cmd::new("curl")
            .words("--no-progress-meter --fail-early --config -")
            .stdin(configuration)
            .timeout_s(3600)
    }

    fn get(&self, path: &str) -> Result<Value> {
        let configuration = format!("{}url = \"{API}/{path}\"\n", self.common_options());
        Self::curl(configuration).ok()?.json()
    }

    fn create_vms(&self, numbers: Range<u32>) -> Result<()> {
        let requests = numbers.map(|number| {
            let role = if number < LABELLED_VMS { "db" } else { "web" };
            let vm = json!({
                "name": format!("vm-{number}"), "image": "tiny", "memory_bytes": 64 << 20, "start": false,
                "labels": {"role": role},
            });
            // Encoding the body as a JSON string quotes it for curl.
            let body = json!(vm.to_string());
            let options = self.common_options();
            format!("{options}url = \"{API}/projects/default/vms\"\njson = {body}\noutput = /dev/null\n")
        });
        let configuration = Vec::from_iter(requests).join("next\n");
        Self::curl(configuration)
            .words("--parallel --parallel-max 16")
            .ok()?;
        wait::until("the nodes have reported every VM", 1800, || {
            let overview = self.get("overview")?;
            let mut vms = overview["vms"].as_array().into_iter().flatten();
            Ok(vms.all(|vm| vm["state"] == "stopped").then_some(()))
        })
    }

    fn measure(&self, vm_count: u32) -> Result<()> {
        std::thread::sleep(SETTLE_TIME);
        let servers = SERVERS.map(|role| self.platform.pid(role));
        let servers = servers.into_iter().collect::<Result<Vec<u32>>>()?;
        let agent = [self.platform.pid("agent-node01")?];
        let servers_before = usage(&servers)?.cpu;
        let agent_before = usage(&agent)?.cpu;
        std::thread::sleep(IDLE_TIME);
        let idle_share = (usage(&servers)?.cpu - servers_before).div_duration_f64(IDLE_TIME);
        let agent_share = (usage(&agent)?.cpu - agent_before).div_duration_f64(IDLE_TIME);

        let node_vm_count = self.get("nodes/node01")?["vms"].take();
        println!("\n{vm_count} VMs, load average {:.1}", load_average());
        println!(
            "an idle agent with {node_vm_count} stopped VMs: {:.2} % of a core",
            100.0 * agent_share
        );
        println!("the idle servers: {:.1} % of a core", 100.0 * idle_share);

        let vm = self.get(&format!("projects/default/vms/vm-{}", vm_count - 1))?;
        let by_id = format!("projects/default/vms/{}", vm["id"].as_str().context("no id")?);
        let requests: [(&str, &[&str]); 7] = [
            ("a VM by name", &["projects/default/vms/vm-0"]),
            ("a VM by ID", &[&by_id]),
            (
                "20 VMs by label",
                &["projects/default/vms?label_selector=role%3Ddb"],
            ),
            ("100 VMs of a node", &["nodes/node01/vms?limit=100"]),
            ("100 VMs of the project", &["projects/default/vms?limit=100"]),
            (
                "the 20 busiest VMs",
                &["projects/default/vms?limit=20&sort=usage.cpus_used:desc"],
            ),
            ("the overview", OVERVIEW),
        ];
        println!("| request | CPU ms |");
        for (name, paths) in requests {
            let cost_s = self.cost_s(paths, &servers, idle_share)?;
            println!("| {name} | {:.1} |", 1000.0 * cost_s);
        }
        Ok(())
    }

    /// Returns the CPU seconds that `servers` need to answer `paths` once.
    fn cost_s(&self, paths: &[&str], servers: &[u32], idle_share: f64) -> Result<f64> {
        let repeat = |count: u32| -> Result<Duration> {
            let mut configuration = self.common_options();
            for path in paths.repeat(count as usize) {
                writeln!(configuration, "url = \"{API}/{path}\"\noutput = /dev/null")?;
            }
            let started_at = Instant::now();
            Self::curl(configuration).ok()?;
            Ok(started_at.elapsed())
        };
        // The first request fills the indexes, and the second shows how many fit into the measurement.
        repeat(1)?;
        let count = MEASUREMENT_TIME.div_duration_f64(repeat(1)?).ceil() as u32;
        let before = usage(servers)?.cpu;
        let elapsed = repeat(count)?;
        let cpu_s = (usage(servers)?.cpu - before).as_secs_f64() - idle_share * elapsed.as_secs_f64();
        Ok(cpu_s / f64::from(count))
    }
}
