//! Measures the cutover of a warm import: the bytes that it sends, and its time beside a plain import.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};

use super::cli::{CleanupGuard, Hearth, NAME};
use crate::bench::measurement::percentile;

const BLOCK_BYTES: u64 = 4 << 10;
/// One block in this many changes, so that no two share a chunk. That is the worst case for the digests.
const BLOCKS_PER_CHANGE: usize = 256;

struct Round {
    sent_per_changed_byte: f64,
    cutover_seconds: f64,
    plain_import_seconds: f64,
}

/// Returns the number of bytes changed.
fn change_blocks(disk: &File) -> Result<u64> {
    let mut random = File::open("/dev/urandom")?;
    let mut block = [0; BLOCK_BYTES as usize];
    let mut changed_bytes = 0;
    for index in (0..disk.metadata()?.len() / BLOCK_BYTES).step_by(BLOCKS_PER_CHANGE) {
        random.read_exact(&mut block)?;
        disk.write_all_at(&block, index * BLOCK_BYTES)?;
        changed_bytes += BLOCK_BYTES;
    }
    Ok(changed_bytes)
}

fn measure(hearth: Hearth<'_>, source: &Path, disk: &File) -> Result<Round> {
    let import = |options: &str| -> Result<_> {
        let started = Instant::now();
        let report = hearth
            .command(&format!("-o json vm import {options}"))
            .arg(source)
            .ok()?
            .json()?;
        Ok((started.elapsed().as_secs_f64(), report))
    };
    let delete_on_drop = || CleanupGuard {
        hearth,
        args: format!("vm delete {NAME} --purge --wait"),
    };
    let (plain_import_seconds, _) = import("")?;
    drop(delete_on_drop());

    let _vm = delete_on_drop();
    import("--sync")?;
    let changed_bytes = change_blocks(disk)?;
    let (cutover_seconds, report) = import("--cutover --no-start")?;
    let sent_bytes = report["sent_bytes"]
        .as_f64()
        .context("the report has no `sent_bytes`")?;
    Ok(Round {
        sent_per_changed_byte: sent_bytes / changed_bytes as f64,
        cutover_seconds,
        plain_import_seconds,
    })
}

pub(super) fn run(hearth: Hearth<'_>, parent: &Path, rounds: usize, sizes_gib: &[u32]) -> Result<()> {
    let directory = tempfile::tempdir_in(parent)?;
    let source = directory.path().join("vm.conf");
    fs::write(
        &source,
        format!("name: {NAME}\nmemory: 128\nvirtio0: local:disk.raw,size=1G\n"),
    )?;
    println!("\nGiB   sent per changed byte   cutover, s   plain import, s");
    for &gib in sizes_gib {
        let mut disk = File::create(directory.path().join("disk.raw"))?;
        io::copy(
            &mut File::open("/dev/urandom")?.take(u64::from(gib) << 30),
            &mut disk,
        )?;
        let results = (0..rounds)
            .map(|_| measure(hearth, &source, &disk))
            .collect::<Result<Vec<_>>>()?;
        let median = |figure: fn(&Round) -> f64| percentile(&Vec::from_iter(results.iter().map(figure)), 50);
        println!(
            "{gib:>3} {:>23.2} {:>12.1} {:>17.1}",
            median(|round| round.sent_per_changed_byte),
            median(|round| round.cutover_seconds),
            median(|round| round.plain_import_seconds)
        );
    }
    Ok(())
}
