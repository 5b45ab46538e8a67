//! Tests share the outcome of the KVM probe, which holds until the host reboots: where KVM hangs, the probe burns a core for 12 s.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Result;

use crate::image::directory;

const FILE: &str = "kvm-verdict.json";

/// Gives a data directory the outcome of an earlier test's probe, if there is one.
pub(crate) fn load(data: &Path) -> Result<()> {
    let shared = directory()?.join(FILE);
    let own = data.join("accelerator");
    if shared.exists() && !own.join(FILE).exists() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&own)?;
        fs::copy(shared, own.join(FILE))?;
    }
    Ok(())
}

/// Keeps the outcome of a data directory's probe for later tests.
pub(crate) fn store(data: &Path) -> Result<()> {
    let own = data.join("accelerator").join(FILE);
    if own.exists() {
        // An agent that reads half of this file probes again.
        fs::copy(own, directory()?.join(FILE))?;
    }
    Ok(())
}
