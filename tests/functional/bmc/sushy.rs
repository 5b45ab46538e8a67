//! Tests against OpenStack's unmodified Redfish emulator with its fake driver. The emulator uses Basic
//! authentication and TLS 1.2, and its power changes take seconds.
//!
//! Covers: kindling-server::bmc, hearth::bmc

use std::fs;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform};
use serde_json::{Value, json};

use super::{Certificate, MACHINE, NEEDS, PASSWORD, PORT, Server, start_cluster, with_password};

const OTHER_SYSTEM: &str = "00000000-0000-4000-8000-000000000001";
const REGISTERED_SYSTEM: &str = "00000000-0000-4000-8000-000000000002";
const SYSTEMS: [&str; 2] = [OTHER_SYSTEM, REGISTERED_SYSTEM];
const HASH_PASSWORD_SCRIPT: &str =
    "import bcrypt, sys; print(bcrypt.hashpw(sys.stdin.buffer.read(), bcrypt.gensalt(4)).decode())";

#[test]
fn sushy_emulator_is_powered_and_booted() -> Result<()> {
    if test_env::requires_full("sushy-tools") {
        return Ok(());
    }
    if Cmd::new("sushy-python").arg("--version").ok().is_err() {
        test_env::skip("sushy-python is not on PATH; ./test --full installs it");
        return Ok(());
    }
    Platform::scenario(&NEEDS, |platform| {
        start_cluster(platform)?;
        let certificate = Certificate::create(platform, "sushy", "-newkey rsa:2048")?;
        let _server = start_emulator(platform, &certificate)?;
        let add = format!(
            "add {MACHINE} --address 127.0.0.1:{PORT} --username operator --fingerprint {}",
            certificate.fingerprint
        );
        let wrong_password = with_password(platform, &add, "wrong").expect_failure()?;
        wrong_password.expect_text(&["HTTP 401", "Incorrect username or password"])?;
        with_password(platform, &add, PASSWORD)
            .expect_failure()?
            .expect_text(&SYSTEMS)?;
        let added = with_password(platform, &format!("{add} --system {REGISTERED_SYSTEM}"), PASSWORD).ok()?;
        added.expect_text(&["Sushy Emulator"])?;

        check_power_and_boot(platform)
    })
}

fn check_power_and_boot(platform: &Platform) -> Result<()> {
    // Each command, and the power state and boot override that the emulator must report after it.
    for (words, power, boot) in [
        ("boot MACHINE pxe", "Off", "Pxe"),
        ("power on MACHINE --wait", "On", "Pxe"),
        ("boot MACHINE disk", "On", "Hdd"),
        ("power cycle MACHINE --wait", "On", "Hdd"),
        ("power off MACHINE --graceful --wait", "Off", "Hdd"),
        ("power cycle MACHINE --wait", "On", "Hdd"),
        ("power off MACHINE --wait", "Off", "Hdd"),
    ] {
        let output = platform
            .hearth("metal")
            .words(&words.replace("MACHINE", MACHINE))
            .ok()?;
        // Hearth asks for a one-time boot override, but the emulator makes every override permanent.
        output.expect_text(&[&format!("{boot}, every boot")])?;
        let other_system = read_system(OTHER_SYSTEM)?;
        let registered_system = read_system(REGISTERED_SYSTEM)?;
        ensure!(
            registered_system["PowerState"] == power
                && registered_system["Boot"]["BootSourceOverrideTarget"] == boot,
            "after `{words}`: {registered_system}"
        );
        ensure!(
            other_system["PowerState"] == "Off",
            "after `{words}`: {other_system}"
        );
    }
    let log = fs::read_to_string(platform.data().join("log/redfish.log"))?;
    let resets = log.matches("/Actions/ComputerSystem.Reset").count();
    ensure!(resets == 5, "expected one reset for each `power` command: {log}");
    Ok(())
}

fn start_emulator(platform: &Platform, certificate: &Certificate) -> Result<Server> {
    let directory = platform.sandbox().path();
    let hash = Cmd::new("sushy-python").arg("-c").arg(HASH_PASSWORD_SCRIPT);
    let hash = hash.stdin(PASSWORD).ok()?.stdout;
    fs::write(directory.join("htpasswd"), format!("operator:{hash}"))?;
    let systems =
        SYSTEMS.map(|id| json!({"uuid": id, "name": format!("fake-{id}"), "power_state": "Off", "nics": []}));
    let config = format!(
        "SUSHY_EMULATOR_AUTH_FILE = {}\nSUSHY_EMULATOR_STATE_DIR = {}\nSUSHY_EMULATOR_FAKE_SYSTEMS = {}\n",
        json!(directory.join("htpasswd")),
        json!(directory.join("sushy-state")),
        json!(systems)
    );
    fs::write(directory.join("sushy.conf"), config)?;
    let emulator = Cmd::new("sushy-python")
        .dir(directory)
        .words("-m sushy_tools.emulator.main --fake --config sushy.conf --interface 127.0.0.1")
        .words(&format!("--port {PORT} --ssl-certificate"))
        .arg(&certificate.file)
        .arg("--ssl-key")
        .arg(&certificate.key);
    Server::start(platform, emulator)
}

/// Reads a system directly from the emulator, bypassing Kindling.
fn read_system(id: &str) -> Result<Value> {
    Cmd::new("curl")
        .words("--silent --show-error --fail --insecure --noproxy * --user")
        .arg(format!("operator:{PASSWORD}"))
        .arg(format!("https://127.0.0.1:{PORT}/redfish/v1/Systems/{id}"))
        .ok()?
        .json()
}
