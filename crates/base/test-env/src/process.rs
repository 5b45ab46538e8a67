//! Killing a test's server.

use std::fs;
use std::process::Child;

/// Kills a child with SIGKILL and waits for it. Also removes the shared memory that a preloaded libfaketime has no chance to.
pub fn kill(mut child: Child) {
    let _ = child.kill();
    // Before the wait, while the process id cannot be reused.
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{}", child.id()));
    }
    let _ = child.wait();
}
