//! Limits the rate at which the connections of one migration send, all together, and counts their disk data.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use plasmavmc_client::migration::MIN_BYTES_PER_SECOND;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The longest burst after a pause. Timers are too coarse to pace each single write.
const MAX_BURST: Duration = Duration::from_millis(50);

/// A rate limit that several streams share.
#[derive(Debug, Clone)]
pub(crate) struct Bandwidth {
    /// 0 means no limit.
    bytes_per_second: u64,
    /// When the next write may start.
    busy_until: Arc<Mutex<Instant>>,
    disk_bytes: Arc<AtomicU64>,
}

impl Bandwidth {
    /// 0 means no limit.
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: match bytes_per_second {
                0 => 0,
                limit => limit.max(MIN_BYTES_PER_SECOND),
            },
            busy_until: Arc::new(Mutex::new(Instant::now())),
            disk_bytes: Arc::default(),
        }
    }

    /// Returns what the streams have written so far, except for the guest's memory.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn limit<S>(&self, stream: S) -> Limited<S> {
        Limited {
            stream,
            bandwidth: self.clone(),
            pause: None,
            carries_memory: false,
        }
    }

    /// Accounts for written bytes. Returns when the writer may go on, or `None` if it need not wait.
    fn charge(&self, bytes: usize, now: Instant) -> Option<Instant> {
        let nanos = (bytes as u64).saturating_mul(1_000_000_000);
        let cost = Duration::from_nanos(nanos.checked_div(self.bytes_per_second)?);
        let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        *busy_until = (*busy_until).max(now.checked_sub(MAX_BURST).unwrap_or(now)) + cost;
        (*busy_until > now).then_some(*busy_until)
    }
}

/// A stream whose writes count against a [`Bandwidth`].
#[derive(Debug)]
pub(crate) struct Limited<S> {
    stream: S,
    bandwidth: Bandwidth,
    pause: Option<Pin<Box<Sleep>>>,
    carries_memory: bool,
}

impl<S> Limited<S> {
    /// Keeps further writes out of [`Bandwidth::disk_bytes`].
    pub(crate) const fn begin_memory(&mut self) {
        self.carries_memory = true;
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Limited<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        if !self.carries_memory {
            self.bandwidth
                .disk_bytes
                .fetch_add(written as u64, Ordering::Relaxed);
        }
        self.pause = self
            .bandwidth
            .charge(written, Instant::now())
            .map(|until| Box::pin(sleep_until(until)));
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Limited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn streams_share_one_limit_with_a_short_burst() {
        let first = Bandwidth::new(64 << 20);
        let second = first.clone();
        let after_a_pause = Instant::now() + Duration::from_secs(60);
        let in_ms = |ms| Some(after_a_pause + Duration::from_millis(ms));
        assert_eq!(first.charge(16 * MIB, after_a_pause), in_ms(200));
        assert_eq!(second.charge(64 * MIB, after_a_pause), in_ms(1200));

        assert_eq!(Bandwidth::new(0).charge(MIB, after_a_pause), None);
        // A limit below the minimum counts as the minimum.
        assert_eq!(Bandwidth::new(1).charge(16 * MIB, after_a_pause), in_ms(950));
    }
}
