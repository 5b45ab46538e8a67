//! Tests the health, logs and metrics of a single machine, locally and from a remote client.
//!
//! Covers: monitor-core, monitor-probe, monitor-server, monitor-client, plasmavmc-server::health, hearth::status,
//! hearth::doctor, hearth::health, hearth::logs, hearth::monitoring

use std::fs::{self, File};
use std::io::Write;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, wait};
use serde_json::Value;

use super::{
    API, CURL, FAKETIME, STATUS, expect, firewall, get, image_file, viewer_key, with_clock, without,
};

/// Builds a `hearth` command that runs as if on a computer without a node.
fn laptop(platform: &Platform, who: &str, words: &str) -> Cmd {
    platform
        .hearth_as(who, words)
        .env("HEARTH_DATA_DIR", platform.sandbox().path().join("none"))
}

fn sign_in(platform: &Platform, who: &str, key: &str) -> Result<()> {
    let login = laptop(platform, who, &format!("login --api-key-stdin --url {API} --ca"));
    login
        .arg(platform.data().join("pki/ca.crt"))
        .stdin(key)
        .ok()
        .map(drop)
}

#[test]
fn faults_are_named_and_logs_and_metrics_are_served() -> Result<()> {
    Platform::scenario(&[CURL, FAKETIME], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let key = viewer_key(platform)?;
        let admin = platform.create_key("iam key create admin")?;
        sign_in(platform, "viewer", &key)?;
        sign_in(platform, "admin", &admin)?;
        platform.hearth("volume create data --size 1MiB --wait").ok()?;
        let remote = || laptop(platform, "viewer", STATUS);
        expect(remote, &[])?.says(&["\"node\": \"node01\"", "agent-node01"])?;

        faults(platform).context("faults")?;
        metrics(platform, &key).context("metrics")?;
        permissions(platform, &key).context("permissions")?;
        logs(platform).context("logs")?;
        bundle(platform, &admin).context("the support bundle")?;

        platform.hearth("down").ok()?;
        expect(|| platform.hearth(STATUS), &["services-stopped on node01"])?;
        expect(remote, &["api-unreachable"])?;
        platform
            .hearth("doctor")
            .refused()?
            .says(&["FAULT", "no service runs", "`hearth up`"])?;
        platform.hearth("logs aegis -n 1").ok()?.says(&["stopped"])?;
        let at = |offset| move || with_clock(platform.hearth(STATUS), offset);
        expect(
            at("+40d"),
            &["certificate-expired on node01", "services-stopped on node01"],
        )?
        .says(&["10 days ago"])?;
        expect(
            at("-3d"),
            &[
                "certificate-not-yet-valid on node01",
                "services-stopped on node01",
            ],
        )?;
        Ok(())
    })
}

/// Injects several faults at once, because each status check is slow.
fn faults(platform: &Platform) -> Result<()> {
    let id = platform.json("volume show data")?["id"].take();
    let volume = format!(
        "agent-node01/volumes/{}/disk.qcow2",
        id.as_str().context("no id")?
    );
    firewall(Cmd::new("nft"), "forward", "policy drop")?;
    without(&platform.data().join(volume), || {
        without(&image_file(platform)?, || {
            let expected = [
                "forward-drop on node01",
                "image-missing",
                "volume-missing on node01",
            ];
            expect(|| laptop(platform, "viewer", STATUS), &expected)?
                .says(&["image tiny", "volume default/data"])?;
            laptop(platform, "viewer", "doctor")
                .refused()?
                .says(&["image-missing", "hearth image import"])?;
            platform.hearth("status --local").ok()
        })
    })?;
    firewall(Cmd::new("nft"), "forward", "policy accept")?;
    expect(|| platform.hearth(STATUS), &[]).map(drop)
}

/// Checks that every process is a scrape target and that every target serves metrics.
fn metrics(platform: &Platform, key: &str) -> Result<()> {
    let targets: Vec<Value> =
        serde_json::from_str(&get(platform, key, &format!("{API}/v1/monitoring/targets"))?.1)?;
    let processes = platform.json("status --local")?;
    ensure!(
        processes.as_array().map(|all| all.len() + 1) == Some(targets.len()),
        "{targets:?}"
    );
    for target in targets {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let url = format!(
            "https://{}{}",
            text(&target["targets"][0]),
            text(&target["labels"]["__metrics_path__"])
        );
        let (status, body) = get(platform, key, &url)?;
        let wanted = match target["labels"]["role"].as_str() {
            Some("health") => "\nhearth_machine_up{node=\"node01\"} 1\n",
            _ => "\nprocess_cpu_seconds_total ",
        };
        ensure!(
            status == "200" && body.contains(wanted) && body.ends_with("# EOF\n"),
            "{url}: {body}"
        );
    }
    Ok(())
}

fn permissions(platform: &Platform, viewer: &str) -> Result<()> {
    let tenant = platform.create_key("iam key create tenant --role admin --on project/default")?;
    for (key, path, expected) in [
        (tenant.as_str(), "/v1/monitoring/health", "403"),
        (tenant.as_str(), "/v1/monitoring/liveness", "403"),
        (tenant.as_str(), "/v1/monitoring/targets", "403"),
        (tenant.as_str(), "/v1/monitoring/metrics", "403"),
        (
            tenant.as_str(),
            "/v1/monitoring/nodes/node01/processes/aegis/metrics",
            "403",
        ),
        ("wrong", "/v1/monitoring/health", "401"),
        (viewer, "/v1/monitoring/logs", "403"),
        (viewer, "/v1/monitoring/support-bundle", "403"),
        (viewer, "/services/monitor/internal/logs", "403"),
        (viewer, "/services/plasmavmc/internal/health", "403"),
        (
            viewer,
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

fn logs(platform: &Platform) -> Result<()> {
    let log = platform.data().join("log/flashdns.log");
    let pid = platform.pid("flashdns")?;
    let mut file = File::options().append(true).open(&log)?;
    let line = format!("2026-01-01T00:00:00.000000Z  INFO {}\n", "x".repeat(1 << 20));
    file.write_all(
        format!(
            "{}2026-01-01T00:00:01.000000Z  INFO the last old line\n",
            line.repeat(17)
        )
        .as_bytes(),
    )?;
    wait::until_ok("the running process writes to a new log", 60, || {
        ensure!(fs::read_link(format!("/proc/{pid}/fd/2"))? == log && fs::metadata(&log)?.len() < 1 << 20);
        Ok(())
    })?;
    let old = laptop(platform, "admin", "logs flashdns -n 1 --grep last").ok()?;
    old.says(&["node01/flashdns INFO the last old line"])?;
    fs::remove_file(log.with_extension("log.1"))?;
    let starts = platform.json("logs --since 1h --grep starting")?.to_string();
    ensure!(
        starts.contains("agent-node01") && starts.contains("aegis"),
        "{starts}"
    );
    laptop(platform, "admin", "logs ../pki/ca")
        .refused()?
        .says(&["process `../pki/ca` not found"])?;
    platform
        .hearth("logs --node node09")
        .refused()?
        .says(&["node `node09` not found"])
        .map(drop)
}

fn bundle(platform: &Platform, api_key: &str) -> Result<()> {
    let read = |file: &str| fs::read_to_string(platform.data().join(file));
    let credentials = read("admin-credentials")?;
    let password = credentials
        .lines()
        .find_map(|line| line.strip_prefix("password: "));
    let password = password.context("no password")?;
    let api_key = api_key;
    let ca_key = read("pki/ca.key")?;
    let mut log = File::options()
        .append(true)
        .open(platform.data().join("log/aegis.log"))?;
    write!(log, "leaked {password} and {api_key}\n{ca_key}\nkept line\n")?;

    let file = platform.sandbox().path().join("bundle.tar.gz");
    laptop(platform, "admin", "support-bundle").arg(&file).ok()?;
    platform
        .hearth("support-bundle")
        .arg(&file)
        .refused()?
        .says(&["already exists"])?;
    let names = Cmd::new("tar").arg("-tzf").arg(&file).ok()?;
    names.says(&[
        "health.json",
        "node01/log/supervisor.log",
        "node01/conf/aegis.toml",
        "metrics/agent-node01.txt",
    ])?;
    let contents = Cmd::new("tar").arg("-xOzf").arg(&file).ok()?.stdout;
    ensure!(contents.contains("kept line") && contents.contains("leaked [redacted] and [redacted]"));
    let token = read("pki/bootstrap.token")?;
    for secret in [
        password,
        api_key,
        &token,
        ca_key.lines().nth(1).context("no key")?,
    ] {
        ensure!(!contents.contains(secret), "the bundle has a secret");
    }
    Ok(())
}
