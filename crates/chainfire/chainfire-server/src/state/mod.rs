//! The replicated state machine and its storage. Nothing here uses the network or the running [`crate::node::Node`].

pub(crate) mod clock;
pub(crate) mod convert;
pub(crate) mod digests;
pub(crate) mod error;
pub(crate) mod hash;
pub(crate) mod layout;
pub(crate) mod machine;
pub(crate) mod members;
pub(crate) mod migrate;
pub(crate) mod reclaim;
pub(crate) mod record;
pub(crate) mod record_check;
pub(crate) mod storage;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
mod values;
