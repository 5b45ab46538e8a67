//! Reads the CPU time and memory of processes, and the host's load, from `/proc`.

use std::time::Duration;

use anyhow::{Context, Result};

/// Combined resource usage of a cluster's servers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// CPU time since the servers started.
    pub(super) cpu: Duration,
    /// Current resident memory.
    pub(super) memory_mib: f64,
}

/// Returns the combined resource usage of the processes.
pub(super) fn usage(pids: &[u32]) -> Result<Usage> {
    let mut usage = Usage::default();
    for pid in pids {
        usage.cpu += process_cpu_time(*pid)?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = resident.and_then(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
        usage.memory_mib += kib.unwrap_or(0.0) / 1024.0;
    }
    Ok(usage)
}

/// Returns the CPU time that a process has used so far, including that of its exited children.
pub(super) fn process_cpu_time(pid: u32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The command name can contain spaces, so fields are counted from its closing parenthesis. The four that
    // are summed are `utime`, `stime`, `cutime` and `cstime`.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let tick_counts = fields
        .skip(11)
        .take(4)
        .filter_map(|text| text.parse::<f64>().ok());
    ticks_to_duration(tick_counts.sum())
}

/// Returns the CPU time of a process without its children, in nanoseconds instead of clock ticks.
pub(super) fn precise_cpu_time(pid: u32) -> Result<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed()))?;
    Ok(clock.now()?.into())
}

/// Returns the CPU time of the process's running threads whose name contains `name`.
pub(super) fn threads_cpu_time(pid: u32, name: &str) -> Result<Duration> {
    let mut ticks = 0.0;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited meanwhile.
        let stat = std::fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
        if let Some((thread_name, fields)) = stat.rsplit_once(')')
            && thread_name.contains(name)
        {
            // `utime` and `stime`.
            let tick_counts = fields.split_whitespace().skip(11).take(2);
            ticks += tick_counts
                .filter_map(|text| text.parse::<f64>().ok())
                .sum::<f64>();
        }
    }
    ticks_to_duration(ticks)
}

/// Returns the CPU time that all processes and the kernel have used so far.
pub(super) fn host_cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let totals = stat.lines().next().unwrap_or_default().split_whitespace();
    let ticks: Vec<f64> = totals.filter_map(|text| text.parse().ok()).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = ticks[..] else {
        anyhow::bail!("cannot parse /proc/stat");
    };
    ticks_to_duration(user + nice + system + irq + softirq)
}

fn ticks_to_duration(ticks: f64) -> Result<Duration> {
    let ticks_per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK)?.unwrap_or(100);
    Ok(Duration::from_secs_f64(ticks / ticks_per_second as f64))
}

/// Reads the size on the line of `/proc/<pid>/<file>` that starts with `prefix`, in MiB.
pub(super) fn proc_field_mib(pid: u32, file: &str, prefix: &str) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(prefix));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.with_context(|| format!("no {prefix}"))?.parse::<f64>()? / 1024.0)
}

/// Returns the bytes that a process has requested from block devices so far.
pub(super) fn device_read_bytes(pid: u32) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let value = text.lines().find_map(|line| line.strip_prefix("read_bytes: "));
    Ok(value.context("no read_bytes")?.parse()?)
}

/// Returns a process whose program and arguments contain the given texts.
pub(super) fn find_process(program: &str, argument: &str) -> Result<u32> {
    let matches = |pid: &u32| {
        let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let parts = command_line.split_once('\0');
        parts.is_some_and(|(first, rest)| first.contains(program) && rest.contains(argument))
    };
    let entries = std::fs::read_dir("/proc")?.flatten();
    let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.find(matches)
        .with_context(|| format!("no {program} process has `{argument}`"))
}

/// Returns the one-minute load average.
pub(super) fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace()
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(f64::NAN)
}
