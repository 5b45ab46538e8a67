//! Turns request latencies and resource usage into the figures that the benchmarks print.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::procfs::{Usage, usage};

/// Idle time before each measurement.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Servers that use less CPU time than this during `SETTLE_TIME` are idle.
const IDLE_CPU_TIME: Duration = Duration::from_millis(50);
/// Maximum time to wait for servers to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Blocks until the processes have finished their background work, such as compactions after a load.
pub(super) fn wait_until_idle(pids: &[u32]) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < IDLE_TIMEOUT {
        let cpu_before = usage(pids)?.cpu;
        std::thread::sleep(SETTLE_TIME);
        if usage(pids)?.cpu.saturating_sub(cpu_before) < IDLE_CPU_TIME {
            return Ok(());
        }
    }
    eprintln!("the servers are still busy after {IDLE_TIMEOUT:?}; the next figure includes that work");
    Ok(())
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurement {
    pub(super) per_second: f64,
    pub(super) p50_us: u32,
    pub(super) p99_us: u32,
    /// CPU time of all servers per operation.
    pub(super) cpu_us: f64,
    /// Resident memory of all servers at the end of the measurement.
    pub(super) memory_mib: f64,
    pub(super) load_average: f64,
}

/// Computes a measurement from the request latencies and the servers' resource usage over the same period.
pub(super) fn summarize_latencies(
    mut latencies_us: Vec<u32>,
    elapsed: Duration,
    resources: Usage,
    load_average: f64,
) -> Result<Measurement> {
    ensure!(!latencies_us.is_empty(), "no request was answered");
    latencies_us.sort_unstable();
    let percentile = |percent: usize| {
        latencies_us
            .get((latencies_us.len() - 1) * percent / 100)
            .copied()
            .unwrap_or(0)
    };
    Ok(Measurement {
        per_second: latencies_us.len() as f64 / elapsed.as_secs_f64(),
        p50_us: percentile(50),
        p99_us: percentile(99),
        cpu_us: resources.cpu.as_secs_f64() * 1e6 / latencies_us.len() as f64,
        memory_mib: resources.memory_mib,
        load_average,
    })
}

pub(super) fn micros_since(sent_at: Instant) -> u32 {
    u32::try_from(sent_at.elapsed().as_micros()).unwrap_or(u32::MAX)
}

pub(super) fn median<T>(samples: &[T], value_of: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = samples.iter().map(value_of).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the given percentile of the values, or NaN if there are none.
pub(super) fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let index = (sorted.len() * percent / 100).min(sorted.len().saturating_sub(1));
    sorted.get(index).copied().unwrap_or(f64::NAN)
}
