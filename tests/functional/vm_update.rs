//! Resizes, renames, migrates and reboots a real guest, and moves it while it is stopped, with agents
//! crashing at fail points. A file in an agent's fail point directory arms the point of that name. The agent
//! removes the file and aborts when it gets there.
//!
//! The steps share one VM. It starts as `web`, and is renamed to `www`. Its image counts the boots in
//! `/data/boots`.
//!
//! Covers: plasmavmc-vms::update, plasmavmc-vms::resize, plasmavmc-store::update, hearth::vm::update,
//! hearth::vm::show, hearth::vm::settings

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{Console, dig};
use hearth_tests::{Platform, leaks, store, wait};

/// Guest command that prints the number of online CPUs, the number of online memory blocks, and the root
/// disk's size in MiB.
const PRINT_SIZE: &str = "echo $(grep -c ^processor /proc/cpuinfo) $(grep -l online /sys/devices/system/memory/memory*/state | wc -l) \
    $(($(cat /sys/block/vda/size) / 2048))";

const MEMORY_BLOCK_MIB: u32 = 128;

struct GuestSize {
    cpus: u32,
    memory_mib: u32,
    disk_mib: u32,
}

const GROWN: GuestSize = GuestSize {
    cpus: 2,
    memory_mib: 640,
    disk_mib: 768,
};
const SHRUNK: GuestSize = GuestSize {
    cpus: 1,
    memory_mib: 256,
    disk_mib: 768,
};

/// The agent that crashes during a migration.
enum CrashOn {
    Source,
    Target,
}

#[test]
fn a_guest_grows_moves_and_reboots_with_its_changes() -> Result<()> {
    if test_env::requires_full("changing a real guest") {
        return Ok(());
    }
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.hearth("cluster init --nodes 2").ok()?;
        for node in ["node01", "node02"] {
            fs::create_dir_all(fail_point_dir(platform, node))?;
        }
        platform.up("--no-first-vm --nodes 2")?;
        let baseline = leaks::VmResources::capture(platform)?;

        // During the first boot, write `kept` to `/data/file` and take the snapshot `early`.
        let create = "vm create web --image tiny --memory 256MiB --max-memory 1GiB --max-cpus 4 --wait";
        platform.hearth(create).ok()?;
        let id = vm_field(platform, "web", "id")?;
        Console::open(platform.hearth("vm console web"))?.log_in("web")?;
        wait_for_output(
            platform,
            "web",
            "until [ -s /data/boots ]; do sleep 1; done; echo kept >/data/file && sync && echo written",
            "written",
        )?;
        platform.hearth("vm snapshot create web early --wait").ok()?;

        grow(platform).context("growing")?;
        rename_and_shrink(platform).context("pending changes")?;
        move_stopped(platform).context("moving a stopped VM")?;

        // The VM can be deleted only without deletion protection, and leaves nothing behind.
        platform.hearth("vm update www --deletion-protection true").ok()?;
        platform
            .hearth("vm delete www")
            .expect_failure()?
            .expect_text(&["deletion protection"])?;
        platform
            .hearth("vm update www --deletion-protection false")
            .ok()?;
        platform.hearth("vm delete www --wait").ok()?;
        baseline.wait_until_restored(platform, 60)?;
        leaks::assert_no_vm_files(platform, &[id])
    })
}

fn fail_point_dir(platform: &Platform, node: &str) -> PathBuf {
    platform.data().join(format!("agent-{node}/fail-points"))
}

fn vm_field(platform: &Platform, vm: &str, field: &str) -> Result<String> {
    Ok(platform.vm(vm)?[field]
        .as_str()
        .context("no such field")?
        .to_owned())
}

/// Waits until a command in the guest prints `expected`.
fn wait_for_output(platform: &Platform, vm: &str, command: &str, expected: &str) -> Result<()> {
    wait::until_ok(command, 60, || {
        let output = Console::open(platform.hearth(&format!("vm console {vm}")))?.run(command)?;
        ensure!(output.trim().ends_with(expected), "the guest printed `{output}`");
        Ok(())
    })
}

fn wait_for_size(platform: &Platform, vm: &str, size: GuestSize) -> Result<()> {
    let memory_blocks = size.memory_mib / MEMORY_BLOCK_MIB;
    let expected = format!("{} {memory_blocks} {}", size.cpus, size.disk_mib);
    wait_for_output(platform, vm, PRINT_SIZE, &expected)
}

/// Returns the settings whose changes wait for the next reboot.
fn pending_fields(platform: &Platform, vm: &str) -> Result<Vec<String>> {
    let vm = platform.vm(vm)?;
    let changes = vm["pending"].as_array().into_iter().flatten();
    Ok(changes
        .filter_map(|change| Some(change["field"].as_str()?.to_owned()))
        .collect())
}

/// Grows the running VM in two steps. The agent crashes during the first. No change may need a reboot.
fn grow(platform: &Platform) -> Result<()> {
    let trigger_file =
        fail_point_dir(platform, &vm_field(platform, "web", "node")?).join("agent.update.resized");
    fs::write(&trigger_file, "")?;
    platform
        .hearth("vm update web --cpus 2 --memory 384MiB --disk 768MiB --wait")
        .ok()?;
    ensure!(!trigger_file.exists(), "the agent was not killed");
    platform.hearth("vm update web --memory 640MiB --wait").ok()?;
    ensure!(
        pending_fields(platform, "web")?.is_empty(),
        "{}",
        platform.vm("web")?
    );
    wait_for_size(platform, "web", GROWN)
}

/// Makes changes that take full effect only at the next reboot, and checks the VM before and after it.
fn rename_and_shrink(platform: &Platform) -> Result<()> {
    let user_data = platform.sandbox().path().join("user-data");
    fs::write(&user_data, "#!/bin/sh\necho changed >/tmp/user-data\n")?;
    let update = "vm update web --name www --cpus 1 --memory 256MiB --max-cpus 2 --wait --user-data";
    let output = platform.hearth(update).arg(&user_data).ok()?;
    output.expect_text(&["pending reboot", "cpus 2 -> 1", "name web -> www"])?;

    check_new_name_is_live(platform)?;
    check_migration_keeps_changes_pending(platform)?;
    check_reboot(platform)
}

/// The new name takes effect in DNS and the metadata without a reboot.
fn check_new_name_is_live(platform: &Platform) -> Result<()> {
    let address = platform.address("www")?.to_string();
    wait::until_ok("the DNS record has the new name", 30, || {
        ensure!(
            dig("www.default.hearth.internal A")? == [address.clone()],
            "no new record"
        );
        ensure!(
            dig("web.default.hearth.internal A")?.is_empty(),
            "the old record is left"
        );
        Ok(())
    })?;
    wait_for_output(
        platform,
        "www",
        "wget -qO- http://169.254.169.254/latest/meta-data/hostname; echo",
        "www",
    )?;
    Ok(())
}

fn check_migration_keeps_changes_pending(platform: &Platform) -> Result<()> {
    let before = pending_fields(platform, "www")?;
    // The VM migrates while paused, because QEMU before 9.0 can lose writes to hot-plugged memory under TCG.
    for command in ["pause", "migrate", "resume"] {
        platform.hearth(&format!("vm {command} www --wait")).ok()?;
    }
    ensure!(
        pending_fields(platform, "www")? == before,
        "{}",
        platform.vm("www")?
    );
    wait_for_size(platform, "www", GROWN)?;
    ensure!(
        platform.json("quota show")?["vcpus_used"] == 2,
        "the vCPU quota was released before the reboot"
    );
    Ok(())
}

/// The reboot applies the pending changes.
fn check_reboot(platform: &Platform) -> Result<()> {
    platform.hearth("vm reboot www --wait").ok()?;
    ensure!(
        pending_fields(platform, "www")?.is_empty(),
        "{}",
        platform.vm("www")?
    );
    ensure!(
        platform.json("quota show")?["vcpus_used"] == 1,
        "the vCPU quota was not released"
    );
    Console::open(platform.hearth("vm console www"))?.log_in("www")?;
    wait_for_size(platform, "www", SHRUNK)?;
    // The new user data has run, the file is intact, and this is the second boot.
    wait_for_output(
        platform,
        "www",
        "echo $(cat /tmp/user-data /data/file /data/boots)",
        "changed kept 2",
    )
}

/// Moves the stopped VM three times, each time with a crash at a later step of the migration.
fn move_stopped(platform: &Platform) -> Result<()> {
    platform.hearth("vm stop www --wait").ok()?;
    for (crash_on, step) in [
        (CrashOn::Source, "files"),
        (CrashOn::Target, "arrived"),
        (CrashOn::Source, "handed"),
    ] {
        let source = vm_field(platform, "www", "node")?;
        let target = if source == "node01" { "node02" } else { "node01" };
        let crashing_node = match crash_on {
            CrashOn::Source => source.as_str(),
            CrashOn::Target => target,
        };
        let trigger_file = fail_point_dir(platform, crashing_node).join(format!("agent.migrate.{step}"));
        fs::write(&trigger_file, "")?;
        // The interrupted migration may fail or succeed, but a retry must succeed.
        platform.hearth("vm migrate www --wait").run()?;
        ensure!(!trigger_file.exists(), "not reached: {}", trigger_file.display());
        // Waits until the restarted agent has registered.
        platform.up("")?;
        if vm_field(platform, "www", "node")? != target {
            platform.hearth("vm migrate www --wait").ok()?;
        }
        platform.wait_until_settled("www", "stopped", 60)?;
    }

    // The disk grows while the VM is stopped. The third boot sees the new size and the old file.
    platform.hearth("vm update www --disk 1GiB --wait").ok()?;
    platform.hearth("vm start www --wait").ok()?;
    Console::open(platform.hearth("vm console www"))?.log_in("www")?;
    wait_for_size(
        platform,
        "www",
        GuestSize {
            disk_mib: 1024,
            ..SHRUNK
        },
    )?;
    wait_for_output(platform, "www", "echo $(cat /data/file /data/boots)", "kept 3")?;

    check_snapshot_has_moved(platform)?;
    check_drain_leaves_guest_off(platform)
}

/// The snapshot must have been carried along by every move.
fn check_snapshot_has_moved(platform: &Platform) -> Result<()> {
    platform.hearth("vm stop www --wait").ok()?;
    platform.hearth("vm snapshot rollback www early --wait").ok()?;
    platform.hearth("vm start www --wait").ok()?;
    Console::open(platform.hearth("vm console www"))?.log_in("www")?;
    // The snapshot was taken during the first boot, so its disk counts this boot as the second.
    wait_for_output(platform, "www", "echo $(cat /data/file /data/boots)", "kept 2")?;
    Ok(())
}

/// A guest that has shut itself down is not started by a drain.
fn check_drain_leaves_guest_off(platform: &Platform) -> Result<()> {
    let mut console = Console::open(platform.hearth("vm console www"))?;
    console.type_line("poweroff")?;
    platform.wait_until_settled("www", "stopped", 60)?;
    let node = vm_field(platform, "www", "node")?;
    platform.hearth(&format!("node drain {node} --wait")).ok()?;
    platform.wait_until_settled("www", "stopped", 60)?;
    let has_moved = vm_field(platform, "www", "node")? != node;
    ensure!(
        has_moved && platform.guests().is_empty(),
        "{}",
        platform.vm("www")?
    );
    Ok(())
}
