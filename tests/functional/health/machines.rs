//! Tests that faults of whole machines are reported to a client outside the cluster.
//!
//! A finding is a problem that `hearth status` reports. Three machines form the control plane, `worker` only
//! runs VMs, and `laptop` is the client, which never joins the cluster.
//!
//! Covers: monitor-core, monitor-probe, monitor-server

use std::fs;

use anyhow::{Context, Result};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, wait};

use super::{
    CURL, FAKETIME, STATUS_COMMAND, api_key_secret, set_foreign_firewall, wait_for_findings, with_clock,
};
use crate::functional::machines::create_join_token;

#[test]
fn machine_faults_are_reported_to_local_and_remote_clients() -> Result<()> {
    if test_env::requires_full("faults of machines") {
        return Ok(());
    }
    Machines::scenario(5, &[CURL, FAKETIME], |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        let worker = machines.get(4)?;
        let laptop = machines.get(5)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        first.hearth_ok("config set public.address 10.90.0.100 --restart")?;
        for (machine, options) in [
            (second, "--roles control-plane"),
            (third, "--roles control-plane"),
            (worker, "--roles compute --name worker"),
        ] {
            machine
                .hearth(&format!(
                    "join {} --token {}",
                    first.address,
                    create_join_token(first, options)?
                ))
                .ok()?;
        }

        let key = api_key_secret(&first.hearth_ok("-o json iam key create laptop")?)?;
        let login = laptop.hearth(&format!(
            "login --api-key-stdin --url https://{}:8440 --ca",
            first.address
        ));
        login
            .arg(first.data().join("pki/ca.crt"))
            .stdin(key.clone())
            .ok()?;

        let status = || laptop.hearth(STATUS_COMMAND);
        wait_for_findings(status, &[])?;
        wait_for_findings(|| second.hearth(STATUS_COMMAND), &[])?;
        // The CLI also reports a wrong clock on the computer that it runs on.
        wait_for_findings(|| with_clock(status(), "+10m"), &["clock-drift"])?
            .expect_text(&["this computer"])?;

        check_worker_logs_and_metrics(machines, &key).context("logs and metrics of a compute-only node")?;
        check_worker_faults(worker, &status).context("faults of a compute-only node")?;

        check_unreachable_member(first, third)?;

        // A cluster that reports no findings must survive the loss of one machine.
        wait_for_findings(status, &[])?;
        third.cut_power(machines)?;
        wait_for_findings(status, &["node-down on node03"])?.expect_text(&["hearth node remove node03"])?;
        laptop
            .hearth("doctor")
            .expect_failure()?
            .expect_text(&["node-down", &third.address])?;
        laptop
            .hearth("logs aegis -n 1")
            .ok()?
            .expect_text(&["warning: node03 does not respond"])?;

        // Without a quorum, the status is still served, but logs are not.
        second.cut_power(machines)?;
        check_status_without_quorum(first, laptop, &key)
    })
}

/// Blocks `first` from reaching the Chainfire member of `third`, until that is reported.
fn check_unreachable_member(first: &Machine, third: &Machine) -> Result<()> {
    let rule = format!("ip saddr {} tcp dport 2379 reject with tcp reset", first.address);
    set_foreign_firewall(third.run("nft"), "input", &rule)?;
    wait_for_findings(|| first.hearth(STATUS_COMMAND), &["chainfire-member-down"])?
        .expect_text(&["chainfire-node03"])?;
    set_foreign_firewall(third.run("nft"), "input", "policy accept")?;
    Ok(())
}

/// Expects that node02 and node03 are down, and that `laptop` has signed in with the API key `key`.
fn check_status_without_quorum(first: &Machine, laptop: &Machine, key: &str) -> Result<()> {
    let status = || laptop.hearth(STATUS_COMMAND);
    let expected = [
        "node-down on node02",
        "node-down on node03",
        "chainfire-no-quorum",
    ];
    wait_for_findings(|| first.hearth(STATUS_COMMAND), &expected)?;

    // Once permissions can no longer be checked, the laptop is refused logs but still gets the status.
    wait::until_ok("permissions cannot be checked", 180, || {
        laptop
            .hearth("logs -n 1")
            .expect_failure()?
            .expect_text(&["authz-stale"])
            .map(drop)
    })?;
    wait_for_findings(status, &expected)?;

    // With a credential that the monitor does not know, the CLI falls back to probing the API addresses.
    let config = laptop.data().with_file_name("config.toml");
    fs::write(&config, fs::read_to_string(&config)?.replace(key, "unknown"))?;
    wait_for_findings(status, &["chainfire-no-quorum", "api-unreachable"]).map(drop)
}

fn check_worker_logs_and_metrics(machines: &Machines, key: &str) -> Result<()> {
    let first = machines.get(1)?;
    let laptop = machines.get(5)?;
    laptop
        .hearth_ok("logs agent --node worker --grep starting")?
        .expect_text(&["worker/agent-worker"])?;

    let get = |path: &str| {
        let curl = laptop
            .run("curl")
            .words("-sSf --noproxy * -H @- --cacert")
            .arg(first.data().join("pki/ca.crt"));
        let curl = curl.arg(format!("https://{}:8450/v1/monitoring/{path}", first.address));
        curl.stdin(format!("Authorization: Bearer {key}")).ok()
    };
    let path = "nodes/worker/processes/agent-worker/metrics";
    get("targets")?.expect_text(&[path, "node03/chainfire-node03", "10.90.0.3:8450"])?;
    get(path)?.expect_text(&["hearth_node_cpus{node=\"worker\"}"])?;

    let bundle = machines.path().join("bundle.tar.gz");
    laptop.hearth("support-bundle").arg(&bundle).ok()?;
    let names = Cmd::new("tar").arg("-tzf").arg(bundle).ok()?;
    names
        .expect_text(&["worker/log/relay.log", "node02/conf/aegis.toml"])
        .map(drop)
}

fn check_worker_faults(worker: &Machine, status: &dyn Fn() -> Cmd) -> Result<()> {
    // Block the port of the worker's monitor.
    set_foreign_firewall(
        worker.run("nft"),
        "input",
        "tcp dport 8451 iifname eth0 reject with tcp reset",
    )?;
    wait_for_findings(status, &["node-unmonitored on worker"])?;

    // Replace that rule with one that blocks the worker's connections to Chainfire.
    set_foreign_firewall(
        worker.run("nft"),
        "output",
        "tcp dport 2379 reject with tcp reset",
    )?;
    wait_for_findings(
        status,
        &["agent-disconnected on worker", "fencing-lease-lost on worker"],
    )?;
    set_foreign_firewall(worker.run("nft"), "output", "policy accept")?;
    wait_for_findings(status, &[])?;

    // Without its address, the worker is unreachable, so ask the worker itself.
    let change_address = |verb: &str| {
        worker
            .run("ip")
            .words(&format!("address {verb} {}/24 dev eth0", worker.address))
            .ok()
    };
    change_address("delete")?;
    wait_for_findings(|| worker.hearth(STATUS_COMMAND), &["address-lost on worker"])?;
    change_address("add")?;

    // Run the worker's services with a clock that is ahead, and then with the right one again.
    worker.hearth("down").ok()?;
    with_clock(worker.hearth("up"), "+20m").ok()?;
    wait_for_findings(status, &["clock-skew on worker"])?.expect_text(&["20 min ahead"])?;
    worker.hearth("down").ok()?;
    worker.hearth("up").ok()?;
    wait_for_findings(status, &[]).map(drop)
}
