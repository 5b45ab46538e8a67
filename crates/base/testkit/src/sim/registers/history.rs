//! Checks a history of register operations for linearizability.

use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation};

/// Time limit for the linearizability search of one register. A timeout counts as a failure.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// One finished or abandoned operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// A write, with the value written.
    Put(u64),
    /// A read, with the value returned.
    Get(Option<u64>),
    /// A compare-and-set, with the expected value, the new value and whether it succeeded (`None` if
    /// unknown).
    Cas(u64, u64, Option<bool>),
}

/// One operation of one client.
#[derive(Clone, Debug)]
pub struct Record {
    pub client: u32,
    /// The register's key.
    pub key: u64,
    pub op: Op,
    /// The time at which the operation was invoked. Any clock may be used, as long as all records use the
    /// same one.
    pub called_at: u64,
    /// The time at which the operation returned. If `None`, it may take effect at any time after its call, or
    /// never.
    pub returned_at: Option<u64>,
}

/// The sequential specification of a register, which starts empty.
#[derive(Clone, Debug)]
pub(crate) struct Register;

impl Model for Register {
    type State = Option<u64>;
    type Op = Op;
    type Metadata = ();

    fn init() -> Option<u64> {
        None
    }

    /// Returns whether the result that `op` observed is possible in `state`, and the state after `op`.
    fn step(state: &Option<u64>, op: &Op) -> (bool, Option<u64>) {
        match op {
            Op::Put(value) => (true, Some(*value)),
            Op::Get(value_read) => (value_read == state, *state),
            Op::Cas(old, new, outcome) => {
                let is_match = *state == Some(*old);
                let is_legal = outcome.is_none_or(|exchanged| exchanged == is_match);
                (is_legal, if is_match { Some(*new) } else { *state })
            }
        }
    }
}

/// Checks that `records` are linearizable. Registers are independent, so each key is checked separately.
pub fn check(records: &[Record]) -> Result<(), String> {
    let mut keys: Vec<u64> = records.iter().map(|r| r.key).collect();
    keys.sort_unstable();
    keys.dedup();
    for key in keys {
        let operations: Vec<Operation<Register>> = records
            .iter()
            .filter(|r| r.key == key)
            .map(|r| Operation {
                client_id: Some(r.client),
                call_time: i64::try_from(r.called_at).unwrap_or(i64::MAX),
                return_time: r
                    .returned_at
                    .map_or(i64::MAX, |t| i64::try_from(t).unwrap_or(i64::MAX)),
                op: r.op.clone(),
                metadata: None,
            })
            .collect();
        match porcupine_rs::check_operations_timeout(&operations, CHECK_TIMEOUT) {
            CheckResult::Ok => {}
            CheckResult::Illegal => return Err(format!("register {key} is not linearizable")),
            CheckResult::Unknown => {
                return Err(format!(
                    "register {key}: no verdict in {CHECK_TIMEOUT:?}, which counts as a failure"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(client: u32, op: Op, called_at: u64, returned_at: Option<u64>) -> Record {
        Record {
            client,
            key: 1,
            op,
            called_at,
            returned_at,
        }
    }

    #[test]
    fn stale_read_is_rejected_but_concurrent_read_is_accepted() {
        let stale = [
            record(1, Op::Put(1), 0, Some(1)),
            record(1, Op::Put(2), 2, Some(3)),
            record(2, Op::Get(Some(1)), 4, Some(5)),
        ];
        assert!(check(&stale).is_err());
        let concurrent = [
            record(1, Op::Put(1), 0, Some(1)),
            record(1, Op::Put(2), 2, Some(6)),
            record(2, Op::Get(Some(1)), 4, Some(5)),
        ];
        assert_eq!(check(&concurrent), Ok(()));
    }

    #[test]
    fn write_with_unknown_outcome_may_take_effect_late_or_never_but_not_before_its_call() {
        let late = [
            record(1, Op::Put(1), 0, Some(1)),
            record(1, Op::Put(2), 2, None),
            record(2, Op::Get(Some(1)), 10, Some(11)),
            record(2, Op::Get(Some(2)), 20, Some(21)),
        ];
        assert_eq!(check(&late), Ok(()));
        let never_applied = &late[..3];
        assert_eq!(check(never_applied), Ok(()));

        // The value 2 is read before its write is called.
        let early = [
            record(2, Op::Get(Some(2)), 0, Some(1)),
            record(1, Op::Put(2), 2, None),
        ];
        assert!(check(&early).is_err());

        // Once the write of 2 has been read, the register cannot return to 1.
        let reverted = [
            record(1, Op::Put(1), 0, Some(1)),
            record(1, Op::Put(2), 2, None),
            record(2, Op::Get(Some(2)), 10, Some(11)),
            record(2, Op::Get(Some(1)), 20, Some(21)),
        ];
        assert!(check(&reverted).is_err());
    }

    #[test]
    fn successful_cas_with_stale_expected_value_is_rejected() {
        let history = [
            record(1, Op::Put(1), 0, Some(1)),
            record(1, Op::Cas(1, 2, Some(true)), 2, Some(3)),
            record(2, Op::Cas(1, 3, Some(true)), 4, Some(5)),
        ];
        assert!(check(&history).is_err());
    }
}
