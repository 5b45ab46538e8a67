//! The CLI as a project member uses it on a laptop, and as scripts use it.
//!
//! The checks run in order on four stopped VMs: `a`, `b` and `d` in the default project, and `c` in `team`.
//! The user `ada` is an administrator of `team` only. A *context* is a saved cluster URL, login and project.

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, exit_code};
use serde_json::Value;

const PASSWORD: &str = "a quiet harbour at noon";

/// Requires a cluster without VMs and volumes, and deletes the VMs that it creates.
pub(super) fn check_remote_and_scripted_use(platform: &Platform) -> Result<()> {
    platform.hearth("project create team").ok()?;
    platform
        .hearth("iam user create ada --password-stdin")
        .stdin(PASSWORD)
        .ok()?;
    platform
        .hearth("iam binding create user/ada admin --on project/team")
        .ok()?;
    for args in [
        "a --label env=prod",
        "b --label env=prod --label tier=db",
        "c --project team --data-disk 8MiB",
        "d",
    ] {
        platform
            .hearth("vm create --image tiny --memory 64MiB --no-start --wait --timeout 2m")
            .words(args)
            .ok()?;
    }
    check_contexts(platform).context("contexts")?;
    check_lists(platform).context("lists")?;
    check_ids_updates_and_completion(platform).context("IDs, updates and completion")?;
    check_bulk_commands(platform).context("several VMs")?;
    check_errors(platform).context("errors")?;
    platform.hearth("vm delete d --wait").ok()?;
    platform
        .hearth("--project team vm delete c --wait")
        .ok()
        .map(drop)
}

/// Compares a listing's rows with `expected`, in which one space separates the columns.
fn expect_rows(command: Cmd, expected: &[&str]) -> Result<()> {
    let output = command.arg("--no-header").ok()?;
    let mut rows = Vec::new();
    for line in output.stdout.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        rows.push(columns.join(" "));
    }
    ensure!(rows == expected, "{} printed {rows:?}", output.command_line);
    Ok(())
}

/// Checks that the CLI exits successfully and silently when its standard output is a closed pipe.
pub(super) fn check_closed_pipe(platform: &Platform) -> Result<()> {
    for args in ["completion bash", "context list", "--help"] {
        // The pipe's read end is dropped at once.
        let (_, writer) = std::io::pipe()?;
        let output = platform.hearth(args).into_command().stdout(writer).output()?;
        ensure!(
            output.status.success() && output.stderr.is_empty(),
            "{args}: {output:?}"
        );
    }
    Ok(())
}

fn check_contexts(platform: &Platform) -> Result<()> {
    let laptop = |args: &str| platform.hearth_as("ada", args);
    let ca = platform.sandbox().path().join("download.crt");
    fs::copy(platform.data().join("pki/ca.crt"), &ca)?;
    let login = |args| {
        laptop("login --username ada --password-stdin --ca")
            .arg(&ca)
            .words(args)
            .stdin(PASSWORD)
            .ok()
    };

    // Each URL gets a context of its own: `local`, and then `local-2`. The second starts in the default
    // project, where `ada` may list nothing.
    login("--url https://127.0.0.1:8440 --project team")?;
    expect_rows(laptop("vm list -c name"), &["c"])?;
    login("--url https://127.0.0.1:8443")?.expect_text(&["set-project team"])?;
    expect_rows(
        laptop("context list -c name,current,project"),
        &["local no team", "local-2 yes default"],
    )?;
    laptop("vm list").expect_failure()?;

    // The contexts keep working without the CA file.
    fs::remove_file(&ca)?;
    laptop("context set-project team").ok()?;
    laptop("context rename local-2 local")
        .expect_failure()?
        .expect_text(&["exists"])?;
    laptop("context rename local-2 work").ok()?;
    expect_rows(laptop("vm list -c name"), &["c"])?;

    // Deleting a context also ends its session, so only the session of `local` remains.
    laptop("context delete work").ok()?;
    laptop("vm list")
        .expect_failure()?
        .expect_text(&["no context `work`"])?;
    laptop("context use work").expect_failure()?;
    laptop("context use local").ok()?;
    let sessions = laptop("-o json iam session list").ok()?.json()?;
    ensure!(sessions.as_array().map(Vec::len) == Some(1), "{sessions}");
    Ok(())
}

fn check_lists(platform: &Platform) -> Result<()> {
    for (args, rows) in [
        (
            "vm list -A -c project,name",
            vec!["default a", "default b", "default d", "team c"],
        ),
        (
            "vm list -l env=prod -c name,state,labels.tier,memory_bytes",
            vec!["a stopped - 67108864", "b stopped db 67108864"],
        ),
        ("vm list -l env,tier!=db -c name", vec!["a"]),
        (
            "vm list --state stopped --filter name!=b --sort name:desc -c name",
            vec!["d", "a"],
        ),
        ("vm list -A --sort name:desc -c name", vec!["d", "c", "b", "a"]),
        ("vm list --state running", vec![]),
        ("node list -l rack=none", vec![]),
        ("volume list -A -c project,vm,size", vec!["team c 8 MiB"]),
    ] {
        expect_rows(platform.hearth(args), &rows)?;
    }
    expect_rows(
        platform.hearth_as("ada", "vm list -A -c project,name"),
        &["team c"],
    )?;
    // A misspelled column is reported, together with the valid columns.
    platform
        .hearth("vm list -c nmae")
        .ok()?
        .expect_text(&["nmae", "dns_name"])
        .map(drop)
}

fn check_ids_updates_and_completion(platform: &Platform) -> Result<()> {
    let vm = platform.json("vm show d")?;
    let id = vm["id"].as_str().context("no ID")?;
    let project_id = vm["project_id"].as_str().context("no project ID")?;
    let update = format!("vm update {id} --project {project_id} --description notes");
    let changes = platform.hearth(&update).ok()?.stdout;
    ensure!(changes == "description  (none) -> notes\n", "{changes}");

    // The misspelled field is refused, although the condition would match every VM.
    platform
        .hearth("vm list --filter stat!=running")
        .expect_failure()?
        .expect_text(&["no field `stat`"])?;

    let names = platform
        .hearth("__complete bash --project team vm show")
        .arg("")
        .ok()?;
    ensure!(names.stdout == "c\n", "{names}");
    platform
        .hearth("top node")
        .ok()?
        .expect_text(&["CPU USE", "node01"])
        .map(drop)
}

fn check_bulk_commands(platform: &Platform) -> Result<()> {
    // The selector matches exactly `a` and `b`.
    let started = platform.json("--idempotency-key once vm start -l env=prod --wait-for running")?;
    ensure!(started[0]["state"] == "running", "{started}");
    ensure!(started[1]["name"] == "b", "{started}");
    ensure!(started[2].is_null(), "{started}");

    // One missing VM fails the command, but the others are still stopped.
    let stopped = platform
        .hearth("vm stop a missing b --force --wait")
        .expect_failure()?;
    stopped.expect_text(&["1 of 3 VMs failed: missing"])?;
    ensure!(stopped.code == Some(exit_code::NOT_FOUND));

    // A repeated idempotency key does not start the VMs again.
    platform.json("--idempotency-key once vm start a b")?;
    expect_rows(
        platform.hearth("vm list -c desired_power"),
        &["off", "off", "off"],
    )?;

    // A missing, empty, ambiguous or invalid selection is refused, and deletes nothing.
    for args in [
        "vm delete",
        "vm delete --selector=",
        "vm delete d -l env",
        "vm delete d Not_A_Name!",
    ] {
        platform.hearth(args).expect_failure()?;
    }
    platform.hearth("vm delete -l env=prod --wait").ok()?;
    expect_rows(platform.hearth("vm list -A -c name"), &["d", "c"])
}

/// With `-o json`, an error is printed as JSON on standard error.
fn check_errors(platform: &Platform) -> Result<()> {
    for (args, code, kind) in [
        ("vm show missing", exit_code::NOT_FOUND, "not_found"),
        ("vm stop d --timeout 5x", exit_code::USAGE, "invalid_argument"),
    ] {
        let output = platform.hearth(args).words("-o json").expect_failure()?;
        let body: Value = serde_json::from_str(&output.stderr)?;
        ensure!(output.code == Some(code), "{body}");
        ensure!(output.stdout.is_empty(), "{body}");
        ensure!(body["error"]["kind"] == kind, "{body}");
    }
    let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP";
    let stdin_read_twice = platform
        .hearth("vm update d --ssh-key - --user-data -")
        .stdin(key)
        .expect_failure()?;
    stdin_read_twice
        .expect_text(&["another option has read standard input"])
        .map(drop)
}
