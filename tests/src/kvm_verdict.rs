//! Shares the result of the KVM probe between tests. The result is valid until the host reboots. On a host
//! where KVM hangs, each probe would occupy a core for 12 s.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Result;

use crate::image::directory;

const FILE: &str = "kvm-verdict.json";

/// Copies the result of an earlier test's probe, if there is one, into a data directory.
pub(crate) fn load(data: &Path) -> Result<()> {
    let shared = directory()?.join(FILE);
    let own = data.join("accelerator");
    if shared.exists() && !own.join(FILE).exists() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&own)?;
        fs::copy(shared, own.join(FILE))?;
    }
    Ok(())
}

/// Saves the probe result of a data directory for later tests.
pub(crate) fn store(data: &Path) -> Result<()> {
    let own = data.join("accelerator").join(FILE);
    if own.exists() {
        // The copy need not be atomic, because an agent that reads a partial file probes again.
        fs::copy(own, directory()?.join(FILE))?;
    }
    Ok(())
}
