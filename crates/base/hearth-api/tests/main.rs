//! The frame and chainfire-client's typed layer, on a Chainfire member in this process.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod fixture;
mod frame;
mod guards;
mod policy_lag;
mod tables;
