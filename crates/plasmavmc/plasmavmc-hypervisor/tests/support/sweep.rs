//! Kills the processes that a failed test leaves running. Guests outlive the test that started them and the
//! locks that it held.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// When dropped, kills every process that has the directory in its command line, or whose working directory
/// or stderr is inside it.
pub(crate) struct ProcessCleanup(pub(crate) PathBuf);

impl Drop for ProcessCleanup {
    fn drop(&mut self) {
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let pid = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<i32>().ok());
            if let Some(pid) = pid
                && uses_directory(&entry.path(), &self.0)
            {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
}

fn uses_directory(process: &Path, dir: &Path) -> bool {
    let cmdline = fs::read(process.join("cmdline")).unwrap_or_default();
    // `starts_with` also matches a removed file, although the kernel appends " (deleted)" to its name.
    let points_into_dir =
        |link| fs::read_link(process.join(link)).is_ok_and(|target| target.starts_with(dir));
    String::from_utf8_lossy(&cmdline).contains(&*dir.to_string_lossy())
        || points_into_dir("cwd")
        || points_into_dir("fd/2")
}
