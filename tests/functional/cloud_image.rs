//! Runs a distribution's cloud image with cloud-init, from its import to its second boot.
//!
//! Covers: plasmavmc-image, plasmavmc-agent::net, hearth::image

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Need, Platform, cloud_image, wait};

const BOOT_S: u64 = 600;

const USER_DATA: &str = "#cloud-config
ssh_genkeytypes: [ed25519]
write_files:
- path: /etc/from-user-data
  content: it came
runcmd:
- echo once >>/var/lib/first-boots
";

/// A web server that serves one directory and is killed on drop.
struct Web(Child);

impl Drop for Web {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Web {
    fn start(folder: &Path) -> Result<Web> {
        let server = Cmd::new("busybox")
            .words("httpd -f -p 127.0.0.1:8000 -h")
            .arg(folder);
        let child = server.into_command().stdin(Stdio::null()).spawn();
        Ok(Web(child.context("cannot start a web server")?))
    }
}

/// Debian 12 has cloud-init 22, which reads its settings differently from later versions.
#[test]
fn debian_12_packed_with_xz() -> Result<()> {
    from_the_web_to_its_second_boot("bookworm", "debian.qcow2.xz", r#"xz -0 -T0 -c "$0" >"$1""#)
}

#[test]
fn debian_13_as_vmdk() -> Result<()> {
    from_the_web_to_its_second_boot("trixie", "debian.vmdk", r#"qemu-img convert -O vmdk "$0" "$1""#)
}

/// Imports the image from a web server and boots it twice. `publish` is a shell command that creates the
/// published `file` (`$1`) from the qcow2 image (`$0`).
fn from_the_web_to_its_second_boot(suite: &str, file: &str, publish: &str) -> Result<()> {
    if test_env::requires_full("booting a cloud image") {
        return Ok(());
    }
    let needs = [
        Need::Program("ssh", "openssh-client"),
        Need::Program("xz", "xz-utils"),
        Need::Program("busybox", "busybox-static"),
    ];
    // Build the image before entering the sandbox, because its packages are downloaded over the host's
    // network.
    let image = cloud_image(suite)?;
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm")?;
        let folder = platform.sandbox().path();
        let published = folder.join(file);
        Cmd::new("sh")
            .words("-c")
            .arg(publish)
            .arg(&image)
            .arg(&published)
            .limit_s(BOOT_S)
            .ok()?;
        import(platform, &published).context("import")?;
        let key = folder.join("key");
        let data = folder.join("user-data");
        Cmd::new("ssh-keygen")
            .words("-q -t ed25519 -N")
            .arg("")
            .arg("-f")
            .arg(&key)
            .ok()?;
        fs::write(&data, USER_DATA)?;
        let created = platform
            .hearth("vm create web --image debian --cpus 2 --memory 1GiB --disk 4GiB --wait --ssh-key")
            .arg(key.with_extension("pub"))
            .arg("--user-data")
            .arg(&data);
        created.ok()?;
        first_boot(platform, &key).context("first boot")?;
        let mut console = Console::open(platform.hearth("vm console web"))?;
        let begin = std::time::Instant::now();
        platform
            .hearth("vm stop web --grace 120 --wait")
            .limit_s(150)
            .ok()?;
        println!("the guest powered off in {:.1?}", begin.elapsed());
        // Only the guest's kernel prints this, which proves a clean shutdown.
        console.expect("reboot: Power down", 5)?;
        platform.hearth("vm start web --wait").ok()?;
        second_boot(platform, &key).context("second boot")
    })
}

/// Imports the image from a web server, first with a wrong checksum and then with the right one.
fn import(platform: &Platform, image: &Path) -> Result<()> {
    let folder = image.parent().context("the image has no parent directory")?;
    let _web = Web::start(folder)?;
    let sum = Cmd::new("sha512sum").arg(image).ok()?.stdout;
    let sum = sum.split_whitespace().next().context("no checksum")?;
    let name = image.file_name().unwrap_or_default().to_string_lossy();
    let url = format!("http://127.0.0.1:8000/{name}");
    let wrong = "0".repeat(128);
    let import = |sum: &str| {
        platform
            .hearth(&format!("image import {url} --name debian --sha512 {sum}"))
            .limit_s(BOOT_S)
    };
    import(&wrong).refused()?.says(&["sha-512", sum])?;
    import(sum).ok().map(drop)
}

fn ssh(platform: &Platform, key: &Path, command: &str) -> Result<Cmd> {
    let address = platform.address("web")?;
    Ok(Cmd::new("ssh")
        .words("-q -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=5 -i")
        .arg(key)
        .arg(format!("debian@{address}"))
        .arg(command)
        .limit_s(BOOT_S))
}

/// Waits until cloud-init has finished, and checks that it reported no errors.
fn cloud_init_is_done(platform: &Platform, key: &Path) -> Result<()> {
    let begin = std::time::Instant::now();
    wait::until_ok("an SSH login succeeds", BOOT_S, || {
        ssh(platform, key, "true")?.limit_s(20).ok().map(drop)
    })?;
    println!("SSH after {:.1?}", begin.elapsed());
    let said = ssh(platform, key, "sudo cloud-init status --wait --format json")?.ok()?;
    println!("cloud-init done after {:.1?}", begin.elapsed());
    let status = said.json()?;
    let faults = [&status["errors"], &status["recoverable_errors"]];
    let none = |faults: &serde_json::Value| {
        faults.as_array().is_none_or(Vec::is_empty)
            && faults.as_object().is_none_or(serde_json::Map::is_empty)
    };
    ensure!(
        status["status"] == "done" && faults.into_iter().all(none),
        "{status:#}"
    );
    Ok(())
}

fn first_boot(platform: &Platform, key: &Path) -> Result<()> {
    cloud_init_is_done(platform, key)?;
    let run =
        |command: &str| Ok::<_, anyhow::Error>(ssh(platform, key, command)?.ok()?.stdout.trim().to_owned());
    ensure!(run("hostname")? == "web");
    let user_data = platform.hearth("vm exec web -- cat /etc/from-user-data");
    user_data.ok()?.says(&["it came"])?;
    // The guest agent reports the distribution, from which `vm ssh` derives the user name.
    let whoami = "vm ssh web -- -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -i";
    ensure!(platform.hearth(whoami).arg(key).arg("whoami").ok()?.stdout == "debian\n");
    ensure!(run("cat /etc/from-user-data")? == "it came");
    let names = run("getent hosts web.default.hearth.internal")?;
    ensure!(names.contains(&platform.address("web")?.to_string()), "{names}");
    let root_kib: u64 = run("df --output=size / | tail -n 1")?.parse()?;
    ensure!(
        root_kib > 3 << 20,
        "the root file system has not grown: {root_kib} KiB"
    );
    Ok(())
}

/// Checks that cloud-init recognizes the same instance and does not repeat its first-boot steps.
fn second_boot(platform: &Platform, key: &Path) -> Result<()> {
    cloud_init_is_done(platform, key)?;
    let boots = ssh(platform, key, "cat /var/lib/first-boots")?.ok()?.stdout;
    ensure!(boots == "once\n", "{boots:?}");
    Ok(())
}
