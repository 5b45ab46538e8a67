//! Imports of files that the usual tools have written.
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests")]

mod accepted;
mod appliances;
mod rejected;
mod support;
mod vm_archives;
mod vm_configurations;
mod writer;
