//! Tests cluster health, logs and metrics. The tests inject real faults, and `hearth status` must report
//! exactly those.

mod machines;
mod notifications;
mod one_machine;
mod prometheus;
mod receiver;
mod redundancy;
mod services;
mod slow_disks;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, Requirement, wait};

const STATUS_COMMAND: &str = "-o json status";
const UNHEALTHY_EXIT_CODE: i32 = 10;
const FAKETIME: Requirement = Requirement::Program("faketime", "faketime");
const CURL: Requirement = Requirement::Program("curl", "curl");
const API: &str = "https://127.0.0.1:8440";

/// Waits until `hearth status` reports exactly the `expected` findings, each with a fix, and exits with the
/// matching code. A finding is a reported problem, named like `node-down on node03`. `status` builds the
/// command for each attempt.
fn wait_for_findings(status: impl Fn() -> Cmd, expected: &[&str]) -> Result<Output> {
    let expected_findings: BTreeSet<&str> = expected.iter().copied().collect();
    let output = wait::until(&format!("the findings are {expected:?}"), 180, || {
        let output = status().run()?;
        let mut findings = BTreeSet::new();
        let mut has_critical = false;
        // A finding is a line `SEVERITY: NAME: DETAILS`, followed by a line with its fix.
        for (line, next) in output.stderr.lines().zip(output.stderr.lines().skip(1)) {
            if let Some((severity @ ("critical" | "warning"), rest)) = line.split_once(": ") {
                ensure!(next.starts_with("  fix: "), "no fix: {output}");
                let name = rest.split_once(": ").map_or(rest, |(name, _details)| name);
                findings.insert(name);
                has_critical |= severity == "critical";
            }
        }
        // Ignore unexpected disk findings, which depend on the host that runs the tests.
        findings.retain(|finding| {
            let depends_on_host = finding.starts_with("disk-low") || finding.starts_with("disk-slow");
            !depends_on_host || expected_findings.contains(finding)
        });
        ensure!(findings == expected_findings, "{}", output.stderr);
        let expected_code = if has_critical { UNHEALTHY_EXIT_CODE } else { 0 };
        ensure!(output.code == Some(expected_code), "{output}");
        Ok(Some(output))
    })?;
    println!("{expected:?}\n{}", output.stderr);
    Ok(output)
}

/// Shifts the wall clock of a program and its children, by an offset such as `+40d`.
fn with_clock(command: Cmd, offset: &str) -> Cmd {
    command
        .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
        .env("FAKETIME", offset)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("NO_FAKE_STAT", "1")
}

/// Runs `check` with `file` temporarily renamed.
fn with_file_missing<T>(file: &Path, check: impl FnOnce() -> Result<T>) -> Result<T> {
    let renamed = file.with_extension("aside");
    fs::rename(file, &renamed).with_context(|| format!("cannot move {}", file.display()))?;
    let outcome = check();
    fs::rename(&renamed, file)?;
    outcome
}

/// Imitates another program's firewall by installing an nftables chain on `hook` with `rules`. Replaces the
/// chain of any earlier call.
fn set_foreign_firewall(nft: Cmd, hook: &str, rules: &str) -> Result<()> {
    let table = format!("table inet other {{ chain c {{ type filter hook {hook} priority 0; {rules}; }}; }}");
    // The first statement creates the table if it is missing, so that the deletion cannot fail.
    nft.words("-f -")
        .stdin(format!("table inet other; delete table inet other\n{table}\n"))
        .ok()
        .map(drop)
}

/// Returns the file of the platform's only image.
fn image_file(platform: &Platform) -> Result<PathBuf> {
    let files = fs::read_dir(platform.data().join("plasmavmc/images"))?.flatten();
    files
        .map(|entry| entry.path())
        .find(|path| path.is_file() && !path.ends_with(".lock"))
        .context("no image file")
}

/// Creates an API key for monitoring by running the commands in the monitoring guide.
fn create_viewer_key(platform: &Platform) -> Result<String> {
    let guide = fs::read_to_string(hearth_tests::root().join("docs/guides/monitoring.md"))?;
    let mut last_output = None;
    for command in guide.lines().filter_map(|line| line.strip_prefix("   hearth ")) {
        // The guide pipes the key into `jq`. Run only the `hearth` part.
        let arguments = command.split('|').next().unwrap_or_default();
        last_output = Some(platform.hearth(arguments).ok()?);
    }
    api_key_secret(&last_output.context("the guide has no commands")?)
}

/// Extracts the secret from the JSON output of `iam key create`.
fn api_key_secret(output: &Output) -> Result<String> {
    Ok(output.json()?["secret"].as_str().context("no secret")?.to_owned())
}

/// Sends a GET request with the API key `key`, and returns the HTTP status and the body.
fn get(platform: &Platform, key: &str, url: &str) -> Result<(String, String)> {
    let curl = Cmd::new("curl").words("-sS --noproxy * -w %{http_code} -H @- --cacert");
    let curl = curl
        .arg(platform.data().join("pki/ca.crt"))
        .arg(url)
        .timeout_s(120);
    let mut body = curl.stdin(format!("Authorization: Bearer {key}")).ok()?.stdout;
    // curl appends the three digits of the status to the body.
    let status = body.split_off(body.len() - 3);
    Ok((status, body))
}
