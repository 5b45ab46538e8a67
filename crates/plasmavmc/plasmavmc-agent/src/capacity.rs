//! Reads the host's memory size, disk size and NUMA topology from the kernel.

use std::path::Path;

use plasmavmc_client::agent::NumaCell;

/// Maximum number of NUMA cells that are reported.
const MAX_CELLS: u32 = 64;

/// Returns the host's total memory in MiB, or 0 if it cannot be read.
pub(crate) fn memory_mib() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    parse_kib(&text, "MemTotal:").map_or(0, |kib| kib >> 10)
}

/// Returns the size of the file system that contains `path`, or 0 if it cannot be read.
pub(crate) fn disk_bytes(path: &Path) -> u64 {
    nix::sys::statvfs::statvfs(path).map_or(0, |stats| stats.blocks().saturating_mul(stats.fragment_size()))
}

/// Reads the NUMA cells, in order, from a directory such as `/sys/devices/system/node`. Returns an empty list
/// if the host has only one cell.
pub(crate) fn numa_cells(dir: &Path) -> Vec<NumaCell> {
    let read_cell = |number: u32| {
        let read = |file: &str| std::fs::read_to_string(dir.join(format!("node{number}/{file}"))).ok();
        let cpu_list = read("cpulist")?;
        let vcpus = count_cpus(&cpu_list)?;
        let meminfo = read("meminfo")?;
        let memory_kib = parse_kib(&meminfo, "MemTotal:")?;
        Some(NumaCell {
            vcpus,
            memory_bytes: memory_kib << 10,
        })
    };
    let cells: Vec<NumaCell> = (0..MAX_CELLS).map_while(read_cell).collect();
    if cells.len() < 2 { Vec::new() } else { cells }
}

/// Returns the number of CPUs in a list such as `0-3,8`.
fn count_cpus(list: &str) -> Option<u32> {
    let parts = list.trim().split(',').filter(|part| !part.is_empty());
    parts
        .map(|part| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first: u32 = first.parse().ok()?;
            let last: u32 = last.parse().ok()?;
            last.checked_sub(first)?.checked_add(1)
        })
        .sum()
}

/// Parses the value in kB from the line of a `meminfo` file that contains `label`.
pub(crate) fn parse_kib(text: &str, label: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.contains(label))?;
    line.trim()
        .strip_suffix("kB")?
        .split_whitespace()
        .last()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numa_cells_are_parsed_from_sysfs() {
        let dir = tempfile::tempdir().unwrap();
        assert!(numa_cells(dir.path()).is_empty());
        // Add one cell at a time, with five and four CPUs, and with 2 MiB of memory each.
        for (number, cpus) in ["0-3,8\n", "4-7\n"].into_iter().enumerate() {
            let cell = dir.path().join(format!("node{number}"));
            std::fs::create_dir(&cell).unwrap();
            std::fs::write(cell.join("cpulist"), cpus).unwrap();
            let memory = format!("Node {number} MemTotal:       2048 kB\nNode {number} MemFree: 1 kB\n");
            std::fs::write(cell.join("meminfo"), memory).unwrap();
            let parsed = numa_cells(dir.path());
            if number == 0 {
                assert!(parsed.is_empty(), "a single cell is not reported");
            } else {
                let parsed: Vec<_> = parsed.iter().map(|c| (c.vcpus, c.memory_bytes)).collect();
                assert_eq!(parsed, [(5, 2 << 20), (4, 2 << 20)]);
            }
        }
        assert_eq!(count_cpus("3-1"), None);
        assert!(memory_mib() > 0);
    }
}
