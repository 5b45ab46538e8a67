//! The storage quota. A member that exceeds it raises a `NOSPACE` alarm, and clears the alarm automatically
//! once it is below the quota again.
//!
//! ```text
//!             stored > quota                   stored <= quota - margin, after deletes and a compaction
//!   no alarm ────────────────> NOSPACE raised ─────────────────────────────────────────────────────────> no alarm
//! ```
//! The quota counts logical bytes: the keys and values of the changes that have not been reclaimed. The size
//! of the engine's files does not matter, so no defragmentation is needed to clear the alarm.

use std::time::Duration;

use chainfire_client::wire::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction};
use chainfire_core::{Alarm, AlarmKind};
use hearth_service::clock::next_tick;

use crate::{
    node::Node,
    state::{convert, members::MEMBER_ENTRIES_LEVEL, record::LogBody},
};

/// How often usage is checked while keys are being written or the alarm is active.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle member checks. It must still check, because an operator can raise the alarm without a
/// write.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The alarm is cleared only when usage is at least `quota / MARGIN_DIVISOR` below the quota.
const MARGIN_DIVISOR: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AlarmTransition {
    Raise,
    Clear,
}

fn next_transition(stored: u64, quota: u64, is_raised: bool) -> Option<AlarmTransition> {
    if stored > quota && !is_raised {
        Some(AlarmTransition::Raise)
    } else if is_raised && stored <= quota - quota / MARGIN_DIVISOR {
        Some(AlarmTransition::Clear)
    } else {
        None
    }
}

/// Builds the log entry that raises or clears an alarm.
pub(crate) fn alarm_request(action: AlarmAction, alarm: Alarm) -> LogBody {
    let wire_alarm = convert::alarm(alarm);
    LogBody::Alarm(AlarmRequest {
        action: action.into(),
        member_id: wire_alarm.member_id,
        alarm: wire_alarm.alarm,
    })
}

/// Raises or clears this member's alarm as needed. Returns whether the member is idle, which means that the
/// alarm is not raised and need not be.
pub(crate) async fn update(node: &Node) -> bool {
    let _guard = node.updating_alarm.lock().await;
    let quota = node.config.quota_bytes;
    let alarm = Alarm {
        kind: AlarmKind::NoSpace,
        member: node.id,
    };
    let stored = node.shared.live_bytes();
    let is_raised = node.shared.store().alarms().is_active(alarm);
    let action = match next_transition(stored, quota, is_raised) {
        None => None,
        Some(AlarmTransition::Raise) => Some(AlarmAction::Activate),
        Some(AlarmTransition::Clear) => Some(AlarmAction::Deactivate),
    };
    // A member of an earlier release would stop on this log entry. The cluster's feature level shows whether
    // every member supports the entry.
    if let Some(action) = action
        && node.shared.members().level() >= MEMBER_ENTRIES_LEVEL
    {
        match node.propose(alarm_request(action, alarm)).await {
            Ok(_) if action == AlarmAction::Activate => {
                tracing::error!(
                    stored,
                    quota,
                    "quota exceeded: puts are refused until keys are deleted and history is compacted"
                );
            }
            Ok(_) => tracing::info!(stored, quota, "below the quota again: puts are accepted"),
            Err(error) => tracing::warn!(%error, "cannot update the quota alarm yet"),
        }
    }
    !is_raised && action.is_none()
}

/// Keeps the quota alarm up to date. Never returns.
pub(crate) async fn run(node: &Node) {
    let mut revisions = node.shared.revisions();
    loop {
        revisions.mark_unchanged();
        let is_idle = update(node).await;
        if is_idle {
            tokio::select! {
                // After a write, still wait for `CHECK_INTERVAL`, so that not every write causes a check.
                Ok(()) = revisions.changed() => {}
                () = next_tick(IDLE_CHECK_INTERVAL) => continue,
            }
        }
        next_tick(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_is_raised_above_the_quota_and_cleared_below_the_margin() {
        // The margin is 6400 / 64 = 100 bytes. The last argument is whether the alarm is raised.
        let quota = 6400;
        assert_eq!(next_transition(6400, quota, false), None);
        assert_eq!(next_transition(6401, quota, false), Some(AlarmTransition::Raise));
        assert_eq!(next_transition(6401, quota, true), None);
        assert_eq!(
            next_transition(6301, quota, true),
            None,
            "still within the margin"
        );
        assert_eq!(next_transition(6300, quota, true), Some(AlarmTransition::Clear));
        assert_eq!(
            next_transition(0, 0, true),
            Some(AlarmTransition::Clear),
            "a quota of zero"
        );
    }
}
