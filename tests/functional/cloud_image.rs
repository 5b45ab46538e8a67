//! Runs a distribution's cloud image with cloud-init, from its import to its second boot.
//!
//! Covers: plasmavmc-image, plasmavmc-agent::net, hearth::image

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, Requirement, cloud_image, wait};

const BOOT_TIMEOUT_S: u64 = 600;

/// `runcmd` runs once per instance, so `/var/lib/first-boots` must have one line even after the second boot.
const USER_DATA: &str = "#cloud-config
ssh_genkeytypes: [ed25519]
write_files:
- path: /etc/from-user-data
  content: it came
runcmd:
- echo once >>/var/lib/first-boots
";

/// A web server that serves one directory and is killed on drop.
struct WebServer(Child);

impl Drop for WebServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl WebServer {
    fn start(dir: &Path) -> Result<WebServer> {
        let server = Cmd::new("busybox")
            .words("httpd -f -p 127.0.0.1:8000 -h")
            .arg(dir);
        let child = server.into_command().stdin(Stdio::null()).spawn();
        Ok(WebServer(child.context("cannot start a web server")?))
    }
}

/// Debian 12 has cloud-init 22, which reads its settings differently from later versions.
#[test]
fn debian_12_packed_with_xz() -> Result<()> {
    import_and_boot_twice("bookworm", "debian.qcow2.xz", r#"xz -0 -T0 -c "$0" >"$1""#)
}

#[test]
fn debian_13_as_vmdk() -> Result<()> {
    import_and_boot_twice("trixie", "debian.vmdk", r#"qemu-img convert -O vmdk "$0" "$1""#)
}

/// Imports the image from a web server and boots it twice. `publish` is a shell command that creates the
/// published `file` (`$1`) from the qcow2 image (`$0`).
fn import_and_boot_twice(suite: &str, file: &str, publish: &str) -> Result<()> {
    if test_env::requires_full("booting a cloud image") {
        return Ok(());
    }
    let needs = [
        Requirement::Program("ssh", "openssh-client"),
        Requirement::Program("xz", "xz-utils"),
        Requirement::Program("busybox", "busybox-static"),
    ];
    // Build the image before entering the sandbox, because its packages are downloaded over the host's
    // network.
    let image = cloud_image(suite)?;
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm")?;
        let dir = platform.sandbox().path();
        let published = dir.join(file);
        Cmd::new("sh")
            .words("-c")
            .arg(publish)
            .arg(&image)
            .arg(&published)
            .timeout_s(BOOT_TIMEOUT_S)
            .ok()?;
        import(platform, &published).context("import")?;

        let key = dir.join("key");
        let user_data_file = dir.join("user-data");
        Cmd::new("ssh-keygen")
            .words("-q -t ed25519 -N")
            .arg("")
            .arg("-f")
            .arg(&key)
            .ok()?;
        fs::write(&user_data_file, USER_DATA)?;
        let create_command = platform
            .hearth("vm create web --image debian --cpus 2 --memory 1GiB --disk 4GiB --wait --ssh-key")
            .arg(key.with_extension("pub"))
            .arg("--user-data")
            .arg(&user_data_file);
        create_command.ok()?;
        check_first_boot(platform, &key).context("first boot")?;

        let mut console = Console::open(platform.hearth("vm console web"))?;
        let started_at = std::time::Instant::now();
        platform
            .hearth("vm stop web --grace 120 --wait")
            .timeout_s(150)
            .ok()?;
        println!("the guest powered off in {:.1?}", started_at.elapsed());
        // Only the guest's kernel prints this, which proves a clean shutdown.
        console.expect("reboot: Power down", 5)?;
        platform.hearth("vm start web --wait").ok()?;
        check_second_boot(platform, &key).context("second boot")
    })
}

/// Imports the image from a web server, first with a wrong checksum and then with the right one.
fn import(platform: &Platform, image: &Path) -> Result<()> {
    let dir = image.parent().context("the image has no parent directory")?;
    let _web = WebServer::start(dir)?;
    let sum = Cmd::new("sha512sum").arg(image).ok()?.stdout;
    let sum = sum.split_whitespace().next().context("no checksum")?;
    let name = image.file_name().unwrap_or_default().to_string_lossy();
    let url = format!("http://127.0.0.1:8000/{name}");
    let wrong_checksum = "0".repeat(128);
    let import = |sum: &str| {
        platform
            .hearth(&format!("image import {url} --name debian --sha512 {sum}"))
            .timeout_s(BOOT_TIMEOUT_S)
    };
    import(&wrong_checksum)
        .expect_failure()?
        .expect_text(&["sha-512", sum])?;
    import(sum).ok().map(drop)
}

fn ssh(platform: &Platform, key: &Path, command: &str) -> Result<Cmd> {
    let address = platform.address("web")?;
    Ok(Cmd::new("ssh")
        .words("-q -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=5 -i")
        .arg(key)
        .arg(format!("debian@{address}"))
        .arg(command)
        .timeout_s(BOOT_TIMEOUT_S))
}

/// Waits until cloud-init has finished, and checks that it reported no errors.
fn wait_for_cloud_init(platform: &Platform, key: &Path) -> Result<()> {
    let started_at = std::time::Instant::now();
    wait::until_ok("an SSH login succeeds", BOOT_TIMEOUT_S, || {
        ssh(platform, key, "true")?.timeout_s(20).ok().map(drop)
    })?;
    println!("SSH after {:.1?}", started_at.elapsed());
    let output = ssh(platform, key, "sudo cloud-init status --wait --format json")?.ok()?;
    println!("cloud-init done after {:.1?}", started_at.elapsed());
    let status = output.json()?;
    ensure!(status["status"] == "done", "{status:#}");
    for field in ["errors", "recoverable_errors"] {
        ensure!(has_no_entries(&status[field]), "{status:#}");
    }
    Ok(())
}

/// cloud-init reports errors as an array or as an object, and may omit the field.
fn has_no_entries(errors: &serde_json::Value) -> bool {
    match errors {
        serde_json::Value::Array(list) => list.is_empty(),
        serde_json::Value::Object(map) => map.is_empty(),
        _ => true,
    }
}

fn check_first_boot(platform: &Platform, key: &Path) -> Result<()> {
    wait_for_cloud_init(platform, key)?;
    let run = |command: &str| {
        let output = ssh(platform, key, command)?.ok()?;
        anyhow::Ok(output.stdout.trim().to_owned())
    };
    ensure!(run("hostname")? == "web");
    let user_data = platform.hearth("vm exec web -- cat /etc/from-user-data");
    user_data.ok()?.expect_text(&["it came"])?;
    // The guest agent reports the distribution, from which `vm ssh` derives the user name.
    let vm_ssh = "vm ssh web -- -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -i";
    let whoami = platform.hearth(vm_ssh).arg(key).arg("whoami").ok()?;
    ensure!(whoami.stdout == "debian\n");
    ensure!(run("cat /etc/from-user-data")? == "it came");
    let names = run("getent hosts web.default.hearth.internal")?;
    ensure!(names.contains(&platform.address("web")?.to_string()), "{names}");
    // cloud-init has grown the root file system to more than 3 GiB of the 4 GiB disk.
    let root_kib: u64 = run("df --output=size / | tail -n 1")?.parse()?;
    ensure!(
        root_kib > 3 << 20,
        "the root file system has not grown: {root_kib} KiB"
    );
    Ok(())
}

/// Checks that cloud-init recognizes the same instance and does not repeat its first-boot steps.
fn check_second_boot(platform: &Platform, key: &Path) -> Result<()> {
    wait_for_cloud_init(platform, key)?;
    let boots = ssh(platform, key, "cat /var/lib/first-boots")?.ok()?.stdout;
    ensure!(boots == "once\n", "{boots:?}");
    Ok(())
}
