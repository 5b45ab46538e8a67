//! Simulation and fault injection for tests. Only tests and xtask depend on this crate; no shipped binary
//! links it.
//!
//! # What it is
//! - [`sim`]: a seeded simulator. Whole clusters of the real `raft-host` core run in one thread under a
//!   virtual clock, with a faulty network and faulty disks. Histories are checked for linearizability.
//! - [`process`], [`netns`], [`isolation`]: real processes, network namespaces, network partitions and full
//!   disks for black-box tests.
//!
//! # What it does not know
//! This crate does not depend on any service. The simulator runs any implementation of [`sim::Service`]:
//! either its own small register store, or a real server's core from that server's simulation crate.
//! Processes are specified by path.
//!
//! # Entry points
//! [`sim::run`], [`sim::run_many`], [`sim::registers`]; [`process::Process`]; [`netns::Namespace`].
//!
//! # Invariants
//! 1. A seed determines its run: all randomness comes from the seed, and all time from the virtual clock.
//! 2. A checker timeout is a failure. So is a kind of fault that never occurred in a whole batch of seeds.
//! 3. Every real-time wait is bounded, and a helper cleans up whatever it started when it is dropped.

pub mod isolation;
pub mod netns;
pub mod process;
pub mod sim;
