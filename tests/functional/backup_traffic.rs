//! Backups and restores send chunks compressed, and a backup sends only those that its repository lacks.

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, backup_target};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

const MIB: u64 = 1 << 20;
/// More chunks than any stage of a transfer holds at once. The last one is short.
const VOLUME_BYTES: u64 = 41 * MIB;

/// Returns the bytes that the test's network namespace has sent to itself.
fn loopback_bytes() -> Result<u64> {
    let table = fs::read_to_string("/proc/self/net/dev")?;
    let counters = table
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"));
    let received = counters.and_then(|counters| counters.split_whitespace().next());
    Ok(received.context("no loopback device")?.parse()?)
}

/// Runs a command, and checks that it causes less than `limit` bytes of traffic. Returns the id in its output.
fn run_within(platform: &Platform, command: &str, limit: u64) -> Result<String> {
    let before = loopback_bytes()?;
    let output = platform.json(command)?;
    let traffic = loopback_bytes()? - before;
    ensure!(traffic < limit, "`{command}` has sent {traffic} bytes");
    Ok(output["id"].as_str().context("no id")?.to_owned())
}

pub(super) fn check_only_missing_chunks_travel(platform: &Platform) -> Result<()> {
    // Only two bits of each byte are random.
    let mut contents = vec![0; VOLUME_BYTES as usize];
    SmallRng::seed_from_u64(1).fill_bytes(&mut contents);
    contents.iter_mut().for_each(|byte| *byte &= 3);
    let compressed_limit = VOLUME_BYTES / 2;
    let path = platform.sandbox().path().join("traffic.raw");
    fs::write(&path, &contents)?;

    backup_target::directory(platform, "traffic")?;
    for name in ["original", "twin"] {
        for command in [
            format!("vm create {name} --disk 16MiB --memory 96MiB --wait"),
            format!("vm stop {name} --force --wait"),
            format!("volume create {name} --size 41MiB --wait"),
            format!("volume attach {name} {name} --wait"),
            format!("volume upload {name} traffic.raw --raw"),
        ] {
            platform.hearth(&command).dir(platform.sandbox().path()).ok()?;
        }
    }

    let back_up = |args, limit| {
        run_within(
            platform,
            &format!("backup create {args} --target traffic --wait"),
            limit,
        )
    };
    back_up("original", compressed_limit)?;
    // The chunks are confirmed by the VM's earlier backup, by reading them, and by their compressed size.
    back_up("original", 2 * MIB)?;
    back_up("original --full", 2 * MIB)?;
    let backup = back_up("twin", 2 * MIB)?;

    platform.hearth("vm delete twin --purge --wait").ok()?;
    platform.hearth("volume delete twin --purge --wait").ok()?;
    run_within(platform, &format!("vm restore {backup} --wait"), compressed_limit)?;
    platform.hearth("volume download twin --force").arg(&path).ok()?;
    ensure!(fs::read(&path)? == contents, "the restored volume differs");
    Ok(())
}
