//! An empty crate whose manifest pins the release of TiKV's Rust client that is tested against FlareDB. It
//! does not contain any code, so it has no entry points or invariants.
