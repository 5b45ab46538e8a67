//! Kills the processes that a failed test leaves running. Guests outlive the test that started them and the
//! locks that it held.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// When dropped, kills every process that has the directory in its command line, or whose working directory
/// or stderr is inside it.
pub(crate) struct Sweep(pub(crate) PathBuf);

impl Drop for Sweep {
    fn drop(&mut self) {
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let number = entry.file_name().to_str().and_then(|n| n.parse::<i32>().ok());
            if let Some(pid) = number.filter(|_| works_in(&entry.path(), &self.0)) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
}

fn works_in(process: &Path, folder: &Path) -> bool {
    let words = fs::read(process.join("cmdline")).unwrap_or_default();
    // The kernel appends " (deleted)" to the link target of a removed path.
    let leads_there = |link| fs::read_link(process.join(link)).is_ok_and(|to| to.starts_with(folder));
    String::from_utf8_lossy(&words).contains(&*folder.to_string_lossy())
        || leads_there("cwd")
        || leads_there("fd/2")
}
