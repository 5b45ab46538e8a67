//! Upgrade fixtures that depend on servers or firmware outside the cluster. The *baseline* is the earlier
//! release from which the cluster is upgraded.
//!
//! The fixtures are an LDAP directory, an identity provider and three VMs:
//!
//! - `bridged` is on a network that is bridged to the machines' LAN.
//! - `ha` has HA and a disk on Ceph, and writes a counter throughout the upgrade.
//! - `pc` has UEFI and a TPM. Its guest has the command `marker`, which stores a word in both.
//!
//! `external.sh` holds the shell steps. The cluster also runs the guests of the soak test (`soak.rs`).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{Console, wait_for_echo};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Output, is_running, root, send_signal, wait};
use nix::sys::signal::Signal;

/// Address of the test process on the machines' network.
const HOST_ADDRESS: &str = "10.90.0.254";
const BRIDGED_VM_ADDRESS: [u8; 4] = [10, 90, 0, 120];
const BOOT_LIMIT_S: u64 = 600;
const BOOT_MESSAGE: &str = "hearth-installer: booted from disk";
/// Guest script that appends increasing numbers to a file on the root disk until `/tmp/stop` exists. Each
/// number is synced before the next is written. It creates `/tmp/failed` if a write fails, and `/tmp/stopped`
/// when it has ended.
const COUNTER_SCRIPT: &str = "(n=0; until [ -e /tmp/stop ]; do n=$((n + 1)); echo $n >>/data/count && sync /data/count || touch /tmp/failed; sleep 1; done; \
    touch /tmp/stopped) </dev/null >/dev/null 2>&1 &";

pub(super) struct ExternalFixtures<'a> {
    machines: &'a Machines,
    directory: PathBuf,
    /// PIDs of the QEMU processes that the baseline release started.
    guest_pids: Vec<u32>,
}

impl<'a> ExternalFixtures<'a> {
    /// Starts the external servers and configures the cluster's three machines to use them.
    pub(super) fn start(machines: &'a Machines) -> Result<Self> {
        let external = Self {
            machines,
            directory: machines.path().join("external"),
            guest_pids: vec![],
        };
        fs::create_dir(&external.directory)?;
        let on_host = |function: &str| {
            let shell = Cmd::new("bash")
                .words("-euo pipefail -c")
                .arg(source_and_call(function));
            external.with_script(shell).ok().map(drop)
        };
        on_host("serve")?;
        wait::until_ok("the external servers", 300, || on_host("is_ready"))?;
        for number in 1..=3 {
            external.run(machines.get(number)?, "prepare")?;
        }
        Ok(external)
    }

    /// Creates the fixtures and starts the counter in the HA guest, which keeps writing after this returns.
    pub(super) fn create(&mut self, installer: &Path) -> Result<()> {
        let machine = self.machines.get(1)?;
        let create = self.with_script(machine.shell(&source_and_call("create")));
        create.env("INSTALLER", installer).ok()?;
        let mut console = Console::open(machine.hearth("vm console pc"))?;
        console.expect(BOOT_MESSAGE, BOOT_LIMIT_S)?;
        console.run("marker write survives")?;
        drop(console);
        wait_for_ha_guest(machine)?;
        in_ha_guest(machine, COUNTER_SCRIPT)?;
        for vm in ["bridged", "ha", "pc"] {
            let pid = self.qemu_pid(vm)?;
            self.guest_pids.push(pid);
        }
        self.check(machine)
    }

    /// Stops the counter, and checks that no guest restarted and no write failed during the upgrade.
    pub(super) fn check_undisturbed(&self) -> Result<()> {
        let machine = self.machines.get(1)?;
        ensure!(
            self.guest_pids.iter().all(|pid| is_running(*pid)),
            "a guest was restarted"
        );
        in_ha_guest(
            machine,
            "touch /tmp/stop; until [ -e /tmp/stopped ]; do sleep 1; done; test ! -e /tmp/failed",
        )?;
        self.check(machine)
    }

    /// Migrates the guests that the baseline started, fails over the HA VM, and restarts the UEFI VM from its
    /// stored state.
    pub(super) fn move_guests(&self) -> Result<()> {
        let machine = self.machines.get(1)?;
        let counter_before = in_ha_guest(machine, "cat /data/count")?.stdout;
        for vm in ["bridged", "pc"] {
            machine.hearth_ok(&format!("vm migrate {vm} --wait"))?;
        }
        self.check(machine)?;
        self.fail_over()?;
        wait_for_ha_guest(machine)?;
        ensure!(
            in_ha_guest(machine, "cat /data/count")?.stdout == counter_before,
            "writes were lost"
        );
        machine.hearth_ok("vm stop pc --force --wait")?;
        machine.hearth_ok("vm start pc --wait")?;
        // The console history on the VM's new node holds no earlier boot, so this matches only the restart.
        Console::open(machine.hearth("vm console pc"))?.expect(BOOT_MESSAGE, BOOT_LIMIT_S)?;
        self.check(machine)?;
        machine.hearth_ok("vm delete pc --wait").map(drop)
    }

    /// Checks that the bridged and HA guests survived the soak's power cut and reboot, then deletes the
    /// fixtures. Requires this build's CLI.
    pub(super) fn delete(&self) -> Result<()> {
        let first = self.machines.get(1)?;
        wait_for_ha_guest(first)?;
        check_bridged_and_ha_guests(first)?;
        self.run(first, "delete")?;
        // For the bridged network, the baseline release moved each machine's address from `eth0` to a bridge.
        // Now that the network is deleted, the address must return.
        for number in 1..=3 {
            let machine = self.machines.get(number)?;
            wait::until_ok("the uplink has its address again", 60, || {
                let addresses = machine.run("ip").words("address show eth0").ok()?;
                addresses.expect_text(&[&machine.address]).map(drop)
            })?;
        }
        Ok(())
    }

    /// Signs in through the LDAP directory and through the identity provider.
    pub(super) fn sign_in(&self, machine: &Machine) -> Result<()> {
        self.run(machine, "sign_in").map(drop)
    }

    /// Checks that all fixtures work.
    fn check(&self, machine: &Machine) -> Result<()> {
        self.sign_in(machine)?;
        check_bridged_and_ha_guests(machine)?;
        let markers = Console::open(machine.hearth("vm console pc"))?.run("marker read")?;
        ensure!(markers.contains("uefi=survives tpm=survives"), "{markers}");
        Ok(())
    }

    /// Triggers a failover by suspending the agent and the guard (the fencing process) on the HA VM's node.
    /// Unlike a power cut, this leaves the soak test's guests on that node running.
    fn fail_over(&self) -> Result<()> {
        let node = self.vm_field("ha", "node")?;
        let old_qemu_pid = self.qemu_pid("ha")?;
        let machine_number = node.trim_start_matches("node").parse()?;
        let machine = self.machines.get(machine_number)?;
        let pid = |role: &str| machine.pid(&format!("{role}-{node}"));
        let suspended_pids = [pid("agent")?, pid("guard")?];
        for pid in suspended_pids {
            send_signal(pid, Signal::SIGSTOP);
        }
        let failover_result = wait::until_ok("the HA VM runs on another node", 300, || {
            ensure!(self.vm_field("ha", "node")? != node);
            ensure!(self.vm_field("ha", "state")? == "running");
            Ok(())
        });
        for pid in suspended_pids {
            send_signal(pid, Signal::SIGCONT);
        }
        failover_result?;
        wait::until_ok("the node has fenced its guest and is back", 120, || {
            ensure!(!is_running(old_qemu_pid), "the old guest is still running");
            self.machines.get(1)?.hearth_ok("status").map(drop)
        })
    }

    fn vm_field(&self, vm: &str, name: &str) -> Result<String> {
        let details = self
            .machines
            .get(1)?
            .hearth_ok(&format!("-o json vm show {vm}"))?
            .json()?;
        let value = details[name]
            .as_str()
            .with_context(|| format!("no {name}: {details}"))?;
        Ok(value.to_owned())
    }

    fn qemu_pid(&self, vm: &str) -> Result<u32> {
        let id = self.vm_field(vm, "id")?;
        let mut processes = self.machines.processes().into_iter();
        let qemu = processes.find(|(_, line)| line.contains("qemu-system") && line.contains(&id));
        let (pid, _) = qemu.with_context(|| format!("`{vm}` is not running"))?;
        Ok(pid)
    }

    /// Runs a function of `external.sh` on a machine.
    fn run(&self, machine: &Machine, function: &str) -> Result<Output> {
        self.with_script(machine.shell(&source_and_call(function))).ok()
    }

    /// Passes `external.sh` to a shell as `$0`, with the variables that the script expects.
    fn with_script(&self, shell: Cmd) -> Cmd {
        shell
            .arg(root().join("tests/functional/baseline/external.sh"))
            .env("EXTERNAL", &self.directory)
            .env("HOST", HOST_ADDRESS)
    }
}

/// Returns shell code that sources the script in `$0` and calls `function`.
fn source_and_call(function: &str) -> String {
    format!(r#". "$0"; {function}"#)
}

fn in_ha_guest(machine: &Machine, script: &str) -> Result<Output> {
    machine.hearth("vm exec ha -- sh -ec").arg(script).ok()
}

/// Checks that the bridged guest answers pings and that the HA guest's counter file has no gaps.
fn check_bridged_and_ha_guests(machine: &Machine) -> Result<()> {
    wait_for_echo(BRIDGED_VM_ADDRESS.into(), BOOT_LIMIT_S)?;
    // A copy of the file must be equal to the numbers from 1 to its line count, and must not be empty.
    in_ha_guest(
        machine,
        "cp /data/count /tmp/count; seq $(wc -l </tmp/count) | cmp - /tmp/count; test -s /tmp/count",
    )
    .map(drop)
}

fn wait_for_ha_guest(machine: &Machine) -> Result<()> {
    wait::until_ok("the HA guest has booted", BOOT_LIMIT_S, || {
        in_ha_guest(machine, "test -e /data/boots").map(drop)
    })
}
