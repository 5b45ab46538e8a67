//! Tests that VMs are reachable from the LAN, with real guests on three machines and a DHCP server.
//!
//! The steps share one cluster. `HEARTH_TEST_STEPS=bridged,overlay` runs only those.
//!
//! Covers: plasmavmc-networks, plasmavmc-agent::net, plasmavmc-store::bridge, plasmavmc-store::overlay, hearth::bridge,
//! hearth::overlay, hearth::vnc

mod bridged;
mod edge;
mod ipv6;
mod nics;
mod overlay;

use anyhow::{Context, Result, ensure};
use hearth_tests::lan::Lan;

type Step = fn(&Lan<'_>) -> Result<()>;

/// Each step deletes what it creates. A step that cuts a machine's power must come last.
const STEPS: &[(&str, Step)] = &[
    ("ipv6", ipv6::step),
    ("bridged", bridged::step),
    ("edge", edge::step),
    ("overlay", overlay::step),
    ("nics", nics::step),
    ("failover", edge::failover),
];

/// Extra arguments for `hearth up`.
const UP_ARGS: &str = "--guest-network6 fd77::/64";

#[test]
fn vms_are_reachable_from_the_lan() -> Result<()> {
    if test_env::requires_full("three machines on a LAN, with real guests") {
        return Ok(());
    }
    let selection = std::env::var("HEARTH_TEST_STEPS").unwrap_or_default();
    let selected: Vec<&str> = selection.split_terminator(',').collect();
    for name in &selected {
        ensure!(STEPS.iter().any(|(step, _)| step == name), "no step `{name}`");
    }
    Lan::scenario(UP_ARGS, |lan| {
        for (name, step) in STEPS {
            if selected.is_empty() || selected.contains(name) {
                println!("step `{name}`");
                step(lan).with_context(|| format!("step `{name}`"))?;
            }
        }
        Ok(())
    })
}
