//! Compares backups and restores of a running VM's volume with restic on a file that has the same contents.
//!
//! Both use their defaults to compress, encrypt and write to a new repository on the same disk. Both start
//! with their input evicted from the page cache, and finish when their output is on disk. Half of the data is
//! random and half is text, and none of it can be deduplicated. CPU time is that of the whole host, so it
//! includes QEMU, the kernel's threads and the idle cluster.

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
use crate::bench::procfs::{host_cpu_time, proc_field_mib};

/// Amount of data that the guest changes before each incremental backup.
const CHANGES_MIB: [u32; 2] = [32, 256];
const PASSPHRASE: &str = "a passphrase for a benchmark";
const MEASURED_SERVICES: [&str; 2] = ["plasmavmc", "agent"];
const MIB: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;
/// Number of random bytes at the start of each page of text. They make every page unique.
const SALT_BYTES: usize = 8;
/// The value that, written to `/proc/PID/clear_refs`, resets the process's peak resident set size.
const RESET_PEAK_RSS: &str = "5";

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

/// Returns 1 MiB of a made-up web server's log.
fn log_text() -> Result<Vec<u8>> {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut text = Vec::new();
    while text.len() < MIB {
        writeln!(
            text,
            "{} GET /items/{} HTTP/1.1 200 {}",
            text.len(),
            rng.next_u32() % 10_000,
            rng.next_u32()
        )?;
    }
    text.truncate(MIB);
    Ok(text)
}

/// Writes a file of `gib` GiB, in which 1 MiB of random bytes alternates with 1 MiB of text.
fn write_data(path: &Path, gib: u32) -> Result<()> {
    let mut random = vec![0; MIB];
    let mut text = log_text()?;
    let mut out = BufWriter::new(File::create(path)?);
    let mut urandom = File::open("/dev/urandom")?;
    let total_mib = gib * 1024;
    for _ in 0..total_mib / 2 {
        urandom.read_exact(&mut random)?;
        for (page, salt) in text.chunks_mut(PAGE_BYTES).zip(random.chunks(SALT_BYTES)) {
            page[..SALT_BYTES].copy_from_slice(salt);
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

struct Timing {
    wall_s: f64,
    cpu_s: f64,
}

/// Runs the commands one after the other.
fn time_commands(commands: impl IntoIterator<Item = Cmd>) -> Result<Timing> {
    let cpu_before = host_cpu_time()?;
    let started_at = Instant::now();
    for command in commands {
        command.timeout_s(3600).ok()?;
    }
    Ok(Timing {
        wall_s: started_at.elapsed().as_secs_f64(),
        cpu_s: host_cpu_time()?.saturating_sub(cpu_before).as_secs_f64(),
    })
}

fn directory_bytes(path: &Path) -> Result<f64> {
    let output = Cmd::new("du").words("--summarize --bytes").arg(path).ok()?.stdout;
    Ok(output.split_whitespace().next().unwrap_or_default().parse()?)
}

struct ResticResults {
    backup: Timing,
    restore: Timing,
    repository_bytes: f64,
}

/// Times restic's backup and restore of the file `disk` in `directory`. The restored file stays there.
fn measure_restic(directory: &Path) -> Result<ResticResults> {
    let restic = |args| {
        Cmd::new("restic")
            .words("--repo restic --no-cache")
            .words(args)
            .env("RESTIC_PASSWORD", PASSPHRASE)
            .dir(directory)
    };
    restic("init").ok()?;
    evict_page_cache(directory)?;
    let backup = time_commands([restic("backup disk")])?;
    fs::remove_file(directory.join("disk"))?;
    evict_page_cache(directory)?;
    let flush = Cmd::new("sync").arg(directory.join("disk"));
    let restore = time_commands([restic("restore latest --target ."), flush])?;
    let repository_bytes = directory_bytes(&directory.join("restic"))?;
    fs::remove_dir_all(directory.join("restic"))?;
    Ok(ResticResults {
        backup,
        restore,
        repository_bytes,
    })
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

/// Returns the highest peak memory in MiB among the processes of a service since the last call, and resets it.
fn take_peak_memory(hearth: Hearth<'_>, service: &str) -> Result<f64> {
    let mut peak_mib = 0.0_f64;
    for pid in hearth.service_pids(service)? {
        peak_mib = peak_mib.max(proc_field_mib(pid, "status", "VmHWM:")?);
        fs::write(format!("/proc/{pid}/clear_refs"), RESET_PEAK_RSS)?;
    }
    Ok(peak_mib)
}

/// Returns the backups in the benchmark's target as a JSON array, oldest first.
fn list_backups(hearth: Hearth<'_>) -> Result<Value> {
    hearth.json(&format!("backup list --target {NAME}"))
}

fn time_backup(hearth: Hearth<'_>, directory: &Path) -> Result<Timing> {
    let backup = hearth.command(&format!("backup create {NAME} --target {NAME} --wait"));
    time_commands([backup.dir(directory)])
}

/// Times an incremental backup after each of `CHANGES_MIB`. The target must hold just the full backup.
fn measure_incremental_backups(hearth: Hearth<'_>, directory: &Path) -> Result<Measurements> {
    let mut measurements = Measurements::new();
    for (earlier_increments, mib) in CHANGES_MIB.into_iter().enumerate() {
        modify_volume(hearth, mib)?;
        let seconds = time_backup(hearth, directory)?.wall_s;
        measurements.push((format!("incremental backup of {mib} MiB, s"), seconds));
        let backups = list_backups(hearth)?;
        let new_backup = &backups[1 + earlier_increments];
        ensure!(new_backup["incremental"] == true, "the backup was full");
    }
    Ok(measurements)
}

/// Times the VM's first replication to another node, and then one after each of `CHANGES_MIB`.
fn measure_replication(hearth: Hearth<'_>, directory: &Path) -> Result<Measurements> {
    let time_replication = |subcommand: &str| {
        let replication = hearth.command(&format!("vm replication {subcommand} {NAME} --wait"));
        time_commands([replication.dir(directory)]).map(|timing| timing.wall_s)
    };
    // Setting a schedule starts the first replication.
    let first_seconds = time_replication("set --every 24h")?;
    let mut measurements = vec![("first replication, s".to_owned(), first_seconds)];
    for mib in CHANGES_MIB {
        modify_volume(hearth, mib)?;
        measurements.push((format!("replication of {mib} MiB, s"), time_replication("run")?));
    }
    Ok(measurements)
}

fn compare_with_restic(label: &str, hearth: &Timing, restic: &Timing) -> Measurements {
    vec![
        (format!("{label}, s"), hearth.wall_s),
        (format!("{label} by restic, s"), restic.wall_s),
        (
            format!("{label}, times restic's speed"),
            restic.wall_s / hearth.wall_s,
        ),
        (format!("{label}, CPU s"), hearth.cpu_s),
        (format!("{label} by restic, CPU s"), restic.cpu_s),
        (
            format!("{label}, times less CPU than restic"),
            restic.cpu_s / hearth.cpu_s,
        ),
    ]
}

/// Measures restic, and then Hearth on the same data: a full backup, incremental backups, replication to
/// another node, and a restore.
fn run_round(hearth: Hearth<'_>, parent: &Path, gib: u32) -> Result<Measurements> {
    let directory = tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(parent.canonicalize()?)?;
    let directory = directory.path();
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
    let _delete_target_on_drop = CleanupGuard {
        hearth,
        args: format!("backup target delete {NAME}"),
    };
    command(format!("volume create {NAME} --size {gib}GiB --wait")).ok()?;
    let delete_volume_on_drop = CleanupGuard::volume(hearth);
    command(format!("volume upload {NAME} disk --raw")).ok()?;
    fs::remove_file(directory.join("disk"))?;
    let delete_vm_on_drop = hearth.create_vm()?;
    command(format!("vm start {NAME} --wait-for guest")).ok()?;
    command(format!("volume attach {NAME} {NAME} --wait")).ok()?;

    // The server derives the repository's key when it first opens it. Listing does that before the timing.
    list_backups(hearth)?;
    for service in MEASURED_SERVICES {
        take_peak_memory(hearth, service)?;
    }

    let full_backup = time_backup(hearth, directory)?;
    let size_ratio = directory_bytes(&directory.join("hearth"))? / restic.repository_bytes;
    let mut measurements = measure_incremental_backups(hearth, directory)?;
    let nodes = hearth.json("node list")?;
    let has_second_node = !nodes[1].is_null();
    if has_second_node {
        measurements.extend(measure_replication(hearth, directory)?);
    } else {
        println!("SKIPPED: replication needs a second node");
    }

    // Delete the VM and its volume, and restore them from the full backup.
    drop(delete_vm_on_drop);
    drop(delete_volume_on_drop);
    evict_page_cache(directory)?;
    let backups = list_backups(hearth)?;
    let full_backup_id = backups[0]["id"].as_str().context("no backup")?;
    let restore = time_commands([command("vm restore --wait".to_owned()).arg(full_backup_id)])?;
    // Locals are dropped in reverse order, so the restored VM is deleted before its volume.
    let _delete_restored_volume_on_drop = CleanupGuard::volume(hearth);
    let _delete_restored_vm_on_drop = Vm {
        hearth,
        view: Value::Null,
    };

    measurements.extend(compare_with_restic("full backup", &full_backup, &restic.backup));
    measurements.push(("full backup, times restic's size".to_owned(), size_ratio));
    measurements.extend(compare_with_restic("restore", &restore, &restic.restore));
    for service in MEASURED_SERVICES {
        let label = format!("peak memory of {service}, MiB");
        measurements.push((label, take_peak_memory(hearth, service)?));
    }
    Ok(measurements)
}
