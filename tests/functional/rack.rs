//! Three machines with blank disks are switched on together. They become a cluster that does without the machine that installed them,
//! and runs a guest. Of ten runs, in the last one has UEFI, and one is wiped and installed again.
//!
//! Emulated, three nodes need optimised programs: `./test --full` builds them.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, Metal};
use hearth_tests::{Cmd, Output, metal_image_with_guests, wait};

/// Longest that a cluster of emulated machines may refuse a command, in seconds.
const PATIENCE_S: u64 = 2400;
/// For three emulated nodes that may share two cores. They inherit it when they join.
const RAFT_TIMING: &str = "chainfire.heartbeat_interval_ms=500 chainfire.election_timeout_ms=5000";

#[test]
fn three_blank_machines_become_a_cluster() -> Result<()> {
    if test_env::requires_full("installing a rack of three machines") {
        return Ok(());
    }
    let runs = 10;
    let (files, key) = metal_image_with_guests()?;
    for run in 1..=runs {
        let begin = Instant::now();
        let reached = |what: &str| println!("run {run}: {what} after {:.0?}", begin.elapsed());
        Machines::scenario(1, &[metal::NEED], |machines| {
            let seed = machines.get(1)?;
            metal::lead_here(seed, &files, metal::ADDRESSES)?;
            seed.done(&format!("config set {RAFT_TIMING} --restart"))?;
            // Before it starts from its disk, this UEFI tries the network in three more ways, for minutes.
            let last = if run == runs {
                Firmware::Uefi
            } else {
                Firmware::Bios
            };
            let mut nodes = vec![];
            for (number, firmware) in [(2, Firmware::Bios), (3, Firmware::Bios), (4, last)] {
                let mut metal = Metal::new(machines, number, firmware, 1)?;
                metal.switch_on(&["DISK"])?;
                nodes.push(Node {
                    name: format!("node0{number}"),
                    metal,
                    seed,
                    key: &key,
                });
            }
            nodes.iter().try_for_each(Node::approve)?;
            nodes.iter().try_for_each(Node::until_it_runs)?;
            reached("three nodes run");
            if run == runs {
                installed_again(&mut nodes[0])?;
                reached("node02 is another machine");
            }
            by_themselves(machines, &nodes[0], &nodes[2])?;
            reached("three voters by themselves");
            prepare_for_guest(&nodes[0], &nodes[1..])?;
            reached("node02 is ready for a guest");
            guest(&nodes[0])?;
            reached("a guest is up");
            Ok(())
        })?;
    }
    Ok(())
}

struct Node<'a> {
    name: String,
    metal: Metal,
    seed: &'a Machine,
    key: &'a Path,
}

impl Node<'_> {
    fn approve(&self) -> Result<()> {
        self.metal.until_says("waiting for `hearth metal approve")?;
        self.seed
            .done(&format!("metal approve {} --as {}", self.metal.mac, self.name))
            .map(drop)
    }

    fn until_it_runs(&self) -> Result<()> {
        self.metal.until_says(&format!("hearth: {} runs", self.name))
    }

    fn ssh(&self, line: &str) -> Result<Cmd> {
        let console = self.metal.console();
        let (_, rest) = console
            .split_once(&format!("hearth: {} at ", self.name))
            .context("it has no address")?;
        let ssh = self
            .seed
            .run("ssh")
            .words("-q -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -l root -i");
        Ok(ssh
            .arg(self.key)
            .arg(rest.split('/').next().unwrap_or_default())
            .arg(line)
            .limit_s(PATIENCE_S))
    }

    /// Repeats a line of the shell there until it succeeds.
    fn done(&self, line: &str) -> Result<Output> {
        wait::until(line, PATIENCE_S, || self.ssh(line)?.ok().map(Some))
    }

    /// The same for `hearth` commands, which sign in when they have no session. An overloaded cluster may lose the response to
    /// a token refresh, and the next attempt then ends the session.
    fn signed_in(&self, line: &str) -> Result<Output> {
        let password = self.seed.password()?;
        let login = format!("echo {password} | hearth login --username admin --password-stdin");
        self.done(&format!("(hearth whoami || {login}) >/dev/null && ({line})"))
    }

    /// Stops every service whose name does not start with a word of `kept`, and suspends the supervisor, which would restart them.
    fn stop_services_except(&self, kept: &str) -> Result<()> {
        let kept = kept.replace(' ', "*|");
        self.done(&format!(
            "cd /var/lib/hearth/run && read pid rest <supervisor.pid && kill -STOP $pid && for file in *.pid; do \
             case $file in supervisor.pid|{kept}*) ;; *) read pid rest <$file && kill $pid;; esac; done; true"
        ))
        .map(drop)
    }
}

fn installed_again(node: &mut Node<'_>) -> Result<()> {
    let seed = node.seed;
    let old = seed.data().with_file_name("old.pem");
    std::fs::write(
        &old,
        node.done("cd /var/lib/hearth/pki && cat plasmavmc.crt plasmavmc.key")?
            .stdout,
    )?;
    let whoami = || {
        let curl = seed
            .run("curl")
            .words("-sS --max-time 20 https://127.0.0.1:8443/v1/whoami --cacert");
        curl.arg(seed.data().join("pki/ca.crt")).arg("--cert").arg(&old)
    };
    whoami().ok()?.says(&["service/plasmavmc"])?;
    node.metal.cut_power();
    seed.done("node remove node02")?;
    seed.done(&format!("metal wipe {}", node.metal.mac))?;
    node.metal.switch_on(&["DISK"])?;
    node.metal.until_says("is erased")?;
    node.approve()?;
    node.until_it_runs()?;
    whoami().refused().context("the old identity").map(drop)
}

fn by_themselves(machines: &Machines, first: &Node<'_>, last: &Node<'_>) -> Result<()> {
    first.signed_in("hearth node remove node01; hearth node machines >/tmp/all && ! grep node01 /tmp/all")?;
    first.seed.cut_power(machines)?;
    let members = first.signed_in("hearth chainfire member list")?;
    members.says(&["node02", "node03", "node04"])?;
    ensure!(
        members.stdout.matches("voter").count() == 3 && !members.stdout.contains("node01"),
        "{members}"
    );
    first.signed_in("hearth iam project create from-the-first || [ $? = 7 ]")?;
    last.signed_in("hearth iam project list | grep from-the-first")
        .map(drop)
}

/// Emulated, the idle services of three nodes fill two cores, and a nested guest then needs a quarter of an hour to boot.
/// So the other nodes keep only their Chainfire members, and `host` keeps what a VM needs.
fn prepare_for_guest(host: &Node<'_>, others: &[Node<'_>]) -> Result<()> {
    // The image was imported on the machine that has gone.
    host.done("ls /var/lib/hearth/plasmavmc/images | grep -xE '[0-9a-f]{64}'")?;
    for node in others {
        node.stop_services_except("chainfire")?;
    }
    // The emulated processor has SVM. A kernel comes up with it in 20 s, too late for the agent's trial; emulated twice over it takes 240.
    host.done("hearth config set agent.accelerator kvm --restart")?;
    host.stop_services_except("chainfire aegis api plasmavmc flashdns guard agent")
}

fn guest(at: &Node<'_>) -> Result<()> {
    at.signed_in(&format!("hearth node label {} place=here", at.name))?;
    at.signed_in("hearth --idempotency-key web vm create web --image tiny --memory 96MiB --node-label place=here --wait")?;
    at.done("until grep -q 'web login:' /var/lib/hearth/agent-*/vms/*/console.log; do sleep 5; done")?;
    at.done("grep 'populated 1' /sys/fs/cgroup/hearth/cgroup.events")?;
    at.done("nslookup -type=a web.default.hearth.internal 127.0.0.1:5300 | grep 10.77.")
        .map(drop)
}
