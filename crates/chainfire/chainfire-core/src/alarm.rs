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

    pub fn is_on(&self, alarm: Alarm) -> bool {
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
    pub(crate) fn refuse(&self, command: &Command) -> Option<OpError> {
        let unknown = Alarm {
            kind: AlarmKind::Corrupt,
            member: 0,
        };
        if self.is_on(unknown) && !matches!(command, Command::Alarm(_) | Command::LeaseExpire { .. }) {
            return Some(OpError::Corrupt);
        }
        let grows = match command {
            Command::Put(_) | Command::LeaseGrant { .. } => true,
            Command::Txn(txn) => puts(txn),
            _ => false,
        };
        let full = self.0.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        (grows && full).then_some(OpError::NoSpace)
    }
}

/// Whether any branch of a transaction contains a put.
fn puts(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(txn) => puts(txn),
        Op::Range(_) | Op::Delete(_) | Op::Nothing => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeleteRange, KeyRange, Put};

    #[test]
    fn a_full_member_stops_what_grows_and_nothing_else() {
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
            life: 1,
        };
        assert_eq!(alarms.refuse(&put), None);
        let full = |member| Alarm {
            kind: AlarmKind::NoSpace,
            member,
        };
        assert!(alarms.raise(full(7)) && alarms.raise(full(8)) && !alarms.raise(full(8)));
        for command in [&put, &nested, &grant] {
            assert_eq!(alarms.refuse(command), Some(OpError::NoSpace));
        }
        for command in [
            &delete,
            &Command::Compact { revision: 1 },
            &Command::LeaseRevoke { id: 1 },
        ] {
            assert_eq!(alarms.refuse(command), None);
        }
        assert!(alarms.clear(full(7)) && !alarms.clear(full(7)));
        assert_eq!(
            alarms.refuse(&put),
            Some(OpError::NoSpace),
            "another member is full"
        );
        assert!(alarms.clear(full(8)));
        assert_eq!(alarms.refuse(&put), None);
    }

    #[test]
    fn only_a_corruption_that_nobody_can_place_stops_everything() {
        let mut alarms = Alarms::default();
        let corrupt = |member| Alarm {
            kind: AlarmKind::Corrupt,
            member,
        };
        let revoke = Command::LeaseRevoke { id: 1 };
        alarms.raise(corrupt(7));
        assert_eq!(alarms.refuse(&revoke), None);
        alarms.raise(corrupt(0));
        assert_eq!(alarms.refuse(&revoke), Some(OpError::Corrupt));
        assert_eq!(alarms.refuse(&Command::LeaseExpire { leases: vec![] }), None);
    }
}
