//! Compares backups and restores of a running VM's volume with restic on a file that has the same contents.
//!
//! Both use their defaults to compress, encrypt and write to a new repository on the same disk. Both start
//! with their input evicted from the page cache, and finish when their output is on disk. Half of the data is
//! random and half is text, and none of it can be deduplicated.

use std::fs::{self, File};
use std::io::{BufWriter, Read, Write};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;

use super::cli::{CleanupGuard, Hearth, NAME, Vm};
use crate::bench::measurement::percentile;

/// Amount of data that the guest changes before each incremental backup.
const CHANGES_MIB: [u32; 2] = [32, 256];
const PASSPHRASE: &str = "a passphrase for a benchmark";

/// Named measurements, in the order in which they are printed.
type Measurements = Vec<(String, f64)>;

pub(super) fn run(hearth: Hearth<'_>, parent: &Path, rounds: usize, sizes_gib: &[u32]) -> Result<()> {
    for &gib in sizes_gib {
        let mut results = Vec::new();
        for _ in 0..rounds {
            results.push(run_round(hearth, parent, gib)?);
        }
        println!("\n{gib} GiB: median (least to most)");
        print_spreads(&results);
    }
    Ok(())
}

/// Prints the median and the range of each measurement. All rounds list their measurements in the same order.
fn print_spreads(rounds: &[Measurements]) {
    let Some(first_round) = rounds.first() else { return };
    for (index, (label, _)) in first_round.iter().enumerate() {
        let entries = rounds.iter().filter_map(|round| round.get(index));
        let values: Vec<f64> = entries.map(|(_, value)| *value).collect();
        let [median, min, max] = [50, 0, 100].map(|percent| percentile(&values, percent));
        println!("{label:<42} {median:>7.2} ({min:.2} to {max:.2})");
    }
}

/// Writes a file of `gib` GiB, in which 1 MiB of random bytes alternates with 1 MiB of a web server's log.
fn write_data(path: &Path, gib: u32) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut random = vec![0; 1 << 20];
    let mut text = Vec::new();
    while text.len() < random.len() {
        writeln!(
            text,
            "{} GET /items/{} HTTP/1.1 200 {}",
            text.len(),
            rng.next_u32() % 10_000,
            rng.next_u32()
        )?;
    }
    text.truncate(random.len());
    let mut out = BufWriter::new(File::create(path)?);
    let mut urandom = File::open("/dev/urandom")?;
    // Each pass writes 2 MiB.
    for _ in 0..gib * 512 {
        urandom.read_exact(&mut random)?;
        // Start each page of text with random bytes, so that no two pages are equal.
        for (page, salt) in text.chunks_mut(4096).zip(random.chunks(8)) {
            page[..8].copy_from_slice(salt);
        }
        out.write_all(&random)?;
        out.write_all(&text)?;
    }
    Ok(out.into_inner()?.sync_all()?)
}

/// Drops the files below `path` from the page cache.
fn evict_page_cache(path: &Path) -> Result<()> {
    // With `iflag=nocache count=0`, dd reads nothing and only evicts the file.
    Cmd::new("find")
        .arg(path)
        .words("-type f -exec dd if={} iflag=nocache count=0 status=none ;")
        .timeout_s(600)
        .ok()?;
    Ok(())
}

fn time_command(command: Cmd) -> Result<f64> {
    let started_at = Instant::now();
    command.timeout_s(3600).ok()?;
    Ok(started_at.elapsed().as_secs_f64())
}

struct ResticSeconds {
    backup: f64,
    restore: f64,
}

/// Times restic's backup and restore of the file `disk` in `directory`. The restored file stays there.
fn measure_restic(directory: &Path) -> Result<ResticSeconds> {
    let restic = |args| {
        Cmd::new("restic")
            .words("--repo restic --no-cache")
            .words(args)
            .env("RESTIC_PASSWORD", PASSPHRASE)
            .dir(directory)
    };
    restic("init").ok()?;
    evict_page_cache(directory)?;
    let backup = time_command(restic("backup disk"))?;
    fs::remove_file(directory.join("disk"))?;
    evict_page_cache(directory)?;
    let restore = time_command(restic("restore latest --target ."))?
        + time_command(Cmd::new("sync").arg(directory.join("disk")))?;
    fs::remove_dir_all(directory.join("restic"))?;
    Ok(ResticSeconds { backup, restore })
}

/// Makes the guest overwrite `mib` MiB of its volume, in scattered 4 MiB blocks.
fn modify_volume(hearth: Hearth<'_>, mib: u32) -> Result<()> {
    let last_block = mib / 4 - 1;
    let wait_for_volume = "until [ -b /dev/vdb ]; do sleep 1; done";
    let create_block = "dd if=/dev/urandom of=/tmp/block bs=1M count=4";
    // Each copy of the block starts with its number, so that no two copies are equal.
    let number_block = "echo $i | dd of=/tmp/block conv=notrunc";
    // The copies go to every third block of the volume.
    let write_block = "dd if=/tmp/block of=/dev/vdb bs=4M seek=$((i * 3)) oflag=direct";
    let script = format!(
        "{wait_for_volume}; {create_block} && \
         for i in $(seq 0 {last_block}); do {number_block} && {write_block} || exit; done"
    );
    hearth
        .command(&format!("vm exec {NAME} -- sh -c"))
        .arg(script)
        .ok()?;
    Ok(())
}

#[derive(Default)]
struct PeakMemory {
    /// The peak of the PlasmaVMC server.
    server_mib: f64,
    /// The highest peak among the nodes' agents.
    agent_mib: f64,
}

/// Returns the peak memory since the last call, and resets it.
fn take_peak_memory(hearth: Hearth<'_>) -> Result<PeakMemory> {
    let status = hearth.command("-o json status").run()?.json()?;
    let mut peaks = PeakMemory::default();
    for service in status.as_array().context("no services")? {
        let peak = match service["name"].as_str() {
            Some("plasmavmc") => &mut peaks.server_mib,
            Some(name) if name.starts_with("agent") => &mut peaks.agent_mib,
            _ => continue,
        };
        let pid = &service["pid"];
        let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = text
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:")
            .nth(1);
        let mib = kib.context("no VmHWM")?.parse::<f64>()? / 1024.0;
        *peak = peak.max(mib);
        // Writing 5 resets the process's peak resident set size.
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
    }
    Ok(peaks)
}

/// Measures restic, and then Hearth on the same data: a full backup, incremental backups, replication to
/// another node, and a restore.
fn run_round(hearth: Hearth<'_>, parent: &Path, gib: u32) -> Result<Measurements> {
    let directory = tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(parent.canonicalize()?)?;
    let directory = directory.path();
    let mut measurements = Measurements::new();
    let command = |args: String| hearth.command(&args).dir(directory);
    write_data(&directory.join("disk"), gib)?;
    let restic = measure_restic(directory)?;

    // Create a backup target, and a running VM whose volume holds the data.
    fs::write(directory.join("passphrase"), PASSPHRASE)?;
    command(format!(
        "backup target create {NAME} --passphrase-file passphrase --directory"
    ))
    .arg(directory.join("hearth"))
    .ok()?;
    let _target = CleanupGuard {
        hearth,
        args: format!("backup target delete {NAME}"),
    };
    command(format!("volume create {NAME} --size {gib}GiB --wait")).ok()?;
    let volume = CleanupGuard::volume(hearth);
    command(format!("volume upload {NAME} disk --raw")).ok()?;
    fs::remove_file(directory.join("disk"))?;
    let vm = hearth.create_vm()?;
    command(format!("vm start {NAME} --wait-for guest")).ok()?;
    command(format!("volume attach {NAME} {NAME} --wait")).ok()?;
    let list_backups = || hearth.json(&format!("backup list --target {NAME}"));
    // Open the repository before timing anything, because that runs the key derivation once per server start.
    list_backups()?;
    // This call only resets the peaks.
    take_peak_memory(hearth)?;

    let replicate = |verb: &str| time_command(command(format!("vm replication {verb} {NAME} --wait")));
    let back_up = || time_command(command(format!("backup create {NAME} --target {NAME} --wait")));
    let backup_seconds = back_up()?;
    // The full backup has index 0 in the list, so the incremental ones start at 1.
    for (index, mib) in (1..).zip(CHANGES_MIB) {
        modify_volume(hearth, mib)?;
        measurements.push((format!("incremental backup of {mib} MiB, s"), back_up()?));
        ensure!(
            list_backups()?[index]["incremental"] == true,
            "the backup was full"
        );
    }

    let nodes = hearth.json("node list")?;
    let is_single_node = nodes[1].is_null();
    if is_single_node {
        println!("SKIPPED: replication needs a second node");
    } else {
        measurements.push(("first replication, s".to_owned(), replicate("set --every 24h")?));
        for mib in CHANGES_MIB {
            modify_volume(hearth, mib)?;
            measurements.push((format!("replication of {mib} MiB, s"), replicate("run")?));
        }
    }

    // Delete the VM and its volume, and restore them from the full backup.
    drop(vm);
    drop(volume);
    evict_page_cache(directory)?;
    let backups = list_backups()?;
    let full_backup_id = backups[0]["id"].as_str().context("no backup")?;
    let restore_seconds = time_command(command("vm restore --wait".to_owned()).arg(full_backup_id))?;
    // These guards exist only to be dropped, in reverse order: they delete the restored VM and then its
    // volume.
    let _restored_volume = CleanupGuard::volume(hearth);
    let _restored_vm = Vm {
        hearth,
        view: Value::Null,
    };

    for (label, hearth_seconds, restic_seconds) in [
        ("full backup", backup_seconds, restic.backup),
        ("restore", restore_seconds, restic.restore),
    ] {
        measurements.extend([
            (format!("{label}, s"), hearth_seconds),
            (format!("{label} by restic, s"), restic_seconds),
            (
                format!("{label}, times restic's speed"),
                restic_seconds / hearth_seconds,
            ),
        ]);
    }
    let peaks = take_peak_memory(hearth)?;
    measurements.push(("peak memory of the server, MiB".to_owned(), peaks.server_mib));
    measurements.push(("peak memory of the agent, MiB".to_owned(), peaks.agent_mib));
    Ok(measurements)
}
