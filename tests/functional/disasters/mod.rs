//! Reproduces each disaster in `docs/runbooks` and recovers from it with the commands of its runbook.

mod certificates;
mod drill;
mod growth;
pub(super) mod inventory;
mod key_rotation;
mod lost_cluster;
mod lost_machines;
mod nixos;
mod reissue;
mod replacement;

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Requirement, light_image, store, wait};

use super::machines::create_join_token;

const NEEDS: [Requirement; 6] = [
    Requirement::Program("nft", "nftables"),
    Requirement::Program("openssl", "openssl"),
    store::NEEDS_ETCDCTL,
    Requirement::Program("dig", "bind9-dnsutils"),
    Requirement::Program("curl", "curl"),
    Requirement::Program("faketime", "faketime"),
];

/// Like [`Machines::scenario`], but the machines share one KVM probe result, because the probe is slow on
/// hosts where KVM hangs.
fn scenario(count: u8, run: impl FnOnce(&Machines) -> Result<()>) -> Result<()> {
    Machines::scenario(count, &NEEDS, |machines| {
        machines.share_kvm_verdict()?;
        run(machines)
    })
}

/// Makes `hearth up` register [`light_image`] as `tiny`. This saves time, because every cluster backup copies
/// the images and every restore imports them.
pub(super) fn with_light_image(command: Cmd) -> Result<Cmd> {
    Ok(command.env("HEARTH_TINY_IMAGE", light_image()?))
}

/// Joins `machine` to the cluster of `first`. `options` are passed to `node token create`.
fn join(machine: &Machine, first: &Machine, options: &str) -> Result<()> {
    let token = create_join_token(first, options)?;
    machine
        .hearth(&format!("join {} --token {token}", first.address))
        .ok()
        .map(drop)
}

/// Runs `step`, which is a function of `script` or a plain command, and traces it in the output.
fn run_script_step(script: &str, machine: &Machine, step: &str) -> Result<()> {
    let directory = hearth_tests::root().join("tests/functional/disasters");
    let command = machine.shell(&format!(
        r#". "$STEPS/steps.sh"; . "$STEPS/{script}"; set -x; {step}"#
    ));
    let output = command.env("STEPS", directory).ok();
    output.map(drop).with_context(|| step.to_owned())
}

pub(super) fn sign_in(machine: &Machine, password: &str) -> Result<()> {
    let login = machine.hearth("login --username admin --password-stdin");
    login.stdin(password).ok().map(drop)
}

/// Waits until FlareDB's regions cover the whole key space with `count` replicas each, and no move is
/// planned.
pub(super) fn wait_for_replicas(machine: &Machine, count: usize) -> Result<()> {
    wait::until_ok(&format!("every region has {count} replicas"), 300, || {
        let status = machine.hearth("-o json db status").ok()?.json()?;
        let mut regions = status["regions"].as_array().into_iter().flatten();
        let is_placed = regions.all(|region| {
            region["stores"]
                .as_array()
                .is_some_and(|stores| stores.len() == count)
        });
        let is_settled = status["planned"].as_array().is_some_and(Vec::is_empty);
        ensure!(is_placed, "{status}");
        ensure!(is_settled, "{status}");
        ensure!(status["covered"] == true, "{status}");
        Ok(())
    })
}

/// Cuts a machine's power and deletes its data.
fn destroy(machine: &Machine, machines: &Machines) -> Result<()> {
    machine.cut_power(machines)?;
    Ok(fs::remove_dir_all(machine.data())?)
}
