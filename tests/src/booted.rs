//! A container booted by systemd from this host's files. All changes to those files stay private to the test.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};

use crate::{Cmd, Sandbox, wait};

/// Script that assembles the container's root file system and then becomes its init.
const BOOT_SCRIPT: &str = include_str!("boot.sh");

/// A running systemd container, which is killed on drop.
#[derive(Debug)]
pub struct SystemdMachine {
    /// The sandbox's directory. It holds the machine's files, its boot log and a mount of the cgroup tree.
    dir: PathBuf,
    /// The `unshare` process, whose child is the machine's systemd.
    unshare: Child,
}

impl SystemdMachine {
    /// Boots the machine in the sandbox's network namespace. Prints `SKIPPED:` and returns `None` if this
    /// host lacks cgroup v2.
    ///
    /// # Errors
    /// Fails with the boot log if the machine does not come up.
    pub fn start(sandbox: &Sandbox) -> Result<Option<SystemdMachine>> {
        let dir = sandbox.path().to_path_buf();
        let cgroup_root = dir.join("groups");
        fs::create_dir_all(&cgroup_root)?;
        let mount_output = Cmd::new("mount")
            .words("-t cgroup2 cgroup2")
            .arg(&cgroup_root)
            .run()?;
        if mount_output.code != Some(0) {
            println!(
                "SKIPPED: not supported on this machine: needs control groups, version 2 ({})",
                mount_output.stderr.trim()
            );
            return Ok(None);
        }
        // `boot.sh` keeps the machine's changes to the host's files in this directory.
        sandbox.mount_tmpfs(&dir.join("layer"), 16 << 30)?;
        Self::boot(dir).map(Some)
    }

    /// Shuts the machine down through systemd, and boots it again with the same files.
    pub fn reboot(mut self) -> Result<SystemdMachine> {
        // Use `systemctl exit`, and check for the container first, so that this can never shut down the host.
        // The exit code is ignored, because the shutdown may kill the command.
        self.run("sh")
            .arg("-c")
            .arg("grep -qx test /run/systemd/container && systemctl exit")
            .run()?;
        wait::until("the machine is off", 300, || Ok(self.unshare.try_wait()?))?;
        let dir = self.dir.clone();
        drop(self);
        Self::boot(dir)
    }

    fn boot(dir: PathBuf) -> Result<SystemdMachine> {
        fs::create_dir(cgroup_dir(&dir))?;
        let script = dir.join("boot.sh");
        fs::write(&script, BOOT_SCRIPT)?;
        // The boot script creates this marker. Remove the one from a previous boot.
        let started_marker = Self::share(&dir).join("init-started");
        Cmd::new("rm").arg("-f").arg(&started_marker).ok()?;
        let boot_log = File::create(dir.join("boot.log"))?;

        // The shell joins the machine's cgroup (`$1`), and then runs the boot script in new namespaces. It
        // joins first, because that cgroup becomes the root of the new cgroup namespace.
        let unshare = Cmd::new("sh")
            .arg("-c")
            .arg(
                "echo $$ >\"$1/cgroup.procs\" && shift && exec unshare --pid --fork --kill-child --mount --uts --ipc \
                 --cgroup -- sh \"$@\"",
            )
            .arg("sh")
            .arg(cgroup_dir(&dir))
            .arg(&script)
            .arg(&dir)
            .into_command()
            .stdin(Stdio::null())
            .stdout(boot_log.try_clone()?)
            .stderr(boot_log)
            .spawn()
            .context("cannot start the machine's init")?;
        let machine = SystemdMachine { dir, unshare };
        let boot_result = wait::until_ok("the machine is up", 60, || {
            // A command that ran before init has started could reach the host's systemd, or become PID 1 of
            // the namespace and destroy it by exiting.
            ensure!(started_marker.exists(), "init has not started");
            machine
                .run("systemctl")
                .words("is-active multi-user.target")
                .ok()
                .map(drop)
        });
        boot_result.with_context(|| fs::read_to_string(machine.dir.join("boot.log")).unwrap_or_default())?;
        Ok(machine)
    }

    /// Returns the host directory that the machine sees as `/mnt`.
    #[must_use]
    pub fn share(dir: &Path) -> PathBuf {
        dir.join("share")
    }

    /// Returns a command that runs `program` as root in the machine.
    #[must_use]
    pub fn run(&self, program: &str) -> Cmd {
        // `unshare` itself is outside the new PID namespace, so that one is named by `pid_for_children`.
        let pid = self.unshare.id();
        Cmd::new("nsenter")
            .words(&format!(
                "--target {pid} --mount --uts --ipc --cgroup --pid=/proc/{pid}/ns/pid_for_children --"
            ))
            .arg(program)
            .env("HOME", "/root")
            .env("XDG_CONFIG_HOME", "/root/.config")
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    }

    /// Returns a `hearth` command that runs in the machine.
    #[must_use]
    pub fn hearth(&self, args: &str) -> Cmd {
        self.run("hearth").words(args).timeout_s(120)
    }

    /// Returns a `systemctl` command that runs in the machine.
    #[must_use]
    pub fn systemctl(&self, args: &str) -> Cmd {
        self.run("systemctl").words(args).timeout_s(120)
    }
}

fn cgroup_dir(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default();
    dir.join("groups").join(name)
}

impl Drop for SystemdMachine {
    fn drop(&mut self) {
        // Killing `unshare` kills the machine's init (`--kill-child`), and with it every process in the PID
        // namespace.
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
        let cleanup_result = wait::until_ok("the machine's control groups are gone", 20, || {
            Cmd::new("find")
                .arg(cgroup_dir(&self.dir))
                .words("-depth -type d -exec rmdir {} +")
                .ok()
                .map(drop)
        });
        if let Err(error) = cleanup_result {
            eprintln!("{error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files that a host has once Hearth has been installed and used on it.
    const HOST_FILES: &str = "/var/lib/hearth/node.toml /etc/hearth/machine /root/.config/hearth/config.toml \
        /root/.local/share/hearth/ca.crt /usr/lib/systemd/system/hearth.service /etc/systemd/system/hearth.service \
        /etc/systemd/system/hearth-guests.service.d/local.conf /usr/local/lib/hearth/bin/hearthd";

    #[test]
    fn a_new_machine_inherits_nothing_from_a_hearth_on_the_host() -> Result<()> {
        let Some(sandbox) = Sandbox::enter(&[])? else {
            return Ok(());
        };
        let Some(machine) = SystemdMachine::start(&sandbox)? else {
            return Ok(());
        };
        let create_files = format!("for file in {HOST_FILES}; do install -D /dev/null $file; done");
        machine.run("sh").arg("-ec").arg(create_files).ok()?;

        // Without this marker, the next boot is a first boot, and the files count as the host's.
        fs::remove_dir(sandbox.path().join("layer/booted"))?;
        let machine = machine.reboot()?;
        let inherited = machine.run("ls").words(HOST_FILES).run()?;
        assert_eq!(inherited.stdout, "");
        assert_eq!(inherited.code, Some(2), "{inherited}");
        Ok(())
    }
}
