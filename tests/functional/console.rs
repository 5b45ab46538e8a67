//! The web console in Chromium, against a real cluster. The steps are in `console/tests`.

use anyhow::Result;
use hearth_tests::{Cmd, Need, Platform, program, root};

const NEEDS: &[Need] = &[
    Need::Program("chromium", "chromium"),
    Need::Program("node", "nodejs"),
];

fn has_playwright() -> bool {
    let is_installed = root().join("console/node_modules/playwright-core").exists();
    if !is_installed {
        test_env::skip("the console's packages are not installed; run `npm ci` in console/");
    }
    is_installed
}

fn browse(platform: &Platform, scenario: &str, limit_s: u64) -> Result<()> {
    let scratch = platform.sandbox().path();
    let output = Cmd::new("node")
        .arg(root().join("console/tests/main.mjs"))
        .arg(scenario)
        .env("CONSOLE_URL", "https://127.0.0.1:8440")
        .env("CONSOLE_HEARTH", program("hearth")?)
        .env("CONSOLE_SCRATCH", scratch)
        .env("CONSOLE_SCREENSHOTS", root().join("target/console"))
        .env("HEARTH_CONFIG", scratch.join("root.toml"))
        .env("HEARTH_DATA_DIR", platform.data())
        .env("HEARTH_TINY_IMAGE", platform.image())
        .env("HOME", scratch)
        .env("TMPDIR", scratch)
        .limit_s(limit_s)
        .ok()?;
    println!("{}", output.stdout);
    Ok(())
}

#[test]
fn the_console_works_in_a_browser() -> Result<()> {
    if !has_playwright() {
        return Ok(());
    }
    Platform::scenario(NEEDS, |platform| {
        platform.up("--nodes 2 --no-first-vm")?;
        browse(platform, "acceptance", test_env::size(1100, 3600))
    })
}

#[test]
fn a_list_of_5000_vms_stays_usable() -> Result<()> {
    if test_env::requires_full("5000 VMs in the console") || !has_playwright() {
        return Ok(());
    }
    Platform::scenario(NEEDS, |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        // The VMs stay stopped, so the node only has to claim that they fit.
        let capacity = "agent.vcpus 2000 agent.memory_mib 400000 plasmavmc.disk_percent 1000";
        platform.hearth("config set --restart").words(capacity).ok()?;
        platform.is_healthy(120)?;
        browse(platform, "scale", 3600)
    })
}

#[test]
fn the_console_installs_and_upgrades_machines() -> Result<()> {
    if test_env::requires_full("bare metal and upgrades in the console") || !has_playwright() {
        return Ok(());
    }
    Platform::scenario(NEEDS, |platform| {
        Cmd::new("ip").words("address add 10.90.0.1/24 dev lo").ok()?;
        platform.up("--no-first-vm --address 10.90.0.1")?;
        browse(platform, "machines", 1800)
    })
}
