//! Tests the lifecycle of a BMC record and the quirks of real BMCs against `mock.py`.
//!
//! Kindling is the service that talks to BMCs. The mock BMC manages two systems, of which the test registers
//! `Blade2`. The checks run in order, and each uses the state that the previous ones left.
//!
//! Covers: kindling-server::bmc, kindling-client, hearth::bmc

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, exit_code, root, send_signal, wait};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Certificate, MACHINE, NEEDS, PASSWORD, PORT, Server, start_cluster, with_password};

const EC_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const OTHER_MACHINE: &str = "52-54-00-00-00-08";

#[test]
fn a_bmc_is_registered_and_controls_power_and_boot() -> Result<()> {
    Platform::scenario(&NEEDS, |platform| {
        start_cluster(platform)?;
        let mock = Mock::new(platform)?;
        let factory_certificate = Certificate::create(platform, "factory", EC_KEY)?;
        let server = mock.serve(&factory_certificate)?;
        mock.check_registration(&factory_certificate)
            .context("registering")?;
        mock.check_power_and_boot().context("power and boot")?;
        mock.check_vendor_quirks().context("vendor quirks")?;
        mock.check_authentication().context("authentication")?;
        drop(server);
        mock.metal("power status")
            .expect_failure()?
            .expect_text(&["is unreachable"])?;
        let _server = mock.replace_certificate().context("a new certificate")?;
        mock.check_secrecy_and_durability()?;
        mock.metal("bmc delete").ok()?;
        mock.metal("power on")
            .expect_failure()?
            .expect_text(&["has no BMC"])?;
        ensure!(platform.json("metal bmc list")? == json!([]));
        Ok(())
    })
}

/// Controls the mock BMC through a JSON state file that it shares with `mock.py`.
struct Mock<'a> {
    platform: &'a Platform,
    state_file: PathBuf,
}

impl<'a> Mock<'a> {
    fn new(platform: &'a Platform) -> Result<Self> {
        // `resets` are the reset types that a system allows. `boots` records the source of each boot.
        let system = json!({
            "power": "Off",
            "resets": ["On", "ForceOff", "GracefulShutdown", "ForceRestart"],
            "boot": {"BootSourceOverrideEnabled": "Disabled", "BootSourceOverrideTarget": "None"},
            "boots": [],
        });
        let state = json!({
            "username": "operator", "password": PASSWORD, "systems": {"Blade1": system, "Blade2": system},
            "sessions": {}, "max_sessions": 1, "basic": false, "failed_logins": 0, "requests": [],
        });
        let file = platform.sandbox().path().join("bmc.json");
        fs::write(&file, state.to_string())?;
        Ok(Self {
            platform,
            state_file: file,
        })
    }

    fn serve(&self, certificate: &Certificate) -> Result<Server> {
        let python = Cmd::new("python3").arg(root().join("tests/functional/bmc/mock.py"));
        let python = python.arg(PORT.to_string()).arg(&certificate.file);
        Server::start(self.platform, python.arg(&certificate.key).arg(&self.state_file))
    }

    fn state(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&fs::read(&self.state_file)?)?)
    }

    /// Sets a top-level key of the state file.
    fn set(&self, key: &str, value: Value) -> Result<()> {
        let mut state = self.state()?;
        state[key] = value;
        Ok(fs::write(&self.state_file, state.to_string())?)
    }

    /// Sets a property of `Blade2`, the registered system.
    fn set_system(&self, key: &str, value: Value) -> Result<()> {
        let mut systems = self.state()?["systems"].take();
        systems["Blade2"][key] = value;
        self.set("systems", systems)
    }

    /// Builds `hearth metal WORDS MACHINE`.
    fn metal(&self, words: &str) -> Cmd {
        self.platform.hearth(&format!("metal {words} {MACHINE}"))
    }

    fn boot(&self, device: &str) -> Cmd {
        self.metal("boot").arg(device)
    }

    /// Runs a power action and checks which Redfish reset types it sent.
    fn check_reset_types(&self, action: &str, reset_types: &[&str]) -> Result<()> {
        let result = self.metal(&format!("power {action} -o json")).ok()?.json()?;
        ensure!(result["reset_types"] == json!(reset_types), "{action}: {result}");
        Ok(())
    }

    fn check_registration(&self, certificate: &Certificate) -> Result<()> {
        let add = |machine: &str, options: &str, password: &str| {
            let words = format!("add {machine} --address 127.0.0.1:{PORT} --username operator {options}");
            with_password(self.platform, &words, password)
        };

        // The certificate is not trusted, so no request is sent. The error shows the fingerprint to pin.
        let fingerprint = certificate.fingerprint.replace(':', "");
        add(MACHINE, "", PASSWORD)
            .expect_failure()?
            .expect_text(&["untrusted", &fingerprint])?;
        let state = self.state()?;
        ensure!(
            state["requests"] == json!([]),
            "an untrusted server was sent {state}"
        );

        // With a pinned certificate, the password and the system must still be right.
        let pin = format!("--fingerprint {}", certificate.fingerprint);
        let wrong_password = add(MACHINE, &pin, "wrong-password").expect_failure()?;
        // The mock repeats the password in its error, and Kindling must mask it.
        wrong_password.expect_text(&["HTTP 401", "The value *** is not valid. Correct the request."])?;
        ensure!(
            wrong_password.code == Some(exit_code::FAILED_PRECONDITION),
            "the exit code must differ from that of an expired Hearth login: {wrong_password}"
        );
        ensure!(
            self.state()?["failed_logins"] == 1,
            "a wrong password was tried again"
        );
        let ambiguous_system = add(MACHINE, &pin, PASSWORD).expect_failure()?;
        ambiguous_system.expect_text(&["several systems: `Blade1`, `Blade2`", "--system"])?;

        // A machine has one BMC record, and a system belongs to one machine.
        let options = format!("{pin} --system Blade2");
        add(MACHINE, &options, PASSWORD).ok()?;
        add(MACHINE, &options, PASSWORD)
            .expect_failure()?
            .expect_text(&["already has a BMC"])?;
        let duplicate = add(OTHER_MACHINE, &options, PASSWORD).expect_failure()?;
        duplicate.expect_text(&["already registered", MACHINE])?;
        let expected = json!([{
            "machine": MACHINE, "address": format!("https://127.0.0.1:{PORT}"), "username": "operator",
            "ca_pem": null, "fingerprint": fingerprint.to_lowercase(), "system": "/redfish/v1/Systems/Blade2",
            "auth": "auto", "model": "Mock R1", "serial": "",
        }]);
        let bmcs = self.platform.json("metal bmc list")?;
        ensure!(bmcs == expected, "{bmcs}");
        Ok(())
    }

    fn check_power_and_boot(&self) -> Result<()> {
        self.boot("pxe").ok()?.expect_text(&["off", "Pxe, once"])?;
        self.check_reset_types("on", &["On"])?;
        // The machine is already on, so nothing is sent.
        self.check_reset_types("on", &[])?;
        self.check_reset_types("cycle", &["ForceRestart"])?;
        self.boot("disk").ok()?;
        self.check_reset_types("off --graceful", &["GracefulShutdown"])?;
        self.metal("power status")
            .ok()?
            .expect_text(&["powering off", "Hdd, once"])?;
        // The machine is off by now, so a power cycle only turns it on.
        self.check_reset_types("cycle", &["On"])?;
        let off = self.metal("power off --wait -o json").ok()?.json()?;
        ensure!(off == json!({"state": "off", "boot_override": null}), "{off}");

        // The machine booted three times. The PXE override applied only to the first boot.
        let state = self.state()?;
        ensure!(
            state["systems"]["Blade2"]["boots"] == json!(["Pxe", "default", "Hdd"]),
            "{state}"
        );
        ensure!(state["systems"]["Blade1"]["boots"] == json!([]), "{state}");
        ensure!(state["sessions"] == json!({}), "{state}");
        Ok(())
    }

    fn check_vendor_quirks(&self) -> Result<()> {
        // A BMC without `ForceRestart` or a graceful shutdown. It lists its reset types in a separate
        // resource.
        self.set_system("power", json!("On"))?;
        self.set_system("resets", json!(["ForceOn", "ForceOff"]))?;
        self.set_system("action_info", json!(true))?;
        self.check_reset_types("cycle", &["ForceOff", "ForceOn"])?;
        let graceful = self.metal("power off --graceful").expect_failure()?;
        graceful.expect_text(&["only ForceOn, ForceOff"])?;

        // A BMC that issues weak ETags, and accepts a boot override only in a settings resource.
        self.set_system("weak_etag", json!(true))?;
        self.set_system("settings", json!(true))?;
        self.boot("pxe").ok()?.expect_text(&["Pxe, once"])?;
        // A BMC whose ETag has changed by the time of each PATCH.
        self.set_system("racing_etag", json!(true))?;
        self.boot("none").ok()?.expect_text(&["none"])?;
        // A BMC that acknowledges a PATCH without applying it.
        self.set_system("ignore_patch", json!(true))?;
        self.boot("pxe")
            .expect_failure()?
            .expect_text(&["reports the boot override None"])?;
        // A BMC that cannot boot from the network.
        self.set_system("sources", json!(["None", "Hdd"]))?;
        self.boot("pxe")
            .expect_failure()?
            .expect_text(&["only None, Hdd"])?;

        // A different origin that reaches the same mock.
        let other_origin = format!("https://localhost:{PORT}/redfish/v1/");
        // `override` makes the mock answer with a fixed `[status, headers, body]`.
        for (response, message) in [
            (
                json!([307, {"Location": other_origin}, null]),
                "redirects to another address",
            ),
            (json!([200, {}, "<html>"]), "not a JSON object"),
            (
                json!([200, {}, {"Oem": "x".repeat(1 << 20)}]),
                "larger than 1 MiB",
            ),
        ] {
            self.set("override", response)?;
            self.metal("power status")
                .expect_failure()?
                .expect_text(&[message])?;
        }
        self.set("override", Value::Null)?;
        ensure!(
            self.state()?["sessions"] == json!({}),
            "a failure left a session open"
        );
        Ok(())
    }

    /// When the BMC has no session to spare, the default mode `auto` falls back to Basic authentication.
    fn check_authentication(&self) -> Result<()> {
        self.set("max_sessions", json!(0))?;
        self.set("basic", json!(true))?;
        self.metal("power status").ok()?;

        // An update to a mode that does not work is refused, and the record keeps `auto`.
        let session = self.metal("bmc update --auth session").expect_failure()?;
        session.expect_text(&["HTTP 503", "session limit"])?;
        self.metal("bmc show").ok()?.expect_text(&["auto"])?;

        // The mode `basic` does not try to open a session.
        self.set("requests", json!([]))?;
        self.metal("bmc update --auth basic").ok()?;
        let requests = self.state()?["requests"].to_string();
        ensure!(!requests.contains("Sessions"), "{requests}");
        Ok(())
    }

    /// Serves a CA-issued certificate, and changes the record from the pinned fingerprint to that CA.
    fn replace_certificate(&self) -> Result<Server> {
        let ca = Certificate::create(self.platform, "ca", EC_KEY)?;
        let other_ca = Certificate::create(self.platform, "other", EC_KEY)?;
        let options =
            "-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
        let issued = Certificate::create(self.platform, "issued", &format!("{EC_KEY} {options}"))?;
        let server = self.serve(&issued)?;
        self.set("requests", json!([]))?;
        self.metal("power off")
            .expect_failure()?
            .expect_text(&["does not match the pinned"])?;

        // The password is sent only to a server that the given CA vouches for.
        let update = |options: &str, ca: &Certificate| {
            let words = format!("update {MACHINE} {options} --ca-file {}", ca.file.display());
            with_password(self.platform, &words, PASSWORD)
        };
        let new_address = format!("--address localhost:{PORT}");
        update("", &other_ca)
            .expect_failure()?
            .expect_text(&["UnknownIssuer"])?;
        update(&new_address, &ca)
            .expect_failure()?
            .expect_text(&["not valid for name"])?;
        // A new address or pin could send the stored password elsewhere, so the password must be given again.
        for option in [new_address, format!("--fingerprint {}", issued.fingerprint)] {
            let output = self.metal(&format!("bmc update {option}")).expect_failure()?;
            output.expect_text(&["requires the password"])?;
        }
        let state = self.state()?;
        ensure!(
            state["requests"] == json!([]),
            "an untrusted server was sent {state}"
        );
        update("", &ca).ok()?.expect_text(&["verified by CA"])?;
        Ok(server)
    }

    /// Checks that the password is not stored in plain text, that actions are logged with their user, and
    /// that the record survives a crash of Kindling.
    fn check_secrecy_and_durability(&self) -> Result<()> {
        let grep = |text: &str| {
            let grep =
                Cmd::new("grep").words("--recursive --files-with-matches --devices=skip --fixed-strings");
            grep.arg(text).arg(self.platform.data()).run()
        };
        ensure!(
            grep("sealed_password")?.code == Some(0),
            "grep did not find the stored record"
        );
        let matches = grep(PASSWORD)?;
        ensure!(matches.stdout.is_empty(), "the password is in {matches}");

        let log = fs::read_to_string(self.platform.data().join("log/kindling.log"))?;
        for event in [
            "BMC registered",
            "BMC updated",
            "power action requested",
            "boot override requested",
        ] {
            let is_logged = |line: &str| [event, MACHINE, "admin"].iter().all(|part| line.contains(part));
            ensure!(
                log.lines().any(is_logged),
                "`{event}` is not logged with its user: {log}"
            );
        }

        let pid = self.platform.pid("kindling")?;
        send_signal(pid, Signal::SIGKILL);
        wait::until_ok("a new Kindling controls the machine", 90, || {
            ensure!(self.platform.pid("kindling")? != pid);
            self.metal("power status").ok().map(drop)
        })
    }
}
