//! Rollouts: upgrades, rollbacks and OS updates, one machine at a time.
//!
//! A request becomes a [`record`] in Chainfire through the pure [`plan`]. The Kindlings elect one [`driver`].
//! It gets an observation of the current machine from the [`executor`], and the pure [`step`] turns that into
//! the next record. The driver keeps no other state, so any Kindling can continue.
//!
//! Invariants:
//! 1. At most one machine is out of service, and only while the other control-plane nodes are ready.
//! 2. A restart is recorded before it is requested. The machine itself decides whether the restart has worked.
//! 3. The user is authorized once. The driver then acts as Kindling.
//! 4. A record that has come back from a backup, or has had no driver for a day, restarts nothing.

mod driver;
mod executor;
mod http;
mod machines;
mod maintenance;
mod plan;
mod previous_release;
mod record;
mod step;
mod store;
#[cfg(test)]
mod tests;

pub(crate) use driver::spawn_driver;
pub(crate) use http::routes;
pub(crate) use store::ensure_no_rollout;
