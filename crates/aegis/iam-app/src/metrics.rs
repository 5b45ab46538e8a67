//! Aegis's Prometheus metrics. Their names and help texts are defined only here.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Labels = [(&'static str, &'static str); 1];

/// Aegis's metrics. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    sign_ins: Family<Labels, Counter>,
    changes: Family<Labels, Counter>,
    sessions_ended: Family<Labels, Counter>,
    audit_records: Gauge,
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "aegis_sign_ins",
            "Sign-in attempts, by outcome",
            self.sign_ins.clone(),
        );
        registry.register(
            "aegis_changes",
            "Policy changes, by permission used",
            self.changes.clone(),
        );
        registry.register(
            "aegis_sessions_ended",
            "Sessions revoked, by reason; session.refresh-reuse indicates a stolen token or a faulty client",
            self.sessions_ended.clone(),
        );
        registry.register(
            "aegis_audit_records",
            "Records written to the audit log, as last seen by this server",
            self.audit_records.clone(),
        );
    }

    pub(crate) fn set_audit_records(&self, records: u64) {
        self.audit_records.set(i64::try_from(records).unwrap_or(i64::MAX));
    }

    pub(crate) fn record_sign_in(&self, succeeded: bool) {
        let outcome = if succeeded { "ok" } else { "refused" };
        self.sign_ins.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub(crate) fn record_policy_change(&self, action: &'static str) {
        self.changes.get_or_create(&[("action", action)]).inc();
    }

    pub(crate) fn record_session_end(&self, reason: &'static str) {
        self.sessions_ended.get_or_create(&[("why", reason)]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_exported_with_help_text() {
        let metrics = Metrics::default();
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        metrics.record_sign_in(false);
        metrics.record_policy_change("iam.user.create");
        metrics.record_session_end("session.revoke");
        metrics.set_audit_records(7);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "aegis_sign_ins_total{outcome=\"refused\"} 1",
            "aegis_changes_total{action=\"iam.user.create\"} 1",
            "aegis_sessions_ended_total{why=\"session.revoke\"} 1",
            "aegis_audit_records 7",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        assert_eq!(text.matches("# HELP").count(), 4);
    }
}
