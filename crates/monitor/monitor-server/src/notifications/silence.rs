//! The stored form of a silence, which suppresses matching alerts until it ends.

use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use monitor_client::notifications::Silence;
use monitor_core::alerts::Alert;
use serde::{Deserialize, Serialize};

use super::invalid;

const MAX_DURATION_S: u64 = 365 * 86_400;
const MAX_COMMENT_CHARS: usize = 200;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct SilenceRecord {
    pub(super) check: Option<String>,
    pub(super) node: Option<String>,
    pub(super) project: Option<String>,
    pub(super) comment: String,
    pub(super) created_by: String,
    pub(super) ends_ms: u64,
}

impl SilenceRecord {
    pub(super) fn update(&mut self, duration_s: Option<u64>, comment: Option<&str>) -> Result<(), ApiError> {
        if let Some(seconds) = duration_s {
            if !(1..=MAX_DURATION_S).contains(&seconds) {
                return Err(invalid("a silence must last between a second and 365 days")
                    .hint("to ignore a check for good, exclude it in the target"));
            }
            self.ends_ms = now_ms() + seconds * 1000;
        }
        if let Some(comment) = comment {
            if comment.chars().count() > MAX_COMMENT_CHARS || comment.contains(char::is_control) {
                return Err(invalid(format!(
                    "the comment must be one line of at most {MAX_COMMENT_CHARS} characters"
                )));
            }
            comment.clone_into(&mut self.comment);
        }
        Ok(())
    }

    /// Whether the alert has the silence's check, node and project. A filter that is not set matches any
    /// alert.
    pub(super) fn matches(&self, alert: &Alert) -> bool {
        let pairs = [
            (&self.check, &alert.check),
            (&self.node, &alert.node),
            (&self.project, &alert.project),
        ];
        pairs
            .into_iter()
            .all(|(filter, actual)| filter.as_ref().is_none_or(|filter| filter == actual))
    }

    pub(super) fn into_view(self, id: &str) -> Silence {
        let mut view = Silence::default();
        view.id = id.to_owned();
        view.check = self.check;
        view.node = self.node;
        view.project = self.project;
        view.comment = self.comment;
        view.created_by = self.created_by;
        view.ends_ms = self.ends_ms;
        view
    }
}
