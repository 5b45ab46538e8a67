//! Tests `./hearth` and the image builder in environments other than a root shell on Debian 12. `./hearth` is
//! the wrapper script that checks the host, builds the programs and the tiny guest image, and runs the CLI.
//!
//! Covers: packaging/

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, program, root};

fn write_script(path: &Path, body: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("no directory")?)?;
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

#[test]
fn sudo_builds_as_invoking_user_and_warns_if_image_build_fails() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        test_env::unsupported("acting as sudo needs root");
        return Ok(());
    }
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    create_stub_checkout(dir)?;

    // Imitates sudo: the command runs as root in a clean environment that names the invoking user.
    let sudo = |words| {
        let path = format!("PATH={}/bin:/usr/sbin:/usr/bin", dir.display());
        Cmd::new("env")
            .words("-i HOME=/nonexistent SUDO_USER=nobody")
            .arg(path)
            .words(words)
            .dir(dir)
    };

    // `build` must stop at the host check, before it compiles anything.
    sudo("./hearth build").expect_failure()?;
    ensure!(
        !dir.join("target").exists(),
        "it compiled before it checked the host"
    );

    // `up` only warns about the failed image build, and runs the program.
    sudo("./hearth up").ok()?.expect_text(&[
        "warning: cannot build the tiny image",
        "built by nobody, run by root: up",
    ])?;
    Ok(())
}

/// Builds a checkout with stubs for cargo and the host's tools, in which the image build fails.
fn create_stub_checkout(dir: &Path) -> Result<()> {
    Cmd::new("cp")
        .words("--parents hearth scripts/lib.sh packaging/host-packages")
        .arg(dir)
        .dir(&root())
        .ok()?;

    // Empty lists of required packages and programs.
    fs::write(dir.join("scripts/packages"), "")?;
    fs::write(dir.join("packaging/host-programs"), "")?;
    // A passwd entry that makes this directory the home of `nobody`.
    write_script(
        &dir.join("bin/getent"),
        &format!("echo nobody:x::::{}:", dir.display()),
    )?;
    // Any output from `apt-cache` keeps the wrapper from fetching a package index.
    write_script(&dir.join("bin/apt-cache"), "echo known")?;
    write_script(&dir.join("images/tiny/build.sh"), "exit 1")?;

    // The stub cargo "builds" by installing `program`, which prints who owns it and who runs it.
    write_script(
        &dir.join("program"),
        r#"echo "built by $(stat -c %U "$0"), run by $(id -un): $*""#,
    )?;
    write_script(
        &dir.join(".cargo/bin/cargo"),
        "[ $1 != build ] || install -D program target/release/hearth",
    )?;
    Cmd::new("chown").words("-R nobody").arg(dir).ok()?;
    Ok(())
}

#[test]
fn the_tiny_image_builds_with_the_package_lists_of_debian_13() -> Result<()> {
    if test_env::requires_full("a second build of the tiny image") {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    // The script points apt at Debian 13's package lists, and confirms that with a package that Debian 12
    // lacks. The image must still get Debian 12's kernel, 6.1. `$0` is the temporary directory.
    let build = r#"set -e; TMP=$0
        eval "$(sed 's/^readonly IMAGE_SUITE=.*/IMAGE_SUITE=trixie/' images/debian.sh)"
        use_image_suite main
        apt-cache show libglib2.0-0t64 >/dev/null
        images/tiny/build.sh "$TMP/tiny.qcow2""#;
    let command = Cmd::new("bash").arg("-c").arg(build).arg(dir.path()).dir(&root());
    command
        .timeout_s(900)
        .ok()?
        .expect_text(&["kernel 6.1."])
        .map(drop)
}

/// Fills `directory` with links to this host's programs for use as `PATH`, omitting names that start with a
/// prefix in `hidden`.
fn link_programs_except(directory: &Path, hidden: &[&str]) -> Result<()> {
    fs::create_dir_all(directory)?;
    let entries = fs::read_dir("/usr/bin")?.chain(fs::read_dir("/usr/sbin")?);
    for entry in entries.flatten() {
        let link = directory.join(entry.file_name());
        let is_hidden = hidden
            .iter()
            .any(|prefix| entry.file_name().to_string_lossy().starts_with(prefix));
        if !link.is_symlink() && !is_hidden {
            std::os::unix::fs::symlink(entry.path(), link)?;
        }
    }
    Ok(())
}

#[test]
fn missing_rpm_packages_are_reported_before_compiling() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();

    // Imitate an RPM host: it has `dnf` instead of apt, and lacks `swtpm`.
    let bin = temporary.path().join("bin");
    link_programs_except(&bin, &["apt", "dpkg", "dnf", "cargo", "setpriv", "swtpm"])?;
    write_script(&bin.join("dnf"), "exit 1")?;
    // Imitates BusyBox, whose `setpriv` exists but lacks a required option.
    write_script(&bin.join("setpriv"), "exit 1")?;
    // The stub cargo installs `echo` as the program, so that running it prints its arguments.
    write_script(
        &bin.join("cargo"),
        "install -D /bin/echo $CARGO_TARGET_DIR/release/hearth",
    )?;
    let in_clean_env = |executable: PathBuf| {
        Cmd::new("env")
            .arg("-i")
            .arg(format!("PATH={}", bin.display()))
            .arg(format!("HOME={}", dir.display()))
            .arg(format!("CARGO_TARGET_DIR={}", dir.display()))
            .arg(executable)
    };

    // Both the compiled CLI and the wrapper script must name the packages to install.
    let hints = ["dnf install util-linux", "dnf install swtpm"];
    in_clean_env(program("hearth")?)
        .words("doctor --local --data-dir")
        .arg(dir.join("data"))
        .run()?
        .expect_text(&hints)?;
    in_clean_env(root().join("hearth"))
        .arg("up")
        .expect_failure()?
        .expect_text(&hints)?;
    ensure!(
        !dir.join("release").exists(),
        "it compiled before it checked the host"
    );

    // With a working `setpriv`, the wrapper builds and runs the program.
    fs::copy("/usr/bin/setpriv", bin.join("setpriv"))?;
    in_clean_env(root().join("hearth"))
        .words("up --nodes 1")
        .ok()?
        .expect_text(&["there is no first VM", "up --nodes 1"])
        .map(drop)
}

#[test]
fn qemu_is_found_at_rhel_path() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let bin = platform.data().with_extension("bin");
        link_programs_except(&bin, &["qemu-system"])?;
        // Only the sandbox sees this mount.
        Cmd::new("mount")
            .words("-t tmpfs -o mode=755 tmpfs /usr/libexec")
            .ok()?;
        fs::copy("/usr/bin/qemu-system-x86_64", "/usr/libexec/qemu-kvm")?;
        platform
            .up_command("--nodes 1 --no-first-vm")
            .env("PATH", &bin)
            .ok()?;
        platform
            .hearth("vm create web --image tiny --memory 96MiB --wait")
            .ok()
            .map(drop)
    })
}
