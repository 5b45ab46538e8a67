//! Warns about slow key-value requests, with the messages that alerts on etcd's log look for.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_service::clock::now_s;

use crate::node::Node;

const MAX_LOGGED_KEY_BYTES: usize = 256;

/// The second in which each warning was last logged. A slow disk delays every request, so each warning is
/// logged at most once a second.
#[derive(Default)]
pub(crate) struct Warnings {
    slow_apply_logged_at_s: AtomicU64,
    slow_request_logged_at_s: AtomicU64,
}

/// Times a request until it is dropped, so cancelled requests are measured too.
pub(super) struct SlowRequestTimer<'a> {
    node: &'a Node,
    request: &'static str,
    key: Bytes,
    started: Instant,
}

impl<'a> SlowRequestTimer<'a> {
    pub(super) fn start(node: &'a Node, request: &'static str, key: &Bytes) -> Self {
        SlowRequestTimer {
            node,
            request,
            key: key.clone(),
            started: Instant::now(),
        }
    }

    fn warn_if_slow(&self, took: Duration, expected: Duration, last_logged_s: &AtomicU64, message: &str) {
        // Only a standalone member, which runs outside a Hearth cluster, logs these warnings. In Hearth, keys
        // contain the names of tenants' resources, and health checks already report slow disks.
        if took <= expected || !self.node.config.is_standalone() {
            return;
        }
        let was_logged_this_second = last_logged_s.swap(now_s(), Ordering::Relaxed) == now_s();
        if was_logged_this_second {
            return;
        }
        let key = self
            .key
            .get(..MAX_LOGGED_KEY_BYTES)
            .unwrap_or(&self.key)
            .escape_ascii();
        tracing::warn!(?took, "expected-duration" = ?expected, request = self.request, %key, "{message}");
    }
}

impl Drop for SlowRequestTimer<'_> {
    fn drop(&mut self) {
        let node = self.node;
        let took = self.started.elapsed();
        if took > node.tuning.slow_apply {
            node.shared.activity.slow_applies.inc();
        }
        self.warn_if_slow(
            took,
            node.tuning.slow_apply,
            &node.warnings.slow_apply_logged_at_s,
            "apply request took too long",
        );
        self.warn_if_slow(
            took,
            node.tuning.slow_request,
            &node.warnings.slow_request_logged_at_s,
            "request stats",
        );
    }
}
