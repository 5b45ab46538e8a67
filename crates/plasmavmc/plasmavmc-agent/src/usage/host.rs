//! The host's counters, from `proc(5)`.

use std::path::Path;

use plasmavmc_client::agent::UsageCounters;

use crate::capacity::parse_kib;

/// `USER_HZ` is 100 on every architecture that Hearth runs on.
const TICK_MS: u64 = 10;
/// The unit of the sector counts in `/proc/diskstats`, regardless of the device's sector size.
const SECTOR_BYTES: u64 = 512;
/// Columns of the `cpu` line of `/proc/stat`, after its label: user, nice, system, irq and softirq time.
/// Guest time is included in user time.
const CPU_BUSY_COLUMNS: [usize; 5] = [0, 1, 2, 5, 6];
/// The column of `/proc/diskstats` that holds the device name.
const DISK_NAME_COLUMN: usize = 2;
/// Columns of `/proc/diskstats`: reads, sectors read, writes and sectors written.
const DISK_COLUMNS: [usize; 4] = [3, 5, 7, 9];
/// Columns of `/proc/net/dev`, after the interface name: bytes received and bytes sent.
const NETWORK_COLUMNS: [usize; 2] = [0, 8];

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

pub(super) fn resident_bytes(pid: u32) -> Option<u64> {
    let status = read(&format!("/proc/{pid}/status"));
    parse_kib(&status, "VmRSS:").map(|kib| kib << 10)
}

/// Whether a device is physical. Partitions, bridges and taps would count the same bytes a second time.
fn is_hardware(sysfs_dir: &str, name: &str) -> bool {
    Path::new(&format!("/sys/{sysfs_dir}/{name}/device")).exists()
}

/// Returns the bytes received and sent by the physical interfaces. If there are none, returns those of the
/// interface that has the default route.
fn host_traffic() -> Option<[u64; 2]> {
    let devices = read("/proc/thread-self/net/dev");
    if let Some(totals) = network_totals(&devices, &|name| is_hardware("class/net", name)) {
        return Some(totals);
    }
    // Each route begins with its interface and its destination, which is all zeros for the default route.
    let routes = read("/proc/thread-self/net/route");
    let has_default_route = |name: &str| routes.contains(&format!("\n{name}\t00000000\t"));
    network_totals(&devices, &has_default_route)
}

pub(super) fn counters(data_dir: &Path) -> UsageCounters {
    let stat = read("/proc/stat");
    let memory = read("/proc/meminfo");
    let total = parse_kib(&memory, "MemTotal:").map(|kib| kib << 10);
    let available = parse_kib(&memory, "MemAvailable:").map(|kib| kib << 10);
    let disks = disk_totals(&read("/proc/diskstats"), &|name| is_hardware("block", name));
    let network = host_traffic();
    let storage = nix::sys::statvfs::statvfs(data_dir).ok();
    UsageCounters {
        cpu_ms: busy_ms(&stat),
        // Each CPU has a line `cpuN`. The summary line `cpu` comes first, so no newline precedes it.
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

fn busy_ms(stat: &str) -> Option<u64> {
    let times = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let busy_ticks = sum_columns(std::iter::once(times), CPU_BUSY_COLUMNS)?;
    Some(busy_ticks.iter().sum::<u64>() * TICK_MS)
}

/// Returns the total reads, sectors read, writes and sectors written of the selected disks.
fn disk_totals(diskstats: &str, is_selected: &dyn Fn(&str) -> bool) -> Option<[u64; 4]> {
    let is_selected_line = |line: &&str| {
        line.split_whitespace()
            .nth(DISK_NAME_COLUMN)
            .is_some_and(is_selected)
    };
    sum_columns(diskstats.lines().filter(is_selected_line), DISK_COLUMNS)
}

/// Returns the total bytes received and sent by the selected interfaces.
fn network_totals(devices: &str, is_selected: &dyn Fn(&str) -> bool) -> Option<[u64; 2]> {
    let selected_rows = devices
        .lines()
        .filter_map(|line| line.trim_start().split_once(':'))
        .filter(|(name, _)| is_selected(name))
        .map(|(_, row)| row);
    sum_columns(selected_rows, NETWORK_COLUMNS)
}

/// Sums the given whitespace-separated columns. Returns `None` if there are no rows or a row is malformed.
fn sum_columns<'a, const N: usize>(
    rows: impl Iterator<Item = &'a str>,
    columns: [usize; N],
) -> Option<[u64; N]> {
    let mut totals = [0; N];
    let mut has_rows = false;
    for row in rows {
        has_rows = true;
        for (total, column) in totals.iter_mut().zip(columns) {
            let field = row.split_whitespace().nth(column)?;
            *total += field.parse::<u64>().ok()?;
        }
    }
    has_rows.then_some(totals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_tables_are_summed() {
        // The busy columns add up to 1 + 2 + 4 + 8 + 16 = 31 ticks of 10 ms.
        assert_eq!(
            busy_ms("cpu  1 2 4 800 1600 8 16 3200 1 0\ncpu0 1 2\n"),
            Some(310)
        );
        let disks = " 8 0 sda 1 0 2 0 3 0 4 0\n 8 1 sda1 1 0 2 0 3 0 4 0\n 8 16 sdb 10 0 20 0 30 0 40 0\n";
        // Select `sda` and `sdb`, but not the partition `sda1`.
        assert_eq!(
            disk_totals(disks, &|name| name.len() == 3),
            Some([11, 22, 33, 44])
        );
        let devices = "Inter-|\n face |\n    lo: 9 0 0 0 0 0 0 0 9 0\n  eth0:100 1 0 0 0 0 0 0 200 2\n";
        assert_eq!(network_totals(devices, &|name| name == "eth0"), Some([100, 200]));
        assert_eq!(network_totals(devices, &|_| false), None);
    }
}
