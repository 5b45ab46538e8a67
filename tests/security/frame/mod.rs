//! Tests what the shared REST framework guarantees for every route in `openapi/`: audit records, size limits,
//! and closing streams when access is revoked.
//!
//! The checks themselves are Python scripts in this directory. This file sets up the cluster for them.
//!
//! Covers: hearth-api, hearth-proxy, iam-client, plasmavmc-server::http, plasmavmc-backups, flaredb-gateway,
//! hearth::audit

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, root, send_signal};
use nix::sys::signal::Signal;

const NEEDS: &[Requirement] = &[
    Requirement::Program("python3", "python3"),
    Requirement::Program("nsupdate", "bind9-dnsutils"),
];

/// Starts all services, and returns the administrator's API key.
fn start(platform: &Platform) -> Result<String> {
    // Kindling, the service that joins machines, runs only on a node that is started with `--address`.
    Cmd::new("ip").words("link add lan up type bridge").ok()?;
    Cmd::new("ip").words("address add 10.90.0.1/24 dev lan").ok()?;
    platform.up("--no-first-vm --address 10.90.0.1")?;
    platform.create_key("iam key create tests")
}

/// Shrinks the TCP buffers, so that an unread stream stalls instead of fitting into them. Linux 6.16 and
/// later let a receive buffer grow to 32 MiB, so a backup could complete before its revocation. The setting
/// affects only the test's network namespace.
fn limit_socket_buffers() -> Result<()> {
    for setting in ["tcp_rmem", "tcp_wmem"] {
        std::fs::write(format!("/proc/sys/net/ipv4/{setting}"), "4096 131072 1048576")?;
    }
    Ok(())
}

/// Runs a script of this directory. `words` is its file name, followed by its arguments.
fn run_script(platform: &Platform, key: &str, words: &str) -> Result<()> {
    let python = Cmd::new("python3")
        .dir(&root().join("tests/security/frame"))
        .arg("-B")
        .words(words);
    let output = python
        .env("CA", platform.data().join("pki/ca.crt"))
        .env("KEY", key)
        .timeout_s(600)
        .ok()?;
    eprint!("{}", output.stdout);
    Ok(())
}

#[test]
fn every_route_is_audited_and_bounded() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        let key = start(platform)?;
        run_script(platform, &key, "audit.py")?;
        run_script(platform, &key, "limits.py")?;

        // Requests made while Aegis is frozen are recorded exactly once, even if both services then crash.
        // The script creates a VM and a security group, both named `unseen`.
        send_signal(platform.pid("aegis")?, Signal::SIGSTOP);
        run_script(platform, &key, "audit.py without-aegis")?;
        send_signal(platform.pid("plasmavmc")?, Signal::SIGKILL);
        platform.restart("aegis", Signal::SIGKILL)?;
        for resource in ["vm/unseen", "security-group/unseen"] {
            let records = platform.json(&format!(
                "audit list --project default --user admin --result success --resource {resource}"
            ))?;
            ensure!(
                records.as_array().map(Vec::len) == Some(1),
                "{resource}: {records}"
            );
        }
        platform.hearth("audit verify").ok().map(drop)
    })
}

#[test]
fn every_stream_ends_at_every_revocation() -> Result<()> {
    Platform::scenario(NEEDS, |platform| {
        limit_socket_buffers()?;
        let key = start(platform)?;
        hearth_tests::backup_target::directory(platform, "nas")?;

        // Create what `streams.py` streams from and to: the running VM `web`, a backup of `blank`, and the
        // volumes `down` and `up`. The volume `noise` holds random data, so that the backup of it is too
        // large for the socket buffers.
        let noise = platform.sandbox().path().join("noise");
        Cmd::new("dd")
            .words("if=/dev/urandom bs=1M count=24")
            .arg(format!("of={}", noise.display()))
            .ok()?;
        for words in [
            "project create shop",
            "vm create web --image tiny --cpus 1 --memory 128MiB --wait-for guest",
            "vm create blank --disk 1GiB --wait",
            "vm stop blank --force --wait",
            "backup create blank --wait",
            "volume create down --size 1GiB --wait",
            "volume create up --size 8MiB --wait",
            "volume create noise --size 24MiB --wait",
            &format!("volume upload noise {}", noise.display()),
            "volume attach noise web --wait",
        ] {
            platform.hearth("--project shop").words(words).ok()?;
        }

        // A revocation must end a stream within the documented 5 s. Only with `--full` is the host idle
        // enough to enforce that.
        let limit_s = test_env::size(60, 5);
        run_script(platform, &key, &format!("streams.py {limit_s}"))
    })
}
