//! The replicated state machine and its storage. Nothing here uses the network or the running [`crate::node::Node`].

pub mod clock;
pub mod convert;
pub(crate) mod digests;
pub mod error;
#[cfg(test)]
mod guard_tests;
pub mod hash;
pub mod layout;
pub mod machine;
pub(crate) mod members;
pub mod migrate;
mod orphans;
pub(crate) mod reclaim;
pub mod record;
pub mod record_check;
pub mod storage;
pub mod tables;
#[cfg(test)]
mod tests;
mod values;
