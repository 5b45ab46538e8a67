//! Access to Chainfire that all resources share: encoding, reads, transactions and the expiry of records.

pub mod changes;
pub mod codec;
pub mod deferred;
pub(crate) mod error;
pub(crate) mod label_indexes;
pub mod project_locks;
pub(crate) mod reads;
pub mod retention;
pub(crate) mod store;
pub mod write_set;
