//! Tests power and boot control over Redfish, against a mock and against the `sushy-tools` emulator.

mod mock;
mod sushy;

use std::fs::File;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, Requirement, wait};

/// The machine whose BMC is registered, named by its MAC address.
const MACHINE: &str = "52-54-00-00-00-07";
const PORT: u16 = 9443;
const PASSWORD: &str = "correct horse: bättery";
const NEEDS: [Requirement; 2] = [
    Requirement::Program("openssl", "openssl"),
    Requirement::Program("python3", "python3"),
];

/// Starts a control plane. Kindling, the service that talks to BMCs, runs only on a node with a LAN address.
fn start_cluster(platform: &Platform) -> Result<()> {
    Cmd::new("ip").words("address add 10.90.0.1/24 dev lo").ok()?;
    platform.up("--only control-plane --no-first-vm --address 10.90.0.1")
}

/// Builds `hearth metal bmc WORDS` with `password` on standard input.
fn with_password(platform: &Platform, words: &str, password: &str) -> Cmd {
    platform
        .hearth(&format!("metal bmc {words} --password-stdin"))
        .stdin(format!("{password}\n"))
}

struct Certificate {
    file: PathBuf,
    key: PathBuf,
    /// SHA-256 fingerprint in OpenSSL's output format.
    fingerprint: String,
}

impl Certificate {
    /// Creates a certificate. Unless `options` override this, it is self-signed and has no usable host name,
    /// like a BMC's factory certificate.
    fn create(platform: &Platform, name: &str, options: &str) -> Result<Self> {
        let directory = platform.sandbox().path();
        let openssl = |words: &str| Cmd::new("openssl").dir(directory).words(words).ok();
        openssl(&format!(
            "req -x509 -noenc -days 2 -subj /CN={name} -keyout {name}.key -out {name}.crt {options}"
        ))?;
        let output = openssl(&format!("x509 -noout -fingerprint -sha256 -in {name}.crt"))?.stdout;
        let (_label, fingerprint) = output.trim().split_once('=').context("no fingerprint")?;
        Ok(Self {
            file: directory.join(format!("{name}.crt")),
            key: directory.join(format!("{name}.key")),
            fingerprint: fingerprint.to_owned(),
        })
    }
}

/// A Redfish server process that listens on [`PORT`] and is killed on drop.
struct Server(Child);

impl Server {
    fn start(platform: &Platform, command: Cmd) -> Result<Self> {
        // Write to the platform's log directory, so that a failed test prints this log too.
        let log = File::create(platform.data().join("log/redfish.log"))?;
        let mut command = command.into_command();
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let server = Self(command.spawn()?);
        wait::until_ok("the Redfish server listens", 60, || {
            Ok(TcpStream::connect(("127.0.0.1", PORT)).map(drop)?)
        })?;
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
