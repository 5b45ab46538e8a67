//! A whole platform in a sandbox: `hearth up`, and what the tests ask it.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::sandbox::{QEMU, is_running, send};
use crate::{Cmd, Need, Sandbox, kvm_verdict, light_image, program, tiny_image, wait};

/// Lines of each log that a failed test shows.
const TAIL_LINES: usize = 15;

/// The programs, a data folder and a sign-in file of their own.
#[derive(Debug)]
pub struct Platform {
    sandbox: Sandbox,
    hearth: PathBuf,
    image: PathBuf,
    boots_linux: bool,
    data: PathBuf,
}

impl Platform {
    /// Runs `scenario` on a platform of which nothing exists yet, and on failure shows the ends of its logs. Says
    /// `SKIPPED:` where this machine cannot.
    ///
    /// # Errors
    /// The scenario's own.
    pub fn scenario(needs: &[Need], scenario: impl FnOnce(&Platform) -> Result<()>) -> Result<()> {
        Platform::enter(needs)?.map_or(Ok(()), |platform| platform.run(scenario))
    }

    /// As [`Platform::scenario`], with [`light_image`] as `tiny`.
    ///
    /// # Errors
    /// The scenario's own.
    pub fn light_scenario(needs: &[Need], scenario: impl FnOnce(&Platform) -> Result<()>) -> Result<()> {
        let Some(mut platform) = Platform::enter(needs)? else {
            return Ok(());
        };
        let image = light_image()?;
        platform.boots_linux = image == platform.image;
        platform.image = image;
        platform.run(scenario)
    }

    /// As [`Platform::scenario`], with another build of `hearth`, which has its `hearthd` beside it.
    ///
    /// # Errors
    /// The scenario's own.
    pub fn scenario_of(hearth: PathBuf, scenario: impl FnOnce(&Platform) -> Result<()>) -> Result<()> {
        Platform::enter_with(hearth, &[])?.map_or(Ok(()), |platform| platform.run(scenario))
    }

    fn run(&self, scenario: impl FnOnce(&Platform) -> Result<()>) -> Result<()> {
        let outcome = scenario(self);
        if outcome.is_err() {
            self.show_logs();
        }
        outcome
    }

    /// The sandbox and its folders, with nothing started.
    ///
    /// # Errors
    /// When the programs or the image are missing.
    pub fn enter(needs: &[Need]) -> Result<Option<Platform>> {
        program("hearthd")?;
        Platform::enter_with(program("hearth")?, needs)
    }

    fn enter_with(hearth: PathBuf, needs: &[Need]) -> Result<Option<Platform>> {
        let needs: Vec<Need> = [QEMU].iter().chain(needs).copied().collect();
        // The image first: fetching its packages needs the machine's network.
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

    /// The sandbox that it runs in.
    #[must_use]
    pub const fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// The image file that `hearth up` registers as `tiny`.
    #[must_use]
    pub fn image(&self) -> &Path {
        &self.image
    }

    /// The data folder.
    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// `hearth up` with more words.
    ///
    /// # Errors
    /// When it fails.
    pub fn up(&self, words: &str) -> Result<()> {
        kvm_verdict::load(&self.data)?;
        self.up_command(words).ok()?;
        // Only Linux passes the probe.
        if self.boots_linux {
            kvm_verdict::store(&self.data)?;
        }
        Ok(())
    }

    /// Imports [`light_image`] as `light`.
    ///
    /// # Errors
    /// When it fails.
    pub fn import_light_image(&self) -> Result<()> {
        let import = self.hearth("image import --name light");
        import.arg(light_image()?).ok().map(drop)
    }

    /// `hearth up` with more words, not yet run.
    #[must_use]
    pub fn up_command(&self, words: &str) -> Cmd {
        self.hearth("up --data-dir")
            .arg(&self.data)
            .words(words)
            .limit_s(300)
    }

    /// `hearth` with these words, signed in as whoever `hearth up` signed in.
    #[must_use]
    pub fn hearth(&self, words: &str) -> Cmd {
        self.hearth_as("root", words)
    }

    /// The access token of whoever `hearth up` signed in.
    ///
    /// # Errors
    /// Before that.
    pub fn access_token(&self) -> Result<String> {
        let context = fs::read_to_string(self.sandbox().path().join("root.toml"))?;
        let token = context
            .lines()
            .find_map(|line| line.strip_prefix("access_token = "));
        Ok(token.context("no token")?.trim_matches('"').to_owned())
    }

    /// `hearth` with these words and a sign-in file of its own: another person at another desk.
    #[must_use]
    pub fn hearth_as(&self, who: &str, words: &str) -> Cmd {
        Cmd::new(&self.hearth)
            .env("HEARTH_CONFIG", self.sandbox.path().join(format!("{who}.toml")))
            .env("HEARTH_DATA_DIR", &self.data)
            .env("HEARTH_TINY_IMAGE", &self.image)
            .env("HOME", self.sandbox.path())
            .words(words)
            .limit_s(120)
    }

    /// `hearth -o json` with these words.
    ///
    /// # Errors
    /// When it fails or prints no JSON.
    pub fn json(&self, words: &str) -> Result<Value> {
        self.hearth("-o json").words(words).ok()?.json()
    }

    /// Runs a command that creates an API key or a TSIG key, and returns the key's secret.
    ///
    /// # Errors
    /// When it fails or prints no secret.
    pub fn create_key(&self, words: &str) -> Result<String> {
        let key = self.json(words)?;
        Ok(key["secret"].as_str().context("no secret")?.to_owned())
    }

    /// `hearth quota show` for VMs, volumes and addresses: without backups and the trash, which outlive them.
    ///
    /// # Errors
    /// When it fails.
    pub fn allocations(&self) -> Result<Value> {
        let mut quota = self.json("quota show")?;
        quota["resources"] = Value::Null;
        Ok(quota)
    }

    /// `hearth vm show`.
    ///
    /// # Errors
    /// When it fails.
    pub fn vm(&self, name: &str) -> Result<Value> {
        self.json(&format!("vm show {name}"))
    }

    /// Waits until a VM is in `state` and no change is outstanding.
    ///
    /// # Errors
    /// At the limit: what `hearth vm show` says.
    pub fn settled(&self, name: &str, state: &str, seconds: u64) -> Result<()> {
        wait::until_ok(&format!("`{name}` is {state}"), seconds, || {
            let vm = self.vm(name)?;
            let seen = vm["observed_generation"].as_u64() >= vm["generation"].as_u64();
            anyhow::ensure!(vm["state"] == state && seen, "it is {vm}");
            Ok(())
        })
    }

    /// Waits until a VM runs after a restart of the platform. Its record says `running` all along, so it needs a process too.
    ///
    /// # Errors
    /// At the limit.
    pub fn runs_again(&self, name: &str) -> Result<()> {
        let vm = self.vm(name)?;
        let id = vm["id"].as_str().context("no id")?;
        wait::until_ok("the guest is back", 120, || self.guest(id).map(drop))?;
        self.settled(name, "running", 120)
    }

    /// The address of a VM.
    ///
    /// # Errors
    /// When it has none.
    pub fn address(&self, name: &str) -> Result<IpAddr> {
        let vm = self.vm(name)?;
        let text = vm["address"].as_str();
        let text = text.with_context(|| format!("`{name}` has no address: {vm}"))?;
        Ok(text.parse()?)
    }

    /// The process of a service (`chainfire-1`, `aegis`, `agent-node01`...), from its pid file.
    ///
    /// # Errors
    /// When it does not run.
    pub fn pid(&self, service: &str) -> Result<u32> {
        let file = self.data.join(format!("run/{service}.pid"));
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let pid = text.split_whitespace().next().context("an empty pid file")?;
        let pid: u32 = pid.parse()?;
        anyhow::ensure!(is_running(pid), "{service} (process {pid}) does not run");
        Ok(pid)
    }

    /// Ends a service with `signal`, and waits until the supervisor has restarted it and every service is ready.
    ///
    /// # Errors
    /// When it does not come back.
    pub fn restart(&self, service: &str, signal: Signal) -> Result<()> {
        let old = self.pid(service)?;
        println!("{signal} to {service}");
        send(old, signal);
        wait::until(&format!("{service} is restarted"), 60, || {
            Ok((self.pid(service)? != old).then_some(()))
        })?;
        self.is_healthy(90)
    }

    /// The QEMU processes: pid and command line.
    #[must_use]
    pub fn guests(&self) -> Vec<(u32, String)> {
        let mut all = self.sandbox.processes();
        all.retain(|(_, line)| {
            line.split_whitespace()
                .next()
                .is_some_and(|p| p.contains("qemu-system"))
        });
        all
    }

    /// The pid of one VM's QEMU.
    ///
    /// # Errors
    /// When there is not exactly one.
    pub fn guest(&self, vm_id: &str) -> Result<u32> {
        let all = self.guests();
        let mut own = all.iter().filter(|(_, line)| line.contains(vm_id));
        match (own.next(), own.next()) {
            (Some((pid, _)), None) => Ok(*pid),
            _ => anyhow::bail!("not exactly one QEMU of VM {vm_id}: {all:?}"),
        }
    }

    /// Waits until every service says that it is ready (`hearth status --local` ends with code 0).
    ///
    /// # Errors
    /// At the limit: what `hearth status` says.
    pub fn is_healthy(&self, seconds: u64) -> Result<()> {
        wait::until_ok("every service is ready", seconds, || {
            self.hearth("status --local").ok().map(drop)
        })
    }

    /// Prints the end of every log.
    pub fn show_logs(&self) {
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
        // The quiet way first; the sandbox kills what is left.
        if !self.data.join("conf").exists() {
            return;
        }
        let _ = self.hearth("down --guest-timeout 5").limit_s(60).run();
    }
}
