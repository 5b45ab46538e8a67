//! Metrics in the Prometheus text format.

use std::fmt::{Display, Write};

use crate::facts::{ClusterFacts, Contact};
use crate::{CHECKS, HealthReport, NodeState};

/// The labels and the value of a sample.
pub type Sample<'a, V> = (Vec<(&'static str, &'a str)>, V);

/// Builds the response to a metrics scrape.
#[derive(Debug, Default)]
pub struct Exposition(String);

impl Exposition {
    /// Starts with the OpenMetrics text that a process serves.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.strip_suffix("# EOF\n").unwrap_or(text).to_owned())
    }

    /// Adds a gauge, unless the text already has a metric family with this name.
    pub fn gauge<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = Sample<'a, V>>,
    ) {
        if !self.begin_family(name, "gauge", help) {
            return;
        }
        for (labels, value) in samples {
            let escape = |value: &str| {
                value
                    .replace('\\', "\\\\")
                    .replace('"', "\\\"")
                    .replace('\n', "\\n")
            };
            let labels = labels
                .iter()
                .map(|(key, value)| format!("{key}=\"{}\"", escape(value)));
            let labels = labels.collect::<Vec<_>>().join(",");
            let _ = match labels.as_str() {
                "" => writeln!(self.0, "{name} {value}"),
                _ => writeln!(self.0, "{name}{{{labels}}} {value}"),
            };
        }
    }

    /// Adds a gauge without labels.
    pub fn value(&mut self, name: &str, help: &str, value: impl Display) {
        self.gauge(name, help, [(vec![], value)]);
    }

    /// Adds the counter `NAME_total`, unless the text already has a metric family with this name.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        if self.begin_family(name, "counter", help) {
            let _ = writeln!(self.0, "{name}_total {value}");
        }
    }

    /// Writes the `HELP` and `TYPE` lines of a metric family. Returns false, and writes nothing, if the
    /// family already exists.
    fn begin_family(&mut self, name: &str, kind: &str, help: &str) -> bool {
        let has_family = |suffix| self.0.contains(&format!("# TYPE {name}{suffix} "));
        let is_new = !has_family("") && !has_family("_total");
        if is_new {
            let _ = writeln!(self.0, "# HELP {name} {help}.\n# TYPE {name} {kind}");
        }
        is_new
    }

    /// Returns the complete OpenMetrics text.
    #[must_use]
    pub fn finish(self) -> String {
        self.0 + "# EOF\n"
    }
}

/// Renders the cluster's findings, and the measurements that they are based on, as metrics.
#[must_use]
pub fn cluster_metrics(facts: &ClusterFacts, report: &HealthReport) -> String {
    let mut text = Exposition::default();
    add_finding_counts(&mut text, report);
    add_machine_states(&mut text, report);
    add_clock_offsets(&mut text, facts);
    add_certificate_expiry(&mut text, facts);
    add_disk_space(&mut text, facts);
    text.finish()
}

fn add_finding_counts(text: &mut Exposition, report: &HealthReport) {
    let mut findings = vec![];
    for check in CHECKS {
        let check_findings = || {
            report
                .findings
                .iter()
                .filter(|finding| finding.check == check.name)
        };
        // Every check has a sample with an empty node label, so that its series exists even without findings.
        let mut nodes: Vec<&str> = check_findings()
            .map(|finding| finding.node.as_str())
            .chain([""])
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        findings.extend(nodes.into_iter().map(|node| {
            let labels = vec![
                ("check", check.name),
                ("severity", check.severity.as_str()),
                ("node", node),
            ];
            (
                labels,
                check_findings().filter(|finding| finding.node == node).count(),
            )
        }));
    }
    text.gauge(
        "hearth_health_findings",
        "Current findings of a health check",
        findings,
    );
}

fn add_machine_states(text: &mut Exposition, report: &HealthReport) {
    let up = report.nodes.iter();
    let up = up.map(|node| {
        (
            vec![("node", node.name.as_str())],
            u8::from(node.state == NodeState::Up),
        )
    });
    text.gauge("hearth_machine_up", "Whether the machine reported its health", up);
}

fn add_clock_offsets(text: &mut Exposition, facts: &ClusterFacts) {
    let offsets = facts.machines.iter().filter_map(|machine| match machine.contact {
        Contact::Reported { clock_offset_ms, .. } => Some((
            vec![("node", machine.name.as_str())],
            clock_offset_ms as f64 / 1000.0,
        )),
        _ => None,
    });
    text.gauge(
        "hearth_clock_offset_seconds",
        "How far the machine's clock is ahead of the monitor's",
        offsets,
    );
}

fn add_certificate_expiry(text: &mut Exposition, facts: &ClusterFacts) {
    let certificates = facts.reported().flat_map(|(machine, node_facts)| {
        let readable = node_facts
            .certificates
            .iter()
            .filter(|certificate| certificate.error.is_none());
        readable.map(|certificate| {
            (
                vec![
                    ("node", machine.name.as_str()),
                    ("name", certificate.name.as_str()),
                ],
                certificate.not_after_s,
            )
        })
    });
    text.gauge(
        "hearth_certificate_expiry_timestamp_seconds",
        "When the certificate expires",
        certificates,
    );
}

fn add_disk_space(text: &mut Exposition, facts: &ClusterFacts) {
    let disks = facts.reported().flat_map(|(machine, node_facts)| {
        let disks = node_facts.disks.iter();
        disks.map(|disk| {
            (
                vec![("node", machine.name.as_str()), ("path", disk.path.as_str())],
                disk,
            )
        })
    });
    let sizes = disks.clone().map(|(labels, disk)| (labels, disk.size_bytes));
    text.gauge(
        "hearth_filesystem_size_bytes",
        "Size of a file system with Hearth's data",
        sizes,
    );
    let available = disks.map(|(labels, disk)| (labels, disk.available_bytes));
    text.gauge("hearth_filesystem_available_bytes", "Its free space", available);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_metrics_are_escaped_and_never_duplicate_a_family() {
        let mut text = Exposition::new("# TYPE a gauge\na 1\n# EOF\n");
        text.value("a", "Again", 2);
        text.gauge("b", "New", [(vec![("path", "/x\"\n\\")], 3)]);
        text.counter("c", "Count", 4);
        assert_eq!(
            text.finish(),
            "# TYPE a gauge\na 1\n# HELP b New.\n# TYPE b gauge\nb{path=\"/x\\\"\\n\\\\\"} 3\n\
             # HELP c Count.\n# TYPE c counter\nc_total 4\n# EOF\n"
        );
    }
}
