//! Shares the result of the KVM probe between tests. The result is valid until the host reboots. On a host
//! where KVM hangs, each probe would occupy a core for 12 s.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Result;

use crate::image::image_cache_dir;

const VERDICT_FILE: &str = "kvm-verdict.json";

/// Copies the result of an earlier test's probe, if there is one, into a data directory.
pub(crate) fn load(data: &Path) -> Result<()> {
    let shared = image_cache_dir()?.join(VERDICT_FILE);
    let accelerator_dir = data.join("accelerator");
    if shared.exists() && !accelerator_dir.join(VERDICT_FILE).exists() {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&accelerator_dir)?;
        fs::copy(shared, accelerator_dir.join(VERDICT_FILE))?;
    }
    Ok(())
}

/// Saves the probe result of a data directory for later tests.
pub(crate) fn store(data: &Path) -> Result<()> {
    let verdict_path = data.join("accelerator").join(VERDICT_FILE);
    if verdict_path.exists() {
        // The copy need not be atomic, because an agent that reads a partial file probes again.
        fs::copy(verdict_path, image_cache_dir()?.join(VERDICT_FILE))?;
    }
    Ok(())
}
