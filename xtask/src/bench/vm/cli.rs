//! Runs the `hearth` CLI, and deletes the benchmark's resources when they go out of scope.

use std::path::Path;

use anyhow::{Context, Result};
use hearth_tests::Cmd;
use serde_json::Value;

/// The name of the VM and the volume that the benchmark creates.
pub(super) const NAME: &str = "bench-of-xtask";

/// Path of the `hearth` CLI.
#[derive(Clone, Copy)]
pub(super) struct Hearth<'a>(pub(super) &'a Path);

impl<'a> Hearth<'a> {
    pub(super) fn command(self, args: &str) -> Cmd {
        Cmd::new(self.0).words(args).timeout_s(600)
    }

    pub(super) fn json(self, args: &str) -> Result<Value> {
        self.command("-o json").words(args).ok()?.json()
    }

    /// Returns the process ids of this host's services whose names start with `prefix`.
    pub(super) fn service_pids(self, prefix: &str) -> Result<Vec<u32>> {
        let status = self.command("-o json status").run()?.json()?;
        let mut pids = Vec::new();
        for service in status.as_array().context("no services")? {
            if service["name"]
                .as_str()
                .is_some_and(|name| name.starts_with(prefix))
            {
                let pid = service["pid"].as_u64().context("a service is not running")?;
                pids.push(u32::try_from(pid)?);
            }
        }
        Ok(pids)
    }

    pub(super) fn create_vm(self) -> Result<Vm<'a>> {
        let view = self.json(&format!(
            "vm create {NAME} --image tiny --cpus 1 --memory 256MiB --wait"
        ))?;
        Ok(Vm { hearth: self, view })
    }
}

/// A running VM, deleted on drop.
pub(super) struct Vm<'a> {
    pub(super) hearth: Hearth<'a>,
    /// The JSON output of `vm create`.
    pub(super) view: Value,
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        if let Err(error) = self
            .hearth
            .command(&format!("vm delete {NAME} --purge --wait"))
            .ok()
        {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Runs a `hearth` command on drop.
pub(super) struct CleanupGuard<'a> {
    pub(super) hearth: Hearth<'a>,
    pub(super) args: String,
}

impl<'a> CleanupGuard<'a> {
    pub(super) fn volume(hearth: Hearth<'a>) -> Self {
        Self {
            hearth,
            args: format!("volume delete {NAME} --purge --wait"),
        }
    }
}

impl Drop for CleanupGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.hearth.command(&self.args).ok() {
            eprintln!("warning: {error:#}");
        }
    }
}
