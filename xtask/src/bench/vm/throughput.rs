//! Measures a guest's disk and network throughput, and the time to take a snapshot at each disk size.
//!
//! The throughput of a guest on Hearth is compared with that of a "bare" guest, which runs on plain QEMU.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::guest::Console;

use super::bare::{self, BareQemu};
use super::cli::{CleanupGuard, Hearth, NAME};
use super::process::QemuProcess;
use crate::bench::measurement::percentile;

/// Size of the block of random data in the guest's memory that is written repeatedly.
const BLOCK_MIB: u32 = 32;
/// A disk measurement writes or reads one GiB.
const MIB_PER_GIB: u32 = 1024;
/// Amount of data in one network measurement.
const NETWORK_MIB: u32 = 256;
/// The snapshots below the disk in the measurements with layers.
const LAYERS: u32 = 10;
/// Rounds per disk size. A VM can have at most 32 snapshots, and there are two sizes by default.
const MAX_SNAPSHOT_ROUNDS: usize = 11;
/// The data disk of both guests, which the host accesses with direct I/O.
const DIRECT_DISK: &str = "/dev/vdb";
/// A further disk of the bare guest, which goes through the host's page cache.
const CACHED_DISK: &str = "/dev/vdc";
const GUEST_PORT: u16 = 5001;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToGuest,
    FromGuest,
}

/// The two ends of a TCP transfer of `NETWORK_MIB`.
struct Transfer {
    /// Has the connection as its standard input and output.
    guest_script: String,
    /// Has the connection as descriptor 3, and prints how many bytes it has received.
    host_script: String,
    expected_host_bytes: u64,
}

impl Transfer {
    fn new(direction: Direction) -> Transfer {
        let byte_count = u64::from(NETWORK_MIB) << 20;
        let count_received_bytes = "wc -c <&3";
        match direction {
            Direction::ToGuest => {
                let receive =
                    format!("dd of=/dev/null bs=1M count={NETWORK_MIB} iflag=fullblock 2>/dev/null");
                let send = format!("head -c {byte_count} /dev/zero >&3");
                // The guest confirms the data with a newline, which is the one byte that the host receives.
                Transfer {
                    guest_script: format!("{receive}; echo"),
                    host_script: format!("{send} && {count_received_bytes}"),
                    expected_host_bytes: 1,
                }
            }
            Direction::FromGuest => Transfer {
                guest_script: format!("dd if=/dev/zero bs=1M count={NETWORK_MIB} 2>/dev/null"),
                host_script: count_received_bytes.to_owned(),
                expected_host_bytes: byte_count,
            },
        }
    }
}

struct Guest<'a> {
    console: Console,
    address: String,
    /// The device on which the disk loads run.
    disk: &'static str,
    /// Returns a `bash -c` on the host that can reach the guest. The caller appends the script.
    host_shell: &'a dyn Fn() -> Result<Cmd>,
}

impl Guest<'_> {
    /// Runs a command in the guest, and returns its duration in seconds by the guest's clock.
    fn run_timed(&mut self, command: &str) -> Result<f64> {
        let read_start = "read a _ </proc/uptime";
        let read_end = "read b _ </proc/uptime";
        // The two uptimes are the last numbers of the output. They are missing if the command fails.
        let line = format!("{read_start}; {command} && {read_end} && echo $a $b");
        let output = self.console.run(&line)?;
        let times: Vec<f64> = output
            .split_whitespace()
            .filter_map(|word| word.parse().ok())
            .collect();
        match times[..] {
            [.., start, end] => Ok(end - start),
            _ => anyhow::bail!("`{command}` failed: {output}"),
        }
    }

    /// Waits for the disk, creates the block of random data, and allocates the disk's first GiB.
    fn prepare(&mut self) -> Result<()> {
        self.run_timed(&format!("until [ -b {DIRECT_DISK} ]; do sleep 1; done"))?;
        self.run_timed(&format!(
            "dd if=/dev/urandom of=/tmp/block bs=1M count={BLOCK_MIB} 2>/dev/null"
        ))?;
        // The first pass allocates the disk's clusters.
        self.write_first_gib()?;
        Ok(())
    }

    fn write_first_gib(&mut self) -> Result<f64> {
        self.write_gib_at(0)
    }

    /// Writes and flushes one GiB at `offset_gib`, and returns the throughput in MiB/s.
    fn write_gib_at(&mut self, offset_gib: u32) -> Result<f64> {
        let first_mib = offset_gib * MIB_PER_GIB;
        let last_mib = first_mib + MIB_PER_GIB - 1;
        let disk = self.disk;
        // The loop writes one copy of the block at each offset `$i`.
        let dd = format!("dd if=/tmp/block of={disk} bs=1M seek=$i oflag=direct conv=fsync 2>/dev/null");
        let seconds = self.run_timed(&format!(
            "(for i in $(seq {first_mib} {BLOCK_MIB} {last_mib}); do {dd} || exit; done)"
        ))?;
        Ok(f64::from(MIB_PER_GIB) / seconds)
    }

    /// Returns the throughput in MiB/s.
    fn read_first_gib(&mut self) -> Result<f64> {
        let disk = self.disk;
        let dd = format!("dd if={disk} of=/dev/null bs=1M count={MIB_PER_GIB} iflag=direct 2>/dev/null");
        Ok(f64::from(MIB_PER_GIB) / self.run_timed(&dd)?)
    }

    /// Returns the throughput of one TCP connection in MiB/s. The guest closes the connection when it is
    /// done.
    fn transfer_over_tcp(&mut self, direction: Direction) -> Result<f64> {
        let Transfer {
            guest_script,
            host_script,
            expected_host_bytes,
        } = Transfer::new(direction);
        // Listen in the background, and give `nc` a second to start.
        let listen = format!("nc -l -p {GUEST_PORT} -e sh -c '{guest_script}'");
        self.console.run(&format!("({listen} &); sleep 1"))?;

        // bash opens a TCP connection for a path under `/dev/tcp`.
        let connect = format!("exec 3<>/dev/tcp/{}/{GUEST_PORT}", self.address);
        let script = format!("{connect} && {host_script}");
        let started_at = Instant::now();
        let shell = (self.host_shell)()?;
        let received = shell.arg(script).timeout_s(300).ok()?.stdout;
        let seconds = started_at.elapsed().as_secs_f64();
        ensure!(
            received.trim().parse() == Ok(expected_host_bytes),
            "received {received} bytes, not {expected_host_bytes}"
        );
        Ok(f64::from(NETWORK_MIB) / seconds)
    }
}

pub(super) fn run(hearth: Hearth<'_>, bare: &BareQemu, rounds: usize, sizes_gib: &[u32]) -> Result<()> {
    hearth
        .command(&format!("volume create {NAME} --size 10GiB --wait"))
        .ok()?;
    let _volume = CleanupGuard::volume(hearth);
    let vm = hearth.create_vm()?;
    let mut console = Console::open(hearth.command(&format!("vm console {NAME}")))?;
    console.log_in(NAME)?;
    hearth
        .command(&format!("volume attach {NAME} {NAME} --wait"))
        .ok()?;
    let mut hearth_guest = Guest {
        console,
        address: vm.view["address"]
            .as_str()
            .context("the VM has no address")?
            .to_owned(),
        disk: DIRECT_DISK,
        host_shell: &|| Ok(Cmd::new("bash").arg("-c")),
    };
    let mut bare_guest = Guest {
        console: bare.boot()?,
        address: bare::ADDRESS.to_owned(),
        disk: DIRECT_DISK,
        host_shell: &|| bare.host_shell(),
    };

    hearth_guest.prepare()?;
    bare_guest.prepare()?;
    compare(
        "throughput, median MiB/s",
        &[DISK_LOADS, NETWORK_LOADS].concat(),
        &mut hearth_guest,
        &mut bare_guest,
        rounds,
    )?;

    // Repeat the disk loads with the bare guest on its cached disk. The first write allocates that disk.
    bare_guest.disk = CACHED_DISK;
    bare_guest.write_first_gib()?;
    compare(
        "bare QEMU with the page cache",
        &DISK_LOADS,
        &mut hearth_guest,
        &mut bare_guest,
        rounds,
    )?;

    bare_guest.disk = DIRECT_DISK;
    add_layers(hearth, &mut hearth_guest)?;
    measure_small_writes(&mut hearth_guest)?;
    // The reads come first, while the data is still in the lower layers.
    let [write, read] = DISK_LOADS;
    compare(
        "above ten snapshots",
        &[read, write],
        &mut hearth_guest,
        &mut bare_guest,
        rounds,
    )?;
    drop(bare_guest);
    measure_snapshots(hearth, &mut hearth_guest, rounds, sizes_gib)
}

/// Takes snapshots, and rewrites another part of the disk's first GiB before each.
fn add_layers(hearth: Hearth<'_>, guest: &mut Guest<'_>) -> Result<()> {
    for layer in 0..LAYERS {
        let offset_mib = layer * MIB_PER_GIB / LAYERS;
        guest.run_timed(&format!(
            "dd if=/tmp/block of={DIRECT_DISK} bs=1M seek={offset_mib} oflag=direct conv=fsync 2>/dev/null"
        ))?;
        hearth
            .command(&format!("vm snapshot create {NAME} layer{layer} --wait"))
            .ok()?;
    }
    Ok(())
}

/// Prints how much QEMU writes for 4 KiB of the guest's, if each goes to another cluster.
fn measure_small_writes(guest: &mut Guest<'_>) -> Result<()> {
    const WRITES: u32 = 1024;
    const PAGES_PER_MIB: u32 = 256;
    let qemu = QemuProcess::find()?;
    let before = qemu.written_bytes()?;
    let dd = format!(
        "dd if=/tmp/block of={DIRECT_DISK} bs=4k count=1 seek=$(((i-1)*{PAGES_PER_MIB})) oflag=direct"
    );
    guest.run_timed(&format!(
        "(for i in $(seq {WRITES}); do {dd} 2>/dev/null || exit; done)"
    ))?;
    // The flush writes the tables.
    guest.run_timed(&format!(
        "dd if=/dev/null of={DIRECT_DISK} conv=fsync 2>/dev/null"
    ))?;
    let written_kib = f64::from(u32::try_from((qemu.written_bytes()? - before) >> 10)?);
    println!(
        "\nwrites of 4 KiB above a snapshot: {:.2} times their size",
        written_kib / f64::from(WRITES * 4)
    );
    Ok(())
}

/// A row's label, and the function that measures its MiB/s.
type Load = (&'static str, fn(&mut Guest<'_>) -> Result<f64>);
const DISK_LOADS: [Load; 2] = [
    ("disk, write and flush", |guest| guest.write_first_gib()),
    ("disk, read", |guest| guest.read_first_gib()),
];
const NETWORK_LOADS: [Load; 2] = [
    ("TCP, to the guest", |guest| {
        guest.transfer_over_tcp(Direction::ToGuest)
    }),
    ("TCP, from the guest", |guest| {
        guest.transfer_over_tcp(Direction::FromGuest)
    }),
];

/// Runs each load on the two guests in turn, and prints their median rates and ratio.
fn compare(
    title: &str,
    loads: &[Load],
    hearth_guest: &mut Guest<'_>,
    bare_guest: &mut Guest<'_>,
    rounds: usize,
) -> Result<()> {
    println!("\n{title:<29} Hearth     bare   ratio (least to most)");
    for &(label, load) in loads {
        let mut hearth_rates = Vec::new();
        let mut bare_rates = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..rounds {
            let hearth_rate = load(hearth_guest).context(label)?;
            let bare_rate = load(bare_guest).context(label)?;
            hearth_rates.push(hearth_rate);
            bare_rates.push(bare_rate);
            ratios.push(hearth_rate / bare_rate);
        }
        println!(
            "{label:<28} {:>7.0} {:>8.0} {:>7.2} ({:.2} to {:.2})",
            percentile(&hearth_rates, 50),
            percentile(&bare_rates, 50),
            percentile(&ratios, 50),
            percentile(&ratios, 0),
            percentile(&ratios, 100),
        );
    }
    Ok(())
}

fn measure_snapshots(
    hearth: Hearth<'_>,
    guest: &mut Guest<'_>,
    rounds: usize,
    sizes_gib: &[u32],
) -> Result<()> {
    println!("\n`vm snapshot create --wait` of the running VM, in milliseconds   p50 / p99");
    // The throughput loads have already written the first GiB.
    let mut written_gib = 1;
    for &size_gib in sizes_gib {
        for offset_gib in written_gib..size_gib {
            guest.write_gib_at(offset_gib)?;
        }
        written_gib = size_gib;
        let mut times = Vec::new();
        for round in 0..rounds.min(MAX_SNAPSHOT_ROUNDS) {
            let snapshot = hearth.command(&format!("vm snapshot create {NAME} s{size_gib}-{round} --wait"));
            let started_at = Instant::now();
            snapshot.ok()?;
            times.push(started_at.elapsed().as_secs_f64() * 1000.0);
        }
        let label = format!("{size_gib} GiB written");
        println!(
            "{label:<28} {:>7.0} / {:.0}",
            percentile(&times, 50),
            percentile(&times, 99)
        );
    }
    Ok(())
}
