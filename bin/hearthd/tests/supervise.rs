//! Integration tests for the supervisor: start order, restarts, adoption, upgrades and shutdown.

use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use hearth_service::pki::{Authority, LeafRequest};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_env::wait;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

// The names of uploaded releases. Any 16 hexadecimal digits are a valid name.
const MISSING_RELEASE: &str = "000000000000000f";
const CRASHING_RELEASE: &str = "000000000000000a";
const WORKING_RELEASE: &str = "000000000000000b";
const PLANLESS_RELEASE: &str = "000000000000000c";

/// A request that names no release asks only for the status.
const STATUS_REQUEST: &str = "null";

/// A data directory whose plan (the list of processes to supervise) consists of three shell processes:
/// - `first` and `second` are in stage 1, and count as ready once the test binds `first.sock`;
/// - `late` is in stage 2, and counts as ready once the test binds `late.sock`.
struct TestNode {
    dir: tempfile::TempDir,
    supervisors: Vec<Child>,
}

impl TestNode {
    fn new() -> TestNode {
        TestNode::with_script("exec sleep 1000")
    }

    /// Creates a node on which each process prints one line and then runs `script`.
    fn with_script(script: &str) -> TestNode {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        fs::create_dir_all(data.join("conf")).unwrap();

        // The supervisor loads a certificate for its readiness probes.
        let authority = Authority::create("test.internal", SystemTime::now()).unwrap();
        let leaf = LeafRequest {
            trust_domain: "test.internal".into(),
            path: "operator/root".into(),
            dns: vec!["localhost".into()],
            ips: vec![],
            lifetime: Duration::from_secs(3600),
        };
        let issued = authority.issue(&leaf, SystemTime::now()).unwrap();
        fs::write(data.join("ca.crt"), authority.cert_pem()).unwrap();
        fs::write(data.join("root.crt"), issued.cert_pem).unwrap();
        fs::write(data.join("root.key"), issued.key_pem).unwrap();

        let root = data.display();
        let process = |name: &str, stage: u32, ready: &str| {
            format!(
                "[[process]]\nname='{name}'\nstage={stage}\nready='unix:{root}/{ready}'\nprogram='/bin/sh'\n\
                 args=['-c','echo {name} is here; {script}']\n"
            )
        };
        let plan = format!("[tls]\nca='{root}/ca.crt'\ncert='{root}/root.crt'\nkey='{root}/root.key'\n")
            + &process("late", 2, "late.sock")
            + &process("first", 1, "first.sock")
            + &process("second", 1, "first.sock");
        fs::write(data.join("conf/processes.toml"), plan).unwrap();
        TestNode {
            dir,
            supervisors: vec![],
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start_supervisor(&mut self) -> u32 {
        let child = Command::new(env!("CARGO_BIN_EXE_hearthd"))
            .args(["supervise", "--data-dir"])
            .arg(self.dir.path())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let pid = child.id();
        self.supervisors.push(child);
        pid
    }

    fn pid(&self, name: &str) -> Option<u32> {
        let text = fs::read_to_string(self.path(&format!("run/{name}.pid"))).ok()?;
        text.split(' ').next()?.parse().ok()
    }

    /// Waits until the process `name` has a pid file, and returns the pid.
    fn wait_for_pid(&self, name: &str) -> u32 {
        wait(name, || self.pid(name))
    }

    /// Waits until the pid file of `name` no longer holds `old_pid`, and returns the new pid.
    fn wait_for_restart(&self, name: &str, old_pid: u32) -> u32 {
        wait(name, || self.pid(name).filter(|pid| *pid != old_pid))
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        for child in &mut self.supervisors {
            let _ = child.kill();
            let _ = child.wait();
        }
        // The supervised processes outlive a killed supervisor. The upgrade test adds the last two names.
        for name in ["first", "second", "late", "kindling", "added"] {
            // A pid file outlives its process and the pid may be reused, so compare the start time before
            // killing.
            let text = fs::read_to_string(self.path(&format!("run/{name}.pid"))).unwrap_or_default();
            let is_same =
                |pid: &u32| start_time(*pid).is_some_and(|start| text == format!("{pid} {start}\n"));
            if let Some(pid) = self.pid(name).filter(is_same) {
                signal(pid, Signal::SIGKILL);
            }
        }
    }
}

fn wait<T>(description: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait::until(description, WAIT_TIMEOUT, probe)
}

fn signal(pid: u32, signal: Signal) {
    let _ = kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal);
}

/// Returns the start time of a process, or `None` if it has exited.
fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace();
    let is_zombie = fields.next()? == "Z";
    if is_zombie {
        return None;
    }
    // The state is field 3, and the start time is field 22.
    fields.nth(18).map(str::to_owned)
}

fn has_field(json: &str, name: &str, value: &str) -> bool {
    json.contains(&format!(r#""{name}":"{value}""#))
}

fn is_alive(pid: u32) -> bool {
    start_time(pid).is_some()
}

#[test]
fn starts_stages_in_order_restarts_exited_processes_and_stops_all() {
    let mut node = TestNode::new();
    let supervisor = node.start_supervisor();
    let first = node.wait_for_pid("first");
    node.wait_for_pid("second");
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(
        node.pid("late"),
        None,
        "stage 2 was started before stage 1 was ready"
    );

    // Stage 2 starts once stage 1 is ready.
    let _ready = UnixListener::bind(node.path("first.sock")).unwrap();
    let late = node.wait_for_pid("late");
    wait("the output of `late` in its log", || {
        let log = fs::read_to_string(node.path("log/late.log")).ok()?;
        log.contains("late is here").then_some(())
    });

    // A process that dies is restarted, and the others are left alone.
    signal(first, Signal::SIGKILL);
    let restarted = node.wait_for_restart("first", first);
    assert!(is_alive(restarted));
    assert!(is_alive(late));

    // SIGTERM stops all processes and removes the pid files.
    signal(supervisor, Signal::SIGTERM);
    let status = node.supervisors.remove(0).wait().unwrap();
    assert!(status.success(), "{status}");
    for pid in [restarted, late] {
        assert!(!is_alive(pid));
    }
    assert_eq!(node.pid("first"), None);
    assert!(!node.path("run/supervisor.pid").exists());
}

#[test]
fn a_process_that_keeps_crashing_restarts_with_back_off() {
    let mut node = TestNode::with_script("exit 1");
    let started_at = Instant::now();
    node.start_supervisor();
    wait("the fifth start", || {
        let log = fs::read_to_string(node.path("log/first.log")).ok()?;
        (log.matches("first is here").count() >= 5).then_some(())
    });
    // Five starts are separated by four delays, which begin at 250 ms and double.
    let delays = Duration::from_millis(250 + 500 + 1000 + 2000);
    assert!(started_at.elapsed() >= delays, "{:?}", started_at.elapsed());
}

#[test]
fn a_process_that_ignores_sigterm_is_killed_after_20_seconds() {
    let mut node = TestNode::with_script(r#"trap "" TERM; echo ignoring; exec sleep 1000"#);
    let supervisor = node.start_supervisor();
    let first = node.wait_for_pid("first");
    wait("the SIGTERM trap to be installed", || {
        let log = fs::read_to_string(node.path("log/first.log")).ok()?;
        log.contains("ignoring").then_some(())
    });
    let started_at = Instant::now();
    signal(supervisor, Signal::SIGTERM);
    wait::until("the process to be killed", Duration::from_secs(35), || {
        (!is_alive(first)).then_some(())
    });
    assert!(
        started_at.elapsed() >= Duration::from_secs(20),
        "{:?}",
        started_at.elapsed()
    );
    let status = wait("the supervisor's exit", || {
        node.supervisors[0].try_wait().unwrap()
    });
    assert!(status.success(), "{status}");
}

#[test]
fn second_supervisor_is_refused_and_a_successor_adopts_the_processes() {
    let mut node = TestNode::new();
    let _ready = UnixListener::bind(node.path("first.sock")).unwrap();
    let supervisor = node.start_supervisor();
    let pids: Vec<u32> = ["first", "second", "late"]
        .iter()
        .map(|name| node.wait_for_pid(name))
        .collect();

    let stderr = supervisor_failure(node.dir.path());
    assert!(stderr.contains("another supervisor"), "{stderr}");

    signal(supervisor, Signal::SIGKILL);
    node.supervisors.remove(0).wait().unwrap();
    assert!(
        pids.iter().all(|pid| is_alive(*pid)),
        "processes must outlive their supervisor"
    );

    // The successor adopts the processes. Give it time in which it could wrongly start them again.
    let successor = node.start_supervisor();
    wait("the new supervisor's pid file", || {
        (node.pid("supervisor") == Some(successor)).then_some(())
    });
    std::thread::sleep(Duration::from_millis(500));
    let current_pids: Vec<u32> = ["first", "second", "late"]
        .iter()
        .map(|name| node.wait_for_pid(name))
        .collect();
    assert_eq!(current_pids, pids, "running processes were started again");

    signal(successor, Signal::SIGTERM);
    assert!(node.supervisors.remove(0).wait().unwrap().success());
    assert!(pids.iter().all(|pid| !is_alive(*pid)));
}

#[test]
fn process_can_run_without_the_supervisor() {
    let mut node = TestNode::new();
    let _ready = UnixListener::bind(node.path("first.sock")).unwrap();
    let process_command = |name: &str, data: &Path| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hearthd"));
        command.args(["process", name, "--data-dir"]).arg(data);
        command
    };
    let mut child = process_command("first", node.dir.path())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let pid = node.wait_for_pid("first");
    assert_eq!(pid, child.id(), "the pid file names another process");
    wait("the exec of the plan's program", || {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        line.starts_with("sleep").then_some(())
    });

    // A second instance of the process is refused, and so is a name that is not in the plan.
    for (name, expected) in [
        ("first", "already running"),
        ("nobody", "are: late, first, second"),
    ] {
        let output = process_command(name, node.dir.path()).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{stderr}");
        assert!(stderr.contains(expected), "{stderr}");
    }

    // A supervisor that is started later adopts the running process.
    let supervisor = node.start_supervisor();
    node.wait_for_pid("late");
    assert_eq!(node.pid("first"), Some(pid));
    signal(supervisor, Signal::SIGTERM);
    assert!(node.supervisors.remove(0).wait().unwrap().success());
    child.wait().unwrap();
}

/// Sends a request to the supervisor, and returns the JSON response. If the request names a release, the
/// supervisor first responds with its current status and then tries that release.
fn ask_supervisor(releases: &Path, request: &str) -> String {
    let mut stream = wait("the socket", || {
        UnixStream::connect(releases.join("supervisor.sock")).ok()
    });
    stream.write_all(request.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Installs a shell script as a release, tries it, and returns the status afterwards.
fn try_release(releases: &Path, release: &str, script: &str) -> String {
    let program = releases.join(release);
    fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    ask_supervisor(releases, &format!(r#"{{"release":"{release}"}}"#));
    // The supervisor answers this request only after the trial has ended.
    ask_supervisor(releases, STATUS_REQUEST)
}

#[test]
fn upgrade_starts_added_processes_and_rollback_removes_them() {
    let mut node = TestNode::new();
    let _ready = ["first.sock", "late.sock"].map(|name| UnixListener::bind(node.path(name)).unwrap());

    // The supervisor accepts upgrade requests only if the plan has a process named `kindling` or `relay`.
    let plan_file = node.path("conf/processes.toml");
    let plan = fs::read_to_string(&plan_file)
        .unwrap()
        .replace("name='second'", "name='kindling'");
    fs::write(&plan_file, &plan).unwrap();
    let releases = node.path("kindling/releases");
    fs::create_dir_all(&releases).unwrap();
    let supervisor = node.start_supervisor();

    // Each release is a shell script in place of `hearthd`. Called as `hearthd plan`, the script prints the
    // node's plan with one more process, `added`. Called as that process, it runs `added_command`.
    let added_entry = format!(
        "[[process]]\nname='added'\nstage=3\nargs=['added']\nready='unix:{}'",
        node.path("late.sock").display()
    );
    let script_with_added_process = |added_command: &str| {
        format!("[ $1 = plan ] || {added_command}\ncat <<'END'\n{plan}{added_entry}\nEND")
    };

    // A release that was never uploaded is refused.
    let refusal = ask_supervisor(&releases, &format!(r#"{{"release":"{MISSING_RELEASE}"}}"#));
    assert!(refusal.contains("has no release"), "{refusal}");

    // A release whose added process exits is rolled back and deleted.
    let status = try_release(&releases, CRASHING_RELEASE, &script_with_added_process("exit 1"));
    assert!(status.contains("`added`"), "{status}");
    assert!(has_field(&status, "running", "installed"), "{status}");
    assert_eq!(node.pid("added"), None);
    assert!(!releases.join(CRASHING_RELEASE).exists());

    // A release whose added process keeps running is selected.
    let status = try_release(
        &releases,
        WORKING_RELEASE,
        &script_with_added_process("exec sleep 1000"),
    );
    assert!(has_field(&status, "running", WORKING_RELEASE), "{status}");
    let pid = node.wait_for_pid("added");
    assert!(is_alive(pid));

    // Release 0.1.0 has no `plan` subcommand, and exits with the usage error 2. The supervisor then uses the
    // plan file, which lacks `added`, so that process is stopped.
    let status = try_release(&releases, PLANLESS_RELEASE, "exit 2");
    assert!(has_field(&status, "running", PLANLESS_RELEASE), "{status}");
    assert!(!is_alive(pid));
    assert!(node.pid("added").is_none());
    assert!(has_field(&status, "previous", WORKING_RELEASE), "{status}");
    assert!(releases.join(WORKING_RELEASE).exists());
    assert!(!status.contains("interrupted"), "{status}");
    signal(supervisor, Signal::SIGTERM);
    assert!(node.supervisors.remove(0).wait().unwrap().success());

    check_interrupted_upgrade(&mut node, &releases);
}

/// Checks that a supervisor rolls back a trial which its predecessor did not finish. Expects that no
/// supervisor runs, and that `PLANLESS_RELEASE` is selected.
fn check_interrupted_upgrade(node: &mut TestNode, releases: &Path) {
    // Leave the state that a supervisor leaves when it exits during a trial.
    let selection_file = releases.join("choice.json");
    let selection = fs::read_to_string(&selection_file).unwrap();
    fs::write(
        &selection_file,
        selection.replace(r#""is_trying":false"#, r#""is_trying":true"#),
    )
    .unwrap();
    let supervisor = node.start_supervisor();
    let status = ask_supervisor(releases, STATUS_REQUEST);
    assert!(status.contains("the upgrade was interrupted"), "{status}");
    assert!(has_field(&status, "running", PLANLESS_RELEASE), "{status}");

    signal(supervisor, Signal::SIGTERM);
    assert!(node.supervisors.remove(0).wait().unwrap().success());
}

/// Starts a supervisor that is expected to fail, and returns its standard error.
fn supervisor_failure(data: &Path) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_hearthd"))
        .args(["supervise", "--data-dir"])
        .arg(data)
        .output()
        .unwrap();
    assert!(!output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn allocator_uses_the_built_in_settings() {
    // With `confirm_conf`, jemalloc prints each setting that it applies.
    let output = Command::new(env!("CARGO_BIN_EXE_hearthd"))
        .arg("--version")
        .env("_RJEM_MALLOC_CONF", "confirm_conf:true")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("Set conf value: dirty_decay_ms:2000"), "{stderr}");
}
