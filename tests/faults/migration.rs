//! Migrates a running guest back and forth between two nodes while it writes to its disk. Agents and the
//! server crash at fail points, and QEMU is killed. No disk may ever be open for writing twice, exactly one
//! copy of the guest must run afterwards, the guest must lose no synced write, and nothing may leak.
//!
//! `./test` runs the first two migrations of [`ROUND`] and of [`OWN_DISK`]; `./test --full` runs all of them four times.
//!
//! Covers: plasmavmc-agent::copy, plasmavmc-agent::vm, plasmavmc-hypervisor::kvm, plasmavmc-vms::migrate,
//! plasmavmc-store::migration, plasmavmc-core::migration

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{Console, answers_echo, dig};
use hearth_tests::workload::Workload;
use hearth_tests::{Platform, is_running, leaks, repeat, send, store, wait};
use nix::sys::signal::Signal;
use test_env::size;

use super::fencing::MOUNTED;

const SERVER: &str = "plasmavmc";
/// Guest script that increments a counter in memory and on disk, and runs `$pause` between steps.
const COUNT: &str = "{ (i=0; : >/data/all; while :; do i=$((i+1)); echo $i >>/data/all; echo $i >/data/n; \
    mv /data/n /data/count; sync; echo $i >/tmp/n; mv /tmp/n /tmp/count; $pause; done) & }";

/// The process that crashes during a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Who {
    /// The agent of the source node.
    Source,
    /// The agent of the target node.
    Target,
    Server,
    /// The source QEMU, which is killed during the memory transfer.
    Guest,
}

/// For each migration of a round, the processes that crash and their fail points.
const ROUND: [&[(Who, &str)]; 7] = [
    &[],
    &[
        (Who::Source, "agent.migrate.handed"),
        (Who::Server, "migrate.moved"),
    ],
    &[(Who::Target, "agent.migrate.arrived")],
    &[
        (Who::Target, "agent.migrate.claimed"),
        (Who::Server, "migrate.handed"),
    ],
    &[(Who::Source, "agent.migrate.sending")],
    &[
        (Who::Target, "agent.migrate.resumed"),
        (Who::Server, "migrate.begun"),
    ],
    &[(Who::Guest, "")],
];

/// The subset of [`ROUND`] for a guest whose local disk is migrated with it.
const OWN_DISK: [&[(Who, &str)]; 4] = [ROUND[0], ROUND[4], ROUND[1], ROUND[3]];

#[test]
fn a_guest_goes_to_and_fro_and_is_on_one_node_whatever_dies() -> Result<()> {
    Platform::scenario(&[store::NEED], |platform| {
        platform.hearth("cluster init --nodes 2").ok()?;
        for service in ["agent-node01", "agent-node02", SERVER] {
            fs::create_dir_all(platform.data().join(service).join("fail-points"))?;
        }
        platform.up("--no-first-vm --nodes 2")?;
        let clean = leaks::Traces::of(platform)?;
        platform
            .hearth("vm create web --image tiny --cpus 1 --memory 96MiB --volume-class shared --wait")
            .ok()?;
        let id = platform.vm("web")?["id"].as_str().context("no id")?.to_owned();
        let volume = platform.json("volume show web")?["id"]
            .as_str()
            .context("no id")?
            .to_owned();
        let disk = platform
            .data()
            .join("shared/volumes")
            .join(volume)
            .join("disk.qcow2")
            .canonicalize()?;
        let most = most_writers(platform, &disk, || rounds(platform, &id, &ROUND))?;
        ensure!(most == 1, "the disk was open for writing {most} times at once");
        platform
            .hearth("vm migrate web --to ghost")
            .refused()?
            .says(&["node `ghost` not found"])?;
        platform.hearth("vm delete web --wait").ok()?;
        let own = with_its_own_disk(platform).context("a guest with a local disk")?;
        clean.are_all(platform, 60)?;
        leaks::no_file_names(platform, &[id, own])
    })
}

fn rounds(platform: &Platform, id: &str, round: &[&[(Who, &str)]]) -> Result<()> {
    begin_to_count(&mut log_in(platform)?)?;
    let all = size(round[..2].to_vec(), round.repeat(4));
    all.iter().enumerate().try_for_each(|(number, points)| {
        migrate(platform, id, number, points).with_context(|| format!("{number}: {points:?}"))
    })
}

fn log_in(platform: &Platform) -> Result<Console> {
    let mut console = Console::open(platform.hearth("vm console web"))?;
    console.log_in("web")?;
    console.run(MOUNTED)?;
    Ok(console)
}

fn begin_to_count(console: &mut Console) -> Result<()> {
    console.run(size("pause='sleep 0.3'", "pause=:"))?;
    console.run(COUNT)?;
    console
        .run("while [ ! -e /tmp/count ]; do sleep 1; done")
        .map(drop)
}

/// Returns the guest's counter and its boot count.
fn counted(platform: &Platform) -> Result<(u64, u64)> {
    // Retry, because the agent that serves the console may be restarting.
    wait::until("the guest reports its counter", 90, || {
        Ok(count_now(platform).ok())
    })
}

fn count_now(platform: &Platform) -> Result<(u64, u64)> {
    // The shell that started the counter is still logged in. Its earlier output stayed on the previous node.
    let mut console = Console::open(platform.hearth("vm console web"))?;
    let said = console.run("cat /tmp/count /data/boots")?;
    let mut numbers = said.split_whitespace().map(str::parse);
    let mut next = || {
        numbers
            .next()
            .with_context(|| format!("the guest printed `{said}`"))
    };
    Ok((next()??, next()??))
}

fn migrate(platform: &Platform, id: &str, number: usize, points: &[(Who, &str)]) -> Result<()> {
    let before = counted(platform)?;
    let source = platform.vm("web")?["node"]
        .as_str()
        .context("no node")?
        .to_owned();
    let target = if source == "node01" { "node02" } else { "node01" };
    let armed: Vec<PathBuf> = points
        .iter()
        .filter_map(|(who, point)| {
            let service = match who {
                Who::Source => format!("agent-{source}"),
                Who::Target => format!("agent-{target}"),
                Who::Server => SERVER.to_owned(),
                Who::Guest => return None,
            };
            Some(platform.data().join(service).join("fail-points").join(point))
        })
        .collect();
    for file in &armed {
        fs::write(file, "")?;
    }
    let killed = points.iter().any(|(who, _)| *who == Who::Guest);
    let command = format!("--idempotency-key go-{id}-{number} vm migrate web --to {target}");
    if killed {
        let old = platform.guest(id)?;
        platform.hearth(&command).ok()?;
        wait::until_ok("the target QEMU has started", 60, || {
            ensure!(platform.guests().len() == 2, "not yet");
            Ok(())
        })?;
        send(old, Signal::SIGKILL);
    } else {
        repeat(|| platform.hearth(&command), |_| false)?;
    }
    let operation = wait::until("the migration has ended", 120, || {
        // The server may be down at this moment.
        let Ok(all) = platform.json("op list --vm web") else {
            return Ok(None);
        };
        let all = all.as_array().context("no list")?.clone();
        let last = all.into_iter().rfind(|one| one["kind"] == "migrate");
        Ok(last.filter(|one| one["state"] == "done" || one["state"] == "failed"))
    })?;
    println!(
        "{number}: {source} to {target}, {points:?}: {} {}{}",
        operation["state"], operation["detail"], operation["error"]
    );
    for file in &armed {
        ensure!(!file.exists(), "not reached: {}", file.display());
    }
    let node = wait::until("one copy is left", 90, || {
        let Ok(vm) = platform.vm("web") else {
            return Ok(None);
        };
        let node = vm["node"].as_str().unwrap_or_default().to_owned();
        let alone = platform.guests().len() == 1;
        let there = platform
            .guests()
            .iter()
            .any(|(_, line)| line.contains(&format!("agent-{node}/")));
        Ok((vm["state"] == "running" && alone && there).then_some(node))
    })?;
    let moved = node == target;
    ensure!(
        moved == (operation["state"] == "done"),
        "the VM is on {node}: {operation}"
    );
    ensure!(
        moved || !points.is_empty(),
        "the migration failed without a fault: {operation}"
    );
    let address = platform.address("web")?;
    answers_echo(address, 60)?;
    ensure!(
        dig("web.default.hearth.internal A")? == [address.to_string()],
        "the guest's name no longer resolves"
    );
    if killed {
        // Killing QEMU loses the guest's memory, but synced writes must survive.
        let mut console = log_in(platform)?;
        let said = console.run(&compare_disk(before.0))?;
        ensure!(said.ends_with("whole"), "a synced write is lost: {said}");
        return begin_to_count(&mut console);
    }
    let after = counted(platform)?;
    ensure!(
        after.0 > before.0 && after.1 == before.1,
        "{before:?}, then {after:?}"
    );
    let said = wait::until("the guest reads its disk", 90, || {
        Console::open(platform.hearth("vm console web"))?
            .run(&compare_disk(after.0))
            .map(Some)
    })?;
    ensure!(said.ends_with("whole"), "a write is lost: {said}");
    Ok(())
}

/// Returns a command that prints `whole` if the disk holds every number up to `count`. It drops the guest's
/// cache first.
fn compare_disk(count: u64) -> String {
    format!(
        "echo 3 >/proc/sys/vm/drop_caches; seq {count} >/tmp/all; head -n {count} /data/all | cmp - /tmp/all && echo whole"
    )
}

fn with_its_own_disk(platform: &Platform) -> Result<String> {
    platform
        .hearth("vm create web --image tiny --cpus 1 --memory 96MiB --wait")
        .ok()?;
    let id = platform.vm("web")?["id"].as_str().context("no id")?.to_owned();
    rounds(platform, &id, &OWN_DISK)?;
    crate::functional::tunnels::screen(platform).context("the screen")?;
    crate::functional::tunnels::backups(platform, &id).context("backups")?;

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
fn most_writers(platform: &Platform, file: &Path, work: impl FnOnce() -> Result<()>) -> Result<usize> {
    let most = AtomicUsize::new(0);
    let observe = |_: usize| -> Result<()> {
        let processes = platform.sandbox().processes();
        let writers = processes.iter().filter(|(pid, _)| writes(*pid, file)).count();
        most.fetch_max(writers, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(size(250, 15)));
        Ok(())
    };
    Workload::during([&observe], |_| work())?;
    Ok(most.load(Ordering::Relaxed))
}

/// Returns whether the process has `file` open for writing, according to `/proc`.
fn writes(pid: u32, file: &Path) -> bool {
    let handles = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let mut own = handles.filter(|handle| fs::read_link(handle.path()).is_ok_and(|open| open == file));
    let open = own.any(|handle| {
        let info = Path::new("/proc")
            .join(pid.to_string())
            .join("fdinfo")
            .join(handle.file_name());
        let info = fs::read_to_string(info).unwrap_or_default();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
        flags
            .and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok())
            .is_some_and(|flags| flags & 3 != 0)
    });
    open && is_running(pid)
}
