//! A server process that a test can stop and restart.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use test_env::wait;
use testkit::process::Process;

use crate::child;

/// Environment variable with the path of a `hearthd` to run instead of the test binary, for measuring an
/// optimised build.
const HEARTHD_ENV_VAR: &str = "HEARTH_TEST_HEARTHD";
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// One of `hearthd`'s roles, running in its own process and killed on drop. Changes to the fields take effect
/// at the next start.
#[derive(Debug)]
pub struct Server {
    /// The name used in failure messages.
    pub name: String,
    /// The path of the configuration file.
    pub config: PathBuf,
    /// Additional environment variables.
    pub environment: Vec<(&'static str, String)>,
    /// The Unix group that the process runs in. Simulated network partitions match its packets by this group.
    pub group: u32,
    /// A `hearthd` binary to run instead of the test binary, such as one from an earlier release.
    pub release: Option<PathBuf>,
    role: &'static str,
    process: Option<Process>,
}

impl Server {
    /// Creates a server without starting it. Its log is written next to the configuration file.
    pub fn new(name: &str, role: &'static str, config: &Path) -> Self {
        Self {
            name: name.to_owned(),
            config: config.to_owned(),
            environment: Vec::new(),
            group: nix::unistd::getegid().as_raw(),
            release: None,
            role,
            process: None,
        }
    }

    /// Starts the process without waiting until it serves requests.
    pub fn start(&mut self) {
        assert!(!self.is_running(), "{} is already running", self.name);
        let hearthd = match &self.release {
            Some(release) => Some(release.clone()),
            None => std::env::var_os(HEARTHD_ENV_VAR).map(PathBuf::from),
        };
        let mut command = match hearthd {
            Some(hearthd) => {
                let mut command = Command::new(hearthd);
                command.args([self.role, "--config"]).arg(&self.config);
                command
            }
            // By default, the test binary itself is started again in the server's role.
            None => child::command(self.role, &self.config),
        };
        command.envs(self.environment.iter().cloned()).gid(self.group);
        self.process = Some(Process::spawn(&self.name, command, &self.log_file()).unwrap());
    }

    /// Runs a separate process with the same configuration and returns its exit code and output. Used to test
    /// starts that must fail.
    pub fn run_to_exit(&self) -> (Option<i32>, String) {
        let output = child::command(self.role, &self.config).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&text).into_owned())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        // Dropping a `Process` kills it.
        self.process = None;
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.wait_for_exit().await;
    }

    /// Waits until the process exits on its own, and returns its log.
    pub async fn wait_for_exit(&mut self) -> String {
        let description = format!("{} exits", self.name);
        wait::until_async(&description, EXIT_TIMEOUT, async || !self.is_running()).await;
        self.process = None;
        self.log()
    }

    pub fn signal(&self, signal: Signal) {
        self.process().signal(signal).unwrap();
    }

    pub fn pid(&self) -> u32 {
        self.process().pid()
    }

    /// Returns whether the test has started the server and not stopped it. The process may have crashed
    /// since.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the process has exited although the test did not stop it.
    pub fn has_exited(&mut self) -> bool {
        let process = self.process.as_mut();
        process.is_some_and(|process| process.exit_status().unwrap().is_some())
    }

    /// Returns whether the process is alive.
    pub fn is_running(&mut self) -> bool {
        self.is_started() && !self.has_exited()
    }

    /// Panics with the tail of the log if the process [has exited](Server::has_exited).
    pub fn assert_alive(&mut self) {
        if let Some(Err(error)) = self.process.as_mut().map(Process::check_alive) {
            panic!("{error}");
        }
    }

    /// Returns the combined output of all runs of this server.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Returns the CPU time used since the last start, or zero if the server is stopped.
    pub fn cpu_time(&self) -> Duration {
        let Some(stat) = self.proc_file("stat") else {
            return Duration::ZERO;
        };
        // Skip the command name, which is in parentheses and may contain spaces. The twelfth and thirteenth
        // fields after it are `utime` and `stime`, in hundredths of a second.
        let (_, fields) = stat.rsplit_once(')').unwrap();
        let times = fields.split_whitespace().skip(11).take(2);
        let hundredths: u64 = times.map(|time| time.parse::<u64>().unwrap()).sum();
        Duration::from_millis(hundredths * 10)
    }

    /// Returns the resident memory in MiB, or zero if the server is stopped.
    pub fn resident_mib(&self) -> u64 {
        let Some(status) = self.proc_file("status") else {
            return 0;
        };
        let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
        let kib = line.split_whitespace().nth(1).unwrap();
        kib.parse::<u64>().unwrap() / 1024
    }

    fn process(&self) -> &Process {
        self.process.as_ref().expect("the server is started")
    }

    fn proc_file(&self, name: &str) -> Option<String> {
        let pid = self.process.as_ref()?.pid();
        Some(fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap())
    }

    fn log_file(&self) -> PathBuf {
        self.config.with_extension("log")
    }
}
