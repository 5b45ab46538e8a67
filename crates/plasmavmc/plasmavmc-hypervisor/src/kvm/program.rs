//! Finds the QEMU binary and its helper programs on the host.

use std::io;
use std::path::PathBuf;

pub(super) const PROGRAM: &str = "qemu-system-x86_64";
/// The path of QEMU on RHEL and its rebuilds.
const RHEL_PROGRAM: &str = "/usr/libexec/qemu-kvm";

/// Returns the QEMU binary to run if the settings name none.
pub(super) fn default_program() -> &'static str {
    [PROGRAM, RHEL_PROGRAM]
        .into_iter()
        .find(|program| find_program(program).is_ok())
        .unwrap_or(PROGRAM)
}

/// Looks up a program in `PATH` and resolves symbolic links.
pub(super) fn find_program(program: &str) -> io::Result<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    let executable = std::env::split_paths(&search_path)
        .map(|directory| directory.join(program))
        .find(|path| path.is_file());
    executable.ok_or(io::ErrorKind::NotFound)?.canonicalize()
}
