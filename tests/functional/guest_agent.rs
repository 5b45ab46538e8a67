//! Tests Debian's qemu-guest-agent in the tiny guest, boot failure reports and metrics through the CLI.
//!
//! Covers: plasmavmc-agent::guest, plasmavmc-hypervisor::guest_agent, plasmavmc-vms::guest, hearth::guest

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Need, Output, Platform, send, wait};
use nix::sys::signal::Signal;
use serde_json::Value;

const PROMETHEUS: Need = Need::Program("/usr/bin/python3", "python3-prometheus-client");

/// Python script that parses metrics with Prometheus's strict parser, and prints each sample's name and VM.
const PARSE: &str = "
import sys
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse
for family in parse(sys.stdin.read()):
    for sample in family.samples:
        print(sample.name, sample.labels.get('name', ''))
";

fn shell(platform: &Platform, vm: &str, options: &str, script: &str) -> Cmd {
    platform
        .hearth(&format!("vm exec {vm} {options} -- sh -c"))
        .arg(script)
}

fn in_web(platform: &Platform, script: &str) -> Result<String> {
    Ok(shell(platform, "web", "", script).ok()?.stdout.trim().to_owned())
}

/// Runs the quick checks on a VM that another test has booted.
pub(crate) fn basics(platform: &Platform, vm: &str) -> Result<()> {
    let shown = platform.json(&format!("vm start {vm} --wait-for guest"))?;
    let address = format!("\"{}/", platform.address(vm)?);
    ensure!(
        shown["guest"]["interfaces"].to_string().contains(&address),
        "{shown}"
    );
    platform
        .hearth(&format!("vm show {vm}"))
        .ok()?
        .says(&["connected", "Hearth tiny"])?;

    let script = "tr a-z A-Z; echo $WORD >&2; exit 3";
    let ran = shell(platform, vm, "-i --env WORD=x=y --env PATH=/bin", script)
        .stdin("abc")
        .run()?;
    ensure!(
        (ran.code, &*ran.stdout, &*ran.stderr) == (Some(3), "ABC", "x=y\n"),
        "{ran:?}"
    );
    copies(platform, vm, 300_000)?;
    wait::until_ok("the VM has a metrics history", 120, || {
        let history = platform.json(&format!("vm metrics {vm}"))?;
        let measured =
            |point: &Value| point["cpus_used"].is_f64() && point["memory_used_bytes"].as_f64() > Some(1e6);
        ensure!(
            history["points"]
                .as_array()
                .is_some_and(|points| points.iter().any(measured)),
            "{history}"
        );
        Ok(())
    })
}

/// Copies a file of `bytes` bytes to the guest and back, and compares its contents and mode.
fn copies(platform: &Platform, vm: &str, bytes: u32) -> Result<()> {
    let [original, copy] = ["a b'$x.bin", "copy"].map(|name| platform.sandbox().path().join(name));
    let contents = Vec::from_iter((0..bytes).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8));
    fs::write(&original, &contents)?;
    platform
        .hearth("vm cp")
        .arg(&original)
        .arg(format!("{vm}:/data/"))
        .limit_s(600)
        .ok()?;
    let sum = Cmd::new("sha256sum").arg(&original).ok()?.stdout;
    let mode = Cmd::new("stat").words("-c %a").arg(&original).ok()?.stdout;
    let stored = shell(
        platform,
        vm,
        "",
        "sha256sum /data/*.bin; stat -c mode=%a /data/*.bin",
    )
    .ok()?;
    stored.says(&[&sum[..64], &format!("mode={mode}")])?;
    platform
        .hearth("vm cp")
        .arg(format!("{vm}:/data/a b'$x.bin"))
        .arg(&copy)
        .limit_s(600)
        .ok()?;
    ensure!(fs::read(copy)? == contents, "the copy differs");
    Ok(())
}

#[test]
fn a_guest_agent_through_pauses_crashes_and_a_migration() -> Result<()> {
    if test_env::requires_full("the guest agent's failure cases") {
        return Ok(());
    }
    let needs = [
        PROMETHEUS,
        Need::Program("ssh", "openssh-client"),
        Need::Program("curl", "curl"),
    ];
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let key = platform.sandbox().path().join("key");
        Cmd::new("ssh-keygen")
            .words("-q -t ed25519 -N")
            .arg("")
            .arg("-f")
            .arg(&key)
            .ok()?;
        let create = platform.hearth("vm create web --image tiny --wait-for guest --ssh-key");
        create.arg(key.with_extension("pub")).limit_s(400).ok()?;
        basics(platform, "web").context("basics")?;
        let ssh = "vm ssh web -- -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -i";
        platform
            .hearth(ssh)
            .arg(&key)
            .arg("hostname")
            .ok()?
            .says(&["web"])?;
        files(platform).context("files")?;
        commands(platform).context("commands")?;
        prometheus(platform).context("Prometheus")?;
        // Log in now for the later steps, because the login prompt does not migrate with the guest.
        Console::open(platform.hearth("vm console web"))?.log_in("web")?;
        clock_and_migration(platform).context("clock and migration")?;
        snapshot(platform, "frozen", true).context("a snapshot")?;
        thawed_after_a_crash(platform).context("thaw")?;
        hung_agent(platform).context("a hung guest agent")
    })
}

fn refused(command: Cmd, code: i32, words: &[&str]) -> Result<Output> {
    let output = command.run()?;
    ensure!(output.code == Some(code), "{output:?}");
    output.says(words)?;
    Ok(output)
}

fn files(platform: &Platform) -> Result<()> {
    for bytes in [0, 10 << 20] {
        copies(platform, "web", bytes)?;
    }
    platform.hearth("vm cp - web:/data/piped").stdin("secret").ok()?;
    ensure!(platform.hearth("vm cp web:/data/piped -").ok()?.stdout == "secret");
    ensure!(in_web(platform, "stat -c %a /data/piped")? == "600");
    let kept = platform.sandbox().path().join("kept");
    fs::write(&kept, "old")?;
    refused(
        platform.hearth("vm cp web:/missing").arg(&kept),
        8,
        &["No such file"],
    )?;
    refused(platform.hearth("vm cp web:/data").arg(&kept), 8, &["directory"])?;
    ensure!(fs::read(&kept)? == b"old");
    refused(
        platform.hearth("vm cp").arg(&kept).arg("web:/no/where"),
        8,
        &["/no/where"],
    )?;
    refused(
        platform.hearth("vm cp").arg(&kept).arg("web:/dev/full"),
        8,
        &["No space left"],
    )?;
    refused(
        platform.hearth("vm cp").arg(&kept).arg("web:relative"),
        3,
        &["absolute"],
    )
    .map(drop)
}

fn commands(platform: &Platform) -> Result<()> {
    refused(platform.hearth("vm exec web -- nonsense"), 8, &["No such file"])?;
    refused(shell(platform, "web", "", "kill -9 $$"), 137, &[])?;
    let slow = shell(platform, "web", "--timeout 5", "echo begun; sleep 987; true");
    refused(slow, 11, &["begun", "killed after 5 s"])?;
    ensure!(in_web(platform, "ps | grep -c 'sleep 98[7]' || true")? == "0");
    let long = refused(
        shell(platform, "web", "", "head -c 5000000 /dev/zero"),
        9,
        &["incomplete"],
    )?;
    ensure!(long.stdout.len() == 4 << 20);
    refused(
        shell(platform, "web", "-i", "cat").stdin(vec![0; (512 << 10) + 1]),
        3,
        &["512 KiB"],
    )?;
    let once = || {
        platform
            .hearth("--idempotency-key once vm exec web -- sh -c")
            .arg("echo x >>/tmp/n; cat /tmp/n")
    };
    ensure!(once().ok()?.stdout == "x\n" && once().ok()?.stdout == "x\n");
    Ok(())
}

fn prometheus(platform: &Platform) -> Result<()> {
    let key = platform.hearth("iam key create scraper").ok()?.stdout;
    let key = key
        .split_whitespace()
        .find(|word| word.starts_with("hearth-ak"))
        .context("no key")?;
    let scrape = |path: &str| {
        let curl = Cmd::new("curl")
            .words("-sSf -H @- --cacert")
            .arg(platform.data().join("pki/ca.crt"));
        let curl = curl.arg(format!("https://127.0.0.1:8440{path}"));
        let text = curl.stdin(format!("Authorization: Bearer {key}")).ok()?.stdout;
        Cmd::new("/usr/bin/python3").arg("-c").arg(PARSE).stdin(text).ok()
    };
    let of_vm = [
        "hearth_vm_cpu_seconds_total web",
        "hearth_vm_memory_used_bytes web",
        "hearth_vm_disk_written_bytes_total web",
        "hearth_vm_network_transmit_bytes_total web",
    ];
    let project = scrape("/v1/projects/default/metrics")?;
    ensure!(!project.says(&of_vm)?.stdout.contains("hearth_node_cpu"));
    scrape("/v1/metrics")?
        .says(&of_vm)?
        .says(&["hearth_node_cpu_seconds_total", "hearth_node_up"])?;
    for command in ["node metrics node01", "vm metrics web"] {
        let shown = platform.hearth(command).ok()?;
        let is_memory = |row: &str| row.starts_with("memory") && (row.contains("MiB") || row.contains("GiB"));
        ensure!(shown.says(&["cpu"])?.stdout.lines().any(is_memory), "{shown}");
        println!("{}", shown.stdout);
    }
    Ok(())
}

fn clock_and_migration(platform: &Platform) -> Result<()> {
    let first_point = || anyhow::Ok(platform.json("vm metrics web")?["points"][0].take());
    let history = first_point()?;
    for interruption in [&["pause", "resume"][..], &["migrate"]] {
        ensure!(in_web(platform, "date -s 2001-01-01 >/dev/null; date +%Y")? == "2001");
        for action in interruption {
            platform
                .hearth(&format!("vm {action} web --wait"))
                .limit_s(400)
                .ok()?;
        }
        wait::until_ok("the clock is set", 120, || {
            ensure!(in_web(platform, "date +%Y")? != "2001", "after {interruption:?}");
            Ok(())
        })?;
    }
    ensure!(
        history.is_object() && first_point()? == history,
        "the history was lost"
    );
    Ok(())
}

fn snapshot(platform: &Platform, name: &str, is_consistent: bool) -> Result<()> {
    platform
        .hearth(&format!("vm snapshot create web {name} --wait"))
        .limit_s(300)
        .ok()?;
    let shown = platform.json(&format!("vm snapshot show web {name}"))?;
    ensure!(shown["consistent"] == is_consistent, "{shown}");
    Ok(())
}

fn thawed_after_a_crash(platform: &Platform) -> Result<()> {
    // Reproduce the state in which a crash between freeze and thaw leaves the guest and its agent.
    let mut console = Console::open(platform.hearth("vm console web"))?;
    console.run(
        "fsfreeze --freeze /data; touch /run/qga.state.isfrozen; kill -9 $(pidof ld-linux-x86-64.so.2)",
    )?;
    wait::until_ok("the guest agent is frozen", 120, || {
        platform
            .hearth("vm exec web -- true")
            .refused()?
            .says(&["disabled"])
            .map(drop)
    })?;
    let node = platform.vm("web")?["node"]
        .as_str()
        .context("no node")?
        .to_owned();
    send(platform.pid(&format!("agent-{node}"))?, Signal::SIGKILL);
    wait::until_ok("the guest is thawed", 120, || {
        in_web(platform, "echo x >/data/thawed").map(drop)
    })
}

fn hung_agent(platform: &Platform) -> Result<()> {
    let mut console = Console::open(platform.hearth("vm console web"))?;
    console.run("kill -STOP $(pidof ld-linux-x86-64.so.2)")?;
    wait::until_ok("the guest agent hangs", 120, || {
        platform
            .hearth("vm show web")
            .ok()?
            .says(&["not responding"])
            .map(drop)
    })?;
    snapshot(platform, "hung", false)?;
    for action in ["pause", "resume", "stop"] {
        platform.hearth(&format!("vm {action} web --wait")).ok()?;
    }
    refused(platform.hearth("vm exec web -- true"), 8, &["not running"])?;
    platform.hearth("vm metrics web").ok()?.says(&["cpu"]).map(drop)
}

#[test]
fn a_guest_with_nothing_to_boot_says_so() -> Result<()> {
    if test_env::requires_full("booting empty disks") {
        return Ok(());
    }
    Platform::scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        for firmware in ["bios", "uefi"] {
            let create = format!("vm create {firmware} --disk 64MiB --firmware {firmware} --wait-for guest");
            refused(platform.hearth(&create).limit_s(400), 8, &["no bootable device"])?;
            let start = platform.hearth(&format!("vm start {firmware} --wait"));
            start.ok()?.says(&["warning", "no bootable device"])?;
        }
        // A restarted node agent must detect the boot failure again.
        send(platform.pid("agent-node01")?, Signal::SIGKILL);
        for name in ["bios", "uefi"] {
            wait::until_ok("the failure is reported", 120, || {
                let vm = platform.vm(name)?;
                let reason = vm["state_reason"].as_str().unwrap_or_default();
                ensure!(
                    reason.contains("no bootable device") && vm["guest"]["boot"] == "failed",
                    "{vm}"
                );
                Ok(())
            })?;
        }
        Ok(())
    })
}
