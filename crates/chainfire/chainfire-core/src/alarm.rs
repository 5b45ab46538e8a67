//! Alarms: replicated records of a problem with a member, and the commands that are refused while they are
//! active.

use std::collections::BTreeSet;

use crate::{Command, Op, OpError, Txn};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// A member's data exceeds its quota.
    NoSpace,
    /// A member's state differs from that of the other members.
    Corrupt,
}

/// A problem with one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    pub kind: AlarmKind,
    /// ID of the affected member, or 0 if it cannot be determined.
    pub member: u64,
}

/// The set of active alarms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Alarms(BTreeSet<Alarm>);

impl Alarms {
    pub(crate) fn restore(alarms: impl IntoIterator<Item = Alarm>) -> Alarms {
        Alarms(alarms.into_iter().collect())
    }

    /// Activates an alarm. Returns whether it was inactive.
    pub(crate) fn raise(&mut self, alarm: Alarm) -> bool {
        self.0.insert(alarm)
    }

    /// Deactivates an alarm. Returns whether it was active.
    pub(crate) fn clear(&mut self, alarm: Alarm) -> bool {
        self.0.remove(&alarm)
    }

    pub fn is_active(&self, alarm: Alarm) -> bool {
        self.0.contains(&alarm)
    }

    /// Iterates over the active alarms, ordered by kind and member.
    pub fn iter(&self) -> impl Iterator<Item = Alarm> {
        self.0.iter().copied()
    }

    /// Returns the error with which the active alarms refuse `command`, if any.
    ///
    /// Corruption of a known member stops only that member. If the corrupt member is unknown, no copy of the
    /// state can be trusted, so everything except alarm changes and lease expiry is refused. A `NoSpace`
    /// alarm refuses only puts and lease grants, so that clients can still free space.
    pub(crate) fn rejection_for(&self, command: &Command) -> Option<OpError> {
        let unattributed_corruption = Alarm {
            kind: AlarmKind::Corrupt,
            member: 0,
        };
        let is_always_allowed = matches!(command, Command::Alarm(_) | Command::LeaseExpire { .. });
        if self.is_active(unattributed_corruption) && !is_always_allowed {
            return Some(OpError::Corrupt);
        }
        let adds_data = match command {
            Command::Put(_) | Command::LeaseGrant { .. } => true,
            Command::Txn(txn) => contains_put(txn),
            _ => false,
        };
        let is_out_of_space = self.0.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        if adds_data && is_out_of_space {
            return Some(OpError::NoSpace);
        }
        None
    }
}

/// Whether any branch of a transaction contains a put.
fn contains_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(txn) => contains_put(txn),
        Op::Range(_) | Op::Delete(_) | Op::Unset => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeleteRange, KeyRange, Put};

    #[test]
    fn no_space_alarm_refuses_only_commands_that_add_data() {
        let mut alarms = Alarms::default();
        let put = Command::Put(Put::default());
        let nested = Command::Txn(Txn {
            failure: vec![Op::Txn(Txn {
                success: vec![Op::Put(Put::default())],
                ..Txn::default()
            })],
            ..Txn::default()
        });
        let delete = Command::Delete(DeleteRange {
            keys: KeyRange::single(bytes::Bytes::from_static(b"k")),
            prev_kv: false,
        });
        let grant = Command::LeaseGrant {
            id: 1,
            ttl_s: 1,
            generation: 1,
        };
        assert_eq!(alarms.rejection_for(&put), None);

        // Members 7 and 8 run out of space. Raising an active alarm again changes nothing.
        let no_space = |member| Alarm {
            kind: AlarmKind::NoSpace,
            member,
        };
        assert!(alarms.raise(no_space(7)));
        assert!(alarms.raise(no_space(8)));
        assert!(!alarms.raise(no_space(8)));
        for command in [&put, &nested, &grant] {
            assert_eq!(alarms.rejection_for(command), Some(OpError::NoSpace));
        }
        for command in [
            &delete,
            &Command::Compact { revision: 1 },
            &Command::LeaseRevoke { id: 1 },
        ] {
            assert_eq!(alarms.rejection_for(command), None);
        }

        // Puts are refused until the alarms of both members have been cleared.
        assert!(alarms.clear(no_space(7)));
        assert!(!alarms.clear(no_space(7)));
        assert_eq!(
            alarms.rejection_for(&put),
            Some(OpError::NoSpace),
            "another member is full"
        );
        assert!(alarms.clear(no_space(8)));
        assert_eq!(alarms.rejection_for(&put), None);
    }

    #[test]
    fn only_corruption_of_an_unknown_member_blocks_commands() {
        let mut alarms = Alarms::default();
        let corrupt = |member| Alarm {
            kind: AlarmKind::Corrupt,
            member,
        };
        let revoke = Command::LeaseRevoke { id: 1 };
        alarms.raise(corrupt(7));
        assert_eq!(alarms.rejection_for(&revoke), None);
        let unknown_member = 0;
        alarms.raise(corrupt(unknown_member));
        assert_eq!(alarms.rejection_for(&revoke), Some(OpError::Corrupt));
        assert_eq!(
            alarms.rejection_for(&Command::LeaseExpire { leases: vec![] }),
            None
        );
    }
}
