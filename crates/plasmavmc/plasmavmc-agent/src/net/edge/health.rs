//! Health checks of load balancers' backends. The checks take the same path as clients' connections, so they
//! also fail when a backend's node does.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hearth_service::tasks::{Kind, Tasks};
use hearth_types::VmId;
use plasmavmc_core::edge::HealthTracker;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpSocket;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::plan::Check;

const MAX_STATUS_LINE_BYTES: u64 = 256;

/// A load balancer's address and one of its VMs.
pub(super) type BackendId = (IpAddr, VmId);
/// The health of each backend that has been checked, with the reason if it is unhealthy.
pub(super) type Health = BTreeMap<BackendId, Result<(), String>>;

/// How one backend is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Probe {
    /// The address to connect from: this node's cluster address, if the backend is on another node.
    pub(super) source: Option<IpAddr>,
    /// The port on the backend's node that is forwarded to the backend.
    pub(super) relay: SocketAddr,
    pub(super) check: Check,
}

#[derive(Debug, Default)]
struct Results {
    health: Mutex<Health>,
    changed: Arc<Notify>,
}

impl Results {
    fn lock(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs one health check task for each backend.
#[derive(Debug, Default)]
pub(super) struct Checker {
    /// Dropping an entry stops its task.
    running: BTreeMap<BackendId, (Probe, DropGuard)>,
    results: Arc<Results>,
}

impl Checker {
    /// Returns a handle that is notified when a backend's health changes.
    pub(super) fn changed(&self) -> Arc<Notify> {
        self.results.changed.clone()
    }

    pub(super) fn health(&self) -> Health {
        self.results.lock().clone()
    }

    /// Runs exactly these probes. A backend whose probe changes keeps its health until the new probe has a
    /// result.
    pub(super) fn set(&mut self, probes: &BTreeMap<BackendId, Probe>, tasks: &Tasks) {
        self.running
            .retain(|id, (probe, _)| probes.get(id) == Some(&*probe));
        self.results.lock().retain(|id, _| probes.contains_key(id));
        for (id, probe) in probes {
            self.running.entry(*id).or_insert_with(|| {
                let stop = CancellationToken::new();
                let checks = monitor_backend(*id, probe.clone(), self.results.clone());
                let stopped = stop.clone();
                let task_set = tasks.clone();
                tasks.spawn("health check", Kind::Background, async move {
                    tokio::select! {
                        () = checks => {}
                        () = stopped.cancelled() => {}
                        () = task_set.stopping() => {}
                    }
                    Ok(())
                });
                (probe.clone(), stop.drop_guard())
            });
        }
    }
}

/// Schedules a backend's checks and tracks their results. The caller supplies the time.
#[derive(Debug)]
struct Schedule<'a> {
    check: &'a Check,
    tracker: HealthTracker,
    /// When the next check starts, unless the previous one is still running.
    due: Instant,
}

impl<'a> Schedule<'a> {
    fn new(check: &'a Check, now: Instant) -> Self {
        Self {
            check,
            tracker: HealthTracker::default(),
            due: now,
        }
    }

    /// Begins a check, and returns its deadline.
    fn begin(&mut self, now: Instant) -> Instant {
        self.due = now + self.check.interval;
        now + self.check.timeout
    }

    /// Ends a check, and returns whether the backend is healthy.
    fn end(&mut self, passed: bool) -> bool {
        self.tracker.record(
            passed,
            self.check.healthy_threshold,
            self.check.unhealthy_threshold,
        )
    }
}

/// Checks a backend periodically, and records each change of its health in `results`.
async fn monitor_backend(id: BackendId, probe: Probe, results: Arc<Results>) {
    let (balancer_address, vm) = id;
    let check = &probe.check;
    let mut schedule = Schedule::new(check, Instant::now());
    loop {
        tokio::time::sleep_until(schedule.due).await;
        let deadline = schedule.begin(Instant::now());
        let result = match tokio::time::timeout_at(deadline, check_once(balancer_address, &probe)).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {} s", check.timeout.as_secs())),
        };
        let healthy = schedule.end(result.is_ok());
        let mut health = results.lock();
        // Keep the first failure reason, so that a varying reason does not trigger new status reports.
        let has_changed = health.get(&id).is_none_or(|known| known.is_ok() != healthy);
        // `healthy` changes only after several equal results in a row. Until then, the latest result
        // contradicts it and must not be stored.
        let result_agrees = healthy == result.is_ok();
        if has_changed && result_agrees {
            tracing::info!(load_balancer = %balancer_address, %vm, ?result, "backend health changed");
            health.insert(id, result);
            results.changed.notify_one();
        }
    }
}

async fn check_once(balancer_address: IpAddr, probe: &Probe) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    if let Some(source) = probe.source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    let connected = socket.connect(probe.relay).await;
    let mut stream = connected.map_err(|error| io::Error::from(error.kind()))?;
    let Some(path) = &probe.check.http_path else {
        return Ok(());
    };
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {balancer_address}\r\nUser-Agent: hearth-health-check\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut line = Vec::new();
    BufReader::new(stream.take(MAX_STATUS_LINE_BYTES))
        .read_until(b'\n', &mut line)
        .await?;
    match parse_status_code(&line) {
        Some(200..400) => Ok(()),
        Some(status) => Err(io::Error::other(format!("HTTP status {status}"))),
        None => Err(io::Error::other("the response is not HTTP")),
    }
}

fn parse_status_code(line: &[u8]) -> Option<u16> {
    let rest = String::from_utf8_lossy(line.strip_prefix(b"HTTP/1.")?);
    rest.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Simulates how long a backend is still considered healthy after it fails at `failure_time`. With
    /// `is_silent`, checks time out instead of failing immediately.
    fn detection_time(check: &Check, failure_time: Duration, is_silent: bool) -> Duration {
        let mut now = Instant::now();
        let mut schedule = Schedule::new(check, now);
        let failure_time = now + failure_time;
        loop {
            now = now.max(schedule.due);
            let deadline = schedule.begin(now);
            let passed = now <= failure_time;
            if is_silent && !passed {
                now = deadline;
            }
            if !schedule.end(passed) {
                return now - failure_time;
            }
        }
    }

    /// The server's test `a_dead_backend_is_removed_within_five_seconds_by_default` applies the same formula
    /// to the default settings.
    #[test]
    fn failed_backend_is_detected_within_the_documented_time() {
        for (interval_s, timeout_s, failures, expected_s) in
            [(1, 1, 3, 4), (5, 2, 3, 17), (1, 4, 2, 9), (2, 1, 1, 3)]
        {
            let check = Check {
                http_path: None,
                interval: Duration::from_secs(interval_s),
                timeout: Duration::from_secs(timeout_s),
                healthy_threshold: 2,
                unhealthy_threshold: failures,
            };
            // In the worst case, the backend fails just after a check. Each further check starts after the
            // interval or the previous timeout, whichever is longer, and the last check must time out too.
            let documented =
                check.interval + check.interval.max(check.timeout) * (failures - 1) + check.timeout;
            let failure_times = (0..100).map(|tenths| Duration::from_millis(100 * tenths));
            let times = failure_times.flat_map(|failure_time| {
                [false, true].map(|is_silent| detection_time(&check, failure_time, is_silent))
            });
            assert_eq!(times.max(), Some(documented), "{check:?}");
            assert_eq!(documented.as_secs(), expected_s);
        }
    }
}
