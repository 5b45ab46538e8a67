//! The CLI as a project member uses it on a laptop, and as scripts use it.

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform};
use serde_json::Value;

const PASSWORD: &str = "a quiet harbour at noon";

/// Requires a cluster without VMs and volumes, and deletes the VMs that it creates.
pub(super) fn suits_a_laptop_and_a_script(platform: &Platform) -> Result<()> {
    platform.hearth("project create team").ok()?;
    platform
        .hearth("iam user create ada --password-stdin")
        .stdin(PASSWORD)
        .ok()?;
    platform
        .hearth("iam binding create user/ada admin --on project/team")
        .ok()?;
    for words in [
        "a --label env=prod",
        "b --label env=prod --label tier=db",
        "c --project team --data-disk 8MiB",
        "d",
    ] {
        platform
            .hearth("vm create --image tiny --memory 64MiB --no-start --wait --timeout 2m")
            .words(words)
            .ok()?;
    }
    contexts(platform).context("contexts")?;
    lists(platform).context("lists")?;
    several_vms(platform).context("several VMs")?;
    errors(platform).context("errors")?;
    platform.hearth("vm delete d --wait").ok()?;
    platform
        .hearth("--project team vm delete c --wait")
        .ok()
        .map(drop)
}

/// Compares a listing's rows with `expected`, which is written as `a b; c d`.
fn has_rows(command: Cmd, expected: &str) -> Result<()> {
    let output = command.arg("--no-header").ok()?;
    let rows = Vec::from_iter(
        output
            .stdout
            .lines()
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" ")),
    );
    ensure!(rows.join("; ") == expected, "{} printed {rows:?}", output.shown);
    Ok(())
}

/// Checks that the CLI exits successfully and silently when its standard output is a closed pipe.
pub(super) fn closed_pipe(platform: &Platform) -> Result<()> {
    for words in ["completion bash", "context list", "--help"] {
        let (_, writer) = std::io::pipe()?;
        let output = platform.hearth(words).into_command().stdout(writer).output()?;
        ensure!(
            output.status.success() && output.stderr.is_empty(),
            "{words}: {output:?}"
        );
    }
    Ok(())
}

fn contexts(platform: &Platform) -> Result<()> {
    let laptop = |words: &str| platform.hearth_as("ada", words);
    let ca = platform.sandbox().path().join("download.crt");
    fs::copy(platform.data().join("pki/ca.crt"), &ca)?;
    let login = |words| {
        laptop("login --username ada --password-stdin --ca")
            .arg(&ca)
            .words(words)
            .stdin(PASSWORD)
            .ok()
    };
    login("--url https://127.0.0.1:8440 --project team")?;
    has_rows(laptop("vm list -c name"), "c")?;
    login("--url https://127.0.0.1:8443")?.says(&["set-project team"])?;
    has_rows(
        laptop("context list -c name,current,project"),
        "local no team; local-2 yes default",
    )?;
    laptop("vm list").refused()?;

    fs::remove_file(&ca)?;
    laptop("context set-project team").ok()?;
    laptop("context rename local-2 local")
        .refused()?
        .says(&["exists"])?;
    laptop("context rename local-2 work").ok()?;
    has_rows(laptop("vm list -c name"), "c")?;

    laptop("context delete work").ok()?;
    laptop("vm list").refused()?.says(&["no context `work`"])?;
    laptop("context use work").refused()?;
    laptop("context use local").ok()?;
    let sessions = laptop("-o json iam session list").ok()?.json()?;
    ensure!(sessions.as_array().map(Vec::len) == Some(1), "{sessions}");
    Ok(())
}

fn lists(platform: &Platform) -> Result<()> {
    for (words, rows) in [
        (
            "vm list -A -c project,name",
            "default a; default b; default d; team c",
        ),
        (
            "vm list -l env=prod -c name,state,labels.tier,memory_bytes",
            "a stopped - 67108864; b stopped db 67108864",
        ),
        ("vm list -l env,tier!=db -c name", "a"),
        ("node list -l rack=none", ""),
        ("volume list -A -c project,vm,size", "team c 8 MiB"),
    ] {
        has_rows(platform.hearth(words), rows)?;
    }
    has_rows(platform.hearth_as("ada", "vm list -A -c project,name"), "team c")?;
    platform
        .hearth("vm list -c nmae")
        .ok()?
        .says(&["nmae", "dns_name"])
        .map(drop)
}

fn several_vms(platform: &Platform) -> Result<()> {
    let started = platform.json("--idempotency-key once vm start -l env=prod --wait-for running")?;
    ensure!(
        started[0]["state"] == "running" && started[1]["name"] == "b" && started[2].is_null(),
        "{started}"
    );
    let stopped = platform.hearth("vm stop a missing b --force --wait").refused()?;
    ensure!(stopped.says(&["1 of 3 VMs failed: missing"])?.code == Some(4));
    platform.json("--idempotency-key once vm start a b")?;
    has_rows(platform.hearth("vm list -c desired_power"), "off; off; off")?;

    for words in [
        "vm delete",
        "vm delete --selector=",
        "vm delete d -l env",
        "vm delete d Not_A_Name!",
    ] {
        platform.hearth(words).refused()?;
    }
    platform.hearth("vm delete -l env=prod --wait").ok()?;
    has_rows(platform.hearth("vm list -A -c name"), "d; c")
}

fn errors(platform: &Platform) -> Result<()> {
    for (words, code, kind) in [
        ("vm show missing", 4, "not_found"),
        ("vm stop d --timeout 5x", 2, "invalid_argument"),
    ] {
        let output = platform.hearth(words).words("-o json").refused()?;
        let body: Value = serde_json::from_str(&output.stderr)?;
        ensure!(
            output.code == Some(code) && output.stdout.is_empty() && body["error"]["kind"] == kind,
            "{body}"
        );
    }
    let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP";
    let twice = platform
        .hearth("vm update d --ssh-key - --user-data -")
        .stdin(key)
        .refused()?;
    twice.says(&["another option has read standard input"]).map(drop)
}
