//! Crashes, partitions and power cuts.

pub(crate) mod cut_off;
pub(crate) mod disk_copies;
pub(crate) mod fail_points;
pub(crate) mod fencing;
pub(crate) mod guest_disks;
pub(crate) mod installation;
pub(crate) mod kill_nine;
pub(crate) mod migration;
mod rolling_restart;
mod soak;
mod storage;
pub(crate) mod ticks;
pub(crate) mod vm_data;
