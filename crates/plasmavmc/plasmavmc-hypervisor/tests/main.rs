//! The integration tests of plasmavmc-hypervisor, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod layer_guards;
#[path = "support/monitor.rs"]
mod monitor;
mod qemu;
mod qemu_dedicated;
mod qemu_dirty_pages;
mod qemu_disks;
mod qemu_export;
mod qemu_final_sync;
mod qemu_firmware;
mod qemu_host;
mod qemu_limited_host;
mod qemu_merges;
mod qemu_migration;
mod qemu_resize;
mod qemu_snapshots;
mod qemu_volumes;
#[path = "support/shell.rs"]
mod shell;
#[path = "support/sweep.rs"]
mod sweep;
#[path = "support/tiny.rs"]
mod tiny;
