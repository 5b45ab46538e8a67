//! Installs the Debian package on a machine that runs systemd. The machine must create a cluster at first
//! boot, the units must start all services, and restarting the units must not affect guests.
//!
//! There are two ways to run Hearth under systemd: `hearth.service` supervises all processes itself, and
//! `hearth.target` has one unit for each process. The machine sees the host directory
//! `SystemdMachine::share` as `/mnt`.
//!
//! Covers: hearthd::supervise, hearth-node, hearth::systemd, hearth::unit_files, packaging/

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::booted::SystemdMachine;
use hearth_tests::{Cmd, Requirement, Sandbox, light_image, program, root, wait};

/// The machine's external address.
const ADDRESS: &str = "10.90.0.11";
/// One instance of each unit template. `packaged` is the node's name.
const TEMPLATE_UNITS: &str = "hearth@aegis hearth-guard@packaged hearth-agent@packaged";
/// A shared directory at a path that no unit file mentions.
const SHARED_DIR: &str = "/tank/shared";
/// Drop-in that gives `hearth.service` private temporary directories, as the units of earlier releases had.
const PRIVATE_TMP_DROP_IN: &str = "/etc/systemd/system/hearth.service.d/private.conf";
/// Drop-in that makes a unit fail to start if its sandbox blocks what Firecracker's jailer does, or leaves
/// system directories writable.
const SANDBOX_CHECKS: &str = "[Service]
ExecStartPre=unshare --mount sh /mnt/jailer-steps.sh
ExecStartPre=test ! -w /usr -a ! -w /etc -a ! -w /run -a ! -w /var/lib/dpkg
";

#[test]
fn a_packaged_machine_starts_by_itself_and_guests_outlive_its_units() -> Result<()> {
    let needs = [
        Requirement::Program("qemu-system-x86_64", "qemu-system-x86"),
        Requirement::Program("dpkg-deb", "dpkg"),
        Requirement::Program("systemd-analyze", "systemd"),
    ];
    let image = light_image()?;
    let Some(sandbox) = Sandbox::enter(&needs)? else {
        return Ok(());
    };
    let package = build_package(&sandbox, &image)?;
    let skips_lintian = test_env::requires_full("lintian");
    if !skips_lintian {
        // This package is not compressed, to save time, so suppress the complaints about that.
        let lintian = Cmd::new("lintian").words("--allow-root --fail-on error,warning --suppress-tags");
        let tags = "uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball";
        lintian.arg(tags).arg(&package).timeout_s(900).ok()?;
    }

    add_external_interface()?;
    let Some(machine) = SystemdMachine::start(&sandbox)? else {
        return Ok(());
    };
    install_package(&machine, &package).context("the package is installed")?;
    let outcome = scenario(&sandbox, &machine);
    if outcome.is_err() {
        let journal = machine
            .run("journalctl")
            .words("--no-pager --lines 150 --output short-monotonic")
            .run()?;
        println!("{}", journal.stdout);
    }
    outcome
}

fn add_external_interface() -> Result<()> {
    Cmd::new("ip")
        .words("link add eth0 type veth peer name outside")
        .ok()?;
    Cmd::new("ip").words("link set eth0 up").ok()?;
    Cmd::new("ip").words("link set outside up").ok()?;
    Cmd::new("ip")
        .words(&format!("address add {ADDRESS}/24 dev eth0"))
        .ok()?;
    Ok(())
}

/// Builds the package from this build's binaries and checks its contents.
fn build_package(sandbox: &Sandbox, image: &Path) -> Result<PathBuf> {
    let package = SystemdMachine::share(sandbox.path()).join("hearth.deb");
    let programs = program("hearthd")?;
    Cmd::new(root().join("packaging/build-deb.sh"))
        .arg(&package)
        .env(
            "HEARTH_PROGRAMS",
            programs.parent().context("the binary has no parent directory")?,
        )
        .env("HEARTH_TINY_IMAGE", image)
        .env("HEARTH_COMPRESSION", "none")
        .timeout_s(120)
        .ok()?;

    let contents = Cmd::new("dpkg-deb").words("--contents").arg(&package).ok()?;
    for entry in fs::read_dir(root().join("packaging/systemd"))? {
        let unit = entry?.file_name();
        let line = format!("./usr/lib/systemd/system/{}", unit.to_string_lossy());
        ensure!(
            contents.stdout.contains(&line),
            "the package lacks {line}: {contents}"
        );
    }
    contents.expect_text(&[
        "./usr/bin/hearthd -> ../lib/hearth/bin/hearthd",
        "./usr/lib/hearth/images/tiny.qcow2",
        "./usr/share/man/man1/hearth.1.gz",
        "./usr/share/man/man8/hearthd.8.gz",
    ])?;
    Ok(package)
}

fn install_package(machine: &SystemdMachine, package: &Path) -> Result<()> {
    let file = package.file_name().context("no name")?;
    machine
        .run("dpkg")
        .words("--install")
        .arg(Path::new("/mnt").join(file))
        .timeout_s(120)
        .ok()?;

    let units: Vec<String> = TEMPLATE_UNITS
        .split_whitespace()
        .map(|unit| format!("{unit}.service"))
        .collect();
    let verified = machine
        .run("systemd-analyze")
        .words("verify hearth.target hearth.service hearth-guests.service hearth-first-boot.service hearth-units.service")
        .words(&units.join(" "))
        .ok()?;
    ensure!(verified.stderr.trim().is_empty(), "{verified}");
    machine
        .systemctl("is-enabled hearth hearth-first-boot hearth-guests")
        .ok()?;

    // Without a cluster the units have nothing to start, which must not be an error.
    machine.systemctl("start hearth hearth-guests").ok()?;
    let state = machine.systemctl("is-active hearth").run()?;
    ensure!(state.stdout.trim() == "inactive", "{state}");
    Ok(())
}

fn scenario(sandbox: &Sandbox, machine: &SystemdMachine) -> Result<()> {
    check_first_boot(machine).context("the first start")?;
    machine
        .hearth("vm create web --image tiny --memory 96MiB --wait")
        .ok()?;
    let qemu_pid = guest_pid(sandbox)?;

    // First, `hearth.service` supervises all processes.
    add_sandbox_checks(sandbox, machine)?;
    configure_shared_dir(machine)?;
    let backup_ids = back_up_and_upgrade(machine).context("backups in private directories")?;
    machine.systemctl("restart hearth").ok()?;
    wait_until_healthy(machine).context("after `systemctl restart hearth`")?;
    // Unlike systemd, `hearth up` waits until the agent has registered its shared directory.
    machine.hearth("up").ok()?;
    create_shared_volume(machine, "first")?;
    check_backups(machine, &backup_ids, "/var/backups/hearth")?;
    check_guest_not_restarted(sandbox, qemu_pid)?;

    // Then `hearth.target` takes over, with one unit for each process.
    switch_to_target(machine)?;
    check_cli_uses_units(machine)?;
    create_shared_volume(machine, "second")?;
    check_backups(machine, &backup_ids, "/srv/backups")?;
    check_guest_not_restarted(sandbox, qemu_pid)?;
    machine
        .hearth("vm stop web --wait")
        .ok()
        .context("the agent's unit must have enough privileges to stop the guest")?;
    machine.hearth("vm start web --wait").ok()?;

    check_stop_leaves_no_process(sandbox, machine)
}

fn configure_shared_dir(machine: &SystemdMachine) -> Result<()> {
    machine.run("mkdir").arg("-p").arg(SHARED_DIR).ok()?;
    // Agents use a shared directory only if it has this marker file.
    machine
        .run("touch")
        .arg(format!("{SHARED_DIR}/.hearth-shared"))
        .ok()?;
    machine
        .hearth("config set agent.shared_dir")
        .arg(SHARED_DIR)
        .ok()?;
    Ok(())
}

fn switch_to_target(machine: &SystemdMachine) -> Result<()> {
    machine.systemctl("start hearth.target").ok()?;
    wait_until_healthy(machine).context("with one unit for each process")?;
    let state = machine.systemctl("is-active hearth").run()?;
    ensure!(
        state.stdout.trim() == "inactive",
        "both kinds of units run: {state}"
    );
    machine
        .systemctl(&format!("is-active {TEMPLATE_UNITS}"))
        .ok()?
        .expect_text(&["active\nactive\nactive"])?;
    Ok(())
}

/// `hearth up` and `hearth config apply` go through the units of `hearth.target`.
fn check_cli_uses_units(machine: &SystemdMachine) -> Result<()> {
    machine.systemctl("stop hearth-agent@packaged").ok()?;
    machine.hearth("up").ok()?;
    machine.systemctl("is-active hearth-agent@packaged").ok()?;
    machine
        .hearth("status --local")
        .ok()?
        .expect_text(&["run by hearth.target"])?;
    machine.hearth("config set agent.labels.rack b").ok()?;
    machine
        .hearth("config apply")
        .ok()?
        .expect_text(&["restarting agent-packaged"])?;
    wait_until_healthy(machine).context("after a restart of the agent")?;

    // NixOS restarts this unit after a change of the spec.
    machine.hearth("config set disabled_roles metrics").ok()?;
    machine.systemctl("restart hearth-units").ok()?;
    wait::until_true("the disabled role's unit has stopped", 60, || {
        Ok(machine.systemctl("is-active hearth@metrics").run()?.stdout.trim() == "inactive")
    })?;
    machine
        .systemctl(&format!("is-active {TEMPLATE_UNITS}"))
        .ok()?
        .expect_text(&["active\nactive\nactive"])?;
    wait_until_healthy(machine).context("with a disabled role")?;
    Ok(())
}

fn check_stop_leaves_no_process(sandbox: &Sandbox, machine: &SystemdMachine) -> Result<()> {
    machine.systemctl("stop hearth-guests").ok()?;
    let mut remaining = sandbox.processes();
    remaining.retain(|(_, line)| line.contains("hearthd") || line.starts_with("qemu"));
    ensure!(
        remaining.is_empty(),
        "after `systemctl stop hearth-guests`: {remaining:?}"
    );
    Ok(())
}

fn create_target(machine: &SystemdMachine, name: &str, directory: &str) -> Cmd {
    machine.hearth(&format!(
        "backup target create {name} --directory {directory} --passphrase-file /root/passphrase"
    ))
}

/// Leaves backup repositories in the unit's private temporary directories, as earlier releases did, and
/// reconfigures the package as an upgrade does. The upgrade must rescue them, because systemd deletes those
/// directories when the unit stops. Returns the backup ids.
fn back_up_and_upgrade(machine: &SystemdMachine) -> Result<Vec<String>> {
    let shell = |script: &str| machine.run("sh").arg("-ec").arg(script).ok();
    shell("echo a-long-passphrase > /root/passphrase; ln -s /tmp /srv/link")?;

    // New settings may not name a temporary directory, even through a symbolic link.
    for volatile in ["/tmp/backups", "/dev/shm/backups", "/srv/link/backups"] {
        create_target(machine, "lost", volatile)
            .expect_failure()?
            .expect_text(&["would be lost"])?;
        machine
            .hearth("config set agent.shared_dir")
            .arg(volatile)
            .expect_failure()?
            .expect_text(&["would be lost"])?;
    }

    // Back up to three targets. `readme` is accepted with a path below `/var/tmp`.
    let mut backup_ids = Vec::new();
    for (name, directory) in [
        ("readme", "/var/tmp/hearth-backups"),
        ("one", "/srv/one"),
        ("two", "/srv/two"),
    ] {
        create_target(machine, name, directory).ok()?;
        let backup = machine
            .hearth("-o json backup create web --wait --target")
            .arg(name)
            .ok()?
            .json()?;
        backup_ids.push(backup["id"].as_str().context("no id")?.to_owned());
    }

    // Move the repositories `one` and `two` to where the unit sees them as `/var/tmp/one` and `/tmp/two`.
    // Symbolic links lead the targets there, because such paths cannot be configured any more.
    for (name, temp_dir) in [("one", "/var/tmp"), ("two", "/tmp")] {
        shell(&format!(
            "mv /srv/{name} {temp_dir}/systemd-private-*-hearth.service-*/tmp; ln -s {temp_dir}/{name} /srv/{name}"
        ))?;
    }

    // Upgrade: the unit loses `PrivateTmp`, and the package's post-installation script runs.
    shell(&format!(
        "rm {PRIVATE_TMP_DROP_IN}; DPKG_MAINTSCRIPT_PACKAGE=hearth /var/lib/dpkg/info/hearth.postinst configure 0.1.0"
    ))?;
    Ok(backup_ids)
}

/// Checks that the upgrade has kept all backups, and that the unit can create a target in `new_directory`.
fn check_backups(machine: &SystemdMachine, backup_ids: &[String], new_directory: &str) -> Result<()> {
    wait::until_ok("every target is in a permanent directory", 60, || {
        let status = machine.hearth("status").ok()?;
        ensure!(!status.stdout.contains("backup target"), "{status}");
        Ok(())
    })?;
    let ids: Vec<&str> = backup_ids.iter().map(String::as_str).collect();
    machine.hearth("backup list").ok()?.expect_text(&ids)?;
    machine.hearth("backup create web --wait --target two").ok()?;
    create_target(machine, "new", new_directory).ok()?;
    machine.hearth("backup target delete new").ok().map(drop)
}

/// Adds [`SANDBOX_CHECKS`] to the two units that start guests.
fn add_sandbox_checks(sandbox: &Sandbox, machine: &SystemdMachine) -> Result<()> {
    let share = SystemdMachine::share(sandbox.path());
    fs::write(share.join("jailer-steps.sh"), include_str!("jailer-steps.sh"))?;
    fs::write(share.join("checks.conf"), SANDBOX_CHECKS)?;
    for unit in ["hearth", "hearth-agent@"] {
        let args = format!("-D -m 644 -t /etc/systemd/system/{unit}.service.d /mnt/checks.conf");
        machine.run("install").words(&args).ok()?;
    }
    machine.systemctl("daemon-reload").ok().map(drop)
}

fn create_shared_volume(machine: &SystemdMachine, name: &str) -> Result<()> {
    machine
        .hearth(&format!(
            "volume create {name} --size 16MiB --class shared --wait"
        ))
        .ok()?;
    let volume = machine.hearth("-o json volume show").arg(name).ok()?.json()?;
    let files = machine.run("find").arg(SHARED_DIR).ok()?;
    files
        .expect_text(&[volume["id"].as_str().context("the volume has no id")?])
        .map(drop)
}

/// Checks the unattended first boot: the machine creates the cluster, and `hearth.service` runs it from then
/// on.
fn check_first_boot(machine: &SystemdMachine) -> Result<()> {
    // `BEGIN=yes` makes this machine create the cluster instead of joining one.
    machine.run("mkdir").words("/etc/hearth").ok()?;
    machine
        .run("tee")
        .words("/etc/hearth/machine")
        .stdin(format!("NODE=packaged\nADDRESS={ADDRESS}\nBEGIN=yes\n"))
        .ok()?;
    // Start with the unit of an earlier release. `back_up_and_upgrade` removes this drop-in.
    machine
        .run("install")
        .words("-D -m 644 /dev/stdin")
        .arg(PRIVATE_TMP_DROP_IN)
        .stdin("[Service]\nPrivateTmp=yes\n")
        .ok()?;
    machine.systemctl("daemon-reload").ok()?;

    machine.systemctl("start hearth-first-boot").timeout_s(300).ok()?;
    wait_until_healthy(machine)?;
    machine.systemctl("is-active hearth").ok()?;

    // A second start of the first-boot unit must do nothing.
    machine.systemctl("start hearth-first-boot").ok()?;
    machine.hearth("status --local").ok().map(drop)
}

fn wait_until_healthy(machine: &SystemdMachine) -> Result<()> {
    wait::until_ok("every service is ready", 120, || {
        machine.hearth("status --local").ok().map(drop)
    })
}

/// Returns the pid of the only guest.
fn guest_pid(sandbox: &Sandbox) -> Result<u32> {
    let guests: Vec<_> = sandbox
        .processes()
        .into_iter()
        .filter(|(_, line)| line.starts_with("qemu-system"))
        .collect();
    match guests.as_slice() {
        [(pid, _)] => Ok(*pid),
        _ => anyhow::bail!("not exactly one guest: {guests:?}"),
    }
}

fn check_guest_not_restarted(sandbox: &Sandbox, before: u32) -> Result<()> {
    let after = guest_pid(sandbox)?;
    ensure!(
        after == before,
        "the guest was started again: pid {before}, now {after}"
    );
    Ok(())
}
