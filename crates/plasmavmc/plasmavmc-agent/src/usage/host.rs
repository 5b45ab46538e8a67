//! The host's counters, from `proc(5)`.

use std::path::Path;

use plasmavmc_client::agent::UsageCounters;

use crate::capacity::parse_kib;

/// `USER_HZ` is 100 on every architecture that Hearth runs on.
const TICK_MS: u64 = 10;
/// The unit of the sector counts in `/proc/diskstats`, regardless of the device's sector size.
const SECTOR_BYTES: u64 = 512;

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

pub(super) fn resident_bytes(pid: u32) -> Option<u64> {
    Some(parse_kib(&read(&format!("/proc/{pid}/status")), "VmRSS:")? << 10)
}

pub(super) fn counters(data_dir: &Path) -> UsageCounters {
    let stat = read("/proc/stat");
    let memory = read("/proc/meminfo");
    let total = parse_kib(&memory, "MemTotal:").map(|kib| kib << 10);
    let available = parse_kib(&memory, "MemAvailable:").map(|kib| kib << 10);
    // Count only physical devices. Partitions, bridges and taps would count the same bytes again.
    let is_hardware = |class: &str, name: &str| Path::new(&format!("/sys/{class}/{name}/device")).exists();
    let disks = disk_totals(&read("/proc/diskstats"), &|name| is_hardware("block", name));
    let devices = read("/proc/thread-self/net/dev");
    // Without a physical interface, fall back to the interface of the default route.
    let network = network_totals(&devices, &|name| is_hardware("class/net", name)).or_else(|| {
        let routes = read("/proc/thread-self/net/route");
        network_totals(&devices, &|name| {
            routes.contains(&format!("\n{name}\t00000000\t"))
        })
    });
    let storage = nix::sys::statvfs::statvfs(data_dir).ok();
    UsageCounters {
        cpu_ms: busy_ms(&stat),
        cpus: Some(stat.matches("\ncpu").count() as u64),
        memory_used_bytes: total
            .zip(available)
            .map(|(total, available)| total.saturating_sub(available)),
        memory_total_bytes: total,
        disk_reads: disks.map(|[reads, ..]| reads),
        disk_read_bytes: disks.map(|[_, read_sectors, ..]| read_sectors * SECTOR_BYTES),
        disk_writes: disks.map(|[.., writes, _]| writes),
        disk_written_bytes: disks.map(|[.., written_sectors]| written_sectors * SECTOR_BYTES),
        network_received_bytes: network.map(|[received, _]| received),
        network_sent_bytes: network.map(|[_, sent]| sent),
        storage_used_bytes: storage
            .map(|fs| fs.blocks().saturating_sub(fs.blocks_free()) * fs.fragment_size()),
        storage_total_bytes: storage.map(|fs| fs.blocks().saturating_mul(fs.fragment_size())),
        ..UsageCounters::default()
    }
}

/// Sums user, nice, system, irq and softirq time. Guest time is included in user time.
fn busy_ms(stat: &str) -> Option<u64> {
    let times = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    Some(
        sum_columns(std::iter::once(times), [0, 1, 2, 5, 6])?
            .iter()
            .sum::<u64>()
            * TICK_MS,
    )
}

/// Returns the total reads, sectors read, writes and sectors written of the selected disks.
fn disk_totals(diskstats: &str, is_selected: &dyn Fn(&str) -> bool) -> Option<[u64; 4]> {
    let is_selected_line = |line: &&str| line.split_whitespace().nth(2).is_some_and(is_selected);
    sum_columns(diskstats.lines().filter(is_selected_line), [3, 5, 7, 9])
}

/// Returns the total bytes received and sent by the selected interfaces.
fn network_totals(devices: &str, is_selected: &dyn Fn(&str) -> bool) -> Option<[u64; 2]> {
    let rows = devices
        .lines()
        .filter_map(|line| line.trim_start().split_once(':'));
    sum_columns(
        rows.filter(|(name, _)| is_selected(name)).map(|(_, row)| row),
        [0, 8],
    )
}

/// Sums the given whitespace-separated columns. Returns `None` if there are no rows or a row is malformed.
fn sum_columns<'a, const N: usize>(
    rows: impl Iterator<Item = &'a str>,
    columns: [usize; N],
) -> Option<[u64; N]> {
    let mut totals = None;
    for row in rows {
        for (total, column) in totals.get_or_insert([0; N]).iter_mut().zip(columns) {
            *total += row.split_whitespace().nth(column)?.parse::<u64>().ok()?;
        }
    }
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_tables_are_summed() {
        assert_eq!(
            busy_ms("cpu  1 2 4 800 1600 8 16 3200 1 0\ncpu0 1 2\n"),
            Some(310)
        );
        let disks = " 8 0 sda 1 0 2 0 3 0 4 0\n 8 1 sda1 1 0 2 0 3 0 4 0\n 8 16 sdb 10 0 20 0 30 0 40 0\n";
        assert_eq!(
            disk_totals(disks, &|name| name.len() == 3),
            Some([11, 22, 33, 44])
        );
        let devices = "Inter-|\n face |\n    lo: 9 0 0 0 0 0 0 0 9 0\n  eth0:100 1 0 0 0 0 0 0 200 2\n";
        assert_eq!(network_totals(devices, &|name| name == "eth0"), Some([100, 200]));
        assert_eq!(network_totals(devices, &|_| false), None);
    }
}
