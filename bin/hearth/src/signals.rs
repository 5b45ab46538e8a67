//! The signals that ask this program to end.

use anyhow::Result;
#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGINT, SIGTERM and SIGHUP, from the moment of its creation.
#[cfg(unix)]
pub(crate) struct Termination {
    signals: Vec<(&'static str, Signal)>,
}

#[cfg(unix)]
impl Termination {
    pub(crate) fn new() -> Result<Self> {
        const SIGHUP_BIT: u64 = 1;
        let mut signals = vec![
            ("SIGINT", signal(SignalKind::interrupt())?),
            ("SIGTERM", signal(SignalKind::terminate())?),
        ];
        // Under `nohup`, SIGHUP is ignored. Installing a handler would undo that.
        if ignored_signals().is_some_and(|mask| mask & SIGHUP_BIT == 0) {
            signals.push(("SIGHUP", signal(SignalKind::hangup())?));
        }
        Ok(Self { signals })
    }

    /// Returns the name of the next signal.
    pub(crate) async fn recv(&mut self) -> &'static str {
        use std::task::Poll;
        std::future::poll_fn(|context| {
            for (name, signal) in &mut self.signals {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*name);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the mask of the signals that this process ignores, or `None` if it cannot be read.
#[cfg(unix)]
fn ignored_signals() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// Receives Ctrl-C.
#[cfg(windows)]
pub(crate) struct Termination(tokio::signal::windows::CtrlC);

#[cfg(windows)]
impl Termination {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self(tokio::signal::windows::ctrl_c()?))
    }

    pub(crate) async fn recv(&mut self) -> &'static str {
        self.0.recv().await;
        "SIGINT"
    }
}

/// Runs `work`, and drops it on a signal, so that its temporary files are removed.
pub(crate) async fn until_terminated<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut termination = Termination::new()?;
    tokio::select! {
        outcome = work => outcome,
        _ = termination.recv() => Err(crate::failure::interrupted()),
    }
}
