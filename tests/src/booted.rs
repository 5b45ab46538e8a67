//! A machine that systemd has started: this machine's files, with all changes kept to the test.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};

use crate::{Cmd, Sandbox, wait};

/// Puts the machine together and becomes its init.
const BOOT: &str = include_str!("boot.sh");

/// The machine. It ends when this is dropped.
#[derive(Debug)]
pub struct Booted {
    folder: PathBuf,
    init: Child,
}

impl Booted {
    /// Starts it in the sandbox's network. `None`, with the reason printed as `SKIPPED:`, when this machine has no
    /// control groups for it.
    ///
    /// # Errors
    /// When it does not come up; the error has what it said.
    pub fn start(sandbox: &Sandbox) -> Result<Option<Booted>> {
        let folder = sandbox.path().to_path_buf();
        let groups = folder.join("groups");
        fs::create_dir_all(&groups)?;
        let mounted = Cmd::new("mount").words("-t cgroup2 cgroup2").arg(&groups).run()?;
        if mounted.code != Some(0) {
            println!(
                "SKIPPED: not supported on this machine: needs control groups, version 2 ({})",
                mounted.stderr.trim()
            );
            return Ok(None);
        }
        sandbox.mount_small(&folder.join("layer"), 16 << 30)?;
        Self::boot(folder).map(Some)
    }

    /// Lets systemd shut the machine down, and boots it again with the same files.
    ///
    /// # Errors
    /// When it does not go down, or does not come up.
    pub fn reboot(mut self) -> Result<Booted> {
        // Unlike `reboot`, `exit` works only in a container. The shutdown is the same, and may kill the command.
        self.run("sh")
            .arg("-c")
            .arg("grep -qx test /run/systemd/container && systemctl exit")
            .run()?;
        wait::until("the machine is off", 300, || Ok(self.init.try_wait()?))?;
        let folder = self.folder.clone();
        drop(self);
        Self::boot(folder)
    }

    fn boot(folder: PathBuf) -> Result<Booted> {
        fs::create_dir(own_group(&folder))?;
        let script = folder.join("boot.sh");
        fs::write(&script, BOOT)?;
        let started = Self::share(&folder).join("init-started");
        Cmd::new("rm").arg("-f").arg(&started).ok()?;
        let said = File::create(folder.join("boot.log"))?;
        // Its control groups begin where it is when it gets a name space of them.
        let init = Cmd::new("sh")
            .arg("-c")
            .arg(
                "echo $$ >\"$1/cgroup.procs\" && shift && exec unshare --pid --fork --kill-child --mount --uts --ipc \
                 --cgroup -- sh \"$@\"",
            )
            .arg("sh")
            .arg(own_group(&folder))
            .arg(&script)
            .arg(&folder)
            .into_command()
            .stdin(Stdio::null())
            .stdout(said.try_clone()?)
            .stderr(said)
            .spawn()
            .context("cannot start the machine's init")?;
        let machine = Booted { folder, init };
        let up = wait::until_ok("the machine is up", 60, || {
            // An earlier command could reach the host's systemd, or become the namespace's PID 1 and end it on exit.
            ensure!(started.exists(), "its init has not started");
            machine
                .run("systemctl")
                .words("is-active multi-user.target")
                .ok()
                .map(drop)
        });
        up.with_context(|| fs::read_to_string(machine.folder.join("boot.log")).unwrap_or_default())?;
        Ok(machine)
    }

    /// The folder that the machine sees as `/mnt`.
    #[must_use]
    pub fn share(folder: &Path) -> PathBuf {
        folder.join("share")
    }

    /// A program on this machine, as its root.
    #[must_use]
    pub fn run(&self, program: &str) -> Cmd {
        let pid = self.init.id();
        Cmd::new("nsenter")
            .words(&format!(
                "--target {pid} --mount --uts --ipc --cgroup --pid=/proc/{pid}/ns/pid_for_children --"
            ))
            .arg(program)
            .env("HOME", "/root")
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    }

    /// `hearth` on this machine.
    #[must_use]
    pub fn hearth(&self, words: &str) -> Cmd {
        self.run("hearth").words(words).limit_s(120)
    }

    /// `systemctl` on this machine.
    #[must_use]
    pub fn systemctl(&self, words: &str) -> Cmd {
        self.run("systemctl").words(words).limit_s(120)
    }
}

fn own_group(folder: &Path) -> PathBuf {
    let name = folder.file_name().unwrap_or_default();
    folder.join("groups").join(name)
}

impl Drop for Booted {
    fn drop(&mut self) {
        // Its init goes with it, and with that everything that runs there.
        let _ = self.init.kill();
        let _ = self.init.wait();
        let gone = wait::until_ok("the machine's control groups are gone", 20, || {
            Cmd::new("find")
                .arg(own_group(&self.folder))
                .words("-depth -type d -exec rmdir {} +")
                .ok()
                .map(drop)
        });
        if let Err(error) = gone {
            eprintln!("{error:#}");
        }
    }
}
