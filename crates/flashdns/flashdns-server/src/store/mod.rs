//! What FlashDNS stores in Chainfire, and the snapshot built from it.
//!
//! ```text
//!   Chainfire ── feed (watch) ──> state_task ──> state ──> snapshot for the listeners
//!                                     └──> persist, parse_cache: the saved state on disk
//! ```

pub(crate) mod cookies;
pub(crate) mod dnssec;
pub(crate) mod entries;
pub(crate) mod feed;
pub(crate) mod history;
pub(crate) mod key_scope;
pub(crate) mod key_source;
pub(crate) mod keys;
pub(crate) mod parse_cache;
pub(crate) mod persist;
pub(crate) mod primary;
pub(crate) mod record;
pub(crate) mod replay;
pub(crate) mod secondary;
pub(crate) mod serde_names;
pub(crate) mod state;
pub(crate) mod state_task;
