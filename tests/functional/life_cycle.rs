//! Takes one VM through its whole life cycle (resize, snapshot, rollback, clone, backup and restore) and
//! checks that its data stays intact.
//!
//! Covers: plasmavmc-agent::vm, plasmavmc-agent::console, plasmavmc-hypervisor::kvm,
//! plasmavmc-vms::vm::power, plasmavmc-store::power, hearth::vm

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, backup_target, cloud_image, exec, leaks, store};

#[test]
fn a_tiny_guest_keeps_its_data_through_its_life_cycle() -> Result<()> {
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        let fixture = LifeCycleFixture {
            platform,
            directory: "/data",
            timeout_s: 300,
        };
        run_life_cycle(&fixture, "--image tiny --memory 192MiB --disk 512MiB")
    })
}

#[test]
fn a_debian_guest_keeps_its_data_through_its_life_cycle() -> Result<()> {
    if test_env::requires_full("booting a cloud image") {
        return Ok(());
    }
    // Build the image before entering the sandbox, because its packages are downloaded over the host's
    // network.
    let image = cloud_image("bookworm")?;
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        platform
            .hearth("image import --name debian")
            .arg(&image)
            .timeout_s(600)
            .ok()?;
        let fixture = LifeCycleFixture {
            platform,
            directory: "/srv",
            timeout_s: 900,
        };
        run_life_cycle(&fixture, "--image debian --memory 512MiB --disk 3GiB")
    })
}

struct LifeCycleFixture<'a> {
    platform: &'a Platform,
    /// A directory on the guest's root disk.
    directory: &'a str,
    /// Timeout of each step, in seconds.
    timeout_s: u64,
}

impl LifeCycleFixture<'_> {
    /// Runs a `hearth` command and waits for its operation. Returns its JSON output, or null if it has none.
    fn run(&self, args: &str) -> Result<serde_json::Value> {
        let command = self
            .platform
            .hearth(&format!("-o json {args} --wait --timeout {}", self.timeout_s));
        // The CLI's own timeout should expire first.
        let output = command.timeout_s(self.timeout_s + 30).ok()?;
        Ok(output.json().unwrap_or_default())
    }

    fn shell(&self, vm: &str, script: &str) -> Result<String> {
        exec::shell(self.platform, vm, &format!("cd {}; {script}", self.directory))
    }

    fn wait_for_output(&self, vm: &str, script: &str, expected: &str) -> Result<()> {
        let script = format!("cd {}; {script}", self.directory);
        exec::eventually(self.platform, vm, &script, expected, self.timeout_s)
    }

    /// Waits for `vm` to boot, and compares its file `precious` with `expected`.
    fn expect_file_contents(&self, vm: &str, expected: &[u8]) -> Result<()> {
        self.platform.wait_until_settled(vm, "running", self.timeout_s)?;
        // The VM already runs. `vm start` is used only to wait for the guest, which is cheaper than polling.
        self.run(&format!("vm start {vm} --wait-for guest"))?;
        self.wait_for_output(vm, "hostname", vm)?;
        let copy = self.platform.sandbox().path().join("copy");
        self.platform
            .hearth(&format!("vm cp {vm}:{}/precious", self.directory))
            .arg(&copy)
            .ok()?;
        ensure!(fs::read(&copy)? == expected, "the file in {vm} differs");
        Ok(fs::remove_file(copy)?)
    }
}

fn id_of(resource: &serde_json::Value) -> Result<String> {
    let id = resource["id"].as_str().map(str::to_owned);
    id.with_context(|| format!("no id in {resource}"))
}

fn run_life_cycle(fixture: &LifeCycleFixture<'_>, create_args: &str) -> Result<()> {
    let platform = fixture.platform;
    let baseline = leaks::VmResources::capture(platform)?;
    let _s3 = backup_target::s3_or_directory(platform, "vault")?;
    let web = fixture.run(&format!(
        "vm create web {create_args} --label tier=front --wait-for guest"
    ))?;

    // Resize the running VM.
    let disk_bytes = web["disk_bytes"].as_u64().context("no disk size")? + (64 << 20);
    let qemu_pid = platform.guest_pid(&id_of(&web)?)?;
    fixture.run(&format!("vm update web --cpus 2 --disk {}MiB", disk_bytes >> 20))?;
    let sectors = (disk_bytes / 512).to_string();
    fixture.wait_for_output("web", "cat /sys/block/vda/size", &sectors)?;
    ensure!(
        platform.guest_pid(&id_of(&web)?)? == qemu_pid,
        "the guest was restarted"
    );

    let contents = upload_precious_file(platform, fixture.directory)?;
    check_rollback(fixture, &contents)?;

    // Make a clone, a full backup, and an incremental backup that adds the file `note`.
    fixture.run("vm clone web twin")?;
    fixture.run("vm start twin")?;
    let twin = platform.vm("twin")?;
    let full = fixture.run("backup create web --target vault")?;
    fixture.shell("web", "echo second >note")?;
    let incremental = fixture.run("backup create web --target vault")?;
    ensure!(incremental["incremental"] == true, "{incremental}");

    // The incremental backup must outlive its base, and the clone its source.
    platform
        .hearth(&format!("backup delete {}", id_of(&full)?))
        .ok()?;
    fixture.run("vm delete web")?;
    fixture
        .expect_file_contents("twin", &contents)
        .context("in the clone")?;
    fixture.run("vm delete twin")?;

    // The restored VM has the settings, the files and the disk size of the original.
    fixture.run(&format!("vm restore {} --start", id_of(&incremental)?))?;
    let restored = platform.vm("web")?;
    ensure!(restored["vcpus"] == 2, "{restored}");
    ensure!(restored["labels"]["tier"] == "front", "{restored}");
    fixture
        .expect_file_contents("web", &contents)
        .context("after the restore")?;
    fixture.wait_for_output(
        "web",
        "cat note /sys/block/vda/size",
        &format!("second\n{sectors}"),
    )?;
    fixture.run("vm delete web")?;

    baseline.wait_until_restored(platform, 30)?;
    leaks::assert_no_vm_files(platform, &[id_of(&web)?, id_of(&twin)?, id_of(&restored)?])
}

/// Copies the file `precious` into the VM `web`, and returns its contents. The file is deliberately not
/// synced in the guest: the snapshot's file system freeze must flush it.
fn upload_precious_file(platform: &Platform, directory: &str) -> Result<Vec<u8>> {
    // At both test levels, the file is larger than one 256 KiB chunk of `vm cp`. A word has four bytes.
    let word_count: u32 = test_env::size(75_000, 300_000);
    // Knuth's multiplicative hash makes every word different.
    let contents: Vec<u8> = (0..word_count)
        .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
        .collect();
    let file = platform.sandbox().path().join("precious");
    fs::write(&file, &contents)?;
    platform
        .hearth("vm cp")
        .arg(&file)
        .arg(format!("web:{directory}/precious"))
        .ok()?;
    Ok(contents)
}

/// Checks that a rollback undoes the changes made after the snapshot, but not the earlier resize to 2 vCPUs.
fn check_rollback(fixture: &LifeCycleFixture<'_>, contents: &[u8]) -> Result<()> {
    fixture.run("vm snapshot create web good")?;
    fixture.shell("web", "echo broken >precious; touch younger; sync")?;
    fixture.run("vm snapshot rollback web good")?;
    fixture
        .expect_file_contents("web", contents)
        .context("after the rollback")?;
    fixture.shell("web", "test ! -e younger")?;
    fixture.wait_for_output("web", "nproc", "2")?;
    Ok(())
}
