//! What FlashDNS stores in Chainfire, and the snapshot built from it.
//!
//! ```text
//!   Chainfire ── feed (watch) ──> state_task ──> state ──> snapshot for the listeners
//!                                     └──> persist, parse_cache: the saved state on disk
//! ```

pub mod cookies;
pub mod dnssec;
pub(crate) mod entries;
pub mod feed;
pub mod history;
pub mod inputs;
pub mod key_scope;
pub mod key_source;
pub mod keys;
pub(crate) mod maps;
pub mod parse_cache;
pub mod persist;
pub(crate) mod policy;
pub mod primary;
pub mod record;
pub(crate) mod replay;
pub mod secondary;
pub(crate) mod serde_names;
pub mod state;
pub mod state_task;
mod zone_table;

#[cfg(test)]
mod guard_tests;
