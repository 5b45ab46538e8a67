//! Moves a volume from one real guest to another, resizes it while it is attached, and deletes it. Fail
//! points crash the agent and the server during these operations. Invalid requests must be rejected with a
//! clear error.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Output, Platform, leaks, retry_transient, wait};

// The data directories of the two services that crash.
const AGENT: &str = "agent-node01";
const SERVER: &str = "plasmavmc";

/// Creates the fail point directories. Must be called before `hearth up`, because a process checks for its
/// directory only at startup.
pub(super) fn enable_fail_points(platform: &Platform) -> Result<()> {
    for service in [AGENT, SERVER] {
        fs::create_dir_all(platform.data().join(service).join("fail-points"))?;
    }
    Ok(())
}

/// Needs the running Linux guests `a` and `b`.
pub(super) fn move_between_guests_with_crashes(platform: &Platform) -> Result<()> {
    run_with_crashes(
        platform,
        "volume create data --size 16MiB --class shared --wait",
        &[(AGENT, "agent.volume.made")],
    )?;
    check_invalid_requests(platform)?;
    write_and_resize_in_first_guest(platform).context("the first guest")?;
    read_in_second_guest(platform).context("the second guest")
}

pub(super) fn delete_with_crashes(platform: &Platform) -> Result<()> {
    run_with_crashes(
        platform,
        "volume delete data --wait",
        &[(SERVER, "volume.written"), (AGENT, "agent.volume.removing")],
    )
}

pub(super) fn check_no_files_remain(platform: &Platform) -> Result<()> {
    leaks::empty_trash(platform)?;
    let volumes = platform.data().join("shared/volumes");
    let leftovers: Vec<_> = fs::read_dir(&volumes)?
        .chain(fs::read_dir(volumes.join(".trash"))?)
        .flatten()
        .filter(|entry| entry.file_name() != ".trash")
        .collect();
    ensure!(leftovers.is_empty(), "files of a deleted volume: {leftovers:?}");
    Ok(())
}

/// Retries `command` with one idempotency key until it succeeds, with the given `(service, fail point)` pairs
/// armed. A file arms each point; the service removes that file and aborts when it gets there. Fails if a
/// fail point was never reached.
pub(super) fn run_with_crashes(
    platform: &Platform,
    command: &str,
    fail_points: &[(&str, &str)],
) -> Result<()> {
    let trigger_files: Vec<PathBuf> = fail_points
        .iter()
        .map(|(service, point)| platform.data().join(service).join("fail-points").join(point))
        .collect();
    for file in &trigger_files {
        fs::write(file, "")?;
    }

    let idempotency_key = command.replace([' ', '-'], "_");
    let command = format!("--idempotency-key {idempotency_key} {command}");
    // With an idempotency key, no error can mean that an earlier attempt took effect.
    let already_applied = |_: &Output| false;
    retry_transient(|| platform.hearth(&command), already_applied).with_context(|| command.clone())?;
    for file in &trigger_files {
        ensure!(!file.exists(), "not reached: {}", file.display());
    }
    // Repeating the command with the same key replays the request, so it must succeed.
    platform.hearth(&command).ok().map(drop)
}

fn check_invalid_requests(platform: &Platform) -> Result<()> {
    for (command, expected_error) in [
        ("volume create x --size 0", "invalid volume size of 0 bytes"),
        ("volume create x --size 100TiB", "invalid volume size"),
        (
            "volume create x --size 1MiB --class fast",
            "invalid storage class `fast`",
        ),
        ("volume attach data ghost", "VM `ghost` not found"),
        ("volume attach ghost a", "volume `ghost` not found"),
        ("volume detach data", "not attached to a VM"),
        ("volume resize data 1MiB", "cannot shrink"),
    ] {
        let output = platform.hearth(command).run()?;
        ensure!(
            output.code != Some(0) && output.stderr.contains(expected_error),
            "{command}: {output}"
        );
    }
    Ok(())
}

/// Waits until the guest sees the volume, and returns its block device name.
fn guest_device_name(platform: &Platform, console: &mut Console) -> Result<String> {
    let volume = platform.json("volume show data")?;
    let serial = volume["serial"].as_str().context("no serial")?.to_owned();
    // Prints the name of the virtio disk that has this serial number.
    let find_device =
        format!("for d in /sys/block/vd*; do [ \"$(cat $d/serial)\" = {serial} ] && echo ${{d##*/}}; done");
    wait::until(&format!("the guest sees {serial}"), 30, || {
        let device = console.run(&find_device)?;
        Ok(if device.is_empty() { None } else { Some(device) })
    })
}

fn write_and_resize_in_first_guest(platform: &Platform) -> Result<()> {
    run_with_crashes(
        platform,
        "volume attach data a --wait",
        &[(SERVER, "volume.written"), (AGENT, "agent.volume.plugged")],
    )?;
    let mut console = Console::open(platform.hearth("vm console a"))?;
    console.log_in("a")?;
    let device = guest_device_name(platform, &mut console)?;
    // `read_in_second_guest` expects this line in sector 9.
    console.run(&format!(
        "echo from the first guest | dd of=/dev/{device} bs=512 seek=9 conv=sync,fsync 2>/dev/null"
    ))?;

    check_refusals_while_attached(platform)?;

    run_with_crashes(
        platform,
        "volume resize data 24MiB --wait",
        &[(AGENT, "agent.volume.grown.live")],
    )?;
    // The agent's crash closed the console connection, so open a new one.
    let mut console = Console::open(platform.hearth("vm console a"))?;
    console.log_in("a")?;
    let size = console.run(&format!("cat /sys/block/{device}/size"))?;
    let sectors_per_mib = 2048_u64;
    ensure!(
        size == (24 * sectors_per_mib).to_string(),
        "the guest sees {size} sectors"
    );

    run_with_crashes(
        platform,
        "volume detach data --wait",
        &[(AGENT, "agent.volume.unplugging")],
    )?;
    let mut console = Console::open(platform.hearth("vm console a"))?;
    console.log_in("a")?;
    let device_count = console.run(&format!("ls /sys/block | grep -c {device}"))?;
    ensure!(device_count == "0", "the guest still has {device}");
    Ok(())
}

fn check_refusals_while_attached(platform: &Platform) -> Result<()> {
    for (command, expected_error) in [
        ("volume attach data b", "is already attached to VM"),
        ("volume attach data a", "is already attached to this VM"),
        ("volume delete data", "detach it first"),
    ] {
        let output = platform.hearth(command).run()?;
        ensure!(
            output.code != Some(0) && output.stderr.contains(expected_error),
            "{command}: {output}"
        );
    }
    Ok(())
}

fn read_in_second_guest(platform: &Platform) -> Result<()> {
    platform.hearth("volume attach data b --wait").ok()?;
    let mut console = Console::open(platform.hearth("vm console b"))?;
    console.log_in("b")?;
    let device = guest_device_name(platform, &mut console)?;
    let contents = console.run(&format!(
        "dd if=/dev/{device} bs=512 skip=9 count=1 2>/dev/null | head -n 1"
    ))?;
    ensure!(
        contents == "from the first guest",
        "the second guest reads `{contents}`"
    );
    platform.hearth("volume detach data --wait").ok().map(drop)
}
