//! Tests `hearth cluster upgrade` and `hearth cluster rollback` with builds that fail, on one machine and on
//! three.
//!
//! `installed` is the release name of the build with which a machine was set up.
//!
//! Covers: kindling-server::release, kindling-server::rollout, hearth::rollout,
//! hearthd::supervise, hearth::upgrade, hearth::metal::os, hearth::os_image

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, idle_image, is_running, program, store, wait};

use super::disasters::with_light_image;

/// TTL of the lease that a node's guard holds in Chainfire. The guard is the node's fencing agent: it stops
/// the HA guests if it cannot renew this lease.
const LEASE_TTL_MS: u64 = 15_000;
const PLASMAVMC_PORT: u16 = 8444;
const CHAINFIRE_PORT: u16 = 2379;
const CREATE_HA_VM: &str = "vm create ha --image idle --memory 64MiB --ha --wait";

/// Creates a fake build: a script that runs the shell code `prelude`, and then the real `hearthd` with
/// `BUILD=name` in its environment.
///
/// For a service, the prelude sees the arguments `ROLE FLAG CONFIG_FILE --own-session` as `$1` to `$4`.
fn fake_build(machines: &Machines, name: &str, prelude: &str) -> Result<PathBuf> {
    let path = machines.path().join(name);
    let real = program("hearthd")?;
    fs::write(
        &path,
        format!(
            "#!/bin/sh\n{prelude}\nBUILD={name} exec '{}' \"$@\"\n",
            real.display()
        ),
    )?;
    Ok(path)
}

fn upgrade_to(machine: &Machine, build: PathBuf) -> Cmd {
    machine.hearth("cluster upgrade").arg(build).timeout_s(900)
}

fn on_one_machine(scenario: impl FnOnce(&Machines, &Machine) -> Result<()>) -> Result<()> {
    Machines::scenario(1, &[store::NEEDS_ETCDCTL], |machines| {
        let first = machines.get(1)?;
        machines.share_kvm_verdict()?;
        let up = format!("up --no-first-vm --nodes 1 --address {}", first.address);
        with_light_image(first.hearth(&up))?.ok()?;
        first.hearth("image import --name idle").arg(idle_image()?).ok()?;
        scenario(machines, first)
    })
}

/// Upgrades to a build in which `role` connects to a closed port instead of `port`, and expects a rollback.
fn check_rollback_of_disconnected_role(role: &str, port: u16) -> Result<()> {
    if test_env::requires_full("waiting for an upgrade's time limit") {
        return Ok(());
    }
    on_one_machine(|machines, first| {
        // For `role` only: copy the configuration with `port` changed to 1, and replace the arguments so
        // that they name the copy.
        let wrong_port = format!(
            r#"if [ $1 = {role} ]; then
                sed 's/:{port}"/:1"/g' "$3" >"$3.lost"
                set -- $1 $2 "$3.lost" $4
            fi"#
        );
        let build = fake_build(machines, "lost", &wrong_port)?;
        upgrade_to(first, build).expect_failure()?.expect_text(&[
            "node01 rolled back to installed",
            &format!("`{role}-node01` is not connected"),
        ])?;
        ensure!(
            count_processes_of_build(machines, "lost") == 0,
            "the other build still runs"
        );
        // An HA VM needs both the agent and the guard, so it shows that the role works again.
        first.hearth_ok(CREATE_HA_VM).map(drop)
    })
}

#[test]
fn a_build_whose_agent_cannot_register_is_rolled_back() -> Result<()> {
    check_rollback_of_disconnected_role("agent", PLASMAVMC_PORT)
}

#[test]
fn a_build_whose_guard_gets_no_lease_is_rolled_back() -> Result<()> {
    check_rollback_of_disconnected_role("guard", CHAINFIRE_PORT)
}

#[test]
fn a_rollback_restarts_nothing_while_chainfire_is_full() -> Result<()> {
    on_one_machine(|machines, first| {
        // Give Chainfire a quota of 16 MiB, upgrade to a working build, and start an HA guest.
        first.hearth_ok("config set chainfire.quota_bytes 16777216 --restart")?;
        let no_prelude = "";
        let working_build = fake_build(machines, "next", no_prelude)?;
        first.hearth("cluster upgrade").arg(working_build).ok()?;
        first.hearth_ok(CREATE_HA_VM)?;
        let (guest_pid, _) = find_guest(machines).context("no guest")?;
        let guard_pid = first.pid("guard-node01")?;
        let upgraded_process_count = count_processes_of_build(machines, "next");

        fill_chainfire(first)?;

        // The rollback is now refused, and no process is restarted.
        first
            .hearth("cluster rollback")
            .expect_failure()?
            .expect_text(&["was not restarted", "free some space"])?;
        ensure!(first.pid("guard-node01")? == guard_pid);
        ensure!(count_processes_of_build(machines, "next") == upgraded_process_count);

        // Even if the guard restarts, it keeps its lease, so the guest keeps running.
        kill_guard_and_wait_for_renewal(first)?;
        ensure!(is_running(guest_pid), "the HA guest was stopped");

        // Once space is free, the rollback succeeds.
        free_chainfire_space(first)?;
        first.hearth_ok("cluster rollback")?;
        ensure!(
            count_processes_of_build(machines, "next") == 0,
            "the other build still runs"
        );
        ensure!(is_running(guest_pid), "the rollback stopped the HA guest");
        Ok(())
    })
}

/// Writes values of 1 MiB below `/fill/` until Chainfire's quota of 16 MiB is exceeded and raises an alarm.
fn fill_chainfire(machine: &Machine) -> Result<()> {
    let fill = "for key in $(seq 17); do head -c 1M /dev/zero | etcdctl put /fill/$key || break; done";
    machine
        .shell(&format!("{fill}; etcdctl alarm list"))
        .ok()?
        .expect_text(&["NOSPACE"])?;
    Ok(())
}

/// Deletes the values of `fill_chainfire`, and waits until the alarm is cleared.
fn free_chainfire_space(machine: &Machine) -> Result<()> {
    machine
        .shell("etcdctl del --prefix /fill/; hearth chainfire compact")
        .ok()?;
    wait::until_ok("the alarm is cleared", 60, || {
        let alarms = machine.run("etcdctl").words("alarm list").ok()?;
        ensure!(alarms.stdout.trim().is_empty(), "{alarms}");
        Ok(())
    })
}

/// Kills the guard, and waits until the restarted guard has kept the lease alive beyond the time at which it
/// would otherwise have expired.
fn kill_guard_and_wait_for_renewal(machine: &Machine) -> Result<()> {
    let last_renewal_ms = || {
        let state: serde_json::Value =
            serde_json::from_slice(&fs::read(machine.data().join("guard-node01/guard.json"))?)?;
        // `basis_ms` is the time of the last proof that the lease exists.
        state["basis_ms"].as_u64().context("the guard has lost its lease")
    };
    let expiry_ms = last_renewal_ms()? + LEASE_TTL_MS;
    machine
        .shell(&format!("kill -9 {}", machine.pid("guard-node01")?))
        .ok()?;
    wait::until_ok("the restarted guard renews its lease", 60, || {
        ensure!(last_renewal_ms()? > expiry_ms);
        Ok(())
    })
}

/// Returns the pid and command line of a VM's QEMU process.
fn find_guest(machines: &Machines) -> Option<(u32, String)> {
    let mut processes = machines.processes().into_iter();
    processes.find(|(_, line)| line.contains("qemu-system") && line.contains("/vms/"))
}

/// Counts the service processes that run the fake build `name`.
fn count_processes_of_build(machines: &Machines, name: &str) -> usize {
    let is_service_of_build = |(pid, line): &(u32, String)| {
        let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap_or_default();
        // The supervisor passes this flag to every service.
        line.contains("--own-session") && environment.contains(&format!("BUILD={name}"))
    };
    machines
        .processes()
        .into_iter()
        .filter(is_service_of_build)
        .count()
}

/// Checks that node01 forwards a query about another machine's releases, which the web console relies on.
/// Expects that node02 has been upgraded and node03 has not.
fn check_release_query_is_forwarded(first: &Machine) -> Result<()> {
    let key = first.hearth_ok("-o json iam key create releases")?.json()?;
    let key = key["secret"].as_str().context("no API key")?;
    for (node, expects_original_build) in [("node02", false), ("node03", true)] {
        let releases = first
            .run("curl")
            .words("-sS --fail-with-body --noproxy * --cacert")
            .arg(first.data().join("pki/ca.crt"))
            .arg("-H")
            .arg(format!("Authorization: Bearer {key}"))
            .arg(format!("https://127.0.0.1:8440/v1/machines/{node}/releases"))
            .ok()?
            .json()?;
        let runs_original_build = releases["running"] == "installed";
        ensure!(
            runs_original_build == expects_original_build,
            "{node}: {releases}"
        );
    }
    Ok(())
}

/// Checks failed upgrades and a rollback on a three-machine cluster with a running guest.
pub(crate) fn check_failed_upgrades(machines: &Machines, first: &Machine, second: &Machine) -> Result<()> {
    let original_guest = find_guest(machines).context("no guest")?;

    check_failure_on_first_machine(machines, first, second)?;
    check_failure_on_last_machine(machines, first)?;
    println!("{}", first.hearth_ok("cluster releases")?.stdout);
    check_release_query_is_forwarded(first)?;

    // `check_failure_on_last_machine` has left the build `fussy` on node01 and node02. Roll them back.
    interrupt_rollback(first)?;
    // The same command attaches to the running rollback.
    first
        .hearth("cluster rollback")
        .timeout_s(900)
        .ok()?
        .expect_text(&["all machines run installed"])?;
    ensure!(
        count_processes_of_build(machines, "fussy") == 0,
        "the other build still runs"
    );
    ensure!(
        find_guest(machines) == Some(original_guest),
        "the guest was restarted"
    );
    Ok(())
}

/// Starts a rollback, and kills its command once node02 is restarting, and its driver if that is on node01. The
/// older route for one machine must be refused meanwhile.
fn interrupt_rollback(first: &Machine) -> Result<()> {
    let key = first.hearth_ok("-o json iam key create interrupted")?.json()?;
    let key = key["secret"].as_str().context("no API key")?;
    let mut command = first
        .hearth("cluster rollback")
        .into_command()
        .stderr(Stdio::null())
        .spawn()?;
    let restarting = wait::until("node02 is restarting", 300, || {
        let rollout = first.hearth_ok("-o json cluster rollout show")?.json()?;
        let is_second = |machine: &&serde_json::Value| machine["node"] == "node02";
        let progress = rollout["machines"]
            .as_array()
            .into_iter()
            .flatten()
            .find(is_second);
        let is_restarting = progress.is_some_and(|progress| progress["step"] == "restarting");
        Ok((rollout["kind"] == "rollback" && is_restarting).then_some(rollout))
    });
    command.kill()?;
    command.wait()?;
    let rollout = restarting?;

    first
        .run("curl")
        .words("-sS --noproxy * -H content-type:application/json --cacert")
        .arg(first.data().join("pki/ca.crt"))
        .arg("-H")
        .arg(format!("Authorization: Bearer {key}"))
        .words(r#"-d {"release":"installed"} https://127.0.0.1:8445/v1/releases"#)
        .ok()?
        .expect_text(&["conflict", "is still running"])?;

    // The restart of node02 ends its Kindling anyway, and killing it would fail that trial.
    if rollout["driver"] == "node01" {
        let driver_pid = first.pid("kindling")?;
        hearth_tests::send_signal(driver_pid, nix::sys::signal::Signal::SIGKILL);
        wait::until_ok("Kindling is back", 60, || {
            ensure!(first.pid("kindling")? != driver_pid, "not yet restarted");
            first.hearth_ok("cluster rollout show").map(drop)
        })?;
    }
    Ok(())
}

/// Upgrades to a build whose FlashDNS exits at once. The upgrade fails on the first machine, so it must not
/// touch the others.
fn check_failure_on_first_machine(machines: &Machines, first: &Machine, second: &Machine) -> Result<()> {
    let chainfire_pid = second.pid("chainfire-node02")?;
    let broken = fake_build(machines, "broken", "if [ $1 = flashdns ]; then exit 1; fi")?;
    upgrade_to(first, broken)
        .expect_failure()?
        .expect_text(&["node01 rolled back to installed", "`flashdns`"])?;
    ensure!(
        count_processes_of_build(machines, "broken") == 0,
        "the broken build still runs"
    );
    ensure!(
        second.pid("chainfire-node02")? == chainfire_pid,
        "the second machine's Chainfire member was restarted"
    );
    wait::until_ok("the first machine is healthy", 60, || {
        first.hearth("status --local").ok().map(drop)
    })?;
    Ok(())
}

/// Upgrades to the build `fussy`, which fails only on node03. The first two machines keep the new build.
fn check_failure_on_last_machine(machines: &Machines, first: &Machine) -> Result<()> {
    let exit_on_node03 = "case $3 in *node03*) exit 1 ;; esac";
    let fussy = fake_build(machines, "fussy", exit_on_node03)?;
    upgrade_to(first, fussy)
        .expect_failure()?
        .expect_text(&["node02 runs", "node03 rolled back"])?;

    // `hearth status` lists the services of one machine, and every machine runs the same number.
    let upgraded_machines = 2;
    let services = first.hearth_ok("-o json status")?.json()?;
    let services_per_machine = services.as_array().context("no list")?.len();
    let upgraded_process_count = count_processes_of_build(machines, "fussy");
    ensure!(
        upgraded_process_count == upgraded_machines * services_per_machine,
        "{upgraded_process_count} processes run the new build"
    );
    Ok(())
}
