//! Tests that a cluster can roll back only to the previous release, and only until its upgrade is finalized.
//!
//! The feature level says which data formats the cluster may write. Finalizing raises it, after which older
//! releases cannot read the data. `installed` names the build with which the node was set up.
//!
//! Covers: feature-tables, kindling-server::release, iam-app::feature_level, iam-client::feature_level, hearth::upgrade,
//! hearth::metal::os, hearth::os_image

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Requirement, light_image, store, wait};

// IDs of fake releases.
const OLDER_RELEASE: &str = "1111111111111111";
const PREVIOUS_RELEASE: &str = "2222222222222222";
/// A release that the node does not have.
const UNKNOWN_RELEASE: &str = "3333333333333333";

/// The shell script that stands in for each release's binary. The cluster runs `hearthd formats` to learn a
/// release's feature level. A release that is too old rejects that command. The previous release prints
/// names of formats, but no level.
const SCRIPTS: [(&str, &str); 2] = [(OLDER_RELEASE, "exit 2"), (PREVIOUS_RELEASE, "echo vm-settings")];

/// The Chainfire key of the cluster's feature level.
const LEVEL_KEY: &str = "/aegis/v1/public/settings/feature-level";

#[test]
fn finalizing_waits_for_every_process_and_ends_rollbacks() -> Result<()> {
    let image = light_image()?;
    Machines::scenario(
        1,
        &[store::NEEDS_ETCDCTL, Requirement::Program("curl", "curl")],
        |machines| {
            machines.share_kvm_verdict()?;
            let node = machines.get(1)?;
            node.hearth(&format!("up --no-first-vm --address {}", node.address))
                .env("HEARTH_TINY_IMAGE", image)
                .ok()?;
            for (release, script) in SCRIPTS {
                let path = node.data().join("kindling/releases").join(release);
                fs::write(&path, format!("#!/bin/sh\n{script}\n"))?;
                fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
            }

            // Neither refused rollbacks nor finalizing may restart a process.
            let original_pid = node.pid("plasmavmc")?;

            check_new_cluster(node)?;
            check_before_finalizing(node)?;
            check_finalizing(node)?;
            ensure!(node.pid("plasmavmc")? == original_pid, "a process was restarted");

            check_later_level_is_refused(node)
        },
    )
}

/// A new cluster starts at the newest feature level, so it cannot go back to the previous release.
fn check_new_cluster(node: &Machine) -> Result<()> {
    rollback_to(node, PREVIOUS_RELEASE)
        .expect_failure()?
        .expect_text(&["feature-level", "restore a cluster backup"])?;
    rollback_to(node, "installed").words("--dry-run").ok()?;
    rollback_to(node, UNKNOWN_RELEASE)
        .expect_failure()?
        .expect_text(&["cannot run release"])?;
    Ok(())
}

/// Imitates a freshly upgraded cluster, which has no stored feature level.
fn check_before_finalizing(node: &Machine) -> Result<()> {
    etcdctl(node).words(&format!("del {LEVEL_KEY}")).ok()?;

    // A rollback to the previous release is possible, but none further back.
    rollback_to(node, PREVIOUS_RELEASE)
        .words("--dry-run")
        .ok()?
        .expect_text(&["can read"])?;
    rollback_to(node, OLDER_RELEASE)
        .expect_failure()?
        .expect_text(&["unsupported-release"])?;

    // `hearth status` reminds the operator to finalize.
    wait_for_finding(node, "but its machines support level")?;

    // A process that still runs the old build blocks finalizing, so a rollback remains possible.
    report_old_build(node)?;
    wait_for_finding(node, "/old-process")?;
    node.hearth("cluster upgrade --finalize")
        .expect_failure()?
        .expect_text(&["/old-process", "--force"])?;
    rollback_to(node, PREVIOUS_RELEASE).words("--dry-run").ok()?;
    Ok(())
}

/// After finalizing, rollbacks are refused and old processes are reported.
fn check_finalizing(node: &Machine) -> Result<()> {
    node.hearth_ok("cluster upgrade --finalize --force")?;
    // Once the cluster is finalized, the command succeeds without `--force`.
    node.hearth_ok("cluster upgrade --finalize")?;
    rollback_to(node, PREVIOUS_RELEASE)
        .expect_failure()?
        .expect_text(&["feature-level"])?;
    report_old_build(node)?;
    wait_for_finding(node, "build-outdated")?;
    Ok(())
}

/// Pretends that a later release has finalized the cluster, and restarts Aegis, which must refuse to run.
fn check_later_level_is_refused(node: &Machine) -> Result<()> {
    etcdctl(node)
        .words(&format!(r#"put {LEVEL_KEY} {{"v":1,"level":99}}"#))
        .ok()?;
    hearth_tests::send_signal(node.pid("aegis")?, nix::sys::signal::Signal::SIGKILL);
    wait::until_ok("Aegis refuses a cluster of a later release", 60, || {
        let log = fs::read_to_string(node.data().join("log/aegis.log"))?;
        ensure!(log.contains("the cluster is at feature level 99"), "{log}");
        Ok(())
    })
}

fn rollback_to(node: &Machine, release: &str) -> Cmd {
    node.hearth(&format!("cluster rollback --to {release}"))
}

/// Waits until the output of `hearth status` contains `finding`.
fn wait_for_finding(node: &Machine, finding: &str) -> Result<()> {
    wait::until_ok(finding, 60, || {
        node.hearth("status").run()?.expect_text(&[finding]).map(drop)
    })
}

/// Makes Aegis, the identity service, believe that `old-process` runs the previous release. Each process
/// includes its feature level in its report of the CAs that it uses, and this report has none.
fn report_old_build(node: &Machine) -> Result<()> {
    let curl = node
        .run("curl")
        .words("-sS --fail-with-body --noproxy * https://127.0.0.1:8443/v1/authorities/holders");
    as_operator(curl, node)
        .words(r#"--json {"process":"old-process","issuer":"ca","trusted":["ca"]}"#)
        .ok()
        .map(drop)
}

fn etcdctl(node: &Machine) -> Cmd {
    as_operator(
        node.run("etcdctl").words("--endpoints https://127.0.0.1:2379"),
        node,
    )
}

/// Adds the operator's certificate to a `curl` or `etcdctl` command. Both use the same flags.
fn as_operator(command: Cmd, node: &Machine) -> Cmd {
    let pki = node.data().join("pki");
    command
        .arg("--cacert")
        .arg(pki.join("ca.crt"))
        .arg("--cert")
        .arg(pki.join("root.crt"))
        .arg("--key")
        .arg(pki.join("root.key"))
}
