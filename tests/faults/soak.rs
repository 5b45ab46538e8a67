//! Runs the soak test, which combines requests and faults on a real cluster and checks the results against a
//! model (`docs/guides/soak.md`). Every test run replays a fixed script; `--full` adds all pairs of actions
//! and new random seeds.
//!
//! Covers: plasmavmc-agent, plasmavmc-hypervisor, plasmavmc-core, plasmavmc-store, plasmavmc-vms, plasmavmc-hub,
//! plasmavmc-backups

use anyhow::Result;
use hearth_tests::{root, soak};

fn run_if_full(arguments: &str) -> Result<()> {
    if test_env::requires_full("the long soak") {
        return Ok(());
    }
    soak::run_with(arguments.split(' '))
}

#[test]
fn fixed_script() -> Result<()> {
    soak::run_with(["replay", &root().join("tests/faults/soak.txt").to_string_lossy()])
}

#[test]
fn pairs_in_sequence() -> Result<()> {
    run_if_full("pairs --overlap false")
}

#[test]
fn pairs_overlapping() -> Result<()> {
    run_if_full("pairs --overlap true")
}

#[test]
fn new_seeds() -> Result<()> {
    run_if_full(&format!("random --minutes 30 --seed {}", test_env::seed(1)))
}
