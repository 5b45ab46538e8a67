//! Checks the Firecracker backend's requests against the mock API: the mock accepts them unchanged and
//! rejects every invalid mutation of them.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use plasmavmc_hypervisor::firecracker::Request;
use plasmavmc_hypervisor::firecracker::plan::requests;
use plasmavmc_hypervisor::{DirectBoot, DiskSpec, ImageFormat, MachineId, MachineSpec, NetBackend, NicSpec};
use serde_json::{Value, json};
use test_env::wait;

struct Response {
    status: u16,
    body: Value,
}

/// A mock Firecracker process, killed on drop.
struct MockFirecracker {
    child: Child,
    dir: tempfile::TempDir,
}

impl MockFirecracker {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["kernel", "disk.raw", "seed.iso"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        let child = Command::new(env!("CARGO_BIN_EXE_firecracker-imitation"))
            .args(["--id", "api-test", "--api-sock", "api.sock"])
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mock = Self { child, dir };
        wait::until(
            "the API socket accepts connections",
            Duration::from_secs(30),
            || UnixStream::connect(mock.socket()),
        );
        mock
    }

    fn socket(&self) -> std::path::PathBuf {
        self.dir.path().join("api.sock")
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Response {
        let mut stream = UnixStream::connect(self.socket()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let status = response.split(' ').nth(1).unwrap().parse().unwrap();
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        Response {
            status,
            body: serde_json::from_str(body).unwrap_or(Value::Null),
        }
    }

    /// Sends the requests in order. Stops at the first rejection and returns its fault message.
    fn send_all(&self, sequence: &[Request]) -> Result<(), String> {
        for request in sequence {
            let body = request.body.as_ref().map_or_else(String::new, Value::to_string);
            let response = self.send(request.method, &request.path, &body);
            match response.status {
                200 | 204 => {}
                400 => return Err(response.body["fault_message"].as_str().unwrap().to_owned()),
                other => panic!("status {other}"),
            }
        }
        Ok(())
    }
}

impl Drop for MockFirecracker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The position of `PUT /drives/root` in [`backend_requests`].
const ROOT_DRIVE_INDEX: usize = 3;
/// The position of `PUT /network-interfaces/net0` in [`backend_requests`].
const NIC_INDEX: usize = 5;

/// Returns the requests that the backend sends to boot a machine with a root disk, a cloud-init seed drive
/// and a NIC. All are PUT requests, and the last one starts the machine.
fn backend_requests(dir: &Path) -> Vec<Request> {
    let spec = MachineSpec {
        id: MachineId::try_from("api-test".to_owned()).unwrap(),
        epoch: 1,
        generation: 1,
        name: "api-test".to_owned(),
        vcpus: 2,
        memory_mib: 128,
        hotplug: Default::default(),
        disk: DiskSpec {
            image: "/image".into(),
            format: ImageFormat::Raw,
            size_bytes: 0,
        },
        seed: Some(dir.join("seed.iso")),
        seed_url: None,
        nic: Some(NicSpec {
            mac: "02:00:00:00:00:0c".to_owned(),
            backend: NetBackend::Tap {
                ifname: "hearth0c".to_owned(),
            },
        }),
        movable: false,
        volumes: Vec::new(),
        boot_volume: None,
        rescue: None,
        platform: plasmavmc_hypervisor::Platform::default(),
        hardware: Default::default(),
        uuid: None,
        root_serial: None,
        microvm: Default::default(),
    };
    let boot = DirectBoot {
        kernel: dir.join("kernel"),
        initrd: None,
        args: "console=ttyS0 reboot=k".to_owned(),
    };
    requests(&spec, &boot, &Default::default()).unwrap()
}

#[test]
fn accepts_backend_requests_and_tracks_vm_state() {
    if !crate::contract::enter_network_namespace() {
        return;
    }
    let mock = MockFirecracker::start();
    let sequence = backend_requests(mock.dir.path());
    assert_eq!(mock.send("GET", "/", "").body["state"], "Not started");
    mock.send_all(&sequence).unwrap();
    assert_eq!(mock.send("GET", "/", "").body["state"], "Running");
    // Pausing twice is allowed.
    for (requested, state) in [("Paused", "Paused"), ("Paused", "Paused"), ("Resumed", "Running")] {
        assert_eq!(
            mock.send("PATCH", "/vm", &json!({"state": requested}).to_string())
                .status,
            204
        );
        assert_eq!(mock.send("GET", "/", "").body["state"], state);
    }
    // Every pre-boot request is rejected once the machine has started.
    for request in &sequence {
        let fault_message = mock.send_all(std::slice::from_ref(request)).unwrap_err();
        assert_eq!(
            fault_message,
            "The requested operation is not supported after starting the microVM."
        );
    }
}

/// A test case: its description, a mutation that makes the backend's requests invalid, and text that the
/// fault message must contain.
type InvalidRequestCase = (&'static str, fn(&mut Vec<Request>), &'static str);

fn set_field(sequence: &mut [Request], path: &str, name: &str, value: Value) {
    let request = sequence.iter_mut().find(|r| r.path == path).unwrap();
    request.body.as_mut().unwrap()[name] = value;
}

fn remove_request(sequence: &mut Vec<Request>, path: &str) {
    sequence.retain(|r| r.path != path);
}

fn remove_field(sequence: &mut [Request], path: &str, name: &str) {
    let request = sequence.iter_mut().find(|r| r.path == path).unwrap();
    request
        .body
        .as_mut()
        .unwrap()
        .as_object_mut()
        .unwrap()
        .remove(name)
        .unwrap();
}

const INVALID_REQUEST_CASES: &[InvalidRequestCase] = &[
    (
        "no boot source",
        |sequence| remove_request(sequence, "/boot-source"),
        "without kernel configuration",
    ),
    (
        "start first",
        |sequence| sequence.rotate_right(1),
        "without kernel configuration",
    ),
    (
        "pause before the start",
        |sequence| sequence.insert(0, pause_request()),
        "not supported before starting",
    ),
    (
        "drive after the start",
        |sequence| {
            let drive = sequence.remove(ROOT_DRIVE_INDEX);
            sequence.push(drive)
        },
        "not supported after starting",
    ),
    (
        "network after the start",
        |sequence| {
            let nic = sequence.remove(NIC_INDEX);
            sequence.push(nic)
        },
        "not supported after starting",
    ),
    (
        "start twice",
        |sequence| {
            let start = sequence.last().unwrap().clone();
            sequence.push(start)
        },
        "not supported after starting",
    ),
    (
        "unknown machine config field",
        |sequence| set_field(sequence, "/machine-config", "cpus", json!(1)),
        "unknown field `cpus`",
    ),
    (
        "unknown drive field",
        |sequence| set_field(sequence, "/drives/root", "format", json!("raw")),
        "unknown field `format`",
    ),
    (
        "unknown boot source field",
        |sequence| set_field(sequence, "/boot-source", "cmdline", json!("")),
        "unknown field `cmdline`",
    ),
    (
        "unknown NIC field",
        |sequence| set_field(sequence, "/network-interfaces/net0", "mac", json!("")),
        "unknown field `mac`",
    ),
    (
        "unknown logger field",
        |sequence| set_field(sequence, "/logger", "path", json!("")),
        "unknown field `path`",
    ),
    (
        "unknown entropy field",
        |sequence| set_field(sequence, "/entropy", "source", json!("")),
        "unknown field `source`",
    ),
    (
        "unknown action field",
        |sequence| set_field(sequence, "/actions", "force", json!(true)),
        "unknown field `force`",
    ),
    (
        "unknown action",
        |sequence| set_field(sequence, "/actions", "action_type", json!("Reset")),
        "unknown variant `Reset`",
    ),
    (
        "unknown log level",
        |sequence| set_field(sequence, "/logger", "level", json!("Loud")),
        "Invalid LevelFilter",
    ),
    (
        "CPUs as text",
        |sequence| set_field(sequence, "/machine-config", "vcpu_count", json!("2")),
        "invalid type",
    ),
    (
        "no CPU",
        |sequence| set_field(sequence, "/machine-config", "vcpu_count", json!(0)),
        "number of vCPUs",
    ),
    (
        "33 CPUs",
        |sequence| set_field(sequence, "/machine-config", "vcpu_count", json!(33)),
        "number of vCPUs",
    ),
    (
        "no memory",
        |sequence| set_field(sequence, "/machine-config", "mem_size_mib", json!(0)),
        "memory size",
    ),
    (
        "negative memory",
        |sequence| set_field(sequence, "/machine-config", "mem_size_mib", json!(-1)),
        "invalid value",
    ),
    (
        "memory missing",
        |sequence| remove_field(sequence, "/machine-config", "mem_size_mib"),
        "missing field `mem_size_mib`",
    ),
    (
        "kernel missing",
        |sequence| remove_field(sequence, "/boot-source", "kernel_image_path"),
        "missing field",
    ),
    (
        "no such kernel",
        |sequence| set_field(sequence, "/boot-source", "kernel_image_path", json!("/no")),
        "kernel file cannot be opened",
    ),
    (
        "no such initrd",
        |sequence| set_field(sequence, "/boot-source", "initrd_path", json!("/no")),
        "initrd file cannot be opened",
    ),
    (
        "boot arguments too long",
        |sequence| set_field(sequence, "/boot-source", "boot_args", "x".repeat(4096).into()),
        "command line is invalid",
    ),
    (
        "no such disk",
        |sequence| set_field(sequence, "/drives/root", "path_on_host", json!("/no")),
        "backing file",
    ),
    (
        "no disk",
        |sequence| remove_field(sequence, "/drives/root", "path_on_host"),
        "invalid combination",
    ),
    (
        "drive without is_read_only",
        |sequence| remove_field(sequence, "/drives/root", "is_read_only"),
        "invalid combination",
    ),
    (
        "unknown cache",
        |sequence| set_field(sequence, "/drives/root", "cache_type", json!("None")),
        "unknown variant `None`",
    ),
    (
        "wrong id",
        |sequence| set_field(sequence, "/drives/root", "drive_id", json!("other")),
        "does not match the id from the body",
    ),
    (
        "NIC with a wrong id",
        |sequence| set_field(sequence, "/network-interfaces/net0", "iface_id", json!("x")),
        "does not match",
    ),
    (
        "two root drives",
        |sequence| {
            set_field(sequence, "/drives/root", "is_root_device", json!(true));
            set_field(sequence, "/drives/seed", "is_root_device", json!(true))
        },
        "already exists",
    ),
    (
        "bad MAC",
        |sequence| set_field(sequence, "/network-interfaces/net0", "guest_mac", json!("02:00")),
        "MAC",
    ),
    (
        "host device name too long",
        |sequence| {
            set_field(
                sequence,
                "/network-interfaces/net0",
                "host_dev_name",
                json!("x".repeat(16)),
            )
        },
        "interface name",
    ),
    (
        "MTU of 1",
        |sequence| set_field(sequence, "/network-interfaces/net0", "mtu", json!(1)),
        "MTU",
    ),
    (
        "bad character in an id",
        |sequence| sequence.insert(0, put("/drives/ro-ot", json!({}))),
        "alphanumeric",
    ),
    (
        "no id",
        |sequence| sequence.insert(0, put("/drives", json!({}))),
        "ID cannot be empty",
    ),
    (
        "unknown path",
        |sequence| sequence.insert(0, put("/machine", json!({}))),
        "Invalid request method and/or path",
    ),
    (
        "no body",
        |sequence| sequence[0].body = None,
        "Empty PUT request.",
    ),
    (
        "a body with GET",
        |sequence| {
            sequence[0] = Request {
                method: "GET",
                path: "/".to_owned(),
                body: Some(json!({})),
            }
        },
        "cannot have a body",
    ),
    (
        "body is not an object",
        |sequence| sequence[0].body = Some(json!("{")),
        "invalid type",
    ),
];

fn put(path: &'static str, body: Value) -> Request {
    Request {
        method: "PUT",
        path: path.to_owned(),
        body: Some(body),
    }
}

fn pause_request() -> Request {
    Request {
        method: "PATCH",
        path: "/vm".to_owned(),
        body: Some(json!({"state": "Paused"})),
    }
}

#[test]
fn rejects_each_invalid_request_with_expected_message() {
    if !crate::contract::enter_network_namespace() {
        return;
    }
    for (description, mutate, expected) in INVALID_REQUEST_CASES {
        let mock = MockFirecracker::start();
        let mut sequence = backend_requests(mock.dir.path());
        mutate(&mut sequence);
        match mock.send_all(&sequence) {
            Ok(()) => panic!("{description}: the requests were accepted"),
            Err(message) => assert!(message.contains(expected), "{description}: {message}"),
        }
    }
}

#[test]
fn exits_with_failure_on_invalid_arguments() {
    // An id with a space, a misspelled option, and an option without its value.
    for args in [
        &["--id", "a b", "--api-sock", "s"][..],
        &["--apisock", "s"],
        &["--id"],
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_firecracker-imitation"))
            .args(args)
            .output()
            .unwrap();
        assert!(!output.status.success(), "{args:?}");
    }
}
