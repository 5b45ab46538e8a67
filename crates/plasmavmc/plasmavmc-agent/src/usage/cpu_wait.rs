//! Counts how long the threads of a process have waited for a CPU.

use std::collections::BTreeMap;
use std::ffi::OsString;

/// The kernel counts by thread, and forgets a thread that ends. This total keeps what such a thread had waited,
/// because a counter that falls looks like a restart.
#[derive(Debug, Default)]
pub(crate) struct CpuWait {
    by_thread_ns: BTreeMap<OsString, u64>,
    total_ns: u64,
}

impl CpuWait {
    /// Reads the threads of the process, and returns the total in milliseconds.
    pub(super) fn read_ms(&mut self, pid: u32) -> Option<u64> {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        let waits_ns = threads.flatten().filter_map(|thread| {
            // The columns are the time on a CPU, the time in a run queue, and the number of time slices.
            let statistics = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
            let wait_ns = statistics.split_whitespace().nth(1)?.parse().ok()?;
            Some((thread.file_name(), wait_ns))
        });
        Some(self.add(waits_ns.collect())? / 1_000_000)
    }

    fn add(&mut self, by_thread_ns: BTreeMap<OsString, u64>) -> Option<u64> {
        if by_thread_ns.is_empty() {
            return None;
        }
        for (thread, wait_ns) in &by_thread_ns {
            let previous_ns = self.by_thread_ns.get(thread).copied().unwrap_or(0);
            self.total_ns += wait_ns.saturating_sub(previous_ns);
        }
        self.by_thread_ns = by_thread_ns;
        Some(self.total_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_does_not_fall_when_a_thread_ends() {
        let mut wait = CpuWait::default();
        assert_eq!(wait.add([("1".into(), 500), ("2".into(), 30)].into()), Some(530));
        assert_eq!(wait.add([("1".into(), 501), ("3".into(), 4)].into()), Some(535));
    }
}
