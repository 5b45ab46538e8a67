//! The text of a notification.

use serde::Serialize;

use super::{Alert, Status};
use crate::Severity;

/// Maximum number of alerts described in the text. The rest are only counted.
const MAX_DESCRIBED: usize = 20;

/// A notification. A generic webhook receives it as the JSON body.
#[derive(Clone, Debug, Serialize)]
pub struct Message {
    pub cluster: String,
    /// `Firing` if any alert is firing.
    pub status: Status,
    /// The severity of the first alert.
    pub severity: Severity,
    /// A one-line summary.
    pub title: String,
    /// A human-readable description of the alerts.
    pub text: String,
    /// Sorted with the most urgent first. Empty in a test notification.
    pub alerts: Vec<Alert>,
}

fn headline(alert: &Alert) -> String {
    let state = match alert.status {
        Status::Firing => alert.severity.as_str(),
        Status::Resolved => "resolved",
    };
    let qualifier = |word: &str, name: &str| {
        if name.is_empty() {
            String::new()
        } else {
            format!(" {word} {name}")
        }
    };
    format!(
        "{state}: {}{}{}",
        alert.check,
        qualifier("on", &alert.node),
        qualifier("in project", &alert.project)
    )
}

fn paragraph(alert: &Alert) -> String {
    let headline = headline(alert);
    let cause = alert.cause.replace('\n', "\n  ");
    match alert.status {
        Status::Firing => format!("{headline}\n  {cause}\n  fix: {}\n", alert.fix),
        Status::Resolved if alert.is_event() => format!("{headline}\n  {cause}\n"),
        Status::Resolved => format!("{headline}\n  was: {cause}\n"),
    }
}

impl Message {
    /// Builds a notification, or returns `None` if there are no alerts.
    #[must_use]
    pub fn new(cluster: &str, mut alerts: Vec<Alert>) -> Option<Self> {
        // Firing alerts sort first, then the more severe ones, then the cluster's before those of projects.
        alerts.sort_by_key(|alert| (alert.status, alert.severity, !alert.project.is_empty()));
        let (first, others) = alerts.split_first()?;
        let more = if others.is_empty() {
            String::new()
        } else {
            format!(" (and {} more)", others.len())
        };
        let mut paragraphs: Vec<String> = alerts.iter().take(MAX_DESCRIBED).map(paragraph).collect();
        if alerts.len() > MAX_DESCRIBED {
            paragraphs.push(format!(
                "and {} more; see `hearth status`\n",
                alerts.len() - MAX_DESCRIBED
            ));
        }
        Some(Self {
            cluster: cluster.to_owned(),
            status: first.status,
            severity: first.severity,
            title: format!("[{cluster}] {}{more}", headline(first)),
            text: paragraphs.join("\n"),
            alerts,
        })
    }

    /// Builds a test notification, which verifies that a target works.
    #[must_use]
    pub fn test(cluster: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            status: Status::Resolved,
            severity: Severity::Warning,
            title: format!("[{cluster}] test notification"),
            text: "Notifications reach this target.\n".to_owned(),
            alerts: Vec::new(),
        }
    }
}
