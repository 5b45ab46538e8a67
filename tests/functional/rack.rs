//! Powers on three machines with blank disks together. They must form a cluster that runs a guest and no
//! longer needs the seed, which is the machine `node01` that installed them over the network. One machine
//! uses UEFI, and one is wiped and reinstalled.
//!
//! Three emulated nodes need optimised binaries, which `./test --full` builds.
//!
//! Covers: kindling-installer, kindling-server::metal

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, MetalMachine};
use hearth_tests::{Cmd, Output, metal_image_with_guests, wait};

/// Timeout of one step on the emulated cluster.
const STEP_TIMEOUT_S: u64 = 2400;
/// Relaxed Raft timing for three emulated nodes that may share two cores. The nodes inherit it when they
/// join.
const RAFT_TIMING: &str = "chainfire.heartbeat_interval_ms=500 chainfire.election_timeout_ms=5000";

#[test]
fn three_blank_machines_become_a_cluster() -> Result<()> {
    if test_env::requires_full("installing a rack of three machines") {
        return Ok(());
    }
    let (image_files, ssh_key) = metal_image_with_guests()?;
    let started_at = Instant::now();
    let log_milestone = |milestone: &str| println!("{milestone} after {:.0?}", started_at.elapsed());
    Machines::scenario(1, &[metal::NEEDS_DNSMASQ], |machines| {
        let seed = machines.get(1)?;
        metal::start_netboot_cluster(seed, &image_files, metal::DHCP_RANGE_ARGS)?;
        seed.hearth_ok(&format!("config set {RAFT_TIMING} --restart"))?;

        let mut nodes = vec![];
        for (number, firmware) in [(2, Firmware::Bios), (3, Firmware::Bios), (4, Firmware::Uefi)] {
            let cpus = 1;
            let mut metal = MetalMachine::new(machines, number, firmware, cpus)?;
            metal.power_on(&["DISK"])?;
            nodes.push(Node {
                name: format!("node0{number}"),
                metal,
                seed,
                ssh_key: &ssh_key,
            });
        }
        for node in &nodes {
            node.approve()?;
        }
        for node in &nodes {
            node.wait_until_running()?;
        }
        log_milestone("three nodes run");

        check_reinstall(&mut nodes[0])?;
        log_milestone("node02 is reinstalled");

        let show_logs = |_: &anyhow::Error| nodes.iter().for_each(Node::show_logs);
        check_without_seed(machines, &nodes[0], &nodes[2]).inspect_err(show_logs)?;
        log_milestone("three voters run without the seed");
        check_guest_boots(&nodes[0]).inspect_err(show_logs)?;
        log_milestone("a guest is up");
        Ok(())
    })
}

/// An emulated machine, which is reached by SSH from the seed machine.
struct Node<'a> {
    name: String,
    metal: MetalMachine,
    seed: &'a Machine,
    ssh_key: &'a Path,
}

impl Node<'_> {
    fn approve(&self) -> Result<()> {
        self.metal
            .wait_for_console_text("waiting for `hearth metal approve")?;
        self.seed
            .hearth_ok(&format!("metal approve {} --as {}", self.metal.mac, self.name))
            .map(drop)
    }

    fn wait_until_running(&self) -> Result<()> {
        self.metal
            .wait_for_console_text(&format!("hearth: {} runs", self.name))
    }

    fn ssh(&self, command: &str) -> Result<Cmd> {
        // At boot, the node prints `hearth: NAME at ADDRESS/PREFIX`.
        let console = self.metal.console();
        let (_, rest) = console
            .split_once(&format!("hearth: {} at ", self.name))
            .context("the console shows no address")?;
        let address = rest.split('/').next().unwrap_or_default();
        Ok(self
            .seed
            .run("ssh")
            .words("-q -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -l root -i")
            .arg(self.ssh_key)
            .arg(address)
            .arg(command)
            .timeout_s(STEP_TIMEOUT_S))
    }

    /// Runs a shell command on the node, without retries, and expects success.
    fn run_ok(&self, command: &str) -> Result<Output> {
        self.ssh(command)?.ok()
    }

    /// Repeats the shell command `condition` until it succeeds. The command must have no side effects.
    fn wait_until(&self, condition: &str) -> Result<()> {
        wait::until_ok(condition, STEP_TIMEOUT_S, || self.run_ok(condition).map(drop))
    }

    /// Prints the node's logs. The sandbox prints only those of the seed machine, which is not emulated.
    fn show_logs(&self) {
        let ssh = self.ssh("date; cat /proc/loadavg; tail -n 30 /var/lib/hearth/log/*.log");
        match ssh.and_then(|ssh| ssh.timeout_s(60).run()) {
            Ok(output) => println!("--- {}\n{}", self.name, output.stdout),
            Err(error) => println!("--- {} does not respond: {error:#}", self.name),
        }
    }

    fn sign_in(&self) -> Result<()> {
        self.wait_until("hearth status --local")?;
        let login = self.ssh("hearth login --username admin --password-stdin")?;
        login.stdin(self.seed.password()?).ok().map(drop)
    }
}

/// Wipes and reinstalls a node, and checks that its old certificate is refused afterwards.
fn check_reinstall(node: &mut Node<'_>) -> Result<()> {
    let seed = node.seed;

    // Keep a certificate and key of the current installation. The seed accepts them for now.
    let old_identity = seed.data().with_file_name("old.pem");
    let pem = node.run_ok("cd /var/lib/hearth/pki && cat plasmavmc.crt plasmavmc.key")?;
    std::fs::write(&old_identity, pem.stdout)?;
    let whoami = || {
        let curl = seed
            .run("curl")
            .words("-sS --max-time 20 https://127.0.0.1:8443/v1/whoami --cacert");
        curl.arg(seed.data().join("pki/ca.crt"))
            .arg("--cert")
            .arg(&old_identity)
    };
    whoami().ok()?.expect_text(&["service/plasmavmc"])?;

    node.metal.cut_power();
    seed.wait_for_failover()?;
    seed.hearth("node remove node02").timeout_s(STEP_TIMEOUT_S).ok()?;
    seed.hearth_ok(&format!("metal wipe {}", node.metal.mac))?;
    node.metal.power_on(&["DISK"])?;
    node.metal.wait_for_console_text("is erased")?;
    node.approve()?;
    node.wait_until_running()?;

    whoami().expect_failure().context("the old identity").map(drop)
}

/// Removes the seed, and checks that the three nodes still form a cluster. `first` and `last` are two of
/// them.
fn check_without_seed(machines: &Machines, first: &Node<'_>, last: &Node<'_>) -> Result<()> {
    first.sign_in()?;
    last.sign_in()?;

    // The VM image was imported on the seed, so wait until `first` has a copy before removing the seed. An
    // image's file is named after its SHA-256.
    first.wait_until("ls /var/lib/hearth/plasmavmc/images | grep -xE '[0-9a-f]{64}'")?;
    first.run_ok("hearth node remove node01")?;
    let remaining = first.run_ok("hearth node machines")?;
    ensure!(!remaining.stdout.contains("node01"), "{remaining}");
    first.seed.cut_power(machines)?;

    first.wait_until("hearth node machines && hearth iam project list && hearth vm list")?;
    let members = first.run_ok("hearth chainfire member list")?;
    members.expect_text(&["node02", "node03", "node04"])?;
    ensure!(members.stdout.matches("voter").count() == 3, "{members}");
    ensure!(!members.stdout.contains("node01"), "{members}");

    // A write on one node is visible on another.
    first.run_ok("hearth iam project create from-the-first")?;
    last.wait_until("hearth iam project list | grep from-the-first")
}

fn check_guest_boots(node: &Node<'_>) -> Result<()> {
    // The agent's probe finds KVM too slow on an emulated processor, where a kernel needs 20 s to boot. Force
    // KVM anyway, because without it the boot takes 240 s.
    node.run_ok("hearth config set agent.accelerator kvm --restart")?;
    node.wait_until(&format!(
        "hearth node list | grep -E '^{} +ready .* kvm '",
        node.name
    ))?;

    node.run_ok(&format!("hearth node label {} place=here", node.name))?;
    node.run_ok(&format!(
        "hearth vm create web --image tiny --memory 96MiB --node-label place=here --wait --timeout {STEP_TIMEOUT_S}"
    ))?;

    // The guest reaches its login prompt, runs in a cgroup, and has a name in DNS.
    node.run_ok("until grep -q 'web login:' /var/lib/hearth/agent-*/vms/*/console.log; do sleep 5; done")?;
    node.run_ok("grep 'populated 1' /sys/fs/cgroup/hearth/cgroup.events")?;
    node.run_ok("dig @127.0.0.1 -p 5300 +short web.default.hearth.internal | grep ^10.77.")
        .map(drop)
}
