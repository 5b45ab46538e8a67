//! Compatibility with earlier releases (baselines): their configuration files are accepted, their clusters
//! can be upgraded, and their CLIs still work afterwards. A release is named by its commit hash.
//!
//! Covers: hearth-node, kindling-server::release, kindling-server::rollout,
//! hearthd::supervise, hearthd::data_format, hearth::upgrade,
//! hearth::metal::os, hearth::os_image

mod external;
mod soak;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Requirement, program, store, tiny_image, wait};

/// Environment variable that names a directory with one subdirectory per release, each holding that release's
/// `hearth` and `hearthd`.
const BASELINE_PROGRAMS_ENV: &str = "HEARTH_BASELINE_PROGRAMS";
/// A lower bound, so that [`check_all_servers_run`] cannot pass by finding no process.
const MIN_SERVERS_PER_MACHINE: usize = 11;
const ZONE: &str = "default.hearth.internal";

#[test]
fn configuration_keys_are_backward_compatible() -> Result<()> {
    let programs = program("hearthd")?.with_file_name("");
    // The previous release's files serve as input. No key is ever removed, so they have the keys of all
    // releases.
    let current = api_baseline::config::describe(api_baseline::PREVIOUS_RELEASE, &programs)?;
    for release in api_baseline::RELEASES {
        api_baseline::config::check_samples(release, &programs)?;
        let baseline = api_baseline::baseline(release, "config")?;
        api_baseline::assert_compatible(&baseline.breaks(&current));
    }
    Ok(())
}

#[test]
fn a_live_cluster_of_the_previous_release_upgrades_rolls_back_and_is_finalized() -> Result<()> {
    with_release_cluster(api_baseline::PREVIOUS_RELEASE, upgrade_live)
}

#[test]
fn a_stopped_cluster_of_9542c81_upgrades_and_serves_its_cli() -> Result<()> {
    with_release_cluster("9542c81", upgrade_stopped)
}

#[test]
fn a_stopped_cluster_of_2da93797_upgrades_and_serves_its_cli() -> Result<()> {
    with_release_cluster("2da93797", upgrade_stopped)
}

/// Returns the directory of a release's programs, or `None` if the test must be skipped.
fn release_programs_dir(release: &str) -> Option<PathBuf> {
    if test_env::requires_full("the upgrade from the baseline release") {
        return None;
    }
    let Some(directory) = std::env::var_os(BASELINE_PROGRAMS_ENV) else {
        test_env::skip(format_args!(
            "{BASELINE_PROGRAMS_ENV} is not set; ./test --full sets it"
        ));
        return None;
    };
    Some(Path::new(&directory).join(release))
}

/// Forms a three-machine cluster of `release`, writes data to every service, and calls `upgrade` with the
/// cluster and an API key.
fn with_release_cluster(release: &str, upgrade: fn(&Cluster<'_>, &str) -> Result<()>) -> Result<()> {
    let Some(programs) = release_programs_dir(release) else {
        return Ok(());
    };
    let image = tiny_image()?;
    let needs = [
        store::NEEDS_ETCDCTL,
        Requirement::Program("dig", "bind9-dnsutils"),
        Requirement::Program("curl", "curl"),
    ];
    Machines::scenario(3, &needs, |machines| {
        let cluster = Cluster {
            machines,
            programs,
            image,
        };
        cluster.form().context("forming the baseline cluster")?;
        let first = machines.get(1)?;
        let key = cluster
            .baseline_cli(first, "-o json iam key create upgrade")
            .ok()?
            .json()?;
        let api_key = key["secret"].as_str().context("no API key")?;
        cluster
            .create_resources("before", api_key)
            .context("writing with the baseline")?;
        upgrade(&cluster, api_key)
    })
}

fn upgrade_live(cluster: &Cluster<'_>, api_key: &str) -> Result<()> {
    let machines = cluster.machines;
    let first = machines.get(1)?;

    // The guest `web` must run throughout. It keeps a file in memory, which a reboot would lose.
    let create = "vm create web --image tiny --memory 96MiB --node-label place=second --wait";
    cluster.baseline_cli(first, create).ok()?;
    let mut console = Console::open(cluster.baseline_cli(first, "vm console web"))?;
    console.log_in("web")?;
    console.run("echo kept >/tmp/mark")?;
    drop(console);
    let guest_pid = cluster.guest_pid()?;

    // Upgrade with the baseline's CLI.
    let upgrade = cluster
        .baseline_cli(first, "cluster upgrade")
        .arg(program("hearthd")?);
    upgrade.timeout_s(1200).ok()?;
    // The upgrade does not replace the supervisors, which still run the baseline release. They must
    // nevertheless report every process as ready, including those of roles that this build adds.
    for number in 1..=3 {
        wait::until_ok("every process of this build is ready", 120, || {
            machines.get(number)?.hearth("status --local").ok().map(drop)
        })?;
    }
    check_all_servers_run(machines, &program("hearthd")?)?;
    cluster
        .check_data_and_guest(&["before"], api_key, guest_pid)
        .context("after the upgrade")?;
    cluster
        .create_resources("after", api_key)
        .context("writing after the upgrade")?;
    // This build creates a VM, which must survive the rollback.
    first.hearth_ok("vm create second --image tiny --memory 96MiB --wait")?;
    Console::open(first.hearth("vm console second"))?.log_in("second")?;

    roll_back(cluster, first, api_key, guest_pid)?;
    finalize(cluster, first, api_key, guest_pid)
}

/// A rollback keeps what the new build has written.
fn roll_back(cluster: &Cluster<'_>, first: &Machine, api_key: &str, guest_pid: u32) -> Result<()> {
    first
        .hearth("status")
        .run()?
        .expect_text(&["upgrade-not-finalized"])?;
    first.hearth("cluster rollback").timeout_s(1200).ok()?;
    check_all_servers_run(cluster.machines, &cluster.programs.join("hearthd"))?;
    cluster
        .check_data_and_guest(&["before", "after"], api_key, guest_pid)
        .context("after the rollback")?;
    let vm = cluster
        .baseline_cli(first, "-o json vm show second")
        .ok()?
        .json()?;
    ensure!(vm["state"] == "running", "{vm}");
    Ok(())
}

/// Finalizing is refused while the baseline runs. After a second upgrade it succeeds, and rules out a
/// rollback.
fn finalize(cluster: &Cluster<'_>, first: &Machine, api_key: &str, guest_pid: u32) -> Result<()> {
    first
        .hearth("cluster upgrade --finalize")
        .expect_failure()?
        .expect_text(&["older build"])?;
    first
        .hearth("cluster upgrade --finalize")
        .arg(program("hearthd")?)
        .timeout_s(1200)
        .ok()?;
    first
        .hearth("cluster rollback")
        .expect_failure()?
        .expect_text(&["feature-level"])?;
    cluster
        .check_data_and_guest(&["before", "after"], api_key, guest_pid)
        .context("after finalizing")
}

fn upgrade_stopped(cluster: &Cluster<'_>, api_key: &str) -> Result<()> {
    let machines = [
        cluster.machines.get(1)?,
        cluster.machines.get(2)?,
        cluster.machines.get(3)?,
    ];
    for machine in machines {
        cluster.baseline_cli(machine, "down").ok()?;
    }
    // Each machine waits for a quorum, so they start together.
    std::thread::scope(|scope| {
        let starts =
            machines.map(|machine| scope.spawn(|| machine.hearth("up --no-first-vm").timeout_s(300).ok()));
        for start in starts {
            start.join().unwrap()?;
        }
        anyhow::Ok(())
    })?;
    check_all_servers_run(cluster.machines, &program("hearthd")?)?;
    cluster
        .create_resources("after", api_key)
        .context("writing after the upgrade")?;
    cluster.check_data(&["before", "after"], api_key)?;
    let first = machines[0];
    cluster
        .baseline_cli(first, "vm create web --image tiny --memory 96MiB --wait")
        .ok()?;
    cluster.baseline_cli(first, "dns key create office").ok()?;
    first.hearth_ok("cluster upgrade --finalize").map(drop)
}

/// A cluster that was formed with the programs of a baseline release.
struct Cluster<'a> {
    machines: &'a Machines,
    programs: PathBuf,
    image: PathBuf,
}

impl Cluster<'_> {
    /// Builds a command that runs the baseline's `hearth` on `machine`.
    fn baseline_cli(&self, machine: &Machine, words: &str) -> Cmd {
        machine
            .run(self.programs.join("hearth"))
            .env("HEARTH_CONFIG", machine.data().with_file_name("config.toml"))
            .env("HEARTH_DATA_DIR", machine.data())
            .env("HEARTH_TINY_IMAGE", &self.image)
            .words(words)
            .timeout_s(240)
    }

    fn form(&self) -> Result<()> {
        let first = self.machines.get(1)?;
        self.baseline_cli(first, "up --no-first-vm --address")
            .arg(&first.address)
            .ok()?;
        for number in 2..=3 {
            let token = self.baseline_cli(first, "node token create").ok()?.stdout;
            let join = format!("join {} --token {token}", first.address);
            self.baseline_cli(self.machines.get(number)?, &join).ok()?;
        }
        wait::until_ok("the second machine is a node", 120, || {
            self.baseline_cli(first, "node label node02 place=second")
                .ok()
                .map(drop)
        })?;
        wait::until_ok("every region has three replicas", 300, || {
            let status = self.baseline_cli(first, "-o json db status").ok()?.json()?;
            let regions = status["regions"].as_array().context("no regions")?;
            let has_three_replicas = |region: &serde_json::Value| region["stores"].get(2).is_some();
            ensure!(
                !regions.is_empty() && regions.iter().all(has_three_replicas),
                "{status}"
            );
            Ok(())
        })
    }

    /// Creates a resource called `name` in every service, using the baseline's CLI.
    fn create_resources(&self, name: &str, api_key: &str) -> Result<()> {
        let first = self.machines.get(1)?;
        first
            .run("etcdctl")
            .words(&format!("put /app/{name} value-{name}"))
            .ok()?;
        self.baseline_cli(first, &format!("iam project create {name}"))
            .ok()?;
        self.baseline_cli(first, &format!("security-group create {name} --ingress tcp:8001"))
            .ok()?;
        let zone = self
            .baseline_cli(first, &format!("dns export {ZONE}"))
            .ok()?
            .stdout;
        let file = self.machines.path().join("zone");
        fs::write(&file, format!("{zone}{name}.{ZONE}. 60 IN TXT value-{name}\n"))?;
        self.baseline_cli(first, &format!("dns import {ZONE}"))
            .arg(file)
            .ok()?;
        self.baseline_cli(first, &format!("db create {name} --project default"))
            .ok()?;
        wait::until_ok("the database accepts a write", 120, || {
            database_request(first, name, api_key)
                .words(&format!("-X PUT -d value-{name}"))
                .ok()
                .map(drop)
        })
    }

    /// Checks that every machine serves the data that `create_resources` stored under each of `names`.
    fn check_data(&self, names: &[&str], api_key: &str) -> Result<()> {
        let first = self.machines.get(1)?;
        for name in names {
            let value = format!("value-{name}");
            for number in 1..=3 {
                let machine = self.machines.get(number)?;
                wait::until_ok(&format!("machine {number} has `{name}`"), 120, || {
                    machine
                        .run("etcdctl")
                        .words(&format!("get /app/{name}"))
                        .ok()?
                        .expect_text(&[&value])?;
                    let query = format!("@127.0.0.1 -p 5300 +short {name}.{ZONE} TXT");
                    machine.run("dig").words(&query).ok()?.expect_text(&[&value])?;
                    database_request(machine, name, api_key)
                        .ok()?
                        .expect_text(&[&value])
                        .map(drop)
                })?;
            }
            first.hearth_ok("iam project list")?.expect_text(&[name])?;
            self.baseline_cli(first, &format!("security-group show {name}"))
                .ok()?
                .expect_text(&["8001"])?;
        }
        first.hearth_ok("audit verify").map(drop)
    }

    /// Checks the stored data, and that the guest is still running without a restart.
    fn check_data_and_guest(&self, names: &[&str], api_key: &str, guest_pid: u32) -> Result<()> {
        self.check_data(names, api_key)?;
        let first = self.machines.get(1)?;
        ensure!(self.guest_pid()? == guest_pid, "the guest was restarted");
        wait::until_ok("the guest has its file", 120, || {
            let mut console = Console::open(first.hearth("vm console web"))?;
            let mark = console.run("cat /tmp/mark")?;
            ensure!(mark.contains("kept"), "{mark}");
            Ok(())
        })
    }

    /// Returns the PID of the QEMU process of the VM `web`.
    fn guest_pid(&self) -> Result<u32> {
        let vm = self
            .baseline_cli(self.machines.get(1)?, "-o json vm show web")
            .ok()?
            .json()?;
        let id = vm["id"].as_str().context("no id")?;
        let mut processes = self.machines.processes().into_iter();
        let qemu = processes.find(|(_, line)| line.contains("qemu-system") && line.contains(id));
        let (pid, _) = qemu.context("the guest is not running")?;
        Ok(pid)
    }
}

/// Checks that every server process on every machine runs the build `hearthd`. The machines may run copies of
/// that file, so the sizes of the executables are compared.
fn check_all_servers_run(machines: &Machines, hearthd: &Path) -> Result<()> {
    let size = fs::metadata(hearthd)?.len();
    let mut servers = machines.processes();
    // The supervisor passes this flag to every server that it starts.
    servers.retain(|(_, line)| line.contains("--own-session"));
    ensure!(
        servers.len() >= 3 * MIN_SERVERS_PER_MACHINE,
        "only {} servers run",
        servers.len()
    );
    for (pid, line) in servers {
        ensure!(
            fs::metadata(format!("/proc/{pid}/exe"))?.len() == size,
            "another build runs `{line}`"
        );
    }
    Ok(())
}

/// Builds a `curl` request for the key `k` of a database, sent to the machine's local gateway.
fn database_request(machine: &Machine, name: &str, api_key: &str) -> Cmd {
    machine
        .run("curl")
        .words("-sS --fail-with-body --noproxy * --cacert")
        .arg(machine.data().join("pki/ca.crt"))
        .arg("-H")
        .arg(format!("Authorization: Bearer {api_key}"))
        .arg(format!("https://127.0.0.1:8448/v1/databases/{name}/keys/k"))
}
