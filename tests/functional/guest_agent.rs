//! Tests Debian's qemu-guest-agent in the tiny guest, boot failure reports and metrics through the CLI.
//!
//! The *guest agent* runs inside the VM. The *node agent* is Hearth's process on the host, which talks to it.
//!
//! Covers: plasmavmc-agent::guest, plasmavmc-hypervisor::guest_agent, plasmavmc-vms::guest, hearth::guest

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Output, Platform, Requirement, exit_code, send_signal, wait};
use nix::sys::signal::Signal;
use serde_json::Value;

const PROMETHEUS: Requirement = Requirement::Program("/usr/bin/python3", "python3-prometheus-client");

/// Python script that parses metrics with Prometheus's strict parser, and prints each sample's name and VM.
const PARSE_METRICS_SCRIPT: &str = "
import sys
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse
for family in parse(sys.stdin.read()):
    for sample in family.samples:
        print(sample.name, sample.labels.get('name', ''))
";

/// Builds a command that runs `script` in a guest. `options` are passed to `vm exec`.
fn shell(platform: &Platform, vm: &str, options: &str, script: &str) -> Cmd {
    platform
        .hearth(&format!("vm exec {vm} {options} -- sh -c"))
        .arg(script)
}

fn run_in_web(platform: &Platform, script: &str) -> Result<String> {
    Ok(shell(platform, "web", "", script).ok()?.stdout.trim().to_owned())
}

/// Runs the quick checks on a VM that another test has booted.
pub(crate) fn check_basics(platform: &Platform, vm: &str) -> Result<()> {
    let vm_json = platform.json(&format!("vm start {vm} --wait-for guest"))?;
    // The guest reports its address in CIDR notation, so the JSON contains `"ADDRESS/`.
    let address = format!("\"{}/", platform.address(vm)?);
    ensure!(
        vm_json["guest"]["interfaces"].to_string().contains(&address),
        "{vm_json}"
    );
    platform
        .hearth(&format!("vm show {vm}"))
        .ok()?
        .expect_text(&["connected", "Hearth tiny"])?;

    // Input, environment, both outputs and the exit code pass through `vm exec`.
    let script = "tr a-z A-Z; echo $WORD >&2; exit 3";
    let output = shell(platform, vm, "-i --env WORD=x=y --env PATH=/bin", script)
        .stdin("abc")
        .run()?;
    ensure!(output.code == Some(3), "{output:?}");
    ensure!(output.stdout == "ABC", "{output:?}");
    ensure!(output.stderr == "x=y\n", "{output:?}");

    check_copy(platform, vm, 300_000)?;
    wait::until_ok("the VM has a metrics history", 120, || {
        let history = platform.json(&format!("vm metrics {vm}"))?;
        let has_usage =
            |point: &Value| point["cpus_used"].is_f64() && point["memory_used_bytes"].as_f64() > Some(1e6);
        let points = history["points"].as_array();
        ensure!(
            points.is_some_and(|points| points.iter().any(has_usage)),
            "{history}"
        );
        Ok(())
    })
}

/// Copies a file of `bytes` bytes to the guest and back, and compares its contents and mode.
fn check_copy(platform: &Platform, vm: &str, bytes: u32) -> Result<()> {
    // The file's name has characters that a shell would interpret.
    let [original, copy] = ["a b'$x.bin", "copy"].map(|name| platform.sandbox().path().join(name));

    // Pseudo-random bytes from a multiplicative hash.
    let contents = Vec::from_iter((0..bytes).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8));
    fs::write(&original, &contents)?;
    platform
        .hearth("vm cp")
        .arg(&original)
        .arg(format!("{vm}:/data/"))
        .timeout_s(600)
        .ok()?;

    let sha256sum_output = Cmd::new("sha256sum").arg(&original).ok()?.stdout;
    let hex_digest = &sha256sum_output[..64];
    let mode = Cmd::new("stat").words("-c %a").arg(&original).ok()?.stdout;
    let describe_file = "sha256sum /data/*.bin; stat -c mode=%a /data/*.bin";
    let stored = shell(platform, vm, "", describe_file).ok()?;
    stored.expect_text(&[hex_digest, &format!("mode={mode}")])?;

    platform
        .hearth("vm cp")
        .arg(format!("{vm}:/data/a b'$x.bin"))
        .arg(&copy)
        .timeout_s(600)
        .ok()?;
    ensure!(fs::read(copy)? == contents, "the copy differs");
    Ok(())
}

#[test]
fn the_guest_agent_survives_pauses_crashes_and_a_migration() -> Result<()> {
    if test_env::requires_full("the guest agent's failure cases") {
        return Ok(());
    }
    let needs = [
        PROMETHEUS,
        Requirement::Program("ssh", "openssh-client"),
        Requirement::Program("curl", "curl"),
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
        create.arg(key.with_extension("pub")).timeout_s(400).ok()?;
        check_basics(platform, "web").context("basics")?;
        let ssh = "vm ssh web -- -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -i";
        platform
            .hearth(ssh)
            .arg(&key)
            .arg("hostname")
            .ok()?
            .expect_text(&["web"])?;
        check_file_transfers(platform).context("files")?;
        check_commands(platform).context("commands")?;
        check_prometheus_metrics(platform).context("Prometheus")?;
        // Log in now for the later steps, because the login prompt does not migrate with the guest.
        Console::open(platform.hearth("vm console web"))?.log_in("web")?;
        check_clock_and_migration(platform).context("clock and migration")?;
        let snapshot = take_snapshot(platform, "frozen").context("a snapshot")?;
        ensure!(snapshot["consistent"] == true, "{snapshot}");
        check_thaw_after_crash(platform).context("thaw")?;
        check_hung_agent(platform).context("a hung guest agent")
    })
}

fn expect_exit_code(command: Cmd, code: i32, fragments: &[&str]) -> Result<Output> {
    let output = command.run()?;
    ensure!(output.code == Some(code), "{output:?}");
    output.expect_text(fragments)?;
    Ok(output)
}

fn check_file_transfers(platform: &Platform) -> Result<()> {
    for bytes in [0, 10 << 20] {
        check_copy(platform, "web", bytes)?;
    }
    platform.hearth("vm cp - web:/data/piped").stdin("secret").ok()?;
    ensure!(platform.hearth("vm cp web:/data/piped -").ok()?.stdout == "secret");
    ensure!(run_in_web(platform, "stat -c %a /data/piped")? == "600");

    // A failed copy explains itself, and leaves the destination unchanged.
    let host_file = platform.sandbox().path().join("kept");
    fs::write(&host_file, "old")?;
    expect_exit_code(
        platform.hearth("vm cp web:/missing").arg(&host_file),
        exit_code::FAILED_PRECONDITION,
        &["No such file"],
    )?;
    expect_exit_code(
        platform.hearth("vm cp web:/data").arg(&host_file),
        exit_code::FAILED_PRECONDITION,
        &["directory"],
    )?;
    ensure!(fs::read(&host_file)? == b"old");
    expect_exit_code(
        platform.hearth("vm cp").arg(&host_file).arg("web:/no/where"),
        exit_code::FAILED_PRECONDITION,
        &["/no/where"],
    )?;
    expect_exit_code(
        platform.hearth("vm cp").arg(&host_file).arg("web:/dev/full"),
        exit_code::FAILED_PRECONDITION,
        &["No space left"],
    )?;
    expect_exit_code(
        platform.hearth("vm cp").arg(&host_file).arg("web:relative"),
        exit_code::INVALID_ARGUMENT,
        &["absolute"],
    )
    .map(drop)
}

fn check_commands(platform: &Platform) -> Result<()> {
    expect_exit_code(
        platform.hearth("vm exec web -- nonsense"),
        exit_code::FAILED_PRECONDITION,
        &["No such file"],
    )?;

    // As in a shell, a signal is reported as 128 plus its number.
    expect_exit_code(shell(platform, "web", "", "kill -9 $$"), 137, &[])?;

    // A command that times out is killed with its children. The final `true` keeps the shell from replacing
    // itself with `sleep`.
    let slow = shell(platform, "web", "--timeout 5", "echo begun; sleep 987; true");
    expect_exit_code(slow, exit_code::DEADLINE_EXCEEDED, &["begun", "killed after 5 s"])?;
    // The brackets keep grep from matching its own command line.
    ensure!(run_in_web(platform, "ps | grep -c 'sleep 98[7]' || true")? == "0");

    // Output is limited to 4 MiB, and input to 512 KiB.
    let truncated = expect_exit_code(
        shell(platform, "web", "", "head -c 5000000 /dev/zero"),
        exit_code::RESOURCE_EXHAUSTED,
        &["incomplete"],
    )?;
    ensure!(truncated.stdout.len() == 4 << 20);
    expect_exit_code(
        shell(platform, "web", "-i", "cat").stdin(vec![0; (512 << 10) + 1]),
        exit_code::INVALID_ARGUMENT,
        &["512 KiB"],
    )?;

    // A repeated request does not run the command again.
    let idempotent_exec = || {
        platform
            .hearth("--idempotency-key once vm exec web -- sh -c")
            .arg("echo x >>/tmp/n; cat /tmp/n")
    };
    ensure!(idempotent_exec().ok()?.stdout == "x\n");
    ensure!(idempotent_exec().ok()?.stdout == "x\n");
    Ok(())
}

fn check_prometheus_metrics(platform: &Platform) -> Result<()> {
    let created_key = platform.hearth("iam key create scraper").ok()?.stdout;
    let key = created_key
        .split_whitespace()
        .find(|word| word.starts_with("hearth-ak"))
        .context("no key")?;
    let scrape = |path: &str| {
        let curl = Cmd::new("curl")
            .words("-sSf -H @- --cacert")
            .arg(platform.data().join("pki/ca.crt"));
        let curl = curl.arg(format!("https://127.0.0.1:8440{path}"));
        let text = curl.stdin(format!("Authorization: Bearer {key}")).ok()?.stdout;
        Cmd::new("/usr/bin/python3")
            .arg("-c")
            .arg(PARSE_METRICS_SCRIPT)
            .stdin(text)
            .ok()
    };

    let vm_samples = [
        "hearth_vm_cpu_seconds_total web",
        "hearth_vm_memory_used_bytes web",
        "hearth_vm_host_memory_bytes web",
        "hearth_vm_disk_written_bytes_total web",
        "hearth_vm_network_transmit_bytes_total web",
    ];
    // A project's endpoint has only its VMs' metrics. The cluster's endpoint adds those of the nodes.
    let project = scrape("/v1/projects/default/metrics")?;
    project.expect_text(&vm_samples)?;
    ensure!(!project.stdout.contains("hearth_node_cpu"));
    scrape("/v1/metrics")?
        .expect_text(&vm_samples)?
        .expect_text(&["hearth_node_cpu_seconds_total", "hearth_node_up"])?;

    // The guest's own figure leaves out its caches and the hypervisor, which take most of what it costs the host.
    wait::until_ok("the guest reports its memory", 60, || {
        let usage = platform.vm("web")?["usage"].take();
        let used_bytes = usage["memory_used_bytes"].as_u64().unwrap_or(u64::MAX);
        let host_bytes = usage["host_memory_bytes"].as_u64().unwrap_or(0);
        ensure!(
            used_bytes < host_bytes / 2 && usage["cpu_percent"].is_f64(),
            "{usage}"
        );
        Ok(())
    })?;

    for command in ["node metrics node01", "vm metrics web"] {
        let output = platform.hearth(command).ok()?;
        let is_memory = |row: &str| row.starts_with("memory") && (row.contains("MiB") || row.contains("GiB"));
        output.expect_text(&["cpu"])?;
        ensure!(output.stdout.lines().any(is_memory), "{output}");
        println!("{}", output.stdout);
    }
    Ok(())
}

/// After a resume or a migration, the guest's clock must be corrected and its metrics history kept.
fn check_clock_and_migration(platform: &Platform) -> Result<()> {
    let oldest_point = || anyhow::Ok(platform.json("vm metrics web")?["points"][0].take());
    let oldest_point_before = oldest_point()?;
    let interruptions: [&[&str]; 2] = [&["pause", "resume"], &["migrate"]];
    for interruption in interruptions {
        // Set a wrong date, which the interruption must correct.
        ensure!(run_in_web(platform, "date -s 2001-01-01 >/dev/null; date +%Y")? == "2001");
        for action in interruption {
            platform
                .hearth(&format!("vm {action} web --wait"))
                .timeout_s(400)
                .ok()?;
        }
        wait::until_ok("the clock is set", 120, || {
            ensure!(
                run_in_web(platform, "date +%Y")? != "2001",
                "after {interruption:?}"
            );
            Ok(())
        })?;
    }
    ensure!(
        oldest_point_before.is_object() && oldest_point()? == oldest_point_before,
        "the history was lost"
    );
    Ok(())
}

fn take_snapshot(platform: &Platform, name: &str) -> Result<Value> {
    platform
        .hearth(&format!("vm snapshot create web {name} --wait"))
        .timeout_s(300)
        .ok()?;
    platform.json(&format!("vm snapshot show web {name}"))
}

/// A node agent that crashes between freezing and thawing a guest's file systems must thaw them when it
/// restarts.
fn check_thaw_after_crash(platform: &Platform) -> Result<()> {
    // Reproduce the state that such a crash leaves: the file system is frozen, and the guest agent refuses
    // commands. The guest agent enters that state when it restarts and finds the `isfrozen` file.
    let mut console = Console::open(platform.hearth("vm console web"))?;
    // The tiny image runs the guest agent through the dynamic loader, so the process has the loader's name.
    console.run(
        "fsfreeze --freeze /data; touch /run/qga.state.isfrozen; kill -9 $(pidof ld-linux-x86-64.so.2)",
    )?;
    wait::until_ok("the guest agent is frozen", 120, || {
        platform
            .hearth("vm exec web -- true")
            .expect_failure()?
            .expect_text(&["disabled"])
            .map(drop)
    })?;
    let node = platform.vm("web")?["node"]
        .as_str()
        .context("no node")?
        .to_owned();
    send_signal(platform.pid(&format!("agent-{node}"))?, Signal::SIGKILL);
    wait::until_ok("the guest is thawed", 120, || {
        run_in_web(platform, "echo x >/data/thawed").map(drop)
    })
}

/// Without a responsive guest agent, a snapshot is only crash-consistent, but the VM can still be controlled.
fn check_hung_agent(platform: &Platform) -> Result<()> {
    let mut console = Console::open(platform.hearth("vm console web"))?;
    // Suspend the guest agent, which runs under the dynamic loader's name.
    console.run("kill -STOP $(pidof ld-linux-x86-64.so.2)")?;
    wait::until_ok("the guest agent hangs", 120, || {
        platform
            .hearth("vm show web")
            .ok()?
            .expect_text(&["not responding"])
            .map(drop)
    })?;
    let snapshot = take_snapshot(platform, "hung")?;
    ensure!(snapshot["consistent"] == false, "{snapshot}");
    for action in ["pause", "resume", "stop"] {
        platform.hearth(&format!("vm {action} web --wait")).ok()?;
    }
    expect_exit_code(
        platform.hearth("vm exec web -- true"),
        exit_code::FAILED_PRECONDITION,
        &["not running"],
    )?;
    platform
        .hearth("vm metrics web")
        .ok()?
        .expect_text(&["cpu"])
        .map(drop)
}

#[test]
fn a_guest_without_a_bootable_device_is_reported() -> Result<()> {
    if test_env::requires_full("booting empty disks") {
        return Ok(());
    }
    Platform::scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        for firmware in ["bios", "uefi"] {
            let create = format!("vm create {firmware} --disk 64MiB --firmware {firmware} --wait-for guest");
            expect_exit_code(
                platform.hearth(&create).timeout_s(400),
                exit_code::FAILED_PRECONDITION,
                &["no bootable device"],
            )?;
            let start = platform.hearth(&format!("vm start {firmware} --wait"));
            start.ok()?.expect_text(&["warning", "no bootable device"])?;
        }
        // A restarted node agent must detect the boot failure again.
        send_signal(platform.pid("agent-node01")?, Signal::SIGKILL);
        for name in ["bios", "uefi"] {
            wait::until_ok("the failure is reported", 120, || {
                let vm = platform.vm(name)?;
                let reason = vm["state_reason"].as_str().unwrap_or_default();
                ensure!(reason.contains("no bootable device"), "{vm}");
                ensure!(vm["guest"]["boot"] == "failed", "{vm}");
                Ok(())
            })?;
        }
        Ok(())
    })
}
