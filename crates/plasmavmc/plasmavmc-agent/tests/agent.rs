//! End-to-end tests of the agent with a real guest (the tiny image on QEMU with TCG) and a mock control
//! plane, the *hub*. The same lifecycle runs in two network modes: `user` and `routed`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

#[path = "support/hub.rs"]
mod hub;
#[path = "../../plasmavmc-hypervisor/tests/support/tiny.rs"]
mod tiny;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use hearth_service::config::TlsConfig;
use hearth_service::pki::Authority;
use hearth_service::tasks::{Kind, Tasks};
use hub::{Consoles, TestHub, issue_certificate};
use plasmavmc_agent::{Config, run};
use plasmavmc_client::agent::{
    Action, Assignment, ConsoleChunk, ImageRef, Nic, OpenConsole, Power, Reset, VmSpec, VmState, action,
    hub_message,
};
use test_env::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixStream};
use tokio::time::timeout;

const BOOT_TIMEOUT: Duration = Duration::from_secs(100);
const EPOCH: u64 = 2;
const ECHO_PORT: u16 = 7;
const SHA256_HEX_DIGITS: usize = 64;
const VM_ID: &str = "0190a1b2-0000-7000-8000-00000000000a";

struct Fixture {
    dir: tempfile::TempDir,
    hub: TestHub,
    hub_address: String,
    consoles: Consoles,
    agent_tls: TlsConfig,
    /// The agent's network mode.
    network: &'static str,
    resolver: String,
    hub_tasks: Tasks,
}

impl Fixture {
    async fn new(image: &Path, network: &'static str, resolver: String) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        let hub_tls = issue_certificate(&authority, dir.path(), "service/plasmavmc");
        let agent_tls = issue_certificate(&authority, dir.path(), "node/node01");
        let hub_tasks = Tasks::new();
        let (hub, address, consoles) = TestHub::start(&hub_tls, image, &hub_tasks).await;
        Self {
            dir,
            hub,
            hub_address: address.to_string(),
            consoles,
            agent_tls,
            network,
            resolver,
            hub_tasks,
        }
    }

    fn data_dir(&self) -> PathBuf {
        // Long enough that the socket paths below it exceed the length limit of a Unix socket address.
        self.dir.path().join("d".repeat(70))
    }

    fn config(&self) -> Config {
        let json = serde_json::json!({
            "service": {"name": "agent-node01", "data_dir": self.data_dir()},
            "tls": {"ca": self.agent_tls.ca, "cert": self.agent_tls.cert, "key": self.agent_tls.key},
            // Nothing listens on this port. Guests must work without Chainfire.
            "chainfire_client": {"endpoints": ["127.0.0.1:9"]},
            // The first hub is unreachable too, so the agent must try the second.
            "agent": {"node": "node01", "hubs": ["127.0.0.1:9", self.hub_address], "network": self.network,
        "accelerator": "tcg", "resolver": self.resolver, "forward_ports": [22, ECHO_PORT]},
        });
        serde_json::from_value(json).unwrap()
    }

    fn start_agent(&self) -> Tasks {
        hearth_service::telemetry::init(&self.config().service);
        let tasks = Tasks::new();
        let config = self.config();
        let group = tasks.clone();
        tasks.spawn("agent", Kind::Critical, async move {
            let result = run(config, group).await;
            if let Err(error) = &result {
                eprintln!("the agent did not start: {}", hearth_service::tasks::chain(error));
            }
            Ok(result?)
        });
        tasks
    }
}

/// Kills the remaining guests, which would otherwise outlive a failed test.
impl Drop for Fixture {
    fn drop(&mut self) {
        let Ok(vm_dirs) = std::fs::read_dir(self.data_dir().join("vms")) else {
            return;
        };
        for dir in vm_dirs.flatten() {
            let pid_file = dir.path().join("qemu.pid");
            let pid = std::fs::read_to_string(&pid_file).unwrap_or_default();
            // A killed QEMU leaves its pid file behind, and the pid may have been reused.
            let command =
                std::fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default();
            let is_our_qemu = command.split('\0').any(|word| pid_file == Path::new(word));
            if is_our_qemu && let Ok(pid) = pid.trim().parse() {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
            }
        }
    }
}

async fn stop_agent(tasks: Tasks) {
    tasks.stop("test");
    assert!(
        tasks.finished(Duration::from_secs(20)).await,
        "the agent did not stop"
    );
}

fn assignment(image: &Path, nic: Nic) -> Assignment {
    let size_bytes = std::fs::metadata(image).unwrap().len();
    let sha256sum_output = Command::new("sha256sum").arg(image).output().unwrap();
    let sha256 = String::from_utf8(sha256sum_output.stdout).unwrap()[..SHA256_HEX_DIGITS].to_owned();
    Assignment {
        vm_id: VM_ID.to_owned(),
        epoch: EPOCH,
        generation: 1,
        power: Power::On.into(),
        delete: false,
        spec: Some(VmSpec {
            name: "web".to_owned(),
            project: "default".to_owned(),
            hostname: "web".to_owned(),
            vcpus: 1,
            memory_bytes: 192 << 20,
            image: Some(ImageRef {
                id: "tiny".to_owned(),
                sha256,
                size_bytes,
                format: "qcow2".to_owned(),
            }),
            nic: Some(nic),
            ssh_keys: vec!["ssh-ed25519 AAAATESTKEY test".to_owned()],
            user_data: "#!/bin/sh\necho from-user-data >/run/ud\n".to_owned(),
            ..Default::default()
        }),
        graceful_stop_timeout_s: 20,
        ..Default::default()
    }
}

/// A client of the guest's serial console.
struct Viewer {
    output: tonic::Streaming<ConsoleChunk>,
    input: tokio::sync::mpsc::Sender<Result<ConsoleChunk, tonic::Status>>,
    /// Output that has been received but not yet consumed.
    buffer: String,
}

impl Viewer {
    async fn open(fixture: &mut Fixture, id: &str) -> Self {
        let open = OpenConsole {
            tunnel: None,
            console_id: id.to_owned(),
            vm_id: VM_ID.to_owned(),
        };
        fixture.hub.send(hub_message::Kind::OpenConsole(open));
        let (mut output, input) = timeout(Duration::from_secs(20), fixture.consoles.recv())
            .await
            .unwrap()
            .unwrap();
        let first_chunk = timeout(Duration::from_secs(20), output.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert_eq!(first_chunk.console_id.as_str(), id);
        assert_eq!(first_chunk.error.as_str(), "");
        Self {
            output,
            input,
            buffer: String::from_utf8_lossy(&first_chunk.data).into_owned(),
        }
    }

    /// Reads until `marker` appears. Consumes and returns the output up to and including it.
    async fn read_until(&mut self, marker: &str) -> String {
        let started = Instant::now();
        loop {
            if let Some(position) = self.buffer.find(marker) {
                let rest = self.buffer.split_off(position + marker.len());
                return std::mem::replace(&mut self.buffer, rest);
            }
            let remaining = BOOT_TIMEOUT.saturating_sub(started.elapsed());
            let chunk = timeout(remaining, self.output.message()).await;
            let chunk = chunk.unwrap_or_else(|_| panic!("no `{marker}`: {}", self.buffer));
            let chunk = chunk
                .unwrap()
                .unwrap_or_else(|| panic!("closed before `{marker}`: {}", self.buffer));
            self.buffer.push_str(&String::from_utf8_lossy(&chunk.data));
        }
    }

    /// Waits until this viewer has seen the login prompt, and then the shell prompt.
    async fn wait_for_other_viewers_login(&mut self) {
        self.read_until("web login: ").await;
        self.read_until("# ").await;
    }

    async fn type_text(&self, text: &str) {
        let chunk = ConsoleChunk {
            data: text.as_bytes().to_vec(),
            ..Default::default()
        };
        self.input.send(Ok(chunk)).await.unwrap();
    }
}

async fn wait_for_echo(address: Ipv4Addr) {
    let echo = async || -> std::io::Result<[u8; 6]> {
        let mut stream = TcpStream::connect((address, ECHO_PORT)).await?;
        stream.write_all(b"hello\n").await?;
        let mut response = [0; 6];
        stream.read_exact(&mut response).await?;
        Ok(response)
    };
    let response = wait::until_async(
        "the guest echoes",
        Duration::from_secs(40),
        async || match timeout(Duration::from_secs(3), echo()).await {
            Ok(Ok(response)) => Ok(response),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
    assert_eq!(&response, b"hello\n");
}

/// Sends an HTTP request to the agent's control socket. The path goes through `/proc/self/fd` because the
/// real one is too long.
async fn control_request(data_dir: &Path, request: &str) -> String {
    use std::os::fd::AsRawFd;
    let dir = std::fs::File::open(data_dir).unwrap();
    let path = format!("/proc/self/fd/{}/control.sock", dir.as_raw_fd());
    let mut stream = UnixStream::connect(path).await.unwrap();
    stream
        .write_all(
            format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
                .as_bytes(),
        )
        .await
        .unwrap();
    let mut response = String::new();
    timeout(Duration::from_secs(60), stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    response
}

/// Looks for an open file instead of the process, so that a zombie counts as dead.
fn is_alive(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}/fd/0")).exists()
}

fn leftover_files(fixture: &Fixture) -> Vec<String> {
    let mut paths = Vec::new();
    for dir in ["vms", "seeds"] {
        if let Ok(entries) = std::fs::read_dir(fixture.data_dir().join(dir)) {
            paths.extend(entries.flatten().map(|entry| entry.path().display().to_string()));
        }
    }
    paths
}

/// What differs between the network modes in [`run_lifecycle`].
enum Mode {
    /// The guest finds its settings on a seed drive.
    User,
    /// The guest gets its settings from the metadata service, and its isolation is checked too. `resolver`
    /// receives its DNS queries.
    Routed { resolver: UdpSocket },
}

/// Takes a VM through its lifecycle: boot, consoles, an agent restart, stop, start, reset and deletion.
async fn run_lifecycle(fixture: &mut Fixture, mut desired: Assignment, address: Ipv4Addr, mode: Mode) {
    let settings_source = match mode {
        Mode::User => "seed",
        Mode::Routed { .. } => "metadata",
    };

    // The agent connects, starts the assigned VM, and reports each state on the way.
    let agent = fixture.start_agent();
    fixture.hub.wait_for_inventory(0).await;
    check_node_status(fixture).await;
    let started = Instant::now();
    fixture.hub.assign(&desired);
    let running = fixture.hub.wait_for_state(VM_ID, VmState::Running).await;
    println!("running after {:.2} s", started.elapsed().as_secs_f64());
    assert_eq!(running.epoch, EPOCH);
    assert_eq!(running.observed_generation, 1);
    assert_eq!(running.accelerator.as_str(), "tcg");
    assert_eq!(
        fixture.hub.states(VM_ID),
        [VmState::Preparing, VmState::Starting, VmState::Running]
    );
    fixture.hub.wait_for_ack().await;

    // The guest boots, finds its settings and is reachable.
    let mut first_viewer = Viewer::open(fixture, "c1").await;
    let boot = first_viewer.read_until("web login: ").await;
    println!("login after {:.2} s", started.elapsed().as_secs_f64());
    assert!(
        boot.contains(&format!("settings from {settings_source}")),
        "{boot}"
    );
    wait_for_echo(address).await;
    println!("echo after {:.2} s", started.elapsed().as_secs_f64());

    // With two viewers, both see what either types, and the later one also gets the earlier output.
    let mut second_viewer = Viewer::open(fixture, "c2").await;
    check_viewers_share_the_console(&mut first_viewer, &mut second_viewer).await;
    if let Mode::Routed { resolver } = mode {
        check_guest_isolation(&mut first_viewer, resolver).await;
    }

    // Restart the agent. The guest keeps its process, and the new inventory reports it.
    stop_agent(agent).await;
    assert!(is_alive(running.pid), "the guest died with the agent");
    let agent = fixture.start_agent();
    check_second_inventory(fixture, running.pid).await;
    wait_for_echo(address).await;

    // Stop the VM gracefully, then start it again from the cached image.
    desired.generation = 2;
    desired.power = Power::Off.into();
    check_graceful_stop(fixture, &desired, running.pid).await;
    let mut powered_on = desired.clone();
    powered_on.generation = 3;
    powered_on.power = Power::On.into();
    fixture.hub.assign(&powered_on);
    let restarted = fixture.hub.wait_for_state(VM_ID, VmState::Running).await;
    assert_eq!(fixture.hub.fetches(), 1, "the image must be downloaded only once");
    assert_ne!(restarted.pid, running.pid);
    let mut third_viewer = Viewer::open(fixture, "c3").await;
    assert!(
        third_viewer.buffer.contains("powering off"),
        "the history must include output from before the stop: {}",
        third_viewer.buffer
    );

    // A reset takes a full boot and does not involve the network, so it is checked in routed mode only under
    // `./test --full`.
    if fixture.network == "user" || test_env::is_full() {
        check_repeated_and_stale_resets(fixture, &mut third_viewer).await;
    }
    stop_guests_restart_and_delete(fixture, restarted.pid, agent).await;
}

async fn check_node_status(fixture: &Fixture) {
    let status = fixture.hub.wait_for_status().await;
    assert_eq!(status.network_mode.as_str(), fixture.network);
    assert_eq!(status.accelerator.as_str(), "tcg");
    assert!(status.memory_bytes > 0);
    assert!(status.disk_bytes > 0);
    assert!(status.vcpus > 0);
}

async fn check_viewers_share_the_console(first: &mut Viewer, second: &mut Viewer) {
    first.type_text("root\n").await;
    first.read_until("# ").await;
    second.wait_for_other_viewers_login().await;
    // Wait until the user data has written `/run/ud`. Then print the SSH key, that file and the hostname.
    second
        .type_text(
            "while [ ! -s /run/ud ]; do sleep 0.2; done; cat /root/.ssh/authorized_keys /run/ud; hostname\n",
        )
        .await;
    for viewer in [first, second] {
        let output = viewer.read_until("from-user-data\r\nweb\r\n").await;
        assert!(output.contains("AAAATESTKEY"), "{output}");
    }
}

/// Checks that the restarted agent reports the guest with its old `pid`.
async fn check_second_inventory(fixture: &Fixture, pid: u32) {
    let second_session = 1;
    let inventory = fixture.hub.wait_for_inventory(second_session).await;
    assert_eq!(
        inventory
            .vms
            .iter()
            .map(|observed| (observed.pid, observed.state()))
            .collect::<Vec<_>>(),
        [(pid, VmState::Running)]
    );
    assert_eq!(inventory.orphans, Vec::<String>::new());
}

/// Assigns `desired`, which must power the VM off in generation 2, and checks that the process `pid` ends.
async fn check_graceful_stop(fixture: &Fixture, desired: &Assignment, pid: u32) {
    let stop_requested_at = Instant::now();
    fixture.hub.assign(desired);
    let stopped = fixture.hub.wait_for_state(VM_ID, VmState::Stopped).await;
    println!("stopped after {:.2} s", stop_requested_at.elapsed().as_secs_f64());
    assert_eq!(stopped.observed_generation, 2);
    assert_eq!(stopped.reason.as_str(), "");
    assert!(!is_alive(pid));
}

/// Stops the guests as `hearth down` does, checks that the next agent starts them again, and deletes the VM.
async fn stop_guests_restart_and_delete(fixture: &Fixture, pid: u32, agent: Tasks) {
    // The guest is still booting and would ignore the power button, so it is killed immediately.
    let response = control_request(&fixture.data_dir(), "POST /stop-guests?deadline_s=0").await;
    assert!(
        response.contains(&format!("\"forced\":[\"{VM_ID}\"]")),
        "{response}"
    );
    assert!(!is_alive(pid));
    let guests = control_request(&fixture.data_dir(), "GET /guests").await;
    assert!(guests.contains("\"state\":\"stopped\""), "{guests}");
    assert!(guests.contains("shutting down"), "{guests}");

    stop_agent(agent).await;
    fixture.hub.clear_observations(VM_ID);
    let agent = fixture.start_agent();
    let last = fixture.hub.wait_for_state(VM_ID, VmState::Running).await;

    fixture.hub.assign_deletion(VM_ID);
    fixture.hub.wait_for_state(VM_ID, VmState::Gone).await;
    assert!(!is_alive(last.pid));
    assert_eq!(leftover_files(fixture), Vec::<String>::new());
    let peers = fixture.hub.peers();
    assert!(peers.iter().all(|peer| peer == "node/node01"), "{peers:?}");
    stop_agent(agent).await;
}

async fn check_repeated_and_stale_resets(fixture: &mut Fixture, viewer: &mut Viewer) {
    let reset = Action {
        action_id: "act-1".to_owned(),
        vm_id: VM_ID.to_owned(),
        epoch: EPOCH,
        kind: Some(action::Kind::Reset(Reset {})),
    };
    viewer.buffer.clear();

    // The same action is delivered twice, and both deliveries report success.
    let first_delivery = 0;
    let second_delivery = 1;
    fixture.hub.send(hub_message::Kind::Action(reset.clone()));
    let result = fixture.hub.wait_for_result("act-1", first_delivery).await;
    assert!(result.ok, "{}", result.error);
    fixture.hub.send(hub_message::Kind::Action(reset));
    assert!(fixture.hub.wait_for_result("act-1", second_delivery).await.ok);
    viewer.read_until("hearth-tiny: kernel is up").await;

    let stale = Action {
        action_id: "act-2".to_owned(),
        vm_id: VM_ID.to_owned(),
        epoch: EPOCH - 1,
        kind: Some(action::Kind::Reset(Reset {})),
    };
    fixture.hub.send(hub_message::Kind::Action(stale));
    assert!(
        !fixture.hub.wait_for_result("act-2", first_delivery).await.ok,
        "an action with a stale epoch was executed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_mode() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    if Command::new("genisoimage").arg("--version").output().is_err() {
        return println!("SKIPPED: `genisoimage` is not installed (package genisoimage)");
    }
    // The address ends in the pid's two low bytes, so that concurrent test runs are unlikely to share it. The
    // `| 1` keeps the last byte from being 0.
    let [_, _, pid_high, pid_low] = std::process::id().to_be_bytes();
    let address = Ipv4Addr::new(127, 77, pid_high, pid_low | 1);
    if std::net::TcpListener::bind((address, ECHO_PORT)).is_err() {
        return test_env::unsupported(format_args!(
            "port 7 of {address} cannot be bound (not root, or taken)"
        ));
    }
    let mut fixture = Fixture::new(&image, "user", "127.0.0.1:9".to_owned()).await;
    let nic = Nic {
        mac: "02:00:00:00:00:0a".to_owned(),
        address: address.to_string(),
        prefix_length: 16,
        ..Default::default()
    };
    run_lifecycle(&mut fixture, assignment(&image, nic), address, Mode::User).await;
    fixture.hub_tasks.stop("test");
}

/// Runs the test `routed_mode_inside` in a new network namespace.
#[test]
fn routed_mode() {
    if let Err(reason) = tiny::image() {
        return println!("SKIPPED: {reason}");
    }
    let probe = Command::new("unshare")
        .args(["--net", "nft", "list", "tables"])
        .output();
    if !probe.is_ok_and(|result| result.status.success()) || !Path::new("/dev/net/tun").exists() {
        return test_env::unsupported("no privilege for network namespaces, no nft, or no /dev/net/tun");
    }
    // Bring up the namespace's loopback device, then run the inner test. `$0` is this test binary.
    let script = "ip link set lo up && exec \"$0\" --exact routed_mode_inside --ignored --nocapture";
    let output = Command::new("unshare")
        .args(["--net", "sh", "-c", script])
        .arg(std::env::current_exe().unwrap())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(text.contains("1 passed"), "the inner test did not run");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `routed_mode` in a network namespace of its own"]
async fn routed_mode_inside() {
    let image = tiny::image().unwrap();
    let resolver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut fixture = Fixture::new(&image, "routed", resolver.local_addr().unwrap().to_string()).await;
    let address = Ipv4Addr::new(10, 77, 0, 10);
    let nic = Nic {
        mac: "02:00:00:00:00:0a".to_owned(),
        address: address.to_string(),
        prefix_length: 16,
        gateway: "10.77.0.1".to_owned(),
        search_domain: "default.hearth.internal".to_owned(),
        ..Default::default()
    };
    run_lifecycle(
        &mut fixture,
        assignment(&image, nic),
        address,
        Mode::Routed { resolver },
    )
    .await;

    // The deleted VM has left no tap (named `hv*`), route or firewall rule.
    let links = Command::new("ip").args(["-o", "link"]).output().unwrap();
    let links = String::from_utf8_lossy(&links.stdout).into_owned();
    assert!(!links.contains(": hv"), "a tap is left: {links}");
    let routes = Command::new("ip").args(["route"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&routes.stdout), "");
    let rules = Command::new("nft").args(["list", "ruleset"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&rules.stdout), "");
    fixture.hub_tasks.stop("test");
}

/// Checks which traffic the guest may and may not send on its tap device.
async fn check_guest_isolation(viewer: &mut Viewer, resolver: UdpSocket) {
    let host_service = tokio::net::TcpListener::bind("0.0.0.0:0").await.unwrap();
    let port = host_service.local_addr().unwrap().port();
    viewer.buffer.clear();

    // The guest's DNS queries reach the node's resolver.
    viewer.type_text("nslookup web.default.hearth.internal\n").await;
    let mut query = [0; 512];
    let length = timeout(Duration::from_secs(30), resolver.recv(&mut query))
        .await
        .unwrap()
        .unwrap();
    let query_text = String::from_utf8_lossy(&query[..length]).into_owned();
    assert!(query_text.contains("hearth"), "{query_text:?}");
    assert!(query_text.contains("internal"), "{query_text:?}");
    // Interrupt `nslookup` with Ctrl-C, because this resolver never answers.
    viewer.type_text("\x03").await;
    viewer.read_until("# ").await;

    // The guest cannot reach other services on the host, which is its gateway: `nc` fails with exit code 1.
    viewer
        .type_text(&format!("nc -w 2 10.77.0.1 {port} </dev/null; echo code $?\n"))
        .await;
    let output = viewer.read_until("code 1\r\n").await;
    assert!(!output.contains("code 0"), "{output}");

    // The guest cannot spoof its source address. It adds an address that is not its own, and pings from it.
    viewer
        .type_text("ip addr add 10.77.0.99/32 dev eth0; ping -c 2 -W 1 -I 10.77.0.99 10.77.0.1\n")
        .await;
    wait::until_async(
        "a packet with a foreign address is dropped",
        Duration::from_secs(20),
        async || has_dropped_spoofed_packets(),
    )
    .await;
}

/// Reads the nftables counter `<tap name>_source`, which counts the packets that were dropped because of
/// their source address.
fn has_dropped_spoofed_packets() -> bool {
    let output = Command::new("nft").args(["list", "counters"]).output().unwrap();
    let counters = String::from_utf8_lossy(&output.stdout);
    // The counter's value is on the line after its name.
    let mut lines = counters.lines().skip_while(|line| !line.contains("_source {"));
    let value_line = lines.nth(1);
    value_line.is_some_and(|line| !line.contains("packets 0 "))
}
