//! Leases: the timers on the leader, renewals, checkpoints and expiry.

pub(crate) mod leader;
pub(crate) mod lessor;
pub(crate) mod queue;
pub(crate) mod renew;
