//! Migrates a running guest back and forth between two nodes while it writes to its disk. Agents and the
//! server crash at fail points, and QEMU is killed. No disk may ever be open for writing twice, exactly one
//! copy of the guest must run afterwards, the guest must lose no synced write, and nothing may leak.
//!
//! A *fail point* is a named place in a service's code. The service exits there if a file of that name
//! exists.
//!
//! `./test` runs the first two migrations of [`SHARED_DISK_ROUND`] and of [`LOCAL_DISK_ROUND`];
//! `./test --full` runs all of them four times. `size(a, b)` is `b` under `--full`, and otherwise `a`.
//!
//! Covers: plasmavmc-agent::copy, plasmavmc-agent::vm, plasmavmc-hypervisor::kvm, plasmavmc-vms::migrate,
//! plasmavmc-store::migration, plasmavmc-core::migration

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{Console, dig, wait_for_echo};
use hearth_tests::workload::Workload;
use hearth_tests::{Platform, is_running, leaks, retry_transient, send_signal, store, wait};
use nix::sys::signal::Signal;
use test_env::size;

use super::fencing::WAIT_FOR_MOUNT;

const SERVER: &str = "plasmavmc";
/// Guest script that counts upwards in the background. Each step appends the number to `/data/all` on the
/// disk, syncs, and only then publishes the number in `/tmp/count`. Files are replaced with `mv`, so that a
/// reader never sees an empty file. `$pause` runs between steps.
const COUNTER_SCRIPT: &str = concat!(
    "{ (i=0; : >/data/all; ",
    "while :; do i=$((i+1)); ",
    // Write the number to the disk.
    "echo $i >>/data/all; echo $i >/data/n; mv /data/n /data/count; sync; ",
    // Publish the number.
    "echo $i >/tmp/n; mv /tmp/n /tmp/count; ",
    "$pause; done) & }",
);

/// The process that crashes during a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    /// The agent of the source node.
    Source,
    /// The agent of the target node.
    Target,
    Server,
    /// The source QEMU, which is killed during the memory transfer.
    Guest,
}

/// The processes that crash during one migration, each with its fail point.
type Crashes = &'static [(Victim, &'static str)];

const NO_CRASH: Crashes = &[];
const SOURCE_WHILE_SENDING: Crashes = &[(Victim::Source, "agent.migrate.sending")];
/// The source crashes after it has handed the guest over to the target.
const SOURCE_AFTER_HANDOVER_AND_SERVER: Crashes = &[
    (Victim::Source, "agent.migrate.handed"),
    (Victim::Server, "migrate.moved"),
];
const TARGET_ON_ARRIVAL: Crashes = &[(Victim::Target, "agent.migrate.arrived")];
const TARGET_AFTER_CLAIM_AND_SERVER: Crashes = &[
    (Victim::Target, "agent.migrate.claimed"),
    (Victim::Server, "migrate.handed"),
];
const TARGET_AFTER_RESUME_AND_SERVER: Crashes = &[
    (Victim::Target, "agent.migrate.resumed"),
    (Victim::Server, "migrate.begun"),
];
/// QEMU has no fail points, so the test kills it.
const QEMU_KILLED: Crashes = &[(Victim::Guest, "")];

/// The migrations of a guest whose disk is on shared storage.
const SHARED_DISK_ROUND: [Crashes; 7] = [
    NO_CRASH,
    SOURCE_AFTER_HANDOVER_AND_SERVER,
    TARGET_ON_ARRIVAL,
    TARGET_AFTER_CLAIM_AND_SERVER,
    SOURCE_WHILE_SENDING,
    TARGET_AFTER_RESUME_AND_SERVER,
    QEMU_KILLED,
];

/// The migrations of a guest whose local disk moves with it.
const LOCAL_DISK_ROUND: [Crashes; 4] = [
    NO_CRASH,
    SOURCE_WHILE_SENDING,
    SOURCE_AFTER_HANDOVER_AND_SERVER,
    TARGET_AFTER_CLAIM_AND_SERVER,
];

#[test]
fn a_migrating_guest_ends_up_on_one_node_despite_crashes() -> Result<()> {
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.hearth("cluster init --nodes 2").ok()?;
        for service in ["agent-node01", "agent-node02", SERVER] {
            fs::create_dir_all(platform.data().join(service).join("fail-points"))?;
        }
        platform.up("--no-first-vm --nodes 2")?;
        let baseline = leaks::VmResources::capture(platform)?;

        let shared_vm_id = check_shared_disk_migration(platform)?;
        let local_vm_id = check_local_disk_migration(platform).context("a guest with a local disk")?;
        baseline.wait_until_restored(platform, 60)?;
        leaks::assert_no_vm_files(platform, &[shared_vm_id, local_vm_id])
    })
}

/// Runs [`SHARED_DISK_ROUND`] on a new VM, whose disk file both nodes can open. Deletes the VM and returns
/// its id.
fn check_shared_disk_migration(platform: &Platform) -> Result<String> {
    platform
        .hearth("vm create web --image tiny --cpus 1 --memory 96MiB --volume-class shared --wait")
        .ok()?;
    let id = platform.vm("web")?["id"].as_str().context("no id")?.to_owned();
    // The root disk is a volume with the VM's name.
    let root_volume = platform.json("volume show web")?;
    let volume_id = root_volume["id"].as_str().context("no id")?;
    let volume_dir = platform.data().join("shared/volumes").join(volume_id);
    let disk = volume_dir.join("disk.qcow2").canonicalize()?;

    let migrations = || run_rounds(platform, &id, &SHARED_DISK_ROUND);
    let max_writers = max_concurrent_writers(platform, &disk, migrations)?;
    ensure!(
        max_writers == 1,
        "the disk was open for writing {max_writers} times at once"
    );

    platform
        .hearth("vm migrate web --to ghost")
        .expect_failure()?
        .expect_text(&["node `ghost` not found"])?;
    platform.hearth("vm delete web --wait").ok()?;
    Ok(id)
}

/// Starts the counter in the VM `web`, whose id is `id`, and migrates the VM with the crashes of `round`.
fn run_rounds(platform: &Platform, id: &str, round: &[Crashes]) -> Result<()> {
    start_counter(&mut log_in(platform)?)?;
    let migrations = size(round[..2].to_vec(), round.repeat(4));
    for (number, crashes) in migrations.into_iter().enumerate() {
        migrate(platform, id, number, crashes).with_context(|| format!("{number}: {crashes:?}"))?;
    }
    Ok(())
}

fn log_in(platform: &Platform) -> Result<Console> {
    let mut console = Console::open(platform.hearth("vm console web"))?;
    console.log_in("web")?;
    console.run(WAIT_FOR_MOUNT)?;
    Ok(console)
}

fn start_counter(console: &mut Console) -> Result<()> {
    // Under `--full`, the guest writes without a pause: `:` is the shell's no-op.
    console.run(size("pause='sleep 0.3'", "pause=:"))?;
    console.run(COUNTER_SCRIPT)?;
    console
        .run("while [ ! -e /tmp/count ]; do sleep 1; done")
        .map(drop)
}

#[derive(Debug)]
struct Counters {
    /// The last number that [`COUNTER_SCRIPT`] has synced to the disk.
    writes: u64,
    /// How often the guest has booted. The image counts this in `/data/boots`.
    boots: u64,
}

fn read_counters(platform: &Platform) -> Result<Counters> {
    // Retry, because the agent that serves the console may be restarting.
    wait::until("the guest reports its counter", 90, || {
        Ok(try_read_counters(platform).ok())
    })
}

fn try_read_counters(platform: &Platform) -> Result<Counters> {
    // The shell that started the counter is still logged in. Its earlier output stayed on the previous node.
    let mut console = Console::open(platform.hearth("vm console web"))?;
    let output = console.run("cat /tmp/count /data/boots")?;
    let numbers: Vec<&str> = output.split_whitespace().collect();
    let [writes, boots, ..] = numbers[..] else {
        anyhow::bail!("the guest printed `{output}`");
    };
    Ok(Counters {
        writes: writes.parse()?,
        boots: boots.parse()?,
    })
}

/// Migrates `web` to the other node while `crashes` happen, and checks the outcome. `number` makes the
/// idempotency key unique.
fn migrate(platform: &Platform, id: &str, number: usize, crashes: Crashes) -> Result<()> {
    let before = read_counters(platform)?;
    let source = platform.vm("web")?["node"]
        .as_str()
        .context("no node")?
        .to_owned();
    let target = if source == "node01" { "node02" } else { "node01" };

    let armed = arm_fail_points(platform, crashes, &source, target)?;
    let kills_qemu = crashes.iter().any(|(victim, _)| *victim == Victim::Guest);
    let command = format!("--idempotency-key go-{id}-{number} vm migrate web --to {target}");
    if kills_qemu {
        let old_pid = platform.guest_pid(id)?;
        platform.hearth(&command).ok()?;
        wait::until_ok("the target QEMU has started", 60, || {
            ensure!(platform.guests().len() == 2, "not yet");
            Ok(())
        })?;
        send_signal(old_pid, Signal::SIGKILL);
    } else {
        // The idempotency key makes a retry succeed, so no failure counts as an earlier attempt's success.
        retry_transient(|| platform.hearth(&command), |_failure| false)?;
    }
    let operation = wait_until_migration_ends(platform)?;
    println!(
        "{number}: {source} to {target}, {crashes:?}: {} {}{}",
        operation["state"], operation["detail"], operation["error"]
    );
    for file in &armed {
        ensure!(!file.exists(), "not reached: {}", file.display());
    }

    // Exactly one copy runs, on the node that the operation's result implies.
    let node = wait_for_node_of_only_copy(platform)?;
    let has_moved = node == target;
    ensure!(
        has_moved == (operation["state"] == "done"),
        "the VM is on {node}: {operation}"
    );
    ensure!(
        has_moved || !crashes.is_empty(),
        "the migration failed without a fault: {operation}"
    );

    check_guest_survived(platform, &before, kills_qemu)
}

/// Creates and returns the files that arm the fail points. A service deletes its file when it reaches the
/// fail point.
fn arm_fail_points(
    platform: &Platform,
    crashes: Crashes,
    source: &str,
    target: &str,
) -> Result<Vec<PathBuf>> {
    let mut armed = Vec::new();
    for (victim, point) in crashes {
        let service = match victim {
            Victim::Source => format!("agent-{source}"),
            Victim::Target => format!("agent-{target}"),
            Victim::Server => SERVER.to_owned(),
            Victim::Guest => continue,
        };
        armed.push(platform.data().join(service).join("fail-points").join(point));
    }
    for file in &armed {
        fs::write(file, "")?;
    }
    Ok(armed)
}

/// Returns the operation of the latest migration, once it is done or has failed.
fn wait_until_migration_ends(platform: &Platform) -> Result<serde_json::Value> {
    wait::until("the migration has ended", 120, || {
        // The server may be down at this moment.
        let Ok(operations) = platform.json("op list --vm web") else {
            return Ok(None);
        };
        let operations = operations.as_array().context("no list")?;
        let Some(latest) = operations.iter().rfind(|entry| entry["kind"] == "migrate") else {
            return Ok(None);
        };
        let has_ended = latest["state"] == "done" || latest["state"] == "failed";
        Ok(if has_ended { Some(latest.clone()) } else { None })
    })
}

/// Waits until the VM is running in a single QEMU process, on the node in its record. Returns that node.
fn wait_for_node_of_only_copy(platform: &Platform) -> Result<String> {
    wait::until("one copy is left", 90, || {
        let Ok(vm) = platform.vm("web") else {
            return Ok(None);
        };
        let node = vm["node"].as_str().unwrap_or_default().to_owned();
        let is_only_copy = platform.guests().len() == 1;
        let is_on_node = platform
            .guests()
            .iter()
            .any(|(_, command_line)| command_line.contains(&format!("agent-{node}/")));
        let is_settled = vm["state"] == "running" && is_only_copy && is_on_node;
        Ok(if is_settled { Some(node) } else { None })
    })
}

/// Checks that the guest is reachable after a migration, and has lost no write.
fn check_guest_survived(platform: &Platform, before: &Counters, was_killed: bool) -> Result<()> {
    let address = platform.address("web")?;
    wait_for_echo(address, 60)?;
    ensure!(
        dig("web.default.hearth.internal A")? == [address.to_string()],
        "the guest's name no longer resolves"
    );
    if was_killed {
        // Killing QEMU loses the guest's memory, but synced writes must survive.
        let mut console = log_in(platform)?;
        let output = console.run(&verify_disk_command(before.writes))?;
        ensure!(output.ends_with("whole"), "a synced write is lost: {output}");
        return start_counter(&mut console);
    }

    // The guest has kept counting, without a reboot.
    let after = read_counters(platform)?;
    ensure!(
        after.writes > before.writes && after.boots == before.boots,
        "{before:?}, then {after:?}"
    );
    let output = wait::until("the guest reads its disk", 90, || {
        Console::open(platform.hearth("vm console web"))?
            .run(&verify_disk_command(after.writes))
            .map(Some)
    })?;
    ensure!(output.ends_with("whole"), "a write is lost: {output}");
    Ok(())
}

/// Returns a command that prints `whole` if the disk holds every number up to `count`. It drops the guest's
/// cache first.
fn verify_disk_command(count: u64) -> String {
    let drop_cache = "echo 3 >/proc/sys/vm/drop_caches";
    let write_expected = format!("seq {count} >/tmp/all");
    let compare = format!("head -n {count} /data/all | cmp - /tmp/all");
    format!("{drop_cache}; {write_expected}; {compare} && echo whole")
}

/// Runs [`LOCAL_DISK_ROUND`] and a drain on a new VM. Deletes the VM and returns its id.
fn check_local_disk_migration(platform: &Platform) -> Result<String> {
    platform
        .hearth("vm create web --image tiny --cpus 1 --memory 96MiB --wait")
        .ok()?;
    let id = platform.vm("web")?["id"].as_str().context("no id")?.to_owned();
    run_rounds(platform, &id, &LOCAL_DISK_ROUND)?;

    // These checks of the migrated guest's screen and backups share this test's two-node cluster.
    crate::functional::tunnels::check_vnc_screen(platform).context("the screen")?;
    crate::functional::tunnels::check_incremental_backups(platform, &id).context("backups")?;

    // A drain moves the VM together with its local volume.
    let node = platform.vm("web")?["node"]
        .as_str()
        .context("no node")?
        .to_owned();
    platform
        .hearth(&format!("volume create data --size 8MiB --node {node} --wait"))
        .ok()?;
    platform.hearth("volume attach data web --wait").ok()?;
    platform.hearth(&format!("node drain {node} --wait")).ok()?;
    ensure!(
        platform.json("volume show data")?["node"] != node,
        "the volume has not left {node}"
    );
    platform.hearth("volume detach data --wait").ok()?;
    platform.hearth("volume delete data --wait").ok()?;
    ensure!(platform.vm("web")?["node"] != node, "the VM has not left {node}");
    platform.hearth(&format!("node uncordon {node}")).ok()?;
    platform.hearth("vm delete web --wait").ok()?;
    Ok(id)
}

/// Runs `work` and returns the highest number of processes that had `file` open for writing at the same time.
fn max_concurrent_writers(
    platform: &Platform,
    file: &Path,
    work: impl FnOnce() -> Result<()>,
) -> Result<usize> {
    let max_writers = AtomicUsize::new(0);
    let sample = |_iteration: usize| -> Result<()> {
        let processes = platform.sandbox().processes();
        let writers = processes
            .iter()
            .filter(|(pid, _)| has_open_for_writing(*pid, file))
            .count();
        max_writers.fetch_max(writers, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(size(250, 15)));
        Ok(())
    };
    // Another thread repeats `sample` until `work` returns.
    Workload::run_during([&sample], |_workload| work())?;
    Ok(max_writers.load(Ordering::Relaxed))
}

/// Returns whether the process has `file` open for writing, according to `/proc`.
fn has_open_for_writing(pid: u32, file: &Path) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    let is_open_for_writing = descriptors.flatten().any(|descriptor| {
        let is_file = fs::read_link(descriptor.path()).is_ok_and(|target| target == file);
        is_file && is_writable(pid, &descriptor)
    });
    is_open_for_writing && is_running(pid)
}

/// Returns whether `descriptor`, an entry of `/proc/PID/fd`, was opened for writing.
fn is_writable(pid: u32, descriptor: &fs::DirEntry) -> bool {
    const ACCESS_MODE_MASK: u32 = 0b11;
    const READ_ONLY: u32 = 0;

    let info_path = Path::new("/proc")
        .join(pid.to_string())
        .join("fdinfo")
        .join(descriptor.file_name());
    let info = fs::read_to_string(info_path).unwrap_or_default();

    let octal_flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = octal_flags.and_then(|text| u32::from_str_radix(text.trim(), 8).ok());
    flags.is_some_and(|flags| flags & ACCESS_MODE_MASK != READ_ONLY)
}
