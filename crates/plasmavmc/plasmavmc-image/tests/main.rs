//! Integration tests that import files written by standard tools such as `qemu-img` and `tar`.
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests")]

mod accepted;
mod appliances;
mod containers;
mod rejected;
mod support;
mod vm_archives;
mod vm_configurations;
mod vm_settings;
mod writer;
