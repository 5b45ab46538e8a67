//! Takes one VM through its whole life cycle (resize, snapshot, rollback, clone, backup and restore) and
//! checks that its data stays intact.
//!
//! Covers: plasmavmc-agent::vm, plasmavmc-agent::console, plasmavmc-hypervisor::kvm, plasmavmc-vms::power_actions,
//! plasmavmc-store::power, hearth::vm

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, backup_target, cloud_image, exec, leaks, store};

#[test]
fn the_tiny_guest() -> Result<()> {
    Platform::scenario(&[store::NEED], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        whole_life(
            platform,
            "--image tiny --memory 192MiB --disk 512MiB",
            "/data",
            300,
        )
    })
}

#[test]
fn a_debian_guest() -> Result<()> {
    if test_env::requires_full("booting a cloud image") {
        return Ok(());
    }
    // Build the image before entering the sandbox, because its packages are downloaded over the host's
    // network.
    let image = cloud_image("bookworm")?;
    Platform::scenario(&[store::NEED], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        platform
            .hearth("image import --name debian")
            .arg(&image)
            .limit_s(600)
            .ok()?;
        whole_life(
            platform,
            "--image debian --memory 512MiB --disk 3GiB",
            "/srv",
            900,
        )
    })
}

struct Life<'a> {
    platform: &'a Platform,
    /// A directory on the guest's root disk.
    directory: &'a str,
    /// Timeout of each step, in seconds.
    limit_s: u64,
}

impl Life<'_> {
    fn run(&self, words: &str) -> Result<serde_json::Value> {
        let command = self
            .platform
            .hearth(&format!("-o json {words} --wait --timeout {}", self.limit_s));
        let output = command.limit_s(self.limit_s + 30).ok()?;
        Ok(output.json().unwrap_or_default())
    }

    fn shell(&self, vm: &str, script: &str) -> Result<String> {
        exec::shell(self.platform, vm, &format!("cd {}; {script}", self.directory))
    }

    fn eventually(&self, vm: &str, script: &str, expected: &str) -> Result<()> {
        let script = format!("cd {}; {script}", self.directory);
        exec::eventually(self.platform, vm, &script, expected, self.limit_s)
    }

    /// Waits for `vm` to boot, and compares its file `precious` with `expected`.
    fn holds(&self, vm: &str, expected: &[u8]) -> Result<()> {
        self.platform.settled(vm, "running", self.limit_s)?;
        // One command that waits for the boot is cheaper than many that fail.
        self.run(&format!("vm start {vm} --wait-for guest"))?;
        self.eventually(vm, "hostname", vm)?;
        let copy = self.platform.sandbox().path().join("copy");
        self.platform
            .hearth(&format!("vm cp {vm}:{}/precious", self.directory))
            .arg(&copy)
            .ok()?;
        ensure!(fs::read(&copy)? == expected, "the file in {vm} differs");
        Ok(fs::remove_file(copy)?)
    }
}

fn id(resource: &serde_json::Value) -> Result<String> {
    let id = resource["id"].as_str().map(str::to_owned);
    id.with_context(|| format!("no id in {resource}"))
}

fn whole_life(platform: &Platform, guest: &str, directory: &str, limit_s: u64) -> Result<()> {
    let life = Life {
        platform,
        directory,
        limit_s,
    };
    let clean = leaks::Traces::of(platform)?;
    let _s3 = backup_target::s3_or_directory(platform, "vault")?;
    let web = life.run(&format!(
        "vm create web {guest} --label tier=front --wait-for guest"
    ))?;

    let disk_bytes = web["disk_bytes"].as_u64().context("no disk size")? + (64 << 20);
    let qemu = platform.guest(&id(&web)?)?;
    life.run(&format!("vm update web --cpus 2 --disk {}MiB", disk_bytes >> 20))?;
    let sectors = (disk_bytes / 512).to_string();
    life.eventually("web", "cat /sys/block/vda/size", &sectors)?;
    ensure!(platform.guest(&id(&web)?)? == qemu, "the guest was restarted");

    // The file must be larger than one 256 KiB chunk of `vm cp`.
    let word_count: u32 = test_env::size(75_000, 300_000);
    // The file is deliberately not synced in the guest: the snapshot's file system freeze must flush it.
    let precious: Vec<u8> = (0..word_count)
        .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
        .collect();
    let file = platform.sandbox().path().join("precious");
    fs::write(&file, &precious)?;
    platform
        .hearth("vm cp")
        .arg(&file)
        .arg(format!("web:{directory}/precious"))
        .ok()?;
    life.run("vm snapshot create web good")?;
    life.shell("web", "echo broken >precious; touch younger; sync")?;
    life.run("vm snapshot rollback web good")?;
    life.holds("web", &precious).context("after the rollback")?;
    life.shell("web", "test ! -e younger")?;
    life.eventually("web", "nproc", "2")?;

    life.run("vm clone web twin")?;
    life.run("vm start twin")?;
    let twin = platform.vm("twin")?;
    let full = life.run("backup create web --target vault")?;
    life.shell("web", "echo second >note")?;
    let incremental = life.run("backup create web --target vault")?;
    ensure!(incremental["incremental"] == true, "{incremental}");
    platform.hearth(&format!("backup delete {}", id(&full)?)).ok()?;
    life.run("vm delete web")?;
    life.holds("twin", &precious).context("in the clone")?;
    life.run("vm delete twin")?;

    life.run(&format!("vm restore {} --start", id(&incremental)?))?;
    let restored = platform.vm("web")?;
    ensure!(
        restored["vcpus"] == 2 && restored["labels"]["tier"] == "front",
        "{restored}"
    );
    life.holds("web", &precious).context("after the restore")?;
    life.eventually(
        "web",
        "cat note /sys/block/vda/size",
        &format!("second\n{sectors}"),
    )?;
    life.run("vm delete web")?;

    clean.are_all(platform, 30)?;
    leaks::no_file_names(platform, &[id(&web)?, id(&twin)?, id(&restored)?])
}
