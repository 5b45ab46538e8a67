//! Tests recovery after machines were powered off until their certificates expired, and after the clock was
//! wrong.
//!
//! `clock` is the path of a file that holds the offset of the machines' clocks, such as `+40d`. A
//! compute-only node reaches the control plane through its local relay process, whose certificate is
//! `relay.crt`.
//!
//! Covers: hearth-node, iam-client, kindling-server

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, wait};

use super::{join, scenario};
use crate::functional::manual::ManualPage;

/// Runs `command` and its child processes under libfaketime. The clock offset is reread from `file`, so a
/// test can change it while they run.
fn with_clock(command: Cmd, file: &Path) -> Cmd {
    command
        .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
        .env("FAKETIME_TIMESTAMP_FILE", file)
        .env("FAKETIME_CACHE_DURATION", "1")
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("FAKETIME_DISABLE_SHM", "1")
        .env("NO_FAKE_STAT", "1")
}

/// Starts the machines in parallel, because each control-plane node waits for a quorum.
fn start_together(runbook: &ManualPage, machines: &[&Machine], clock: &Path) -> Result<()> {
    let mut commands = Vec::new();
    for &machine in machines {
        let command = runbook.command("Start the machines", machine, &[])?;
        commands.push(with_clock(command, clock));
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = commands
            .into_iter()
            .map(|command| scope.spawn(|| command.ok()))
            .collect();
        for thread in threads {
            let start_result = thread.join().ok().context("a thread panicked")?;
            start_result?;
        }
        Ok(())
    })
}

/// Checks that the cluster accepts a sign-in and a write, and that the compute-only node is ready. The write
/// creates a security group named `group`, and can be repeated.
fn check_cluster_works(machine: &Machine, password: &str, clock: &Path, group: &str) -> Result<()> {
    let script = format!(
        "hearth login --username admin --password-stdin; hearth --idempotency-key {group} security-group create {group}; hearth -o json node show worker"
    );
    let node = with_clock(machine.shell(&script), clock).stdin(password).ok()?;
    node.expect_text(&["\"state\": \"ready\""]).map(drop)
}

fn power_off(targets: &[&Machine], machines: &Machines) -> Result<()> {
    for machine in targets {
        machine.cut_power(machines)?;
    }
    Ok(())
}

#[test]
fn majority_starts_after_40_days_and_2_years_and_recovers_from_wrong_clock() -> Result<()> {
    if test_env::requires_full("starting machines at other dates") {
        return Ok(());
    }
    scenario(4, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        let worker = machines.get(4)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        join(second, first, "")?;
        join(third, first, "")?;
        join(worker, first, "--name worker --roles compute")?;
        super::wait_for_replicas(first, 3)?;
        let password = first.password()?;
        let clock = machines.path().join("clock");
        let runbook = ManualPage::open("docs/runbooks/certificates-and-clock.md")?;

        // Two of the three control-plane nodes and the worker start with expired certificates.
        for (offset, name) in [("+40d", "after-40-days"), ("+2y", "after-2-years")] {
            power_off(&[first, second, third, worker], machines)?;
            fs::write(&clock, offset)?;
            start_together(&runbook, &[second, third], &clock).context(name)?;
            start_together(&runbook, &[worker], &clock).context(name)?;
            check_cluster_works(second, &password, &clock, name).context(name)?;
        }

        // The first machine has stayed off, and is now removed.
        with_clock(second.hearth("node remove node01"), &clock).ok()?;
        check_removed_machine_is_rejected(first, second, &clock)?;

        // Treat the offset as a wrong clock, and correct it while the cluster is running.
        fs::write(&clock, "+0")?;
        wait::until_ok("the cluster has noticed the corrected clock", 180, || {
            check_cluster_works(second, &password, &clock, "corrected")
        })?;
        // The worker stays ready through its open connections, even while its certificates still date from
        // the future. Readiness therefore proves nothing, and the certificates are checked directly.
        wait::until_ok("the compute-only node's certificates are valid now", 60, || {
            let verify = "cd $HEARTH_DATA_DIR/pki; openssl verify -CAfile ca.crt relay.crt agent-worker.crt guard-worker.crt";
            worker.shell(verify).ok().map(drop)
        })?;
        check_reissue_requires_key_and_membership(worker, second)?;
        runbook.finish()
    })
}

/// A node gets a new certificate only if it signs the request with the old certificate's key, and only while
/// it is a member of the cluster.
fn check_reissue_requires_key_and_membership(worker: &Machine, control: &Machine) -> Result<()> {
    let pki = worker.data().join("pki");
    // Asks for a new `relay.crt`, with a request that is signed with `key`.
    let reissue = |key: &str| {
        let csr = worker
            .run("openssl")
            .words("req -new -subj /CN=x -key")
            .arg(pki.join(key))
            .ok()?
            .stdout;
        let certificate = fs::read_to_string(pki.join("relay.crt"))?;
        let valid_at = hearth_service::clock::now_s();
        let body = serde_json::json!({"certificate": certificate, "valid_at": valid_at, "csr": csr});
        let curl = worker
            .run("curl")
            .words("--silent --noproxy * --json @- --cacert")
            .arg(pki.join("ca.crt"));
        curl.arg(format!("https://{}:8445/v1/join/reissue", control.address))
            .stdin(body.to_string())
            .ok()
    };
    reissue("relay.key")?.expect_text(&["BEGIN CERTIFICATE"])?;
    reissue("agent-worker.key")?.expect_text(&["another key"])?;
    control.hearth_ok("node remove worker")?;
    reissue("relay.key")?.expect_text(&["was removed"]).map(drop)
}

/// Checks that the cluster rejects a removed machine, although that machine still has the CA key and issues
/// itself valid certificates.
fn check_removed_machine_is_rejected(removed: &Machine, member: &Machine, clock: &Path) -> Result<()> {
    // `cluster init` makes the removed machine renew its own certificates.
    with_clock(removed.hearth("cluster init"), clock).ok()?;
    let whoami = |client: &Machine| {
        let script = format!(
            "cd $HEARTH_DATA_DIR/pki; curl -sS --noproxy '*' --cacert ca.crt --cert plasmavmc.crt --key plasmavmc.key https://{}:8443/v1/whoami",
            member.address
        );
        with_clock(client.shell(&script), clock).run()
    };
    whoami(member)?.expect_text(&["service/plasmavmc"])?;
    wait::until_ok("the removed machine is refused", 60, || {
        let output = whoami(removed)?;
        ensure!(output.code != Some(0), "{output}");
        // The refusal must be due to the removal, not to an expired certificate.
        ensure!(!output.stderr.contains("expired"), "{output}");
        Ok(())
    })
}

#[test]
fn machine_restarts_after_running_with_clock_ahead() -> Result<()> {
    if test_env::requires_full("starting a machine at another date") {
        return Ok(());
    }
    scenario(1, |machines| {
        let machine = machines.get(1)?;
        let clock = machines.path().join("clock");

        // Run at the real time, then 40 days ahead, and then at the real time again.
        machine
            .shell("hearth up --no-first-vm --nodes 1; hearth down")
            .ok()?;
        fs::write(&clock, "+40d")?;
        with_clock(machine.shell("hearth up; hearth down"), &clock).ok()?;
        machine
            .shell(
                "hearth up; hearth db create shop; hearth vm create blank --disk 16MiB --memory 96MiB --wait",
            )
            .ok()
            .map(drop)
    })
}
