//! An empty crate that lets cargo build a few packages with the features of the whole workspace.
//!
//! Cargo enables only the features that the selected packages need, so `cargo test -p NAME` compiles dependencies
//! again. `cargo test -p hearth-features -p NAME` reuses the build of `./test` instead. This crate has no test target, so
//! cargo resolves its dependencies without compiling them. It does not know which packages are selected.
//!
//! Entry points: none; only the manifest matters.
//!
//! Invariants: no crate depends on it.
