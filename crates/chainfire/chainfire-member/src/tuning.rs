//! Settings that only etcd's flags change. Hearth's own members use the defaults.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// `--warning-apply-duration`.
    pub slow_apply: Duration,
    /// `--warning-unary-request-duration`.
    pub slow_request: Duration,
    pub max_learners: usize,
    /// Refuse membership changes that would lose the quorum.
    pub strict_reconfig_check: bool,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            slow_apply: Duration::from_millis(100),
            slow_request: Duration::from_millis(300),
            max_learners: 1,
            strict_reconfig_check: true,
        }
    }
}
