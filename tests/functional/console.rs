//! The web console in Chromium, against a real cluster. The steps are in `console/tests`.
//!
//! Covers: hearth-proxy, console/

mod copies;

use std::ffi::OsStr;
use std::path::Path;

use anyhow::Result;
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Platform, Requirement, program, root, store};
use serde_json::{Value, json};

const NEEDS: &[Requirement] = &[
    Requirement::Program("chromium", "chromium"),
    Requirement::Program("node", "nodejs"),
];

/// Returns whether the browser tests' packages are installed, and reports a skip if not.
fn has_playwright() -> bool {
    let is_installed = root().join("console/node_modules/playwright-core").exists();
    if !is_installed {
        test_env::skip("the console's packages are not installed; they need Node.js 20.19 or later");
    }
    is_installed
}

/// Runs a scenario of console/tests/main.mjs. `node_js` is a Node.js command whose environment already has
/// the console's URL and the CLI's settings.
fn run_node_scenario(node_js: Cmd, scratch: &Path, scenario: &str, limit_s: u64) -> Result<()> {
    let output = node_js
        .arg(root().join("console/tests/main.mjs"))
        .arg(scenario)
        .env("CONSOLE_HEARTH", program("hearth")?)
        .env("CONSOLE_SCRATCH", scratch)
        .env("CONSOLE_SCREENSHOTS", root().join("target/console"))
        .env("TMPDIR", scratch)
        .timeout_s(limit_s)
        .ok()?;
    println!("{}", output.stdout);
    Ok(())
}

/// Creates two bridges in the test's network namespace. On `lan0`, the test itself acts as another host.
fn add_lan() -> Result<()> {
    for bridge in ["lan0", "lan1"] {
        for args in [format!("add {bridge} type bridge"), format!("set {bridge} up")] {
            Cmd::new("ip").arg("link").words(&args).ok()?;
        }
    }
    Cmd::new("ip")
        .words("address add 198.18.0.1/24 dev lan0")
        .ok()
        .map(drop)
}

/// Runs a browser scenario against the platform. `mirror` is the directory with the Terraform provider, or
/// `None` if the scenario is to do without Terraform.
fn browse(platform: &Platform, scenario: &str, limit_s: u64, mirror: Option<&Path>) -> Result<()> {
    let scratch = platform.sandbox().path();
    let node_js = super::terraform::tofu::with_plugin_settings(Cmd::new("node"))
        .env("CONSOLE_URL", "https://127.0.0.1:8440")
        .env("HEARTH_CONFIG", scratch.join("root.toml"))
        .env("HEARTH_DATA_DIR", platform.data())
        .env("HEARTH_TINY_IMAGE", platform.image())
        .env(
            "CONSOLE_TERRAFORM_MIRROR",
            mirror.map(Path::as_os_str).unwrap_or_default(),
        )
        .env("HOME", scratch);
    run_node_scenario(node_js, scratch, scenario, limit_s)
}

#[test]
fn the_console_works_in_a_browser() -> Result<()> {
    if !has_playwright() {
        return Ok(());
    }
    let mirror = super::terraform::tofu::install()?;
    Platform::scenario(NEEDS, |platform| {
        add_lan()?;
        platform.up("--nodes 2 --no-first-vm")?;
        let limit_s = test_env::size(1100, 3600);
        browse(platform, "acceptance", limit_s, mirror.as_deref())
    })
}

#[test]
fn each_form_is_equivalent_to_its_command_and_terraform_block() -> Result<()> {
    if test_env::requires_full("comparing all of the console's forms") || !has_playwright() {
        return Ok(());
    }
    let mirror = super::terraform::tofu::install()?;
    let servers = [
        Requirement::Program("named", "bind9"),
        Requirement::Program("slapd", "slapd"),
        Requirement::Program("openssl", "openssl"),
    ];
    Platform::scenario(&[NEEDS, &servers].concat(), |platform| {
        add_lan()?;
        platform.up("--nodes 2 --no-first-vm")?;

        // Add the storage pool `fast`. An agent uses a directory as a pool only if it has the marker file.
        let pool = platform.sandbox().path().join("fast");
        std::fs::create_dir(&pool)?;
        std::fs::write(pool.join(".hearth-pool"), "")?;
        platform
            .hearth("config set --restart agent.pools.fast")
            .arg(&pool)
            .ok()?;
        browse(platform, "equivalence", 3600, mirror.as_deref())
    })
}

#[test]
fn a_list_of_5000_vms_stays_usable() -> Result<()> {
    if test_env::requires_full("5000 VMs in the console") || !has_playwright() {
        return Ok(());
    }
    Platform::scenario(&[NEEDS, &[store::NEEDS_ETCDCTL]].concat(), |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        copies::fill_project(platform, 5000)?;
        browse(platform, "scale", 1800, None)
    })
}

/// Describes, for the browser test, a command that runs a shell script on `machine`. The test appends the
/// script as one more argument, which the shell receives as `$0` and evaluates.
fn shell_command_json(machine: &Machine) -> Value {
    let shell = machine.shell("eval \"$0\"").into_command();
    let arguments: Vec<_> = shell.get_args().map(OsStr::to_str).collect();
    let variables: Vec<_> = shell
        .get_envs()
        .map(|(name, value)| (name.to_str(), value.and_then(OsStr::to_str)))
        .collect();
    json!({"program": shell.get_program().to_str(), "args": arguments, "env": variables})
}

#[test]
fn the_console_joins_installs_and_upgrades_machines() -> Result<()> {
    if test_env::requires_full("joins, bare metal and upgrades in the console") || !has_playwright() {
        return Ok(());
    }
    Machines::scenario(2, NEEDS, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        first
            .hearth("up --no-first-vm --address")
            .arg(&first.address)
            .ok()?;
        // Node.js runs on the first machine. The shell takes its first argument as `$0`, so the placeholder
        // `bash` comes first, and all later arguments reach Node.js through `$@`.
        let node_js = first
            .shell("exec node \"$@\"")
            .arg("bash")
            .env("CONSOLE_URL", format!("https://{}:8440", first.address))
            .env("CONSOLE_SECOND_MACHINE", shell_command_json(second).to_string());
        run_node_scenario(node_js, machines.path(), "machines", 1800)
    })
}
