//! What one server holds outside the store: caches, queues and key files. [`crate::Aegis`] owns one of each.

pub(crate) mod anonymous_writes;
pub(crate) mod clients;
pub(crate) mod hashing;
pub(crate) mod key_files;
pub(crate) mod openid;
pub(crate) mod provider_cache;
pub(crate) mod reset_queue;
pub(crate) mod services;
pub(crate) mod signing_keys;
