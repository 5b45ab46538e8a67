//! A problem that a health check has found, and the formatting of its text.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of names listed in one finding.
const MAX_NAMES: usize = 10;

/// How serious a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = HealthSeverity)]
pub enum Severity {
    /// Something is broken.
    Critical,
    /// Something needs attention soon.
    Warning,
}

impl Severity {
    /// The name in the API and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

/// A problem, with its cause and its fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = HealthFinding)]
#[non_exhaustive]
pub struct Finding {
    /// Stable name of the check, such as `node-down`.
    pub check: String,
    /// The severity of the finding.
    pub severity: Severity,
    /// The affected node. Empty if the finding concerns the whole cluster.
    pub node: String,
    /// The project whose resource is affected. Absent for the cluster's own problems.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// What is wrong.
    pub cause: String,
    /// How to fix the problem.
    pub fix: String,
}

impl Finding {
    /// Attributes the finding to a project. Notifications about a project's findings are rate-limited.
    pub(crate) fn in_project(self, project: &str) -> Self {
        Self {
            project: project.to_owned(),
            ..self
        }
    }
}

/// Formats names as `a, b, c and 7 more`.
pub(crate) fn format_list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    hearth_text::format::list(names, MAX_NAMES)
}
