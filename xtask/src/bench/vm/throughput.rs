//! Measures a guest's disk and network throughput, and the time to take a snapshot at each disk size.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::guest::Console;

use super::bare::{self, BareQemu};
use super::cli::{CleanupGuard, Hearth, NAME};
use crate::bench::measurement::percentile;

/// Size of the block of random data in the guest's memory that is written repeatedly.
const BLOCK_MIB: u32 = 32;
/// Amount of data in one disk measurement: one GiB.
const DISK_MIB: u32 = 1024;
/// Amount of data in one network measurement.
const NETWORK_MIB: u32 = 256;
/// Rounds per disk size. A VM can have at most 32 snapshots, and there are two sizes by default.
const MAX_SNAPSHOT_ROUNDS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToGuest,
    FromGuest,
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
    fn time(&mut self, command: &str) -> Result<f64> {
        // The line prints the uptime before and after the command, but only if the command succeeds.
        let line = format!("read a _ </proc/uptime; {command} && read b _ </proc/uptime && echo $a $b");
        let output = self.console.run(&line)?;
        let times: Vec<f64> = output
            .split_whitespace()
            .filter_map(|word| word.parse().ok())
            .collect();
        match times[..] {
            [.., from, to] => Ok(to - from),
            _ => anyhow::bail!("`{command}` failed: {output}"),
        }
    }

    /// Waits for the disk, creates the block of random data, and allocates the disk's first GiB.
    fn prepare(&mut self) -> Result<()> {
        self.time("until [ -b /dev/vdb ]; do sleep 1; done")?;
        self.time(&format!(
            "dd if=/dev/urandom of=/tmp/block bs=1M count={BLOCK_MIB} 2>/dev/null"
        ))?;
        // The first pass allocates the disk's clusters.
        self.write_gib(0)?;
        Ok(())
    }

    /// Writes and flushes the GiB with index `gib`, and returns the throughput in MiB/s.
    fn write_gib(&mut self, gib: u32) -> Result<f64> {
        let first_mib = gib * DISK_MIB;
        let last_mib = (gib + 1) * DISK_MIB - 1;
        let disk = self.disk;
        // The loop writes one copy of the block at each offset `$i`.
        let dd = format!("dd if=/tmp/block of={disk} bs=1M seek=$i oflag=direct conv=fsync 2>/dev/null");
        let seconds = self.time(&format!(
            "(for i in $(seq {first_mib} {BLOCK_MIB} {last_mib}); do {dd} || exit; done)"
        ))?;
        Ok(f64::from(DISK_MIB) / seconds)
    }

    /// Reads the first GiB, and returns the throughput in MiB/s.
    fn read(&mut self) -> Result<f64> {
        let disk = self.disk;
        let dd = format!("dd if={disk} of=/dev/null bs=1M count={DISK_MIB} iflag=direct 2>/dev/null");
        Ok(f64::from(DISK_MIB) / self.time(&dd)?)
    }

    /// Returns the throughput of one TCP connection in MiB/s. The guest closes the connection when it is
    /// done.
    fn network(&mut self, direction: Direction) -> Result<f64> {
        let byte_count = u64::from(NETWORK_MIB) << 20;
        // The guest's script has the connection as its standard input and output, and the host's has it as
        // descriptor 3. The host's script prints how many bytes it has received.
        let (guest_script, host_script, expected) = match direction {
            Direction::ToGuest => {
                // The guest confirms the data with a newline, which is the one byte that the host receives.
                let receive =
                    format!("dd of=/dev/null bs=1M count={NETWORK_MIB} iflag=fullblock 2>/dev/null");
                let send = format!("head -c {byte_count} /dev/zero >&3");
                (format!("{receive}; echo"), format!("{send} && wc -c <&3"), 1)
            }
            Direction::FromGuest => {
                let send = format!("dd if=/dev/zero bs=1M count={NETWORK_MIB} 2>/dev/null");
                (send, "wc -c <&3".to_owned(), byte_count)
            }
        };
        // Listen in the background, and give `nc` a second to start.
        self.console
            .run(&format!("(nc -l -p 5001 -e sh -c '{guest_script}' &); sleep 1"))?;

        let script = format!("exec 3<>/dev/tcp/{}/5001 && {host_script}", self.address);
        let started_at = Instant::now();
        let received = (self.host_shell)()?.arg(script).timeout_s(300).ok()?.stdout;
        let seconds = started_at.elapsed().as_secs_f64();
        ensure!(
            received.trim().parse() == Ok(expected),
            "received {received} bytes, not {expected}"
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
        disk: "/dev/vdb",
        host_shell: &|| Ok(Cmd::new("bash").arg("-c")),
    };
    let mut bare_guest = Guest {
        console: bare.boot()?,
        address: bare::ADDRESS.to_owned(),
        disk: "/dev/vdb",
        host_shell: &|| bare.host_shell(),
    };

    hearth_guest.prepare()?;
    bare_guest.prepare()?;
    compare(
        "throughput, median MiB/s",
        &LOADS,
        &mut hearth_guest,
        &mut bare_guest,
        rounds,
    )?;

    // Repeat the disk loads on the bare guest's disk that uses the host's page cache, after allocating it.
    bare_guest.disk = "/dev/vdc";
    bare_guest.write_gib(0)?;
    let disk_loads = &LOADS[..2];
    compare(
        "bare QEMU with the page cache",
        disk_loads,
        &mut hearth_guest,
        &mut bare_guest,
        rounds,
    )?;
    drop(bare_guest);
    measure_snapshots(hearth, &mut hearth_guest, rounds, sizes_gib)
}

/// A row's label, and the function that measures its MiB/s.
type Load = (&'static str, fn(&mut Guest<'_>) -> Result<f64>);
/// The two disk loads come first, because `run` repeats them.
const LOADS: [Load; 4] = [
    ("disk, write and flush", |guest| guest.write_gib(0)),
    ("disk, read", |guest| guest.read()),
    ("TCP, to the guest", |guest| guest.network(Direction::ToGuest)),
    ("TCP, from the guest", |guest| guest.network(Direction::FromGuest)),
];

/// Runs each load on the two guests in turn, and prints their median rates and ratio.
fn compare(
    title: &str,
    loads: &[Load],
    hearth_side: &mut Guest<'_>,
    bare_side: &mut Guest<'_>,
    rounds: usize,
) -> Result<()> {
    println!("\n{title:<29} Hearth     bare   ratio (least to most)");
    for &(label, load) in loads {
        let mut hearth_rates = Vec::new();
        let mut bare_rates = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..rounds {
            let hearth_rate = load(hearth_side).context(label)?;
            let bare_rate = load(bare_side).context(label)?;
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
        for gib in written_gib..size_gib {
            guest.write_gib(gib)?;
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
