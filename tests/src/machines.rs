//! Several simulated hosts on one link. Each has its own network namespace, address and data directory.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};

use crate::sandbox::{QEMU, is_running, send_signal};
use crate::{Cmd, Output, Requirement, Sandbox, kvm_verdict, program, tiny_image, wait};

/// Number of lines of each log that a failed test prints.
const TAIL_LINES: usize = 12;
/// The size of each file system of [`Machines::scenario_in_memory`].
pub(crate) const MEMORY_DISK_BYTES: u64 = 8 << 30;

/// The machines of a test.
#[derive(Debug)]
pub struct Machines {
    machines: Vec<Machine>,
    // Declared last so that it is dropped last and kills any remaining processes.
    sandbox: Sandbox,
}

/// One simulated host.
#[derive(Debug)]
pub struct Machine {
    /// The machine's IP address on the link.
    pub address: String,
    data: PathBuf,
    /// The `hearth` binary that commands use. [`Machine::install`] replaces it.
    hearth: Mutex<PathBuf>,
    /// The guest image that `hearth up` registers as `tiny`.
    image: PathBuf,
    /// Holds all of the machine's files, including the data directory.
    home: PathBuf,
    /// An idle process that keeps the machine's namespaces alive.
    namespace_holder: Child,
}

impl Machines {
    /// Runs `scenario` on `count` empty machines, and prints the tails of their logs if it fails. Prints
    /// `SKIPPED:` if this host cannot run the test.
    pub fn scenario(
        count: u8,
        needs: &[Requirement],
        scenario: impl FnOnce(&Machines) -> Result<()>,
    ) -> Result<()> {
        let storage_dir = None;
        Self::run(count, needs, storage_dir, scenario)
    }

    /// Like [`Machines::scenario`], but with each machine's files on its own tmpfs. The calling thread also
    /// gets an address on the link.
    pub(crate) fn scenario_in_memory(
        count: u8,
        needs: &[Requirement],
        scenario: impl FnOnce(&Machines) -> Result<()>,
    ) -> Result<()> {
        // Hearth refuses to put shared volumes and backups on a tmpfs, and /tmp may be one.
        let storage = tempfile::tempdir_in(crate::target_dir()?)?;
        Self::run(count, needs, Some(storage.path()), |machines| {
            Cmd::new("ip").words("address add 10.90.0.254/24 dev lan").ok()?;
            scenario(machines)
        })
    }

    /// Returns a mount that all machines of `Machines::scenario_in_memory` share, like a NAS.
    #[must_use]
    pub fn storage(&self) -> PathBuf {
        self.path().join("storage")
    }

    /// Creates the machines and runs `scenario`. If `storage_dir` is given, each machine's files are on a
    /// tmpfs, and the mount that the machines share keeps its data in `storage_dir`.
    fn run(
        count: u8,
        needs: &[Requirement],
        storage_dir: Option<&Path>,
        scenario: impl FnOnce(&Machines) -> Result<()>,
    ) -> Result<()> {
        let hearth = program("hearth")?;
        // Fail early if the server has not been built.
        program("hearthd")?;
        let image = tiny_image()?;
        let needs: Vec<Requirement> = [QEMU, Requirement::Program("nsenter", "util-linux")]
            .iter()
            .chain(needs)
            .copied()
            .collect();
        let Some(sandbox) = Sandbox::enter(&needs)? else {
            return Ok(());
        };
        if let Some(storage_dir) = storage_dir {
            mount_storage(storage_dir, &sandbox.path().join("storage"))?;
            for number in 1..=count {
                sandbox.mount_tmpfs(&sandbox.path().join(format!("m{number}")), MEMORY_DISK_BYTES)?;
            }
        }

        // The link is a bridge called `lan`.
        Cmd::new("ip").words("link add lan type bridge").ok()?;
        Cmd::new("ip").words("link set lan up").ok()?;
        let machines = (1..=count)
            .map(|number| Machine::create(&sandbox, number, &hearth, &image))
            .collect::<Result<_>>()?;
        let machines = Machines { machines, sandbox };

        let outcome = scenario(&machines);
        if outcome.is_err() {
            machines.machines.iter().for_each(Machine::print_logs);
        }
        outcome
    }

    /// Gives each machine the cached result of the KVM probe, so that it skips the probe. This creates the
    /// machines' data directories.
    pub fn share_kvm_verdict(&self) -> Result<()> {
        for machine in &self.machines {
            kvm_verdict::load(&machine.data)?;
        }
        Ok(())
    }

    /// Returns a machine by its number, starting at 1.
    pub fn get(&self, number: usize) -> Result<&Machine> {
        let machine = number.checked_sub(1).and_then(|index| self.machines.get(index));
        machine.with_context(|| format!("there is no machine {number}"))
    }

    /// Returns the directory that holds all of the test's files.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.sandbox.path()
    }

    /// Returns the PID and command line of every process in the test.
    #[must_use]
    pub fn processes(&self) -> Vec<(u32, String)> {
        self.sandbox.processes()
    }
}

/// Mounts the shared storage at `mount_point`, with its data in `directory`.
///
/// Node agents purge their trash when its file system is 95 % full, and the host's file system may be that
/// full. So the storage gets its own file system on a loop device. If that fails, `directory` is
/// bind-mounted.
fn mount_storage(directory: &Path, mount_point: &Path) -> Result<()> {
    let image = directory.join("ext4");
    fs::create_dir(mount_point)?;
    Cmd::new("mkfs.ext4")
        .words("-q -O ^has_journal")
        .arg(&image)
        .arg("8G")
        .ok()?;
    let loop_mount = Cmd::new("mount")
        .words("-o loop,nobarrier,noinit_itable")
        .arg(&image)
        .arg(mount_point)
        .run()?;
    if loop_mount.code != Some(0) {
        Cmd::new("mount")
            .arg("--bind")
            .arg(directory)
            .arg(mount_point)
            .ok()?;
    }
    Ok(())
}

impl Machine {
    /// Creates a machine's namespaces and connects it to the bridge.
    fn create(sandbox: &Sandbox, number: u8, hearth: &Path, image: &Path) -> Result<Machine> {
        let home = sandbox.path().join(format!("m{number}"));
        fs::create_dir_all(&home)?;
        let holder_marker = home.join("anchor");
        fs::write(&holder_marker, "")?;
        // The holder creates the namespaces, signals that by creating `anchor.up`, and then idles in `tail`.
        // Its command line names a file in the sandbox, which is how the sandbox finds and kills it.
        let namespace_holder = Cmd::new("unshare")
            .words("--net --mount -- sh -c")
            .arg("ip link set lo up && touch \"$1.up\" && exec tail -f \"$1\"")
            .arg("sh")
            .arg(&holder_marker)
            .into_command()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .context("cannot make the namespaces of a machine")?;
        let machine = Machine {
            address: format!("10.90.0.{number}"),
            data: home.join("d"),
            hearth: Mutex::new(hearth.to_owned()),
            image: image.to_owned(),
            home,
            namespace_holder,
        };
        let ready_marker = machine.home.join("anchor.up");
        wait::until_true("the machine's namespaces", 30, || Ok(ready_marker.exists()))?;

        // A veth pair connects the machine's `eth0` to the bridge.
        let pid = machine.namespace_holder.id();
        Cmd::new("ip")
            .words(&format!(
                "link add port{number} type veth peer name eth0 netns {pid}"
            ))
            .ok()?;
        Cmd::new("ip")
            .words(&format!("link set port{number} master lan up"))
            .ok()?;
        let address = format!("address add {}/24 dev eth0", machine.address);
        machine.run("ip").words(&address).ok()?;
        machine.run("ip").words("link set eth0 up").ok()?;
        Ok(machine)
    }

    /// Returns a command that runs `program` on this machine.
    #[must_use]
    pub fn run(&self, program: impl AsRef<Path>) -> Cmd {
        Cmd::new("nsenter")
            .words(&format!(
                "--target {} --net --mount --",
                self.namespace_holder.id()
            ))
            .arg(program.as_ref())
    }

    /// Runs `work` on a thread in this machine's network namespace.
    pub(crate) fn in_network_namespace<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let namespace = fs::File::open(format!("/proc/{}/ns/net", self.namespace_holder.id()))?;
        let enter_and_run = || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_run).join())
            .map_err(|_| anyhow!("a thread on {} panicked", self.address))?
    }

    pub(crate) fn udp_socket(&self) -> Result<UdpSocket> {
        self.in_network_namespace(|| Ok(UdpSocket::bind("0.0.0.0:0")?))
    }

    /// Resizes the file system of a machine of [`Machines::scenario_in_memory`].
    pub(crate) fn resize_disk(&self, bytes: u64) -> Result<()> {
        self.run("mount")
            .words(&format!("-o remount,size={bytes}"))
            .arg(&self.home)
            .ok()
            .map(drop)
    }

    /// Makes later commands use this `hearth` and the `hearthd` in the same directory. Running processes are
    /// not restarted.
    pub(crate) fn install(&self, hearth: PathBuf) {
        *self.hearth.lock().unwrap_or_else(PoisonError::into_inner) = hearth;
    }

    fn hearth_path(&self) -> PathBuf {
        self.hearth.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a `hearth` command that runs as root on this machine.
    #[must_use]
    pub fn hearth(&self, args: &str) -> Cmd {
        self.hearth_in(&self.data, args)
    }

    /// Like [`Machine::hearth`], but with another data directory. [`Machine::cut_power`] finds processes by
    /// the path prefix `<home>/d`, so the directory's name must start with `d`, as the default one does.
    #[must_use]
    pub fn hearth_in(&self, data: &Path, args: &str) -> Cmd {
        self.with_environment(self.run(self.hearth_path()), data)
            .words(args)
            .timeout_s(240)
    }

    /// Returns a command that runs a shell script on this machine. In the script, `hearth` behaves like
    /// [`Machine::hearth`].
    #[must_use]
    pub fn shell(&self, script: &str) -> Cmd {
        let inherited = std::env::var("PATH").unwrap_or_default();
        let programs_dir = self.hearth_path().with_file_name("");
        self.with_environment(self.run("bash"), &self.data)
            .env("PATH", format!("{}:{inherited}", programs_dir.display()))
            .words("-euo pipefail -c")
            .arg(script)
            .timeout_s(600)
    }

    fn with_environment(&self, command: Cmd, data: &Path) -> Cmd {
        command
            .env("HEARTH_CONFIG", self.home.join("config.toml"))
            .env("HEARTH_DATA_DIR", data)
            .env("HEARTH_TINY_IMAGE", &self.image)
            .env("HOME", &self.home)
    }

    /// Runs `hearth` and returns its output, whatever the exit code.
    pub fn hearth_output(&self, args: &str) -> Result<Output> {
        self.hearth(args).run()
    }

    /// Runs `hearth`, and fails unless it succeeds.
    pub fn hearth_ok(&self, args: &str) -> Result<Output> {
        self.hearth(args).ok()
    }

    /// Calls [`wait_for_failover`] with this machine as the client.
    pub fn wait_for_failover(&self) -> Result<()> {
        wait_for_failover(|args| self.hearth(args))
    }

    /// Returns the machine's data directory.
    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns the PID in a service's PID file. Fails if the service was never started.
    pub fn pid(&self, service: &str) -> Result<u32> {
        let text = fs::read_to_string(self.data.join(format!("run/{service}.pid")))?;
        let pid = text.split_whitespace().next().context("an empty pid file")?;
        Ok(pid.parse()?)
    }

    /// Returns the administrator's password, which only the first machine has.
    pub fn password(&self) -> Result<String> {
        let credentials = fs::read_to_string(self.data.join("admin-credentials"))?;
        let password = credentials
            .lines()
            .find_map(|line| line.strip_prefix("password: "));
        Ok(password.context("no password")?.to_owned())
    }

    /// Simulates a power cut by killing all of the machine's processes.
    pub fn cut_power(&self, machines: &Machines) -> Result<()> {
        // Each of the machine's processes has one of its data directories on the command line.
        let data_prefix = self.home.display().to_string() + "/d";
        wait::until_true("everything on the machine has ended", 30, || {
            let mut remaining = machines.processes();
            remaining.retain(|(pid, line)| line.contains(&data_prefix) && is_running(*pid));
            // Kill supervisors first, so that they cannot restart the other processes.
            remaining.sort_by_key(|(_, line)| !line.contains("supervise"));
            for (pid, _) in &remaining {
                send_signal(*pid, nix::sys::signal::Signal::SIGKILL);
            }
            Ok(remaining.is_empty())
        })
    }

    fn print_logs(&self) {
        println!("--- logs of {}", self.data.display());
        let Ok(entries) = fs::read_dir(self.data.join("log")) else {
            return;
        };
        for path in entries.filter_map(|e| Some(e.ok()?.path())) {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            println!("--- {}", path.display());
            for line in lines.iter().skip(lines.len().saturating_sub(TAIL_LINES)) {
                println!("{line}");
            }
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.namespace_holder.kill();
        let _ = self.namespace_holder.wait();
    }
}

/// Waits until Chainfire and FlareDB's placement driver have leaders again and the services respond to this
/// client. Call it after killing or partitioning a node.
pub fn wait_for_failover(hearth: impl Fn(&str) -> Cmd) -> Result<()> {
    wait::until_ok("the cluster has failed over", 90, || {
        let reads = ["node machines", "iam project list", "vm list", "db list"];
        for read in reads {
            hearth(read).ok()?;
        }
        Ok(())
    })
}
