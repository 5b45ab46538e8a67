//! Tests of standalone mode (`hearthd etcd`), in which Chainfire replaces etcd and takes etcd's flags. The
//! tests run it like etcd itself: from a shell, with etcdctl, curl and openssl.

mod certificates;
mod cluster;
mod migration;
mod observability;
mod procedures;
mod protocol;
mod snapshots;

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, process::Command};

use hearth_service::format::Format;
use test_env::wait;
use testkit::process::Process;

use crate::common::{WAIT_TIMEOUT, free_ports};

/// Environment variable that passes the arguments to the child process, one per line.
const ARGUMENTS_ENV_VAR: &str = "CHAINFIRE_TEST_ETCD_ARGUMENTS";
/// The shell command that runs the program under test. Upstream etcd is run as `etcd`.
const CHAINFIRE_COMMAND: &str = "./chainfire";

/// Entry point of the child process, which acts as `hearthd etcd`. It does nothing in a normal test run.
#[test]
#[ignore = "entry point of a child process"]
fn process() {
    let Ok(arguments) = std::env::var(ARGUMENTS_ENV_VAR) else {
        return;
    };
    let arguments: Vec<String> = arguments.lines().map(str::to_owned).collect();
    let environment: Vec<_> = std::env::vars_os().collect();
    match chainfire_server::standalone::main(&arguments, &environment, Format::new("the data directory", 1)) {
        Ok(output) => print!("{output}"),
        Err(error) => {
            eprintln!("{}", hearth_service::tasks::chain(&error));
            std::process::exit(1);
        }
    }
}

/// A temporary working directory in which shell scripts and servers run.
struct WorkDir {
    dir: tempfile::TempDir,
}

/// A running server; killed when dropped.
struct Server(Process);

/// A member's name, and the URLs of its client and peer ports.
struct Member {
    name: &'static str,
    client: String,
    peer: String,
}

impl Member {
    fn new(name: &'static str, scheme: &str) -> Member {
        let new_url = || format!("{scheme}://127.0.0.1:{}", free_ports(1)[0]);
        Member {
            name,
            client: new_url(),
            peer: new_url(),
        }
    }

    /// Returns the flags for a cluster of only this member. A flag that is repeated later overrides these.
    fn flags(&self) -> String {
        let Member { name, client, peer } = self;
        format!(
            "--name {name} --listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer} \
             --initial-advertise-peer-urls {peer} --initial-cluster {name}={peer} --bcrypt-cost 4"
        )
    }

    fn etcdctl(&self) -> String {
        format!(
            "etcdctl --command-timeout 60s --dial-timeout 60s --endpoints {}",
            self.client
        )
    }
}

/// The value of `--initial-cluster`.
fn initial_cluster(members: &[Member]) -> String {
    let entries: Vec<String> = members
        .iter()
        .map(|member| format!("{}={}", member.name, member.peer))
        .collect();
    entries.join(",")
}

impl WorkDir {
    /// Creates the directory, with a wrapper script for the program under test. Returns `None` if a required
    /// program is missing.
    fn new() -> Option<WorkDir> {
        let work_dir = WorkDir {
            dir: tempfile::tempdir().unwrap(),
        };
        if work_dir
            .try_run("command -v etcd && command -v etcdctl && command -v openssl && command -v curl && command -v jq")
            .is_err()
        {
            test_env::skip("etcd, etcdctl, openssl, curl or jq is not installed");
            return None;
        }
        // The wrapper runs a real `hearthd` if one is named. Otherwise it runs this test binary's `process`
        // entry point. The test harness owns that command line, so the arguments go in an environment
        // variable.
        let wrapper_body = match std::env::var("HEARTH_TEST_HEARTHD") {
            Ok(hearthd) => format!("exec '{hearthd}' etcd \"$@\""),
            Err(_) => format!(
                "{ARGUMENTS_ENV_VAR}=$(printf '%s\\n' \"$@\") exec '{}' --exact standalone::process --ignored --nocapture",
                std::env::current_exe().unwrap().display()
            ),
        };
        fs::write(
            work_dir.path(CHAINFIRE_COMMAND),
            format!("#!/bin/bash\n{wrapper_body}\n"),
        )
        .unwrap();
        fs::set_permissions(
            work_dir.path(CHAINFIRE_COMMAND),
            fs::Permissions::from_mode(0o755),
        )
        .unwrap();
        Some(work_dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command
            .args(["-euo", "pipefail", "-c", script])
            .current_dir(self.dir.path());
        command.env("ETCDCTL_API", "3").env("no_proxy", "*");
        command
    }

    /// Returns the script's standard output, or, if it fails, its standard output and standard error.
    fn try_run(&self, script: &str) -> Result<String, String> {
        let output = self.shell(script).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() {
            return Ok(stdout);
        }
        Err(stdout + &String::from_utf8_lossy(&output.stderr))
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        match self.try_run(script) {
            Ok(output) => output,
            Err(output) => panic!("{script}\n{output}"),
        }
    }

    #[track_caller]
    fn assert_fails_with(&self, script: &str, expected: &str) {
        let outcome = self.try_run(script);
        assert!(
            outcome.as_ref().is_err_and(|error| error.contains(expected)),
            "{script}\n{outcome:?}"
        );
    }

    /// Starts a server with a new log file, and does not wait for it.
    fn spawn(&self, command: &str) -> Server {
        let (_, log) = tempfile::NamedTempFile::new_in(self.dir.path())
            .unwrap()
            .keep()
            .unwrap();
        Server(Process::spawn(command, self.shell(&format!("exec {command}")), &log).unwrap())
    }

    /// Starts a server and waits until it serves clients.
    fn start(&self, command: &str) -> Server {
        let mut server = self.spawn(command);
        server.wait_until_ready();
        server
    }
}

impl Server {
    fn log(&self) -> String {
        self.0.log()
    }

    #[track_caller]
    fn wait_for_log(&mut self, expected: &str) {
        if let Err(error) = self.0.wait_for_log(expected, WAIT_TIMEOUT) {
            panic!("no `{expected}`: {error}");
        }
    }

    fn terminate(mut self) {
        self.0.terminate(WAIT_TIMEOUT).unwrap();
    }

    fn wait_until_ready(&mut self) {
        self.wait_for_log("ready to serve client requests");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.0.name(), self.log());
        }
    }
}

#[track_caller]
fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait::until(description, WAIT_TIMEOUT, condition);
}

/// The value of the first sample that starts with `prefix`.
#[track_caller]
fn sample(metrics: &str, prefix: &str) -> f64 {
    let line = metrics.lines().find(|line| line.starts_with(prefix));
    let line = line.unwrap_or_else(|| panic!("no metric {prefix}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}
