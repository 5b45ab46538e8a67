//! The text of a notification.

use serde::Serialize;

use super::{Alert, Status};
use crate::Severity;

/// The text describes this many alerts, and counts the others.
const MAX_DESCRIBED: usize = 20;

/// One notification. It is the body of a generic webhook.
#[derive(Clone, Debug, Serialize)]
pub struct Message {
    /// The cluster's name.
    pub cluster: String,
    /// Firing if any alert is.
    pub status: Status,
    /// That of the first alert.
    pub severity: Severity,
    /// One line.
    pub title: String,
    /// The alerts, for people.
    pub text: String,
    /// The most urgent first. Empty in a test.
    pub alerts: Vec<Alert>,
}

fn headline(alert: &Alert) -> String {
    let state = match alert.status {
        Status::Firing => alert.severity.as_str(),
        Status::Resolved => "resolved",
    };
    let part = |word: &str, name: &str| {
        if name.is_empty() {
            String::new()
        } else {
            format!(" {word} {name}")
        }
    };
    format!(
        "{state}: {}{}{}",
        alert.check,
        part("on", &alert.node),
        part("in project", &alert.project)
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
    /// `None` without alerts.
    #[must_use]
    pub fn new(cluster: &str, mut alerts: Vec<Alert>) -> Option<Self> {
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

    /// A message that only shows that a target works.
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
