//! Metrics in the Prometheus text format.

use std::collections::BTreeMap;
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
            let pairs: Vec<_> = labels
                .iter()
                .map(|(key, text)| format!("{key}=\"{}\"", escape_label_value(text)))
                .collect();
            if pairs.is_empty() {
                let _ = writeln!(self.0, "{name} {value}");
            } else {
                let _ = writeln!(self.0, "{name}{{{}}} {value}", pairs.join(","));
            }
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

fn escape_label_value(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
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
    let mut samples = vec![];
    for check in CHECKS {
        // Every check has a sample with an empty node label, so that its series exists even without findings.
        let mut counts_by_node: BTreeMap<&str, usize> = BTreeMap::from([("", 0)]);
        for finding in report
            .findings
            .iter()
            .filter(|finding| finding.check == check.name)
        {
            *counts_by_node.entry(finding.node.as_str()).or_default() += 1;
        }
        for (node, count) in counts_by_node {
            let labels = vec![
                ("check", check.name),
                ("severity", check.severity.as_str()),
                ("node", node),
            ];
            samples.push((labels, count));
        }
    }
    text.gauge(
        "hearth_health_findings",
        "Current findings of a health check",
        samples,
    );
}

fn add_machine_states(text: &mut Exposition, report: &HealthReport) {
    let samples = report.nodes.iter().map(|node| {
        let labels = vec![("node", node.name.as_str())];
        let is_up = node.state == NodeState::Up;
        (labels, u8::from(is_up))
    });
    text.gauge(
        "hearth_machine_up",
        "Whether the machine reported its health",
        samples,
    );
}

fn add_clock_offsets(text: &mut Exposition, facts: &ClusterFacts) {
    let mut samples = vec![];
    for machine in &facts.machines {
        if let Contact::Reported { clock_offset_ms, .. } = machine.contact {
            let labels = vec![("node", machine.name.as_str())];
            samples.push((labels, clock_offset_ms as f64 / 1000.0));
        }
    }
    text.gauge(
        "hearth_clock_offset_seconds",
        "How far the machine's clock is ahead of the monitor's",
        samples,
    );
}

fn add_certificate_expiry(text: &mut Exposition, facts: &ClusterFacts) {
    let mut samples = vec![];
    for (machine, node_facts) in facts.reported() {
        for certificate in &node_facts.certificates {
            if certificate.error.is_none() {
                let labels = vec![
                    ("node", machine.name.as_str()),
                    ("name", certificate.name.as_str()),
                ];
                samples.push((labels, certificate.not_after_s));
            }
        }
    }
    text.gauge(
        "hearth_certificate_expiry_timestamp_seconds",
        "When the certificate expires",
        samples,
    );
}

fn add_disk_space(text: &mut Exposition, facts: &ClusterFacts) {
    let mut sizes = vec![];
    let mut available = vec![];
    for (machine, node_facts) in facts.reported() {
        for disk in &node_facts.disks {
            let labels = vec![("node", machine.name.as_str()), ("path", disk.path.as_str())];
            sizes.push((labels.clone(), disk.size_bytes));
            available.push((labels, disk.available_bytes));
        }
    }
    text.gauge(
        "hearth_filesystem_size_bytes",
        "Size of a file system with Hearth's data",
        sizes,
    );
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
