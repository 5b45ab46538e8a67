//! Sends SIGKILL to each service in turn while VMs are created and deleted. No guest may die, and nothing may
//! be lost or leaked.
//!
//! `./test` runs one node, and `./test --full` runs three.
//!
//! Covers: chainfire-member, chainfire-client, kv-engine, raft-host, iam-app, flashdns-nameserver, plasmavmc-hub,
//! plasmavmc-agent::journal, plasmavmc-agent::session, plasmavmc-agent::supervisor, plasmavmc-store::observe,
//! plasmavmc-vms::reconcile, hearthd::supervise

use std::fs;
use std::net::IpAddr;
use std::sync::mpsc;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{self, Console};
use hearth_tests::workload::Workload;
use hearth_tests::{Cmd, Platform, exit_code, is_running, leaks, retry_transient, send_signal, store, wait};
use nix::sys::signal::Signal;
use test_env::size;

const SUPERVISOR: &str = "supervisor";

#[test]
fn killing_services_leaves_guests_running_and_state_converges() -> Result<()> {
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        // Kindling, the netboot service, runs only on a node that has a LAN address. The one-node run gets
        // such an address, so that Kindling is killed too.
        Cmd::new("ip").words("link add lan up type bridge").ok()?;
        Cmd::new("ip").words("address add 10.90.0.1/24 dev lan").ok()?;
        let cluster_args = size("--address 10.90.0.1", "--nodes 3");
        platform.up(&format!("--no-first-vm {cluster_args}"))?;
        platform.import_light_image()?;
        platform
            .hearth("vm create steady --image tiny --cpus 1 --memory 128MiB --wait")
            .ok()?;
        let steady = SteadyGuest::capture(platform)?;
        let baseline = leaks::VmResources::capture(platform)?;
        platform.hearth("db put DEFAULT key kept --mode txn").ok()?;

        // Kill each service while another thread keeps creating and deleting VMs.
        let (id_sender, id_receiver) = mpsc::channel();
        let churn = |number| {
            let id = create_and_delete(platform, number)?;
            Ok(id_sender.send(id)?)
        };
        let [count] = Workload::run_during([&churn], |workload| {
            for service in services(platform)? {
                platform.restart(&service, Signal::SIGKILL)?;
                steady.check_running(platform)?;
                workload.wait_for_progress()?;
            }
            kill_supervisor(platform)
        })?;
        println!("{count} VMs created and deleted meanwhile");

        // The database key has survived, and the deleted VMs have left nothing behind.
        platform.wait_until_healthy(60)?;
        platform
            .hearth("db get DEFAULT key --mode txn")
            .ok()?
            .expect_text(&["kept"])?;
        baseline.wait_until_restored(platform, 60)?;
        let deleted_ids: Vec<String> = id_receiver.try_iter().collect();
        leaks::assert_no_vm_files(platform, &deleted_ids)?;
        steady.check_unaffected(platform)
    })
}

/// A long-running guest that the kills must not affect.
struct SteadyGuest {
    id: String,
    address: IpAddr,
    pid: u32,
    boot_id: String,
}

impl SteadyGuest {
    fn capture(platform: &Platform) -> Result<SteadyGuest> {
        let vm = platform.vm("steady")?;
        let id = vm["id"].as_str().context("no id")?.to_owned();
        let mut console = Console::open(platform.hearth("vm console steady"))?;
        console.log_in("steady")?;
        Ok(SteadyGuest {
            pid: platform.guest_pid(&id)?,
            address: platform.address("steady")?,
            boot_id: console.run("cat /proc/sys/kernel/random/boot_id")?,
            id,
        })
    }

    fn check_running(&self, platform: &Platform) -> Result<()> {
        let pid = platform.guest_pid(&self.id)?;
        ensure!(pid == self.pid, "the QEMU pid changed from {} to {pid}", self.pid);
        guest::wait_for_echo(self.address, 60)
    }

    /// Checks that the guest has the same QEMU process and boot id, and that its DNS name still resolves.
    fn check_unaffected(&self, platform: &Platform) -> Result<()> {
        self.check_running(platform)?;
        let mut console = Console::open(platform.hearth("vm console steady"))?;
        let boot_id = console.run("cat /proc/sys/kernel/random/boot_id")?;
        ensure!(boot_id == self.boot_id, "the guest booted again");
        let addresses = guest::dig("steady.default.hearth.internal A")?;
        ensure!(
            addresses == [platform.address("steady")?.to_string()],
            "the guest's name resolves to {addresses:?}"
        );
        Ok(())
    }
}

/// Returns the names of all services that the supervisor runs.
fn services(platform: &Platform) -> Result<Vec<String>> {
    let mut names = vec![];
    for file in fs::read_dir(platform.data().join("run"))? {
        let file_name = file?.file_name().to_string_lossy().into_owned();
        if let Some(service) = file_name.strip_suffix(".pid") {
            names.push(service.to_owned());
        }
    }
    names.retain(|name| name != SUPERVISOR);
    names.sort();
    let status = platform.json("status --local")?;
    ensure!(
        status.as_array().map(Vec::len) == Some(names.len()),
        "the pid files {names:?} do not match {status}"
    );
    Ok(names)
}

/// Kills the supervisor and checks that its successor adopts the running services.
fn kill_supervisor(platform: &Platform) -> Result<()> {
    let supervisor = platform.pid(SUPERVISOR)?;
    let service = platform.pid("plasmavmc")?;
    send_signal(supervisor, Signal::SIGKILL);
    wait::until_true("the supervisor has ended", 60, || Ok(!is_running(supervisor)))?;
    platform.up("--no-first-vm")?;
    ensure!(platform.pid("plasmavmc")? == service, "a service was restarted");
    Ok(())
}

/// Creates and deletes a VM, and returns its id. Requests that hit a dead service are retried.
fn create_and_delete(platform: &Platform, number: usize) -> Result<String> {
    let name = format!("churn{number}");
    let create = format!("vm create {name} --image light --cpus 1 --memory 96MiB");
    // If a create succeeded but its response was lost, the retry fails because the name is taken.
    retry_transient(
        || platform.hearth(&create),
        |output| output.code == Some(exit_code::CONFLICT),
    )?;
    let id = wait::until(&format!("{name} is running"), 120, || {
        let vm = platform.vm(&name)?;
        ensure!(vm["state"] == "running", "the VM is not running: {vm}");
        Ok(vm["id"].as_str().map(str::to_owned))
    })?;
    let delete = format!("vm delete {name} --wait");
    // Likewise, the retry of a successful delete finds no VM.
    retry_transient(
        || platform.hearth(&delete),
        |output| output.code == Some(exit_code::NOT_FOUND),
    )?;
    Ok(id)
}
