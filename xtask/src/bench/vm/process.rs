//! Finds the process of the benchmark's VM on this host.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::cli::NAME;

/// The QEMU of the benchmark's VM.
pub(super) struct QemuProcess {
    pub(super) proc_dir: PathBuf,
    pub(super) arguments: Vec<String>,
    pub(super) machine_dir: PathBuf,
}

impl QemuProcess {
    pub(super) fn find() -> Result<Self> {
        for entry in fs::read_dir("/proc")?.flatten() {
            let command_line = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
            if !command_line.contains(&format!("guest={NAME},")) {
                continue;
            }
            let arguments = Vec::from_iter(command_line.split('\0').map(str::to_owned));
            let pid_file = arguments.windows(2).find(|pair| pair[0] == "-pidfile");
            let machine_dir = Path::new(&pid_file.context("no PID file")?[1]).with_file_name("");
            return Ok(Self {
                proc_dir: entry.path(),
                arguments,
                machine_dir,
            });
        }
        bail!("the VM does not run on this host")
    }

    /// Returns the bytes that the process has written to storage.
    pub(super) fn written_bytes(&self) -> Result<u64> {
        let counters = fs::read_to_string(self.proc_dir.join("io"))?;
        let count = counters
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "));
        Ok(count.context("no I/O counters")?.parse()?)
    }
}
