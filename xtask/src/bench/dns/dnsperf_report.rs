//! Parses the statistics that `dnsperf` prints at its end.

use anyhow::{Context, Result, ensure};

pub(super) struct DnsperfReport {
    sent: u64,
    completed: u64,
    /// Looks like `NOERROR 1234 (100.00%)`.
    response_codes: String,
}

impl DnsperfReport {
    pub(super) fn parse(report: &str) -> Result<Self> {
        let text_after = |label: &str| {
            let (_, rest) = report.lines().find_map(|line| line.split_once(label))?;
            Some(rest.trim())
        };
        // These lines start with `Queries` or `Updates`.
        let count = |label: &str| {
            let number = text_after(label).and_then(|rest| rest.split(' ').next()?.parse().ok());
            number.with_context(|| format!("dnsperf's report has no number after `{}`", label.trim()))
        };
        Ok(Self {
            sent: count(" sent:")?,
            completed: count(" completed:")?,
            response_codes: text_after("Response codes:").unwrap_or_default().to_owned(),
        })
    }

    /// Returns the number of responses. All must have the response code `code`.
    pub(super) fn responses_with(&self, code: &str) -> Result<f64> {
        let completed = self.completed;
        let codes = &self.response_codes;
        ensure!(
            codes.starts_with(&format!("{code} {completed} (")),
            "{completed} answers, and not all are {code}: {codes}"
        );
        Ok(completed as f64)
    }

    pub(super) fn answered_percent(&self) -> f64 {
        100.0 * self.completed as f64 / self.sent as f64
    }
}
