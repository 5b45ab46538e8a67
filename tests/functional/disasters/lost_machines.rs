//! Tests escalating failures in one cluster: machines change address, one machine is lost, then a majority,
//! then every database replica.
//!
//! `runbook.run` runs the commands under a heading of a page in `docs/runbooks`. Throughout, the database
//! `shop` holds the value `42`, which `check_database` reads.
//!
//! Covers: kindling-server, chainfire-server::offline, flaredb-pd, hearth::db::recover

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::wait;

use super::inventory::{check_database, database_key_request, fill_database};
use super::{destroy, join, scenario, sign_in, wait_for_replicas};
use crate::functional::manual::ManualPage;

#[test]
fn cluster_recovers_from_address_changes_and_machine_losses() -> Result<()> {
    if test_env::requires_full("losing machines one after the other") {
        return Ok(());
    }
    scenario(5, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        let replacement = machines.get(4)?;
        let worker = machines.get(5)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        join(second, first, "")?;
        join(third, first, "")?;
        first
            .shell("hearth iam project create blue; hearth db create shop --project blue")
            .ok()?;
        let api_key = fill_database(first)?;
        let password = first.password()?;
        wait_for_replicas(first, 3)?;
        join(worker, first, "--name worker --roles compute")?;

        // A compute-only node and a control-plane node move to new addresses.
        for (machine, address) in [(worker, "10.90.0.105"), (first, "10.90.0.101")] {
            change_address(machine, address, first).with_context(|| format!("moving to {address}"))?;
        }

        // Lose the first machine, and with it the operator's key, `root.key`. Signing in still works, and a
        // survivor can create a new administrator without that key.
        sign_in(second, &password)?;
        destroy(first, machines)?;
        second.wait_for_failover()?;
        sign_in(second, &password)?;
        for command in ["iam recover-admin rescue", "login --username rescue"] {
            second
                .hearth(command)
                .arg("--password-stdin")
                .stdin("a new password for tests")
                .ok()?;
        }
        ensure!(!second.data().join("pki/root.key").exists());
        check_advertises_own_address(second)?;
        replace_lost_machine(replacement, second).context("a lost machine")?;

        // Lose all machines but one, and with them the quorum.
        destroy(worker, machines)?;
        destroy(third, machines)?;
        destroy(replacement, machines)?;
        recover_quorum(second, &password)?;
        check_database(second, &api_key)?;

        lose_all_replicas(second, machines, &api_key).context("lost database replicas")
    })
}

/// Recovers with the single steps of `hearth cluster repair`.
fn recover_quorum(survivor: &Machine, password: &str) -> Result<()> {
    // `up` reports that FlareDB has no quorum, which the next command restores.
    let recovery = "hearth down; hearth chainfire recover --yes; hearth up || true; hearth db recover --yes";
    survivor.shell(recovery).ok()?.expect_text(&["shop"])?;
    sign_in(survivor, password)?;
    for node in ["node03", "node04"] {
        survivor.hearth_ok(&format!("node remove {node} --force"))?;
    }
    let remaining_nodes = survivor.hearth_ok("node machines")?;
    ensure!(!remaining_nodes.stdout.contains("node03"), "{remaining_nodes}");
    Ok(())
}

/// Changes a machine's address. The old address is removed before Hearth is notified of the new one.
fn change_address(machine: &Machine, address: &str, admin_machine: &Machine) -> Result<()> {
    machine
        .shell(&format!(
            "ip address del {}/24 dev eth0; ip address add {address}/24 dev eth0",
            machine.address
        ))
        .ok()?;
    ManualPage::open("docs/runbooks/address-change.md")?.run(
        "Change the address",
        machine,
        &[("ADDRESS", address)],
    )?;
    wait::until_ok("the cluster knows the address", 120, || {
        admin_machine
            .hearth_ok("node machines")?
            .expect_text(&[address])?;
        let nodes = admin_machine.hearth_ok("-o json node list")?.json()?;
        let mut node_list = nodes.as_array().into_iter().flatten();
        ensure!(node_list.all(|node| node["state"] == "ready"), "{nodes}");
        Ok(())
    })
}

/// Checks that, with the first machine gone, a node advertises its own address to browsers and OIDC clients.
fn check_advertises_own_address(node: &Machine) -> Result<()> {
    let base = format!("https://{}:8440", node.address);
    let curl = || {
        node.run("curl")
            .words("--silent --fail-with-body --noproxy * --cacert")
            .arg(node.data().join("pki/ca.crt"))
    };
    let discovery = curl()
        .arg(format!("{base}/.well-known/openid-configuration"))
        .ok()?;
    discovery.expect_text(&[&format!("{base}/oauth2/token"), &format!("{base}/jwks.json")])?;

    // The device flow, with which the CLI signs in, also sends the browser to this node.
    let endpoint = discovery.json()?["device_authorization_endpoint"].take();
    let device = curl()
        .words("--data client_id=hearth-cli")
        .arg(endpoint.as_str().context("no device endpoint")?)
        .ok()?;
    device.expect_text(&[&format!("{base}/device")]).map(drop)
}

fn replace_lost_machine(replacement: &Machine, survivor: &Machine) -> Result<()> {
    let runbook = ManualPage::open("docs/runbooks/lost-machine.md")?;
    runbook.run("Remove it", survivor, &[("NODE", "node01")])?;
    let token = runbook.run("Create a token", survivor, &[])?.stdout;
    ensure!(
        token.starts_with("node04."),
        "the replacement reuses a node name: {token}"
    );
    runbook.run(
        "Join the replacement",
        replacement,
        &[("ADDRESS", &survivor.address), ("TOKEN", token.trim())],
    )?;
    wait_for_replicas(survivor, 3)?;
    runbook.finish()
}

/// Deletes the only remaining FlareDB store. The recovery loses the data, but leaves the databases usable.
fn lose_all_replicas(machine: &Machine, machines: &Machines, api_key: &str) -> Result<()> {
    machine.cut_power(machines)?;
    fs::remove_dir_all(machine.data().join("flaredb-1"))?;
    machine.hearth("up").run()?.expect_text(&["hearth db recover"])?;
    let runbook = ManualPage::open("docs/runbooks/lost-database-replicas.md")?;
    runbook
        .run("See what would be lost", machine, &[])?
        .expect_text(&["shop", "nothing was changed"])?;
    runbook.run("Recover", machine, &[])?.expect_text(&["are lost"])?;

    // `shop` is empty, and accepts writes again.
    let read = database_key_request(machine, api_key, "shop").run()?;
    ensure!(read.stdout.contains("not_found"));
    database_key_request(machine, api_key, "shop")
        .words("--request PUT --data-binary 42")
        .ok()?;
    check_database(machine, api_key)?;
    machine.hearth_ok("db create another")?;
    runbook.finish()
}
