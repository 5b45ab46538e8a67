//! Direct access to QEMU's monitor. It accepts one client, so no `Machine` handle may be connected at the
//! same time.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::{Value, json};

use crate::shell::GUEST_TIMEOUT;

/// Runs one command on the machine whose directory is `dir`.
pub(crate) fn qmp(dir: &Path, command: &str, arguments: Value) -> Value {
    // A sandboxed QEMU has its sockets in a subdirectory.
    let mut stream = ["sockets/qmp.sock", "qmp.sock"]
        .iter()
        .find_map(|path| UnixStream::connect(dir.join(path)).ok())
        .unwrap();
    stream.set_read_timeout(Some(GUEST_TIMEOUT)).unwrap();
    // QMP requires `qmp_capabilities` first. The ID tells the command's response apart from the greeting,
    // events and the response to `qmp_capabilities`.
    let request = json!({ "execute": command, "arguments": arguments, "id": "test" });
    writeln!(stream, r#"{{"execute": "qmp_capabilities"}} {request}"#).unwrap();
    let mut messages = BufReader::new(stream)
        .lines()
        .map(|line| line.unwrap().parse::<Value>().unwrap());
    let response = messages.find(|message| message["id"] == "test").unwrap();
    assert!(response["error"].is_null(), "{request}: {response}");
    response["return"].clone()
}

/// Runs `qemu-io` commands through the root disk's device, as the guest would.
pub(crate) fn disk_io(dir: &Path, commands: impl IntoIterator<Item = String>) {
    let disks = qmp(dir, "query-block", json!({}));
    device_io(dir, disks[0]["qdev"].as_str().unwrap(), commands);
}

/// Like [`disk_io`], but for the machine's only volume.
pub(crate) fn volume_io(dir: &Path, commands: impl IntoIterator<Item = String>) {
    let disks = qmp(dir, "query-block", json!({}));
    let mut devices = disks
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|disk| disk["qdev"].as_str());
    // The root disk's device has no ID, so QEMU puts it below `peripheral-anon`.
    let volume = devices.find(|device| device.starts_with("/machine/peripheral/"));
    device_io(dir, volume.unwrap(), commands);
}

fn device_io(dir: &Path, device: &str, commands: impl IntoIterator<Item = String>) {
    for command in commands {
        let line = json!({ "command-line": format!("qemu-io -d {device} \"{command}\"") });
        // The monitor answers with an empty text if the command was accepted.
        assert_eq!(qmp(dir, "human-monitor-command", line), "");
    }
}
