//! A whole platform in a sandbox, started with `hearth up`, and helpers for querying it.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::sandbox::{QEMU, is_running, send_signal};
use crate::{Cmd, Requirement, Sandbox, kvm_verdict, light_image, program, tiny_image, wait};

/// Number of lines of each log that a failed test prints.
const TAIL_LINES: usize = 15;

/// A Hearth installation for one test, with its own data directory and credentials file.
#[derive(Debug)]
pub struct Platform {
    sandbox: Sandbox,
    hearth: PathBuf,
    /// The guest image that `hearth up` registers as `tiny`.
    image: PathBuf,
    /// Whether `image` contains Linux.
    boots_linux: bool,
    data: PathBuf,
}

impl Platform {
    /// Runs `scenario` on a platform that has not been started yet, and prints the tails of its logs if the
    /// scenario fails. Prints `SKIPPED:` if this host cannot run the test.
    pub fn scenario(needs: &[Requirement], scenario: impl FnOnce(&Platform) -> Result<()>) -> Result<()> {
        match Platform::enter(needs)? {
            Some(platform) => platform.run(scenario),
            None => Ok(()),
        }
    }

    /// Like [`Platform::scenario`], but registers [`light_image`] as `tiny`.
    pub fn light_scenario(
        needs: &[Requirement],
        scenario: impl FnOnce(&Platform) -> Result<()>,
    ) -> Result<()> {
        let Some(mut platform) = Platform::enter(needs)? else {
            return Ok(());
        };
        // Depending on the kind of test run, the light image is either the default Linux image, which
        // `enter` has chosen, or an image without Linux.
        let image = light_image()?;
        platform.boots_linux = image == platform.image;
        platform.image = image;
        platform.run(scenario)
    }

    /// Like [`Platform::scenario`], but uses another build of `hearth` and the `hearthd` in the same
    /// directory.
    pub fn scenario_with_binary(
        hearth: PathBuf,
        scenario: impl FnOnce(&Platform) -> Result<()>,
    ) -> Result<()> {
        match Platform::enter_with(hearth, &[])? {
            Some(platform) => platform.run(scenario),
            None => Ok(()),
        }
    }

    fn run(&self, scenario: impl FnOnce(&Platform) -> Result<()>) -> Result<()> {
        let outcome = scenario(self);
        if outcome.is_err() {
            self.print_logs();
        }
        outcome
    }

    /// Enters a new sandbox without starting anything. Returns `None` if this host cannot run the test.
    ///
    /// # Errors
    /// Fails if the binaries are missing or the image cannot be built.
    pub fn enter(needs: &[Requirement]) -> Result<Option<Platform>> {
        // Fail early if the server has not been built.
        program("hearthd")?;
        Platform::enter_with(program("hearth")?, needs)
    }

    fn enter_with(hearth: PathBuf, needs: &[Requirement]) -> Result<Option<Platform>> {
        let needs: Vec<Requirement> = [QEMU].iter().chain(needs).copied().collect();
        // Build the image before entering the sandbox, because fetching its packages needs the host's
        // network.
        let image = tiny_image()?;
        let Some(sandbox) = Sandbox::enter(&needs)? else {
            return Ok(None);
        };
        let data = sandbox.path().join("d");
        Ok(Some(Platform {
            sandbox,
            hearth,
            image,
            boots_linux: true,
            data,
        }))
    }

    #[must_use]
    pub const fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// Returns the image file that `hearth up` registers as `tiny`.
    #[must_use]
    pub fn image(&self) -> &Path {
        &self.image
    }

    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Runs `hearth up` with extra arguments.
    pub fn up(&self, args: &str) -> Result<()> {
        // `hearth up` probes whether KVM works, which can be slow, so the tests share the probe's result.
        kvm_verdict::load(&self.data)?;
        self.up_command(args).ok()?;
        // Only a Linux image can pass the KVM probe, so the result for any other image must not be shared.
        if self.boots_linux {
            kvm_verdict::store(&self.data)?;
        }
        Ok(())
    }

    /// Imports [`light_image`] under the name `light`.
    pub fn import_light_image(&self) -> Result<()> {
        let import = self.hearth("image import --name light");
        import.arg(light_image()?).ok().map(drop)
    }

    /// Returns a `hearth up` command with extra arguments, without running it.
    #[must_use]
    pub fn up_command(&self, args: &str) -> Cmd {
        self.hearth("up --data-dir")
            .arg(&self.data)
            .words(args)
            .timeout_s(300)
    }

    /// Returns a `hearth` command that uses the login created by `hearth up`.
    #[must_use]
    pub fn hearth(&self, args: &str) -> Cmd {
        self.hearth_as("root", args)
    }

    /// Returns the access token of the login created by `hearth up`.
    pub fn access_token(&self) -> Result<String> {
        let context = fs::read_to_string(self.sandbox().path().join("root.toml"))?;
        let token = context
            .lines()
            .find_map(|line| line.strip_prefix("access_token = "));
        Ok(token.context("no token")?.trim_matches('"').to_owned())
    }

    /// Returns a `hearth` command that uses a separate credentials file for `user`, to act as another user.
    #[must_use]
    pub fn hearth_as(&self, user: &str, args: &str) -> Cmd {
        self.with_environment(Cmd::new(&self.hearth), user)
            .words(args)
            .timeout_s(120)
    }

    /// Returns a command that runs a shell script in the sandbox's directory. In the script, `hearth` behaves
    /// like [`Platform::hearth`].
    #[must_use]
    pub fn shell(&self, script: &str) -> Cmd {
        let inherited = std::env::var("PATH").unwrap_or_default();
        let programs_dir = self.hearth.with_file_name("");
        self.with_environment(Cmd::new("bash"), "root")
            .env("PATH", format!("{}:{inherited}", programs_dir.display()))
            .dir(self.sandbox.path())
            .words("-euo pipefail -c")
            .arg(script)
            .timeout_s(600)
    }

    fn with_environment(&self, command: Cmd, user: &str) -> Cmd {
        command
            .env("HEARTH_CONFIG", self.sandbox.path().join(format!("{user}.toml")))
            .env("HEARTH_DATA_DIR", &self.data)
            .env("HEARTH_TINY_IMAGE", &self.image)
            .env("HOME", self.sandbox.path())
    }

    /// Runs `hearth -o json` with the given arguments, and parses the output.
    pub fn json(&self, args: &str) -> Result<Value> {
        self.hearth("-o json").words(args).ok()?.json()
    }

    /// Runs a command that creates an API key or a TSIG key, and returns the key's secret.
    pub fn create_key(&self, args: &str) -> Result<String> {
        let key = self.json(args)?;
        Ok(key["secret"].as_str().context("no secret")?.to_owned())
    }

    /// Returns the output of `hearth quota show` for VMs, volumes and addresses. The field `resources` is
    /// cleared, because it counts backups and the trash, which outlive a deleted VM or volume.
    pub fn allocations(&self) -> Result<Value> {
        let mut quota = self.json("quota show")?;
        quota["resources"] = Value::Null;
        Ok(quota)
    }

    /// Returns the output of `hearth vm show`.
    pub fn vm(&self, name: &str) -> Result<Value> {
        self.json(&format!("vm show {name}"))
    }

    /// Waits until a VM is in `state` and its latest generation has been observed.
    pub fn wait_until_settled(&self, name: &str, state: &str, seconds: u64) -> Result<()> {
        wait::until_ok(&format!("`{name}` is {state}"), seconds, || {
            let vm = self.vm(name)?;
            let is_observed = vm["observed_generation"].as_u64() >= vm["generation"].as_u64();
            anyhow::ensure!(vm["state"] == state && is_observed, "the VM is {vm}");
            Ok(())
        })
    }

    /// Waits until a VM is running after a platform restart. Its record says `running` throughout, so this
    /// also waits for its QEMU process.
    pub fn wait_until_running_again(&self, name: &str) -> Result<()> {
        let vm = self.vm(name)?;
        let id = vm["id"].as_str().context("no id")?;
        wait::until_ok("the guest has a QEMU process", 120, || {
            self.guest_pid(id).map(drop)
        })?;
        self.wait_until_settled(name, "running", 120)
    }

    /// Returns a VM's IP address.
    pub fn address(&self, name: &str) -> Result<IpAddr> {
        let vm = self.vm(name)?;
        let text = vm["address"].as_str();
        let text = text.with_context(|| format!("`{name}` has no address: {vm}"))?;
        Ok(text.parse()?)
    }

    /// Returns the PID of a service, such as `chainfire-1`, `aegis` or `agent-node01`. Fails if the service
    /// is not running.
    pub fn pid(&self, service: &str) -> Result<u32> {
        let file = self.data.join(format!("run/{service}.pid"));
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let pid = text.split_whitespace().next().context("an empty pid file")?;
        let pid: u32 = pid.parse()?;
        anyhow::ensure!(is_running(pid), "{service} (process {pid}) does not run");
        Ok(pid)
    }

    /// Stops a service with `signal`, and waits until the supervisor has restarted it and every service is
    /// ready.
    pub fn restart(&self, service: &str, signal: Signal) -> Result<()> {
        let old_pid = self.pid(service)?;
        println!("{signal} to {service}");
        send_signal(old_pid, signal);
        wait::until_true(&format!("{service} is restarted"), 60, || {
            Ok(self.pid(service)? != old_pid)
        })?;
        self.wait_until_healthy(90)
    }

    /// Returns the PID and command line of every QEMU process.
    #[must_use]
    pub fn guests(&self) -> Vec<(u32, String)> {
        let mut qemu_processes = self.sandbox.processes();
        qemu_processes.retain(|(_, line)| {
            line.split_whitespace()
                .next()
                .is_some_and(|p| p.contains("qemu-system"))
        });
        qemu_processes
    }

    /// Returns the PID of a VM's QEMU. Fails unless there is exactly one.
    pub fn guest_pid(&self, vm_id: &str) -> Result<u32> {
        let qemu_processes = self.guests();
        let matching: Vec<_> = qemu_processes
            .iter()
            .filter(|(_, line)| line.contains(vm_id))
            .collect();
        match matching.as_slice() {
            [(pid, _)] => Ok(*pid),
            _ => anyhow::bail!("not exactly one QEMU of VM {vm_id}: {qemu_processes:?}"),
        }
    }

    /// Waits until every service reports that it is ready, which is when `hearth status --local` succeeds.
    pub fn wait_until_healthy(&self, seconds: u64) -> Result<()> {
        wait::until_ok("every service is ready", seconds, || {
            self.hearth("status --local").ok().map(drop)
        })
    }

    /// Prints the tail of every log.
    pub fn print_logs(&self) {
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

impl Drop for Platform {
    fn drop(&mut self) {
        let was_started = self.data.join("conf").exists();
        if !was_started {
            return;
        }
        // Try a graceful shutdown first. The sandbox then kills whatever is left.
        let _ = self.hearth("down --guest-timeout 5").timeout_s(60).run();
    }
}
