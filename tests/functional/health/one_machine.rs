//! Tests the health, logs and metrics of a single machine, locally and from a remote client.
//!
//! A finding is a problem that `hearth status` reports.
//!
//! Covers: monitor-core, monitor-probe, monitor-server, monitor-client, plasmavmc-server::health, hearth::status,
//! hearth::doctor, hearth::health, hearth::logs, hearth::monitoring

use std::fs::{self, File};
use std::io::Write;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, wait};
use serde_json::Value;

use super::{
    API, CURL, FAKETIME, STATUS_COMMAND, create_viewer_key, get, image_file, set_foreign_firewall,
    wait_for_findings, with_clock, with_file_missing,
};

/// Builds a `hearth` command that runs as if on a computer without a node.
fn remote_cli(platform: &Platform, user: &str, words: &str) -> Cmd {
    platform
        .hearth_as(user, words)
        .env("HEARTH_DATA_DIR", platform.sandbox().path().join("none"))
}

fn sign_in(platform: &Platform, user: &str, key: &str) -> Result<()> {
    let login = remote_cli(platform, user, &format!("login --api-key-stdin --url {API} --ca"));
    login
        .arg(platform.data().join("pki/ca.crt"))
        .stdin(key)
        .ok()
        .map(drop)
}

#[test]
fn faults_are_reported_and_logs_and_metrics_are_served() -> Result<()> {
    Platform::scenario(&[CURL, FAKETIME], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let viewer_key = create_viewer_key(platform)?;
        let admin_key = platform.create_key("iam key create admin")?;
        sign_in(platform, "viewer", &viewer_key)?;
        sign_in(platform, "admin", &admin_key)?;
        platform.hearth("volume create data --size 1MiB --wait").ok()?;
        let remote_status = || remote_cli(platform, "viewer", STATUS_COMMAND);
        wait_for_findings(remote_status, &[])?.expect_text(&["\"node\": \"node01\"", "agent-node01"])?;

        check_faults(platform).context("faults")?;
        check_metrics(platform, &viewer_key).context("metrics")?;
        check_permissions(platform, &viewer_key).context("permissions")?;
        check_logs(platform).context("logs")?;
        check_support_bundle(platform, &admin_key).context("the support bundle")?;

        // Status, diagnosis and logs also work while the services are stopped.
        platform.hearth("down").ok()?;
        wait_for_findings(
            || platform.hearth(STATUS_COMMAND),
            &["services-stopped on node01"],
        )?;
        wait_for_findings(remote_status, &["api-unreachable"])?;
        platform.hearth("doctor").expect_failure()?.expect_text(&[
            "FAULT",
            "no service runs",
            "`hearth up`",
        ])?;
        platform
            .hearth("logs aegis -n 1")
            .ok()?
            .expect_text(&["stopped"])?;

        check_certificate_findings(platform)
    })
}

/// Shifts the CLI's clock past each end of the certificates' 30 days of validity. Expects that the services
/// are stopped.
fn check_certificate_findings(platform: &Platform) -> Result<()> {
    let status_at_offset = |offset| move || with_clock(platform.hearth(STATUS_COMMAND), offset);
    wait_for_findings(
        status_at_offset("+40d"),
        &["certificate-expired on node01", "services-stopped on node01"],
    )?
    .expect_text(&["10 days ago"])?;
    wait_for_findings(
        status_at_offset("-3d"),
        &[
            "certificate-not-yet-valid on node01",
            "services-stopped on node01",
        ],
    )?;
    Ok(())
}

/// Injects three faults at once, because each status check is slow: a firewall that drops forwarded packets,
/// a missing file of the volume `data`, and a missing image file.
fn check_faults(platform: &Platform) -> Result<()> {
    let id = platform.json("volume show data")?["id"].take();
    let volume_file = format!(
        "agent-node01/volumes/{}/disk.qcow2",
        id.as_str().context("no id")?
    );
    set_foreign_firewall(Cmd::new("nft"), "forward", "policy drop")?;
    with_file_missing(&platform.data().join(volume_file), || {
        with_file_missing(&image_file(platform)?, || {
            let expected = [
                "forward-drop on node01",
                "image-missing",
                "volume-missing on node01",
            ];
            wait_for_findings(|| remote_cli(platform, "viewer", STATUS_COMMAND), &expected)?
                .expect_text(&["image tiny", "volume default/data"])?;
            remote_cli(platform, "viewer", "doctor")
                .expect_failure()?
                .expect_text(&["image-missing", "hearth image import"])?;
            // The list of local processes does not fail because of findings.
            platform.hearth("status --local").ok()
        })
    })?;
    set_foreign_firewall(Cmd::new("nft"), "forward", "policy accept")?;
    wait_for_findings(|| platform.hearth(STATUS_COMMAND), &[]).map(drop)
}

/// Checks that every process is a scrape target and that every target serves metrics.
fn check_metrics(platform: &Platform, key: &str) -> Result<()> {
    let (_, listing) = get(platform, key, &format!("{API}/v1/monitoring/targets"))?;
    let targets: Vec<Value> = serde_json::from_str(&listing)?;
    let processes = platform.json("status --local")?;

    // There is one target per process, and one more that serves the health checks.
    let expected_count = processes.as_array().map(|list| list.len() + 1);
    ensure!(expected_count == Some(targets.len()), "{targets:?}");
    for target in targets {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let url = format!(
            "https://{}{}",
            text(&target["targets"][0]),
            text(&target["labels"]["__metrics_path__"])
        );
        let (status, body) = get(platform, key, &url)?;
        let expected = match target["labels"]["role"].as_str() {
            Some("health") => "\nhearth_machine_up{node=\"node01\"} 1\n",
            _ => "\nprocess_cpu_seconds_total ",
        };
        ensure!(
            status == "200" && body.contains(expected) && body.ends_with("# EOF\n"),
            "{url}: {body}"
        );
    }
    Ok(())
}

/// Checks that a project's administrator gets no monitoring data, and that a viewer gets neither logs nor
/// internal endpoints.
fn check_permissions(platform: &Platform, viewer_key: &str) -> Result<()> {
    let tenant_key = platform.create_key("iam key create tenant --role admin --on project/default")?;
    for (key, path, expected) in [
        (tenant_key.as_str(), "/v1/monitoring/health", "403"),
        (tenant_key.as_str(), "/v1/monitoring/liveness", "403"),
        (tenant_key.as_str(), "/v1/monitoring/targets", "403"),
        (tenant_key.as_str(), "/v1/monitoring/metrics", "403"),
        (
            tenant_key.as_str(),
            "/v1/monitoring/nodes/node01/processes/aegis/metrics",
            "403",
        ),
        ("wrong", "/v1/monitoring/health", "401"),
        (viewer_key, "/v1/monitoring/logs", "403"),
        (viewer_key, "/v1/monitoring/support-bundle", "403"),
        (viewer_key, "/services/monitor/internal/logs", "403"),
        (viewer_key, "/services/plasmavmc/internal/health", "403"),
        (
            viewer_key,
            "/v1/monitoring/nodes/node01/processes/..%2Fpki/metrics",
            "404",
        ),
    ] {
        wait::until_ok(&format!("{path} gives {expected}"), 30, || {
            let (status, body) = get(platform, key, &format!("{API}{path}"))?;
            ensure!(status == expected, "{status} {body}");
            Ok(())
        })?;
    }
    Ok(())
}

fn check_logs(platform: &Platform) -> Result<()> {
    // Append 17 MiB to force a rotation. The old lines must remain searchable.
    let log = platform.data().join("log/flashdns.log");
    let pid = platform.pid("flashdns")?;
    let mut file = File::options().append(true).open(&log)?;
    let mebibyte_line = format!("2026-01-01T00:00:00.000000Z  INFO {}\n", "x".repeat(1 << 20));
    let filler = mebibyte_line.repeat(17);
    let old_lines = format!("{filler}2026-01-01T00:00:01.000000Z  INFO the last old line\n");
    file.write_all(old_lines.as_bytes())?;
    wait::until_ok("the running process writes to a new log", 60, || {
        // The process logs to its standard error, which is file descriptor 2.
        ensure!(fs::read_link(format!("/proc/{pid}/fd/2"))? == log);
        ensure!(fs::metadata(&log)?.len() < 1 << 20);
        Ok(())
    })?;
    let rotated_lines = remote_cli(platform, "admin", "logs flashdns -n 1 --grep last").ok()?;
    rotated_lines.expect_text(&["node01/flashdns INFO the last old line"])?;
    fs::remove_file(log.with_extension("log.1"))?;

    // One search covers the logs of several processes.
    let starts = platform.json("logs --since 1h --grep starting")?.to_string();
    ensure!(starts.contains("agent-node01"), "{starts}");
    ensure!(starts.contains("aegis"), "{starts}");

    // Unknown names are errors, and a process name cannot be used as a path.
    remote_cli(platform, "admin", "logs ../pki/ca")
        .expect_failure()?
        .expect_text(&["process `../pki/ca` not found"])?;
    platform
        .hearth("logs --node node09")
        .expect_failure()?
        .expect_text(&["node `node09` not found"])
        .map(drop)
}

fn check_support_bundle(platform: &Platform, api_key: &str) -> Result<()> {
    let read = |file: &str| fs::read_to_string(platform.data().join(file));
    let credentials = read("admin-credentials")?;
    let password = credentials
        .lines()
        .find_map(|line| line.strip_prefix("password: "));
    let password = password.context("no password")?;
    let ca_key = read("pki/ca.key")?;

    // Plant secrets in a log. The bundle must redact them.
    let mut log = File::options()
        .append(true)
        .open(platform.data().join("log/aegis.log"))?;
    write!(log, "leaked {password} and {api_key}\n{ca_key}\nkept line\n")?;

    let file = platform.sandbox().path().join("bundle.tar.gz");
    remote_cli(platform, "admin", "support-bundle").arg(&file).ok()?;
    platform
        .hearth("support-bundle")
        .arg(&file)
        .expect_failure()?
        .expect_text(&["already exists"])?;
    let names = Cmd::new("tar").arg("-tzf").arg(&file).ok()?;
    names.expect_text(&[
        "health.json",
        "node01/log/supervisor.log",
        "node01/conf/aegis.toml",
        "metrics/agent-node01.txt",
    ])?;
    let contents = Cmd::new("tar").arg("-xOzf").arg(&file).ok()?.stdout;
    ensure!(contents.contains("kept line"));
    ensure!(contents.contains("leaked [redacted] and [redacted]"));
    let token = read("pki/bootstrap.token")?;
    // The first line of the key file is only the PEM header.
    let ca_key_line = ca_key.lines().nth(1).context("no key")?;
    for secret in [password, api_key, &token, ca_key_line] {
        ensure!(!contents.contains(secret), "the bundle has a secret");
    }
    Ok(())
}
