//! Tests that `hearth status` reports faults of one machine's services and disk.
//!
//! A finding is a problem that `hearth status` reports.
//!
//! Covers: monitor-core, monitor-probe, hearth-disk

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, send_signal, store, wait};
use nix::sys::signal::Signal;

use super::{
    FAKETIME, STATUS_COMMAND, image_file, set_foreign_firewall, wait_for_findings, with_clock,
    with_file_missing,
};

const MIB: u64 = 1 << 20;

#[test]
fn service_faults_are_reported_and_a_full_disk_is_recoverable() -> Result<()> {
    if test_env::requires_full("faults of services") {
        return Ok(());
    }
    Platform::scenario(&[FAKETIME, store::NEEDS_ETCDCTL], |platform| {
        platform.sandbox().mount_tmpfs(platform.data(), 1024 * MIB)?;
        platform.up("--nodes 1 --no-first-vm")?;
        let status = || platform.hearth(STATUS_COMMAND);
        wait_for_findings(status, &[])?;
        check_process_faults(platform).context("processes")?;
        check_network_faults(platform).context("the host's network")?;
        check_vm_and_backup_faults(platform).context("VMs and backups")?;
        check_full_disk(platform).context("a full disk")?;
        check_chainfire_quota(platform).context("Chainfire's quota")?;

        // The remaining faults are detected while the services are stopped.
        platform.hearth("down").ok()?;
        let stopped = "services-stopped on node01";
        // Certificates are valid for 30 days.
        wait_for_findings(
            || with_clock(status(), "+27d"),
            &["certificate-expiring on node01", stopped],
        )?;
        with_file_missing(&platform.data().join("pki/aegis.key"), || {
            wait_for_findings(status, &["certificate-unreadable on node01", stopped])?
                .expect_text(&["aegis.key"])
                .map(drop)
        })?;
        // Occupy PlasmaVMC's port.
        let _listener = TcpListener::bind("127.0.0.1:8444")?;
        wait_for_findings(status, &["port-in-use on node01", stopped])?
            .expect_text(&["8444"])
            .map(drop)
    })
}

fn check_process_faults(platform: &Platform) -> Result<()> {
    let status = || platform.hearth(STATUS_COMMAND);
    // A process that hangs. Resume it even if the wait fails.
    let collector = platform.pid("metrics")?;
    send_signal(collector, Signal::SIGSTOP);
    let status_result = wait_for_findings(status, &["process-not-ready on node01"]);
    send_signal(collector, Signal::SIGCONT);
    status_result?.expect_text(&["metrics is not ready: timed out"])?;

    // A process that cannot restart.
    let config = platform.data().join("conf/flaredb-1.toml");
    let original = fs::read(&config)?;
    fs::write(&config, "[flaredb\n")?;
    send_signal(platform.pid("flaredb-1")?, Signal::SIGKILL);
    let expected = [
        "config-invalid on node01",
        "process-down on node01",
        "flaredb-leaderless-regions",
    ];
    wait_for_findings(status, &expected)?.expect_text(&["flaredb-1.toml", "flaredb-1 is not running"])?;
    fs::write(&config, original)?;
    wait_for_findings(status, &[]).map(drop)
}

fn check_network_faults(platform: &Platform) -> Result<()> {
    let status = || platform.hearth(STATUS_COMMAND);
    set_foreign_firewall(Cmd::new("nft"), "input", "policy drop; iifname lo accept")?;
    wait_for_findings(status, &["input-drop on node01"])?;
    set_foreign_firewall(Cmd::new("nft"), "input", "policy accept")?;

    // A host network that overlaps the guests' range.
    Cmd::new("ip").words("link add office up type bridge").ok()?;
    Cmd::new("ip").words("address add 10.77.0.9/24 dev office").ok()?;
    platform
        .hearth("vm create lan --image tiny --memory 96MiB")
        .ok()?;
    // Undo the fault before looking at the result of the wait.
    let overlap = wait::until_ok("the overlap is reported", 120, || {
        status()
            .expect_failure()?
            .expect_text(&["critical: network-overlap on node01", "office"])
            .map(drop)
    });
    Cmd::new("ip").words("link delete office").ok()?;
    platform.hearth("vm delete lan --wait").ok()?;
    overlap?;
    wait_for_findings(status, &[]).map(drop)
}

fn check_vm_and_backup_faults(platform: &Platform) -> Result<()> {
    let status = || platform.hearth(STATUS_COMMAND);
    // Make the target a separate mount, like a NAS, because a plain directory in /tmp is rejected.
    let target = platform.sandbox().path().join("target");
    fs::create_dir(&target)?;
    Cmd::new("mount").arg("--bind").arg(&target).arg(&target).ok()?;
    backup_target::directory(platform, "target")?;
    platform
        .hearth("backup schedule create nightly --all --schedule daily")
        .ok()?;
    wait_for_findings(status, &[])?;
    wait_for_findings(|| with_clock(status(), "+2d"), &["backup-overdue"])?
        .expect_text(&["default/nightly"])?;
    platform.hearth("backup schedule delete nightly").ok()?;

    // A VM fails to start, because its image is in neither the agent's cache nor the image store.
    for cached in fs::read_dir(platform.data().join("agent-node01/images"))?.flatten() {
        fs::remove_file(cached.path())?;
    }
    with_file_missing(&image_file(platform)?, || {
        platform
            .hearth("vm create web --image tiny --memory 96MiB")
            .ok()?;
        wait_for_findings(status, &["image-missing", "vm-failed on node01"])?
            .expect_text(&["default/web"])?;

        // Leave behind a schedule whose VM is deleted. `yearly` keeps the schedule from running yet.
        platform
            .hearth("backup schedule create often --vm web --schedule yearly")
            .ok()?;
        platform.hearth("vm delete web --wait").ok()
    })?;

    // The schedule fails once it runs every minute.
    platform
        .hearth("backup schedule update often --schedule")
        .arg("* * * * *")
        .ok()?;
    wait_for_findings(status, &["backup-failed"])?.expect_text(&["no longer exists"])?;
    platform.hearth("backup schedule delete often").ok()?;
    wait_for_findings(status, &[]).map(drop)
}

/// Fills the disk by growing a volume's file, as a guest's writes would, then recovers by deleting the
/// volume.
fn check_full_disk(platform: &Platform) -> Result<()> {
    let status = || platform.hearth(STATUS_COMMAND);
    platform.hearth("volume create big --size 64MiB --wait").ok()?;
    let id = platform.json("volume show big")?["id"].take();
    let path = format!(
        "agent-node01/volumes/{}/disk.qcow2",
        id.as_str().context("no id")?
    );
    let mut disk = File::options().append(true).open(platform.data().join(path))?;

    // Leave 90 MiB free, which is less than a tenth of the file system.
    let space = nix::sys::statvfs::statvfs(platform.data())?;
    let free_bytes = space.blocks_available() * space.fragment_size();
    io::copy(&mut io::repeat(1).take(free_bytes - 90 * MIB), &mut disk)?;
    wait_for_findings(status, &["disk-low on node01"])?;

    // Write until no space is left.
    let fill_result = io::copy(&mut io::repeat(1), &mut disk);
    ensure!(fill_result.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull));
    drop(disk);
    wait_for_findings(status, &["disk-full on node01", "chainfire-nospace"])?;

    // An administrator can still sign in and delete the volume.
    let credentials = fs::read_to_string(platform.data().join("admin-credentials"))?;
    let password = credentials
        .lines()
        .find_map(|line| line.strip_prefix("password: "));
    let login = platform.hearth("login --username admin --password-stdin");
    login.stdin(password.context("no password")?).ok()?;
    platform.hearth("volume delete big --wait").ok()?;
    wait_for_findings(status, &[]).map(drop)
}

fn check_chainfire_quota(platform: &Platform) -> Result<()> {
    let status = || platform.hearth(STATUS_COMMAND);
    let etcdctl = || store::etcdctl_for(&store::MEMBERS[..1]);
    let put_mebibyte = |number: u64| {
        etcdctl()
            .words(&format!("put /fill/{number}"))
            .stdin(vec![b'x'; 1 << 20])
            .run()
    };
    platform
        .hearth(&format!(
            "config set chainfire.quota_bytes {} --restart",
            16 * MIB
        ))
        .ok()?;
    // 13 MiB of the 16 cause a warning, and 17 MiB exceed the quota.
    for number in 0..13 {
        put_mebibyte(number)?;
    }
    wait_for_findings(status, &["chainfire-quota"])?;
    for number in 13..17 {
        put_mebibyte(number)?;
    }
    wait_for_findings(status, &["chainfire-nospace"])?.expect_text(&["quota of 16 MiB"])?;
    etcdctl().words("del --prefix /fill/").ok()?;
    platform.hearth("chainfire compact").ok()?;
    wait_for_findings(status, &[]).map(drop)
}
