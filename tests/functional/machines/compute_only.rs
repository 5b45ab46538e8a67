//! Tests that a compute-only node can join, run a VM, be upgraded and be lost without ever holding a cluster
//! secret or a Raft vote.
//!
//! Covers: kindling-server, kindling-client, hearth-node, plasmavmc-hub, hearth::join, hearth::node, hearth::upgrade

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
use hearth_tests::{Cmd, Need, program, store, wait};
use serde_json::{Value, json};

use super::{etcdctl, token};

/// The node's name. It deliberately ends in `-1`, like the name of a process.
const NAME: &str = "rack-b-1";

#[test]
fn a_compute_only_node_runs_a_vm_and_is_lost_without_touching_the_quorum() -> Result<()> {
    Machines::scenario(2, &[store::NEED, Need::Program("curl", "curl")], |machines| {
        machines.share_kvm_verdict()?;
        let control = machines.get(1)?;
        let compute = machines.get(2)?;
        control
            .hearth(&format!(
                "up --no-first-vm --name control --address {}",
                control.address
            ))
            .ok()?;
        let members = members(control)?;
        join(control, compute, NAME)?;
        let aged = age_certificate(control, compute)?;
        let listed = node(control)?;
        ensure!(listed["roles"] == json!(["compute"]), "{listed}");
        control
            .done("node list")?
            .says(&["ROLES", "control-plane,compute"])?;

        runs_a_vm(control).context("a VM")?;
        for service in ["relay", "node-monitor"] {
            kill_and_recover(compute, service)?;
        }
        holds_no_secret(control, compute).context("secrets")?;
        gets_no_secret(control, compute).context("requests with the node's certificate")?;
        wait::until_ok("the certificate is renewed", 90, || {
            ensure!(Identity::load(&tls(compute))?.validity().1 > aged, "not yet");
            Ok(())
        })?;
        is_upgraded(machines, control, compute).context("an upgrade")?;
        ensure!(
            self::members(control)? == members,
            "the join has changed the members"
        );

        compute.cut_power(machines)?;
        etcdctl(control, "put /test/after loss").ok()?;
        control.done(&format!("node remove {NAME} --force"))?;
        ensure!(
            self::members(control)? == members,
            "the loss has changed the members"
        );
        control.hearth("status --local").ok()?;
        wait::until_ok("its certificate is refused", 60, || {
            let status = ask(compute, control, "8445/v1/membership")?;
            ensure!(status == "000", "{status}");
            Ok(())
        })
    })
}

/// Joins `compute` as a compute-only node, and waits until VMs can be placed there.
pub(super) fn join(control: &Machine, compute: &Machine, name: &str) -> Result<()> {
    let token = token(control, &format!("--name {name} --roles compute"))?;
    compute
        .hearth(&format!("join {} --token {token}", control.address))
        .ok()?;
    control
        .done(&format!("node label {name} place=compute"))
        .map(drop)
}

fn kill_and_recover(compute: &Machine, service: &str) -> Result<()> {
    let killed = compute.pid(service)?;
    hearth_tests::send(killed, nix::sys::signal::Signal::SIGKILL);
    wait::until_ok(&format!("{service} is back"), 90, || {
        ensure!(compute.pid(service)? != killed, "not yet restarted");
        compute.done("status --local").map(drop)
    })
}

fn node(at: &Machine) -> Result<Value> {
    at.done(&format!("-o json node show {NAME}"))?.json()
}

fn members(at: &Machine) -> Result<Value> {
    Ok(etcdctl(at, "member list -w json").ok()?.json()?["members"].take())
}

fn tls(compute: &Machine) -> TlsConfig {
    let pki = compute.data().join("pki");
    TlsConfig {
        ca: pki.join("ca.crt"),
        cert: pki.join(format!("agent-{NAME}.crt")),
        key: pki.join(format!("agent-{NAME}.key")),
    }
}

/// Replaces the agent's certificate with one that is due for renewal, and returns its expiry.
fn age_certificate(control: &Machine, compute: &Machine) -> Result<SystemTime> {
    let read = |file: &str| fs::read_to_string(control.data().join("pki").join(file));
    let files = tls(compute);
    let authority = Authority::load(&read("ca.crt")?, &read("ca.key")?)?;
    let names = Identity::load(&files)?.names();
    let request = LeafRequest {
        trust_domain: "hearth.internal".to_owned(),
        path: format!("node/{NAME}"),
        dns: names.dns,
        ips: names.ips,
        lifetime: LEAF_LIFETIME,
    };
    let issued_at = SystemTime::now() - LEAF_LIFETIME * 3 / 4;
    let issued = authority.issue(&request, issued_at)?;
    write_private(&files.key, issued.key_pem.as_bytes())?;
    write_private(&files.cert, issued.cert_pem.as_bytes())?;
    Ok(issued_at + LEAF_LIFETIME * 11 / 10)
}

fn runs_a_vm(control: &Machine) -> Result<()> {
    control.done(
        "--idempotency-key web vm create web --image tiny --memory 96MiB --node-label place=compute --wait",
    )?;
    let vm = control.done("-o json vm show web")?.json()?;
    ensure!(vm["node"] == NAME, "{vm}");
    let mut console = Console::open(control.hearth("vm console web"))?;
    console.log_in("web")?;
    control.done("vm start web --wait-for guest")?;
    control.done("vm exec web -- hostname")?.says(&["web"])?;
    control.done(&format!("node metrics {NAME}"))?.says(&["memory"])?;
    let address = vm["address"].as_str().context("no address")?;
    if !address.starts_with("10.77.") {
        test_env::unsupported("guests have a user network here, which has no resolver");
        return Ok(());
    }
    wait::until_ok("the guest resolves its own name", 60, || {
        let found = console.run("nslookup -type=a web.default.hearth.internal")?;
        ensure!(found.contains(address), "{found}");
        Ok(())
    })
}

/// Calls `check` with the contents of every file below `directory` that is smaller than 1 MiB, which excludes
/// the sparse disk images.
fn visit(directory: &Path, check: &mut impl FnMut(&Path, &[u8]) -> Result<()>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // Running processes may replace a file during the walk.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            visit(&entry.path(), check)?;
        } else if metadata.is_file() && metadata.len() < 1 << 20 {
            check(&entry.path(), &fs::read(entry.path()).unwrap_or_default())?;
        }
    }
    Ok(())
}

fn holds_no_secret(control: &Machine, compute: &Machine) -> Result<()> {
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
    visit(compute.data(), &mut |path, contents| {
        let leaks = secrets
            .iter()
            .any(|secret| contents.windows(secret.len()).any(|part| part == secret));
        ensure!(!leaks, "{} holds a secret", path.display());
        Ok(())
    })?;
    let mut identities = BTreeSet::new();
    visit(&compute.data().join("pki"), &mut |path, _| {
        if path.extension().is_some_and(|extension| extension == "key") {
            let files = TlsConfig {
                cert: path.with_extension("crt"),
                key: path.to_owned(),
                ..tls(compute)
            };
            identities.insert(wait::until("a key has its certificate", 10, || {
                Ok(Some(Identity::load(&files)?.own().path.clone()))
            })?);
        }
        Ok(())
    })?;
    ensure!(identities == [format!("node/{NAME}")].into(), "{identities:?}");
    Ok(())
}

/// Adds the relay's certificate to a `curl` or `etcdctl` command.
fn as_node(compute: &Machine, command: Cmd) -> Cmd {
    let files = [
        ("--cacert", "ca.crt"),
        ("--cert", "relay.crt"),
        ("--key", "relay.key"),
    ];
    files.into_iter().fold(command, |command, (flag, file)| {
        command.arg(flag).arg(compute.data().join("pki").join(file))
    })
}

/// Sends a GET request with the node's certificate and returns the HTTP status, or `000` if the connection is
/// refused.
fn ask(compute: &Machine, at: &Machine, port_and_path: &str) -> Result<String> {
    let curl = as_node(compute, compute.run("curl")).words("-s --max-time 10 -o /dev/null -w %{http_code}");
    Ok(curl
        .arg(format!("https://{}:{port_and_path}", at.address))
        .run()?
        .stdout)
}

fn gets_no_secret(control: &Machine, compute: &Machine) -> Result<()> {
    for (at, target, expected) in [
        (control, "8445/v1/membership", "200"),
        (control, "8445/v1/seal-key", "403"),
        (control, "8445/v1/machines", "403"),
        // One node must not upgrade another.
        (compute, "8449/v1/releases", "403"),
    ] {
        let status = ask(compute, at, target)?;
        ensure!(status == expected, "{target}: {status}");
    }
    let read = etcdctl(compute, "--endpoints https://127.0.0.1:2379 get --prefix /aegis/");
    as_node(compute, read)
        .refused()?
        .says(&["permission denied"])
        .map(drop)
}

fn is_upgraded(machines: &Machines, control: &Machine, compute: &Machine) -> Result<()> {
    let build = machines.path().join("next");
    fs::write(
        &build,
        format!(
            "#!/bin/sh\nBUILD=next exec '{}' \"$@\"\n",
            program("hearthd")?.display()
        ),
    )?;
    control.hearth("cluster upgrade").arg(build).limit_s(600).ok()?;
    for process in [
        "relay".to_owned(),
        format!("guard-{NAME}"),
        format!("agent-{NAME}"),
    ] {
        let environment = fs::read_to_string(format!("/proc/{}/environ", compute.pid(&process)?))?;
        ensure!(environment.contains("BUILD=next"), "{process} runs the old build");
    }
    compute.hearth("status --local").ok()?;
    wait::until_ok("the VM still runs", 60, || {
        let vm = control.done("-o json vm show web")?.json()?;
        ensure!(vm["state"] == "running", "{vm}");
        Ok(())
    })
}
