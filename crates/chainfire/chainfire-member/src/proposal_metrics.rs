//! Counts the pending and failed Raft proposals of this member, for etcd's metrics.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

/// Counts this member's proposals.
#[derive(Debug, Default)]
pub(crate) struct ProposalMetrics {
    pub(crate) pending: Gauge,
    pub(crate) failed: Counter,
}

/// Tracks a pending proposal. If it is dropped before the proposal is applied, the proposal counts as failed:
/// it was refused, timed out or was abandoned.
pub(crate) struct ProposalGuard<'a> {
    metrics: &'a ProposalMetrics,
    is_applied: bool,
}

impl ProposalMetrics {
    pub(crate) fn begin(&self) -> ProposalGuard<'_> {
        self.pending.inc();
        ProposalGuard {
            metrics: self,
            is_applied: false,
        }
    }
}

impl ProposalGuard<'_> {
    pub(crate) fn mark_applied(mut self) {
        self.is_applied = true;
    }
}

impl Drop for ProposalGuard<'_> {
    fn drop(&mut self) {
        self.metrics.pending.dec();
        if !self.is_applied {
            self.metrics.failed.inc();
        }
    }
}
