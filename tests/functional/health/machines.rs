//! Tests that faults of whole machines are reported to a client outside the cluster.
//!
//! Covers: monitor-core, monitor-probe, monitor-server

use std::fs;

use anyhow::{Context, Result};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, wait};

use super::{CURL, FAKETIME, STATUS, expect, firewall, secret, with_clock};
use crate::functional::machines::token;

#[test]
fn faults_of_machines_are_named_from_any_computer() -> Result<()> {
    if test_env::requires_full("faults of machines") {
        return Ok(());
    }
    Machines::scenario(5, &[CURL, FAKETIME], |machines| {
        let [first, second, third, worker, laptop] = [1, 2, 3, 4, 5].map(|number| machines.get(number));
        let first = first?;
        let second = second?;
        let third = third?;
        let worker = worker?;
        let laptop = laptop?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        for (machine, options) in [
            (second, "--roles control-plane"),
            (third, "--roles control-plane"),
            (worker, "--roles compute --name worker"),
        ] {
            machine
                .hearth(&format!(
                    "join {} --token {}",
                    first.address,
                    token(first, options)?
                ))
                .ok()?;
        }
        let key = secret(&first.done("-o json iam key create laptop")?)?;
        let login = laptop.hearth(&format!(
            "login --api-key-stdin --url https://{}:8440 --ca",
            first.address
        ));
        login
            .arg(first.data().join("pki/ca.crt"))
            .stdin(key.clone())
            .ok()?;
        let status = || laptop.hearth(STATUS);
        expect(status, &[])?;
        expect(|| second.hearth(STATUS), &[])?;
        expect(|| with_clock(status(), "+10m"), &["clock-drift"])?.says(&["this computer"])?;
        reaches_the_worker(machines, &key).context("logs and metrics of a compute-only node")?;
        faults_of_a_worker(worker, &status).context("faults of a compute-only node")?;

        let rule = format!("ip saddr {} tcp dport 2379 reject with tcp reset", first.address);
        firewall(third.run("nft"), "input", &rule)?;
        expect(|| first.hearth(STATUS), &["chainfire-member-down"])?.says(&["chainfire-node03"])?;
        firewall(third.run("nft"), "input", "policy accept")?;

        // A cluster that reports no findings must survive the loss of one machine.
        expect(status, &[])?;
        third.cut_power(machines)?;
        expect(status, &["node-down on node03"])?.says(&["hearth node remove node03"])?;
        laptop
            .hearth("doctor")
            .refused()?
            .says(&["node-down", &third.address])?;
        laptop
            .hearth("logs aegis -n 1")
            .ok()?
            .says(&["warning: node03 does not respond"])?;

        second.cut_power(machines)?;
        let expected = [
            "node-down on node02",
            "node-down on node03",
            "chainfire-no-quorum",
        ];
        expect(|| first.hearth(STATUS), &expected)?;
        wait::until_ok("permissions cannot be checked", 180, || {
            laptop
                .hearth("logs -n 1")
                .refused()?
                .says(&["authz-stale"])
                .map(drop)
        })?;
        expect(status, &expected)?;
        // With a credential that the monitor does not know, the CLI falls back to probing the API addresses.
        let config = laptop.data().with_file_name("config.toml");
        fs::write(&config, fs::read_to_string(&config)?.replace(&key, "unknown"))?;
        expect(status, &["chainfire-no-quorum", "api-unreachable"]).map(drop)
    })
}

fn reaches_the_worker(machines: &Machines, key: &str) -> Result<()> {
    let first = machines.get(1)?;
    let laptop = machines.get(5)?;
    laptop
        .done("logs agent --node worker --grep starting")?
        .says(&["worker/agent-worker"])?;
    let get = |path: &str| {
        let curl = laptop
            .run("curl")
            .words("-sSf --noproxy * -H @- --cacert")
            .arg(first.data().join("pki/ca.crt"));
        let curl = curl.arg(format!("https://{}:8450/v1/monitoring/{path}", first.address));
        curl.stdin(format!("Authorization: Bearer {key}")).ok()
    };
    let path = "nodes/worker/processes/agent-worker/metrics";
    get("targets")?.says(&[path, "node03/chainfire-node03", "10.90.0.3:8450"])?;
    get(path)?.says(&["hearth_node_cpus{node=\"worker\"}"])?;
    let bundle = machines.path().join("bundle.tar.gz");
    laptop.hearth("support-bundle").arg(&bundle).ok()?;
    let names = Cmd::new("tar").arg("-tzf").arg(bundle).ok()?;
    names
        .says(&["worker/log/relay.log", "node02/conf/aegis.toml"])
        .map(drop)
}

fn faults_of_a_worker(worker: &Machine, status: &dyn Fn() -> Cmd) -> Result<()> {
    firewall(
        worker.run("nft"),
        "input",
        "tcp dport 8451 iifname eth0 reject with tcp reset",
    )?;
    expect(status, &["node-unmonitored on worker"])?;
    firewall(
        worker.run("nft"),
        "output",
        "tcp dport 2379 reject with tcp reset",
    )?;
    expect(
        status,
        &["agent-disconnected on worker", "fencing-lease-lost on worker"],
    )?;
    firewall(worker.run("nft"), "output", "policy accept")?;
    expect(status, &[])?;

    let address = |verb: &str| {
        worker
            .run("ip")
            .words(&format!("address {verb} {}/24 dev eth0", worker.address))
            .ok()
    };
    address("delete")?;
    expect(|| worker.hearth(STATUS), &["address-lost on worker"])?;
    address("add")?;

    worker.hearth("down").ok()?;
    with_clock(worker.hearth("up"), "+20m").ok()?;
    expect(status, &["clock-skew on worker"])?.says(&["20 min ahead"])?;
    worker.hearth("down").ok()?;
    worker.hearth("up").ok()?;
    expect(status, &[]).map(drop)
}
