//! Compares backups and restores of a running VM's volume with restic on a file that has the same contents.
//!
//! Both use their defaults to compress, encrypt and write to a new repository on the same disk. Both start
//! with their input evicted from the page cache, and finish when their output is on disk. Half of the data is
//! random and half is text, and none of it can be deduplicated.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;

use super::{CleanUp, Hearth, NAME, Vm, percentile};

/// Amount of data that the guest changes before each incremental backup.
const CHANGES_MIB: [u32; 2] = [32, 256];
const PASSPHRASE: &str = "a passphrase for a benchmark";

/// Named measurements, in the order in which they are printed.
type Figures = Vec<(String, f64)>;

pub(super) fn run(hearth: Hearth<'_>, parent: &Path, rounds: usize, sizes_gib: &[u32]) -> Result<()> {
    for &gib in sizes_gib {
        let all = (0..rounds)
            .map(|_| round(hearth, parent, gib))
            .collect::<Result<Vec<_>>>()?;
        println!("\n{gib} GiB: median (least to most)");
        for (index, (what, _)) in all.first().into_iter().flatten().enumerate() {
            let values: Vec<f64> = all
                .iter()
                .filter_map(|figures| Some(figures.get(index)?.1))
                .collect();
            let [median, least, most] = [50, 0, 100].map(|percent| percentile(&values, percent));
            println!("{what:<42} {median:>7.2} ({least:.2} to {most:.2})");
        }
    }
    Ok(())
}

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
    let mut noise = File::open("/dev/urandom")?;
    for _ in 0..gib * 512 {
        std::io::Read::read_exact(&mut noise, &mut random)?;
        // Start each page of text with random bytes, so that no two pages are equal.
        for (page, salt) in text.chunks_mut(4096).zip(random.chunks(8)) {
            page.split_at_mut(8).0.copy_from_slice(salt);
        }
        out.write_all(&random)?;
        out.write_all(&text)?;
    }
    Ok(out.into_inner()?.sync_all()?)
}

/// Drops the files below `path` from the page cache.
fn evict(path: &Path) -> Result<()> {
    Cmd::new("find")
        .arg(path)
        .words("-type f -exec dd if={} iflag=nocache count=0 status=none ;")
        .limit_s(600)
        .ok()
        .map(drop)
}

fn seconds(command: Cmd) -> Result<f64> {
    let begin = Instant::now();
    command.limit_s(3600).ok()?;
    Ok(begin.elapsed().as_secs_f64())
}

/// Returns the seconds that restic takes to back up and to restore the file `disk`.
fn restic(directory: &Path) -> Result<[f64; 2]> {
    let restic = |words| {
        Cmd::new("restic")
            .words("--repo restic --no-cache")
            .words(words)
            .env("RESTIC_PASSWORD", PASSPHRASE)
            .dir(directory)
    };
    restic("init").ok()?;
    evict(directory)?;
    let backup = seconds(restic("backup disk"))?;
    fs::remove_file(directory.join("disk"))?;
    evict(directory)?;
    let restore = seconds(restic("restore latest --target ."))?
        + seconds(Cmd::new("sync").arg(directory.join("disk")))?;
    fs::remove_dir_all(directory.join("restic"))?;
    Ok([backup, restore])
}

/// Makes the guest overwrite `mib` MiB of its volume, in scattered 4 MiB blocks.
fn change(hearth: Hearth<'_>, mib: u32) -> Result<()> {
    let script = format!(
        "until [ -b /dev/vdb ]; do sleep 1; done; dd if=/dev/urandom of=/tmp/block bs=1M count=4 && for i in $(seq 0 {}); do \
         echo $i | dd of=/tmp/block conv=notrunc && dd if=/tmp/block of=/dev/vdb bs=4M seek=$((i * 3)) oflag=direct || exit; done",
        mib / 4 - 1
    );
    hearth
        .command(&format!("vm exec {NAME} -- sh -c"))
        .arg(script)
        .ok()
        .map(drop)
}

/// Returns the peak memory of PlasmaVMC and of the largest agent since the last call, in MiB.
fn peak_memory(hearth: Hearth<'_>) -> Result<[f64; 2]> {
    let status = hearth.command("-o json status").run()?.json()?;
    let [mut server, mut agent] = [0.0_f64; 2];
    for service in status.as_array().context("no services")? {
        let peak = match service["name"].as_str() {
            Some("plasmavmc") => &mut server,
            Some(name) if name.starts_with("agent") => &mut agent,
            _ => continue,
        };
        let text = fs::read_to_string(format!("/proc/{}/status", service["pid"]))?;
        let kib = text
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:")
            .nth(1);
        *peak = peak.max(kib.context("no VmHWM")?.parse::<f64>()? / 1024.0);
        // Writing 5 resets the process's peak resident set size.
        fs::write(format!("/proc/{}/clear_refs", service["pid"]), "5")?;
    }
    Ok([server, agent])
}

fn round(hearth: Hearth<'_>, parent: &Path, gib: u32) -> Result<Figures> {
    let directory = tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(parent.canonicalize()?)?;
    let directory = directory.path();
    let mut figures = Figures::new();
    let command = |words: String| hearth.command(&words).dir(directory);
    write_data(&directory.join("disk"), gib)?;
    let theirs = restic(directory)?;

    fs::write(directory.join("passphrase"), PASSPHRASE)?;
    command(format!(
        "backup target create {NAME} --passphrase-file passphrase --directory"
    ))
    .arg(directory.join("hearth"))
    .ok()?;
    let _target = CleanUp(hearth, format!("backup target delete {NAME}"));
    command(format!("volume create {NAME} --size {gib}GiB --wait")).ok()?;
    let volume = CleanUp::volume(hearth);
    command(format!("volume upload {NAME} disk --raw")).ok()?;
    fs::remove_file(directory.join("disk"))?;
    let vm = hearth.create_vm()?;
    command(format!("vm start {NAME} --wait-for guest")).ok()?;
    command(format!("volume attach {NAME} {NAME} --wait")).ok()?;
    let list = || hearth.json(&format!("backup list --target {NAME}"));
    // Open the repository before timing anything, because that runs the key derivation once per server start.
    list()?;
    peak_memory(hearth)?;
    let replicate = |verb: &str| seconds(command(format!("vm replication {verb} {NAME} --wait")));
    let back_up = || seconds(command(format!("backup create {NAME} --target {NAME} --wait")));
    let backup = back_up()?;
    for (index, mib) in (1..).zip(CHANGES_MIB) {
        change(hearth, mib)?;
        figures.push((format!("incremental backup of {mib} MiB, s"), back_up()?));
        ensure!(list()?[index]["incremental"] == true, "the backup was full");
    }
    if hearth.json("node list")?[1].is_null() {
        println!("SKIPPED: replication needs a second node");
    } else {
        figures.push(("first replication, s".to_owned(), replicate("set --every 24h")?));
        for mib in CHANGES_MIB {
            change(hearth, mib)?;
            figures.push((format!("replication of {mib} MiB, s"), replicate("run")?));
        }
    }
    drop((vm, volume));
    evict(directory)?;
    let restore = seconds(
        command("vm restore --wait".to_owned()).arg(list()?[0]["id"].as_str().context("no backup")?),
    )?;
    let _restored = (
        Vm {
            hearth,
            show: Value::Null,
        },
        CleanUp::volume(hearth),
    );
    for ((what, ours), theirs) in [("full backup", backup), ("restore", restore)]
        .into_iter()
        .zip(theirs)
    {
        figures.extend([
            (format!("{what}, s"), ours),
            (format!("{what} by restic, s"), theirs),
            (format!("{what}, times restic's speed"), theirs / ours),
        ]);
    }
    figures.extend(
        ["server", "agent"]
            .map(|process| format!("peak memory of the {process}, MiB"))
            .into_iter()
            .zip(peak_memory(hearth)?),
    );
    Ok(figures)
}
