//! Partitions a node that runs an HA guest. The guest must never run twice and must restart elsewhere in
//! time, while a guest on the node's local disk keeps running. When Chainfire loses its quorum, no guest may
//! be affected.
//!
//! Each node has an *agent*, which runs its VMs, and a *guard*, which stops the node's HA guests when the
//! guard loses its lease in Chainfire.
//!
//! `./test --full` repeats the partition 20 times, stops Chainfire and then the servers for 300 s, and
//! freezes a whole node. `size(a, b)` is `b` under `--full`, and otherwise `a`.
//!
//! Covers: plasmavmc-guard, plasmavmc-core::fence, plasmavmc-agent::fencing, plasmavmc-vms::failover,
//! plasmavmc-store::failover

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Platform, send_signal, wait};
use nix::sys::signal::Signal;
use test_env::size;

/// The promised failover time: the lease duration plus 30 s. Only `--full` checks it.
const FAILOVER_DEADLINE: Duration = Duration::from_secs(45);
/// Without `--full`, the time after which the failover counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// Duration of the Chainfire outage, and of the control plane outage after it.
const OUTAGE_S: u32 = 300;
/// Ports that the node's agent and guard reach through the proxy: the Chainfire members and the control
/// plane.
const PROXIED_PORTS: [u16; 4] = [2379, 2381, 2383, 8444];
const PROXY_BUFFER_BYTES: usize = 16 << 10;

/// A TCP proxy between a node and the rest of the cluster. While it is cut, traffic stalls and neither side
/// gets an error.
#[derive(Clone, Default)]
struct PartitionProxy {
    is_cut: Arc<AtomicBool>,
}

impl PartitionProxy {
    fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::SeqCst)
    }

    fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
    }

    fn heal(&self) {
        self.is_cut.store(false, Ordering::SeqCst);
    }

    /// Returns a new local port that forwards to `port`. The forwarding threads run until the test ends.
    fn forward_to(&self, port: u16) -> Result<u16> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy_port = listener.local_addr()?.port();
        let proxy = self.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = proxy.clone();
                thread::spawn(move || {
                    proxy.wait_while_cut();
                    if let Ok(upstream) = TcpStream::connect(("127.0.0.1", port)) {
                        proxy.relay(&client, &upstream);
                    }
                });
            }
        });
        Ok(proxy_port)
    }

    fn wait_while_cut(&self) {
        while self.is_cut() {
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn relay(&self, a: &TcpStream, b: &TcpStream) {
        thread::scope(|scope| {
            for (from, to) in [(a, b), (b, a)] {
                scope.spawn(move || self.copy_stream(from, to));
            }
        });
    }

    fn copy_stream(&self, mut from: &TcpStream, mut to: &TcpStream) {
        let mut buffer = vec![0; PROXY_BUFFER_BYTES];
        while let Ok(length) = from.read(&mut buffer) {
            // Data that is in flight when the link is cut arrives late or never.
            self.wait_while_cut();
            if length == 0 || to.write_all(buffer.get(..length).unwrap_or_default()).is_err() {
                break;
            }
        }
        let _ = to.shutdown(std::net::Shutdown::Both);
        let _ = from.shutdown(std::net::Shutdown::Both);
    }
}

/// Rewrites the configuration of the node's agent and guard so that they connect through a new proxy.
fn install_proxy(platform: &Platform, node: &str) -> Result<PartitionProxy> {
    let proxy = PartitionProxy::default();
    let mut ports = BTreeMap::new();
    for port in PROXIED_PORTS {
        ports.insert(port, proxy.forward_to(port)?);
    }
    for service in ["agent", "guard"] {
        let file = platform.data().join(format!("conf/{service}-{node}.toml"));
        let text = fs::read_to_string(&file)?;
        let mut lines = Vec::new();
        for line in text.lines() {
            let mut line = line.to_owned();
            // `endpoints` lists the Chainfire members, and `hubs` the PlasmaVMC servers.
            if line.starts_with("endpoints") || line.starts_with("hubs") {
                for (port, proxy_port) in &ports {
                    line = line.replace(
                        &format!("127.0.0.1:{port}\""),
                        &format!("127.0.0.1:{proxy_port}\""),
                    );
                }
            }
            lines.push(line);
        }
        fs::write(file, lines.join("\n") + "\n")?;
    }
    Ok(proxy)
}

/// Watches the host's process table to detect a VM that runs twice.
struct DuplicateDetector<'a> {
    platform: &'a Platform,
    vm_id: String,
    /// The files of the VM's root disk and data volume.
    files: Vec<PathBuf>,
    /// The highest number of QEMU processes that ran the VM, or had one of its files open, at the same time.
    max_concurrent: usize,
    sample_count: u64,
}

/// Each sample reads the whole process table, so samples must not follow each other at once.
fn sleep_between_samples() {
    thread::sleep(Duration::from_millis(size(200, 20)));
}

impl DuplicateDetector<'_> {
    /// Takes one sample and returns the pids of the VM's QEMU processes.
    fn sample(&mut self) -> Vec<u32> {
        let guests = self.platform.guests();
        let vm_guests = guests
            .iter()
            .filter(|(_, command_line)| command_line.contains(&self.vm_id));
        let pids: Vec<u32> = vm_guests.map(|(pid, _)| *pid).collect();
        self.max_concurrent = self.max_concurrent.max(pids.len());
        for file in &self.files {
            self.max_concurrent = self.max_concurrent.max(count_openers(&guests, file));
        }
        self.sample_count += 1;
        pids
    }
}

/// Counts the QEMU processes that have `file` open.
fn count_openers(guests: &[(u32, String)], file: &Path) -> usize {
    guests.iter().filter(|(pid, _)| has_open(*pid, file)).count()
}

fn has_open(pid: u32, file: &Path) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .any(|open| open == file)
}

/// Creates a VM on `node` by cordoning the other nodes, and returns its id.
fn create_on(platform: &Platform, vm: &str, node: &str, extra_args: &str) -> Result<String> {
    let others: Vec<_> = ["node01", "node02", "node03"]
        .into_iter()
        .filter(|other| *other != node)
        .collect();
    for other in &others {
        platform.hearth(&format!("node cordon {other}")).ok()?;
    }
    platform
        .hearth(&format!(
            "vm create {vm} --cpus 1 --memory 128MiB --wait {extra_args}"
        ))
        .ok()?;
    for other in &others {
        platform.hearth(&format!("node uncordon {other}")).ok()?;
    }
    let vm_json = platform.vm(vm)?;
    ensure!(vm_json["node"] == node, "{vm} is on {vm_json}");
    Ok(vm_json["id"].as_str().context("no id")?.to_owned())
}

#[test]
fn a_cut_off_node_never_runs_a_guest_twice() -> Result<()> {
    Platform::scenario(&[], |platform| {
        platform
            .hearth("cluster init --data-dir")
            .arg(platform.data())
            .ok()?;
        let proxy = install_proxy(platform, "node01")?;
        platform.up("--no-first-vm")?;
        platform.import_light_image()?;

        // This VM has a local disk and no HA, so no partition may restart it.
        let local_vm_id = create_on(platform, "own", "node01", "--image light")?;
        let local_pid = platform.guest_pid(&local_vm_id)?;
        for run in 1..=size(1, 20) {
            check_partition(platform, &proxy, run)?;
            ensure!(
                platform.guest_pid(&local_vm_id)? == local_pid,
                "the guest with a local disk was restarted"
            );
        }

        // These checks run only under `--full`. A guard has only a few seconds to tell an outage from a
        // partition, and a host that is shared with other tests may be too slow for that.
        if test_env::is_full() {
            check_frozen_node(platform)?;
            let vm_id = create_on(platform, "web", "node02", "--image light --ha")?;
            // First Chainfire loses its quorum, and then the control plane is down.
            check_outage(platform, &vm_id, &["chainfire-2", "chainfire-3"], OUTAGE_S)?;
            check_outage(platform, &vm_id, &["plasmavmc", "aegis"], OUTAGE_S)?;
        }
        ensure!(
            platform.guest_pid(&local_vm_id)? == local_pid,
            "the guest with a local disk was restarted"
        );
        Ok(())
    })
}

/// Cuts node01 off while it runs an HA VM, checks the failover, and heals the partition. `run` numbers the
/// repetition.
fn check_partition(platform: &Platform, proxy: &PartitionProxy, run: u32) -> Result<()> {
    // Create the HA VM `web` with a data volume, and write a mark to both of its disks.
    let vm_id = create_on(
        platform,
        "web",
        "node01",
        "--image tiny --ha --volume-class shared",
    )?;
    platform
        .hearth("vm explain web")
        .ok()?
        .expect_text(&["holds its lease"])?;
    let data_volume = format!("data-{run}");
    platform
        .hearth(&format!(
            "volume create {data_volume} --size 8MiB --class shared --wait"
        ))
        .ok()?;
    platform
        .hearth(&format!("volume attach {data_volume} web --wait"))
        .ok()?;
    write_marks(platform, run)?;
    // The root disk is a volume with the VM's name.
    let files = volume_files(platform, &["web", &data_volume])?;
    let old_pid = platform.guest_pid(&vm_id)?;
    let mut detector = DuplicateDetector {
        platform,
        vm_id,
        files,
        max_concurrent: 0,
        sample_count: 0,
    };

    let cut_at = Instant::now();
    proxy.cut();
    let failover = watch_failover(&mut detector, old_pid, cut_at)?;

    // A VM's epoch counts its assignments to a node, so it is 2 after one failover.
    let vm_json = platform.vm("web")?;
    ensure!(
        vm_json["epoch"] == 2 && vm_json["node"] != "node01",
        "the VM did not fail over: {vm_json}"
    );
    platform.wait_until_settled("web", "running", 60)?;
    // Data that was written before the partition must be on both the root disk and the volume.
    verify_marks(platform, run, &mut detector).context("after the failover")?;

    heal_partition(platform, proxy, &mut detector)?;
    println!(
        "run {run}: ended {:.1} s after the cut, elsewhere after {:.1} s; {} samples, at most {} at once",
        failover.stopped_after.as_secs_f64(),
        failover.restarted_after.as_secs_f64(),
        detector.sample_count,
        detector.max_concurrent
    );
    ensure!(
        detector.max_concurrent == 1,
        "{} processes had the disk open at once",
        detector.max_concurrent
    );

    delete_vm_and_volume(platform, &data_volume)
}

/// The times of a failover, measured from the start of the partition.
struct FailoverTimes {
    stopped_after: Duration,
    restarted_after: Duration,
}

/// Samples until a new QEMU runs the guest in place of `old_pid`. Fails if the guest runs twice, or if the
/// restart is late.
fn watch_failover(
    detector: &mut DuplicateDetector<'_>,
    old_pid: u32,
    cut_at: Instant,
) -> Result<FailoverTimes> {
    let mut stopped_after = None;
    let mut restarted_after = None;
    while restarted_after.is_none() {
        let pids = detector.sample();
        if stopped_after.is_none() && !pids.contains(&old_pid) {
            stopped_after = Some(cut_at.elapsed());
        }
        if pids.iter().any(|pid| *pid != old_pid) {
            restarted_after = Some(cut_at.elapsed());
        }
        ensure!(detector.max_concurrent <= 1, "the guest runs twice: {pids:?}");
        let limit = size(HANG_TIMEOUT, FAILOVER_DEADLINE);
        ensure!(
            cut_at.elapsed() < limit,
            "the guest has not restarted after {limit:?}; stopped after {stopped_after:?}, {pids:?}"
        );
        sleep_between_samples();
    }
    Ok(FailoverTimes {
        stopped_after: stopped_after.unwrap_or_default(),
        restarted_after: restarted_after.unwrap_or_default(),
    })
}

/// Heals the partition, and keeps sampling for a while so that `detector` would see the old node start the
/// guest again.
fn heal_partition(
    platform: &Platform,
    proxy: &PartitionProxy,
    detector: &mut DuplicateDetector<'_>,
) -> Result<()> {
    proxy.heal();
    wait::until_ok("the node is healthy again", 60, || {
        detector.sample();
        let status = platform.hearth("status --local").ok()?;
        status.expect_text(&["guard-node01"])?;
        ensure!(!status.stdout.contains("fenced"), "{status}");
        Ok(())
    })?;
    let healed_at = Instant::now();
    while healed_at.elapsed() < Duration::from_secs(5) {
        detector.sample();
        sleep_between_samples();
    }
    Ok(())
}

fn delete_vm_and_volume(platform: &Platform, data_volume: &str) -> Result<()> {
    platform.hearth("vm delete web --wait").ok()?;
    wait::until_ok("the VM's root disk is deleted", 30, || {
        ensure!(
            platform.hearth("volume show web").run()?.code != Some(0),
            "the volume still exists"
        );
        Ok(())
    })?;
    platform
        .hearth(&format!("volume delete {data_volume} --wait"))
        .ok()
        .map(drop)
}

/// Returns the canonical paths of the disk files of the named shared volumes.
fn volume_files(platform: &Platform, names: &[&str]) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for name in names {
        let volume = platform.json(&format!("volume show {name}"))?;
        let id = volume["id"].as_str().context("no id")?;
        let file = platform.data().join("shared/volumes").join(id).join("disk.qcow2");
        files.push(file.canonicalize()?);
    }
    Ok(files)
}

/// Shell expression for the data volume's device in the guest, such as `/dev/vdb`. It finds the device by its
/// size: the volume's 8 MiB are 16384 sectors.
const DATA_DEVICE: &str =
    "$(for d in /sys/block/vd*; do [ $(cat $d/size) = 16384 ] && echo /dev/${d##*/}; done)";

/// Shell command that waits for `/data`, a part of the root disk that the guest mounts in the background.
pub(super) const WAIT_FOR_MOUNT: &str = "while ! grep -q ' /data ' /proc/mounts; do sleep 1; done";

/// Makes the guest write a mark to its root disk and another to its volume.
fn write_marks(platform: &Platform, run: u32) -> Result<()> {
    let mut console = Console::open(platform.hearth("vm console web"))?;
    console.log_in("web")?;
    let write_to_root_disk = format!("echo mark {run} >/data/mark; sync");
    // The volume has no file system, so its mark goes directly into sector 3.
    let write_to_volume =
        format!("echo mark {run} | dd of={DATA_DEVICE} bs=512 seek=3 conv=sync,fsync 2>/dev/null");
    let written = console.run(&format!(
        "{WAIT_FOR_MOUNT}; {write_to_root_disk}; {write_to_volume} && cat /data/mark"
    ))?;
    ensure!(written == format!("mark {run}"), "the guest wrote `{written}`");
    Ok(())
}

/// Checks that the guest reads both marks of [`write_marks`]. `detector` samples between the slow steps.
fn verify_marks(platform: &Platform, run: u32, detector: &mut DuplicateDetector<'_>) -> Result<()> {
    let mut console = Console::open(platform.hearth("vm console web"))?;
    detector.sample();
    console.log_in("web")?;
    detector.sample();
    let read_from_volume = format!("dd if={DATA_DEVICE} bs=512 skip=3 count=1 2>/dev/null | head -n 1");
    let output = console.run(&format!("{WAIT_FOR_MOUNT}; cat /data/mark; {read_from_volume}"))?;
    let lines: Vec<&str> = output.lines().map(str::trim).collect();
    let mark = format!("mark {run}");
    ensure!(lines == [&mark, &mark], "the guest reads {lines:?}");
    Ok(())
}

/// Freezes a whole node, including its guard, and resumes it after its guest has been reassigned. Only the
/// disk lock then prevents a second copy: the guest may start elsewhere only after the old process has
/// exited.
fn check_frozen_node(platform: &Platform) -> Result<()> {
    let vm_id = create_on(
        platform,
        "web",
        "node03",
        "--image tiny --ha --volume-class shared",
    )?;
    let old_pid = platform.guest_pid(&vm_id)?;
    let node_pids = [
        old_pid,
        platform.pid("agent-node03")?,
        platform.pid("guard-node03")?,
    ];
    for pid in node_pids {
        send_signal(pid, Signal::SIGSTOP);
    }
    // The VM is reassigned (epoch 2), but fails to start, because the frozen QEMU still locks its disk.
    let failed_vm = wait::until("another node is refused the disk", 90, || {
        let vm_json = platform.vm("web")?;
        let was_refused = vm_json["epoch"] == 2 && vm_json["state"] == "failed";
        Ok(if was_refused { Some(vm_json) } else { None })
    })?;

    // Once the node resumes, its guard must stop the old guest, which lets the new one start.
    let resumed_at = Instant::now();
    for pid in node_pids {
        send_signal(pid, Signal::SIGCONT);
    }
    wait::until_true("the old guest has ended", 10, || {
        Ok(!hearth_tests::is_running(old_pid))
    })?;
    println!(
        "frozen: {}; ended {:.1?} after its node resumed",
        failed_vm["state_reason"],
        resumed_at.elapsed()
    );
    platform.wait_until_settled("web", "running", 120)?;
    platform.hearth("vm delete web --wait").ok()?;
    platform.wait_until_healthy(90)
}

/// Keeps `services` down for `seconds`. No guest can be reassigned during such an outage, so the guest must
/// keep running.
fn check_outage(platform: &Platform, vm_id: &str, services: &[&str], seconds: u32) -> Result<()> {
    let guest_pid = platform.guest_pid(vm_id)?;
    let supervisor = platform.pid("supervisor")?;
    // Pause the supervisor, which would otherwise restart the killed services at once.
    send_signal(supervisor, Signal::SIGSTOP);
    for service in services {
        send_signal(platform.pid(service)?, Signal::SIGKILL);
    }
    let started_at = Instant::now();
    while started_at.elapsed().as_secs() < seconds.into() {
        ensure!(platform.guest_pid(vm_id)? == guest_pid, "the guest was restarted");
        thread::sleep(Duration::from_millis(100));
    }
    send_signal(supervisor, Signal::SIGCONT);
    platform.wait_until_healthy(90)?;
    ensure!(platform.guest_pid(vm_id)? == guest_pid, "the guest was restarted");
    Ok(())
}
