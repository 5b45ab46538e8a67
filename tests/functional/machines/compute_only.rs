//! Tests that a compute-only node can join, run a VM, be upgraded and be lost without ever holding a cluster
//! secret or a Raft vote.
//!
//! The relay is the process that forwards a compute-only node's connections to the control plane.
//!
//! Covers: kindling-server, kindling-client, hearth-node, plasmavmc-hub, hearth::join, hearth::node, hearth::upgrade,
//! hearth::metal::os, hearth::os_image, hearth::rollout

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest, write_private};
use hearth_service::tls::Identity;
use hearth_tests::guest::Console;
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Requirement, program, store, wait};
use serde_json::{Value, json};

use super::os_rollout::{self, Slots};
use super::{create_join_token, etcdctl};

/// What curl prints as the HTTP status when it gets no response.
const NO_RESPONSE: &str = "000";

/// Kindling, the control plane's service for joins and upgrades.
const KINDLING_PORT: u16 = 8445;
const RELAY_PORT: u16 = 8449;

/// The node's name. It deliberately ends in `-1`, to check that it is not confused with a numbered process
/// such as `chainfire-1`.
const NODE_NAME: &str = "rack-b-1";

#[test]
fn a_compute_only_node_runs_a_vm_and_is_lost_without_touching_the_quorum() -> Result<()> {
    Machines::scenario(
        2,
        &[store::NEEDS_ETCDCTL, Requirement::Program("curl", "curl")],
        |machines| {
            machines.share_kvm_verdict()?;
            let control = machines.get(1)?;
            let compute = machines.get(2)?;
            control
                .hearth(&format!(
                    "up --no-first-vm --name control --address {}",
                    control.address
                ))
                .ok()?;
            let members_before = chainfire_members(control)?;

            join(control, compute, NODE_NAME)?;
            // Age the certificate now, so that its renewal runs alongside the next checks.
            let aged_expiry_bound = age_certificate(control, compute)?;
            let details = show_node(control)?;
            ensure!(details["roles"] == json!(["compute"]), "{details}");
            control
                .hearth_ok("node list")?
                .expect_text(&["ROLES", "control-plane,compute"])?;

            check_runs_vm(control).context("a VM")?;
            for service in ["relay", "node-monitor"] {
                kill_and_recover(compute, service)?;
            }
            check_no_secrets_on_disk(control, compute).context("secrets")?;
            check_secrets_are_denied(control, compute).context("requests with the node's certificate")?;
            wait::until_ok("the certificate is renewed", 90, || {
                let (_, expiry) = Identity::load(&agent_tls_config(compute))?.validity();
                ensure!(
                    expiry > aged_expiry_bound,
                    "the agent still has the aged certificate"
                );
                Ok(())
            })?;
            let slots = Slots::simulate(machines, compute)?;
            check_upgrade(machines, control, compute, &slots).context("an upgrade")?;
            os_rollout::check(machines, control, NODE_NAME, &slots).context("an OS update")?;
            ensure!(
                chainfire_members(control)? == members_before,
                "the join has changed the members"
            );

            check_loss_and_removal(machines, control, compute, &members_before)
        },
    )
}

/// Losing and removing the node leaves Chainfire's membership unchanged.
fn check_loss_and_removal(
    machines: &Machines,
    control: &Machine,
    compute: &Machine,
    members_before: &Value,
) -> Result<()> {
    compute.cut_power(machines)?;
    // Chainfire still has its quorum.
    etcdctl(control, "put /test/after loss").ok()?;
    control.hearth_ok(&format!("node remove {NODE_NAME} --force"))?;
    ensure!(
        chainfire_members(control)? == *members_before,
        "the loss has changed the members"
    );
    control.hearth("status --local").ok()?;
    wait::until_ok("its certificate is refused", 60, || {
        let status = get_status_as_node(compute, control, KINDLING_PORT, "/v1/membership")?;
        ensure!(status == NO_RESPONSE, "{status}");
        Ok(())
    })
}

/// Joins `compute` as a compute-only node, and gives it the label `place=compute`.
pub(super) fn join(control: &Machine, compute: &Machine, name: &str) -> Result<()> {
    let token = create_join_token(control, &format!("--name {name} --roles compute"))?;
    compute
        .hearth(&format!("join {} --token {token}", control.address))
        .ok()?;
    control
        .hearth_ok(&format!("node label {name} place=compute"))
        .map(drop)
}

fn kill_and_recover(compute: &Machine, service: &str) -> Result<()> {
    let old_pid = compute.pid(service)?;
    hearth_tests::send_signal(old_pid, nix::sys::signal::Signal::SIGKILL);
    wait::until_ok(&format!("{service} is back"), 90, || {
        ensure!(compute.pid(service)? != old_pid, "not yet restarted");
        compute.hearth_ok("status --local").map(drop)
    })
}

fn show_node(machine: &Machine) -> Result<Value> {
    machine
        .hearth_ok(&format!("-o json node show {NODE_NAME}"))?
        .json()
}

fn chainfire_members(machine: &Machine) -> Result<Value> {
    Ok(etcdctl(machine, "member list -w json").ok()?.json()?["members"].take())
}

fn agent_tls_config(compute: &Machine) -> TlsConfig {
    let pki = compute.data().join("pki");
    TlsConfig {
        ca: pki.join("ca.crt"),
        cert: pki.join(format!("agent-{NODE_NAME}.crt")),
        key: pki.join(format!("agent-{NODE_NAME}.key")),
    }
}

/// Replaces the agent's certificate with one that is due for renewal. Returns a time shortly after that
/// certificate's expiry: only a renewed certificate expires later.
fn age_certificate(control: &Machine, compute: &Machine) -> Result<SystemTime> {
    let read = |file: &str| fs::read_to_string(control.data().join("pki").join(file));
    let files = agent_tls_config(compute);
    let authority = Authority::load(&read("ca.crt")?, &read("ca.key")?)?;
    let names = Identity::load(&files)?.names();
    let request = LeafRequest {
        trust_domain: "hearth.internal".to_owned(),
        path: format!("node/{NODE_NAME}"),
        dns: names.dns,
        ips: names.ips,
        lifetime: LEAF_LIFETIME,
    };
    let age = LEAF_LIFETIME * 3 / 4;
    let issued_at = SystemTime::now() - age;
    let issued = authority.issue(&request, issued_at)?;
    write_private(&files.key, issued.key_pem.as_bytes())?;
    write_private(&files.cert, issued.cert_pem.as_bytes())?;
    let margin = LEAF_LIFETIME / 10;
    Ok(issued_at + LEAF_LIFETIME + margin)
}

fn check_runs_vm(control: &Machine) -> Result<()> {
    control.hearth_ok(
        "--idempotency-key web vm create web --image tiny --memory 96MiB --node-label place=compute --wait",
    )?;
    let vm = control.hearth_ok("-o json vm show web")?.json()?;
    ensure!(vm["node"] == NODE_NAME, "{vm}");

    let mut console = Console::open(control.hearth("vm console web"))?;
    console.log_in("web")?;
    control.hearth_ok("vm start web --wait-for guest")?;
    control
        .hearth_ok("vm exec web -- hostname")?
        .expect_text(&["web"])?;
    control
        .hearth_ok(&format!("node metrics {NODE_NAME}"))?
        .expect_text(&["memory"])?;

    // Only guests in the routed range 10.77.0.0/16 can use the cluster's DNS.
    let address = vm["address"].as_str().context("no address")?;
    if !address.starts_with("10.77.") {
        test_env::unsupported("guests have a user network here, which has no resolver");
        return Ok(());
    }
    wait::until_ok("the guest resolves its own name", 60, || {
        let output = console.run("nslookup -type=a web.default.hearth.internal")?;
        ensure!(output.contains(address), "{output}");
        Ok(())
    })
}

/// Calls `check` with the contents of every file below `directory` that is smaller than 1 MiB, which excludes
/// the sparse disk images.
fn visit_files(directory: &Path, check: &mut impl FnMut(&Path, &[u8]) -> Result<()>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // Running processes may replace a file during the walk.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            visit_files(&entry.path(), check)?;
        } else if metadata.is_file() && metadata.len() < 1 << 20 {
            check(&entry.path(), &fs::read(entry.path()).unwrap_or_default())?;
        }
    }
    Ok(())
}

/// Checks that no file on `compute` contains one of the control plane's secrets.
fn check_no_secrets_on_disk(control: &Machine, compute: &Machine) -> Result<()> {
    let mut secrets = vec![control.password()?.into_bytes()];
    for file in [
        "ca.key",
        "root.key",
        "seal.key",
        "dns-seal.key",
        "bootstrap.token",
    ] {
        secrets.push(fs::read(control.data().join("pki").join(file))?);
    }
    visit_files(compute.data(), &mut |path, contents| {
        let has_secret = secrets
            .iter()
            .any(|secret| contents.windows(secret.len()).any(|part| part == secret));
        ensure!(!has_secret, "{} holds a secret", path.display());
        Ok(())
    })?;

    // Every private key on the node belongs to the node's own identity.
    let mut identities = BTreeSet::new();
    visit_files(&compute.data().join("pki"), &mut |path, _| {
        if path.extension().is_some_and(|extension| extension == "key") {
            let files = TlsConfig {
                cert: path.with_extension("crt"),
                key: path.to_owned(),
                ..agent_tls_config(compute)
            };
            // Retry, because a renewal may be replacing the two files.
            let identity = wait::until("a key has its certificate", 10, || {
                Ok(Some(Identity::load(&files)?.local_identity().path.clone()))
            })?;
            identities.insert(identity);
        }
        Ok(())
    })?;
    let expected = BTreeSet::from([format!("node/{NODE_NAME}")]);
    ensure!(identities == expected, "{identities:?}");
    Ok(())
}

/// Makes a `curl` or `etcdctl` command authenticate as the node `compute`, with its relay's certificate.
fn as_node(compute: &Machine, command: Cmd) -> Cmd {
    let pki = compute.data().join("pki");
    command
        .arg("--cacert")
        .arg(pki.join("ca.crt"))
        .arg("--cert")
        .arg(pki.join("relay.crt"))
        .arg("--key")
        .arg(pki.join("relay.key"))
}

/// Sends a GET request to `server` with the certificate of `compute`. Returns the HTTP status, or
/// [`NO_RESPONSE`] if the connection is refused.
fn get_status_as_node(compute: &Machine, server: &Machine, port: u16, path: &str) -> Result<String> {
    let curl = as_node(compute, compute.run("curl")).words("-s --max-time 10 -o /dev/null -w %{http_code}");
    let url = format!("https://{}:{port}{path}", server.address);
    Ok(curl.arg(url).run()?.stdout)
}

/// Checks that the node's certificate lets it read the cluster's membership, but nothing privileged.
fn check_secrets_are_denied(control: &Machine, compute: &Machine) -> Result<()> {
    for (server, port, path, expected) in [
        (control, KINDLING_PORT, "/v1/membership", "200"),
        (control, KINDLING_PORT, "/v1/seal-key", "403"),
        (control, KINDLING_PORT, "/v1/machines", "403"),
        // A relay receives upgrades here. It must not take them from a compute-only node.
        (compute, RELAY_PORT, "/v1/releases", "403"),
    ] {
        let status = get_status_as_node(compute, server, port, path)?;
        ensure!(status == expected, "{port}{path}: {status}");
    }

    // The relay forwards this local port to Chainfire.
    let read = etcdctl(compute, "--endpoints https://127.0.0.1:2379 get --prefix /aegis/");
    as_node(compute, read)
        .expect_failure()?
        .expect_text(&["permission denied"])
        .map(drop)
}

fn check_upgrade(machines: &Machines, control: &Machine, compute: &Machine, slots: &Slots) -> Result<()> {
    // The new build is a script that runs the same `hearthd` with a marker in its environment. Its relay
    // manages the simulated system slots.
    let build = machines.path().join("next");
    let hearthd = program("hearthd")?;
    let script = format!(
        "#!/bin/sh\n[ $1 != relay ] || PATH='{}':$PATH\nBUILD=next exec '{}' \"$@\"\n",
        slots.programs.display(),
        hearthd.display()
    );
    fs::write(&build, script)?;
    control.hearth("cluster upgrade").arg(build).timeout_s(600).ok()?;

    for process in [
        "relay".to_owned(),
        format!("guard-{NODE_NAME}"),
        format!("agent-{NODE_NAME}"),
    ] {
        let environment = fs::read_to_string(format!("/proc/{}/environ", compute.pid(&process)?))?;
        ensure!(environment.contains("BUILD=next"), "{process} runs the old build");
    }
    compute.hearth("status --local").ok()?;
    wait::until_ok("the VM still runs", 60, || {
        let vm = control.hearth_ok("-o json vm show web")?.json()?;
        ensure!(vm["state"] == "running", "{vm}");
        Ok(())
    })
}
