//! Tests the rollout, the trial boot and the update gate against a machine that is simulated by a directory.
//!
//! Covers: nix/update/

use anyhow::Result;
use hearth_tests::{Cmd, root};

#[test]
fn a_rollout_keeps_a_healthy_system_and_stops_at_one_that_rolls_back() -> Result<()> {
    if super::skip_without_nix() {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let script = Cmd::new("bash").arg(root().join("tests/functional/nixos/update.sh"));
    script
        .arg(root().join("nix/update"))
        .dir(directory.path())
        .ok()?
        .expect_text(&["all passed"])
        .map(drop)
}
