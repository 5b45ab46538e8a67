//! Prints `hearth vm usage`: the resources that each VM has used, by month.

use anyhow::Result;
use plasmavmc_client::types::VmUsage;

use crate::commands::env::Env;
use crate::output::{Row, bytes};

impl Row for VmUsage {
    const HEADER: &'static [&'static str] = &[
        "month",
        "vm",
        "running h",
        "vcpu h",
        "memory gib h",
        "disk gib h",
        "cpu used h",
        "received",
        "sent",
        "size",
    ];

    /// Formats only the first month. `show_usage` splits each VM into one entry per month beforehand.
    fn cells(&self) -> Vec<String> {
        let Some(month) = self.months.first() else {
            return Vec::new();
        };
        let hours = |seconds: u64| seconds as f64 / 3600.0;
        let gib = |bytes: u64| bytes as f64 / (1_u64 << 30) as f64;
        let running_hours = hours(month.on_s);
        let stored_hours = hours(month.here_s);
        vec![
            month.month.clone(),
            self.name.to_string(),
            format!("{running_hours:.2}"),
            format!("{:.2}", running_hours * f64::from(self.vcpus)),
            format!("{:.2}", running_hours * gib(self.memory_bytes)),
            format!("{:.2}", stored_hours * gib(self.disk_bytes)),
            format!("{:.2}", hours(month.cpu_s)),
            bytes(month.received_bytes),
            bytes(month.sent_bytes),
            format!(
                "{} cpus, {}, {} disk",
                self.vcpus,
                bytes(self.memory_bytes),
                bytes(self.disk_bytes)
            ),
        ]
    }
}

/// Prints one row per VM and month, optionally only for `month`.
pub(super) fn show_usage(env: &Env, usages: Vec<VmUsage>, month: Option<&str>) -> Result<()> {
    let mut rows: Vec<VmUsage> = Vec::new();
    for vm in usages {
        let selected = vm
            .months
            .iter()
            .filter(|entry| month.is_none_or(|month| entry.month == month));
        rows.extend(selected.map(|entry| VmUsage {
            months: vec![entry.clone()],
            ..vm.clone()
        }));
    }
    rows.sort_by_key(|vm| (vm.months.first().map(|entry| entry.month.clone()), vm.id));
    env.out.list(&rows)
}
