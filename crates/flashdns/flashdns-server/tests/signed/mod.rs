//! Runs external validators against signed zones: dnspython and `delv` for single responses, and
//! `ldns-verify-zone` for whole zones.
#![allow(unreachable_pub, reason = "a module of helpers")]

use std::{
    io::Write,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use crate::common::{installed, skip};

/// The system interpreter, which can import the Python modules that apt installs.
const PYTHON: &str = "/usr/bin/python3";

/// Returns whether dnspython and its cryptography backend are installed. Prints a skip notice if they are
/// not.
pub fn can_verify() -> bool {
    let modules = Command::new(PYTHON)
        .args(["-c", "import dns.dnssec, cryptography"])
        .stderr(Stdio::null())
        .status();
    let is_installed = modules.is_ok_and(|status| status.success());
    if !is_installed {
        skip("dnspython is not installed (apt install python3-dnspython python3-cryptography)");
    }
    is_installed
}

/// Sends each query (name and type) to `server` and validates the response with dnspython, using `ds` as the
/// trust anchor. Returns the verdict of `verify.py` for each query: what the response proves, or `BAD` and
/// the reason why it is invalid.
pub fn verdicts(
    server: SocketAddr,
    zone: &str,
    ds: &[String],
    now_s: u64,
    queries: &[(String, String)],
) -> Vec<String> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/signed/verify.py");
    let input = json!({
        "server": server.ip().to_string(), "port": server.port(), "zone": zone, "ds": ds, "now": now_s,
        "queries": queries,
    });
    let mut child = Command::new(PYTHON)
        .arg(script)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.to_string().as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let lines = String::from_utf8(output.stdout).unwrap();
    let verdicts: Vec<String> = lines
        .lines()
        .map(|line| {
            let name_type_verdict: Value = serde_json::from_str(line).unwrap();
            name_type_verdict[2].as_str().unwrap().to_owned()
        })
        .collect();
    assert_eq!(verdicts.len(), queries.len());
    verdicts
}

/// Runs `delv` with `ds` as the trust anchor and returns its output. `delv` always uses the system clock,
/// because its allocator is incompatible with libfaketime.
pub fn delv(server: SocketAddr, dir: &Path, zone: &str, ds: &str, question: &[&str]) -> String {
    let anchor = dir.join("anchor");
    let ds_fields: Vec<&str> = ds.split(' ').collect();
    let [tag, algorithm, digest_type, digest] = ds_fields[..] else {
        panic!("{ds}")
    };
    let text =
        format!("trust-anchors {{ \"{zone}\" static-ds {tag} {algorithm} {digest_type} \"{digest}\"; }};\n");
    std::fs::write(&anchor, text).unwrap();
    let output = Command::new("delv")
        .arg(format!("@{}", server.ip()))
        .args(["-p", &server.port().to_string(), "-a"])
        .arg(&anchor)
        .arg(format!("+root={zone}"))
        .args(question)
        .output()
        .unwrap();
    let to_text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    to_text(&output.stdout) + &to_text(&output.stderr)
}

/// Verifies `zone_text` with `ldns-verify-zone` as of `now_s`. `trust_anchors` are DS or DNSKEY records.
/// Succeeds with a skip notice if the tool is not installed.
pub fn verify_zone(zone_text: &str, dir: &Path, trust_anchors: &[String], now_s: u64) -> Result<(), String> {
    if !installed("ldns-verify-zone") {
        skip("ldns-verify-zone is not installed (apt install ldnsutils)");
        return Ok(());
    }
    let zone = dir.join("zone");
    let anchor = dir.join("keys");
    std::fs::write(&zone, zone_text).unwrap();
    std::fs::write(&anchor, trust_anchors.join("\n") + "\n").unwrap();
    let output = Command::new("ldns-verify-zone")
        .args(["-t", &timestamp(now_s), "-k"])
        .arg(&anchor)
        .arg(&zone)
        .output()
        .unwrap();
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr))
}

/// Formats a Unix time as `YYYYMMDDhhmmss`, using the `date` command.
fn timestamp(now_s: u64) -> String {
    let output = Command::new("date")
        .args(["-u", "-d", &format!("@{now_s}"), "+%Y%m%d%H%M%S"])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}
