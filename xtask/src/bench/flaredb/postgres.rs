//! Runs the YCSB workloads against PostgreSQL with its default settings. The client is pgbench, which uses
//! prepared statements over TCP and commits each operation separately.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::ycsb::{MAX_SCAN, OperationKind, RECORDS, VALUE_BYTES, Workload};
use crate::bench::cluster::free_ports;
use crate::bench::measurement::{Measurement, SETTLE_TIME, summarize_latencies};
use crate::bench::procfs::{Usage, load_average, proc_field_mib, usage};
use crate::bench::programs::Programs;

/// The system user that runs the server, because PostgreSQL refuses to run as root.
const USER: &str = "postgres";
/// The database that `initdb` creates.
const DATABASE: &str = "postgres";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running PostgreSQL server. Dropping it stops the server and deletes its data.
pub(super) struct Postgres {
    server: Child,
    bin_dir: PathBuf,
    port: u16,
    dir: TempDir,
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // SIGQUIT is an immediate shutdown: the server stops its child processes and writes nothing more.
        if let Ok(pid) = i32::try_from(self.server.id()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGQUIT);
        }
        let _ = self.server.wait();
    }
}

/// Returns a command that runs `program` as [`USER`] if this process is root, and otherwise as the current
/// user.
fn unprivileged_command(program: &Path) -> Command {
    if !nix::unistd::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command
        .args(["--reuid", USER, "--regid", USER, "--clear-groups"])
        .arg(program);
    command
}

fn run_checked(command: &mut Command) -> Result<()> {
    let out = command.stdin(Stdio::null()).output()?;
    ensure!(
        out.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(())
}

impl Postgres {
    /// Starts a server and loads the records. Returns `None` if the directory does not contain PostgreSQL's
    /// programs.
    pub(super) fn start(bin_dir: &Path, programs: &Programs) -> Result<Option<Postgres>> {
        if !bin_dir.join("initdb").exists() {
            return Ok(None);
        }
        let dir = tempfile::Builder::new()
            .prefix("bench-")
            .tempdir_in(&programs.dir)?;
        let dir_path = dir.path().canonicalize()?;
        if nix::unistd::geteuid().is_root() {
            let user = nix::unistd::User::from_name(USER)?.context("there is no user `postgres`")?;
            nix::unistd::chown(&dir_path, Some(user.uid), Some(user.gid))?;
        }

        let data_dir = dir_path.join("data");
        run_checked(
            unprivileged_command(&bin_dir.join("initdb"))
                .args(["--username", USER])
                .args(["--auth", "trust"])
                .args(["--encoding", "UTF8"])
                .args(["--locale", "C"])
                .arg("--pgdata")
                .arg(&data_dir)
                .current_dir(&dir_path),
        )?;

        let port = free_ports(1)?.first().copied().context("no port")?;
        let log = fs::File::create(dir_path.join("log"))?;
        let server = unprivileged_command(&bin_dir.join("postgres"))
            .arg("-D")
            .arg(&data_dir)
            .args(["-p", &port.to_string()])
            .args(["-c", "listen_addresses=127.0.0.1"])
            .args(["-c", "unix_socket_directories="])
            .args(["-c", "max_connections=1100"])
            .current_dir(&dir_path)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let postgres = Postgres {
            server,
            bin_dir: bin_dir.to_owned(),
            port,
            dir,
        };
        postgres.wait_until_serving()?;
        postgres.load_records()?;
        Ok(Some(postgres))
    }

    fn wait_until_serving(&self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = self.sql("SELECT 1") {
            ensure!(Instant::now() < deadline, "PostgreSQL does not serve: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn load_records(&self) -> Result<()> {
        self.sql(&format!(
            "CREATE TABLE usertable (key bigint PRIMARY KEY, value text); \
             INSERT INTO usertable SELECT n, '{}' FROM generate_series(0, {}) AS n",
            "v".repeat(VALUE_BYTES),
            RECORDS - 1
        ))?;
        self.sql("VACUUM ANALYZE usertable")?;
        self.sql("CHECKPOINT")?;
        Ok(())
    }

    fn client(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin_dir.join(program));
        command.args(["-h", "127.0.0.1", "-U", USER, "-p", &self.port.to_string()]);
        command
    }

    fn sql(&self, text: &str) -> Result<()> {
        run_checked(
            self.client("psql")
                .args(["-v", "ON_ERROR_STOP=1", "-qc", text, DATABASE]),
        )
    }

    /// Writes the pgbench script for one kind of operation, and returns its path.
    fn script(&self, kind: OperationKind) -> Result<PathBuf> {
        // `:k` is the key: a Zipfian rank, permuted so that the popular keys are spread out. `:v` is the
        // value, which `measure` defines. pgbench's Zipfian parameter must be at least 1.001, whereas YCSB
        // uses 0.99.
        let choose_key = format!(
            "\\set rank random_zipfian(1, {RECORDS}, 1.001) - 1\n\\set k permute(:rank, {RECORDS})\n"
        );
        let read = "SELECT value FROM usertable WHERE key = :k;\n";
        let update = "UPDATE usertable SET value = :v WHERE key = :k;\n";
        let text = match kind {
            OperationKind::Read => choose_key + read,
            OperationKind::Update => choose_key + update,
            OperationKind::ReadModifyWrite => choose_key + read + update,
            OperationKind::Scan => format!(
                "{choose_key}\\set n random(1, {MAX_SCAN})\n\
                 SELECT key, value FROM usertable WHERE key >= :k ORDER BY key LIMIT :n;\n"
            ),
            OperationKind::Insert => format!(
                "\\set k random({RECORDS}, 1000000000000000000)\n\
                 INSERT INTO usertable VALUES (:k, :v) ON CONFLICT DO NOTHING;\n"
            ),
        };
        let path = self.dir.path().join(format!("{kind:?}.sql"));
        fs::write(&path, text)?;
        Ok(path)
    }

    pub(super) fn measure(
        &self,
        workload: Workload,
        clients: usize,
        duration: Duration,
    ) -> Result<Measurement> {
        std::thread::sleep(SETTLE_TIME);
        let load_average = load_average();
        let logs = tempfile::tempdir_in(self.dir.path())?;
        let mut pgbench = self.client("pgbench");
        pgbench
            .args(["--no-vacuum", "--protocol=prepared", "--jobs=2", "--log"])
            .args([
                format!("--client={clients}"),
                format!("--time={}", duration.as_secs()),
            ])
            .arg(format!("--define=v={}", "w".repeat(VALUE_BYTES)))
            .current_dir(logs.path());
        for (kind, percent) in workload.mix() {
            let script = self.script(*kind)?.canonicalize()?;
            // The number after `@` is the script's weight.
            pgbench.arg(format!("--file={}@{percent}", script.display()));
        }

        let before = self.usage()?;
        let started = Instant::now();
        let mut child = pgbench
            .arg(DATABASE)
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .spawn()?;
        // Sample memory halfway through, because the backend processes exist only while the clients are
        // connected.
        std::thread::sleep(duration / 2);
        let memory_mib = self.usage()?.memory_mib;
        let status = child.wait()?;
        ensure!(status.success(), "pgbench ended with {status}");
        let elapsed = started.elapsed();
        let resources = Usage {
            cpu: self.usage()?.cpu.saturating_sub(before.cpu),
            memory_mib,
        };
        let latencies_us = read_latencies_us(&logs)?;
        summarize_latencies(latencies_us, elapsed, resources, load_average)
    }

    /// Returns the resource usage of the server and its children. Memory is PSS, so shared pages are counted
    /// once.
    fn usage(&self) -> Result<Usage> {
        let server_pid = self.server.id();
        let children = fs::read_to_string(format!("/proc/{server_pid}/task/{server_pid}/children"))?;
        let children = children.split_whitespace().filter_map(|pid| pid.parse().ok());
        let mut sum = Usage::default();
        for pid in std::iter::once(server_pid).chain(children) {
            // A child may have exited by now. Its CPU time is then counted as part of the server's.
            let Ok(resources) = usage(&[pid]) else { continue };
            sum.cpu += resources.cpu;
            sum.memory_mib += proc_field_mib(pid, "smaps_rollup", "Pss:").unwrap_or(0.0);
        }
        Ok(sum)
    }
}

/// Reads the latency of every transaction from pgbench's logs.
fn read_latencies_us(logs: &TempDir) -> Result<Vec<u32>> {
    let mut latencies_us = Vec::new();
    for log in fs::read_dir(logs.path())? {
        // Each log line starts with the client ID, the transaction number and the latency in
        // microseconds.
        let text = fs::read_to_string(log?.path())?;
        let log_latencies_us = text
            .lines()
            .filter_map(|line| line.split(' ').nth(2)?.parse::<u32>().ok());
        latencies_us.extend(log_latencies_us);
    }
    Ok(latencies_us)
}
