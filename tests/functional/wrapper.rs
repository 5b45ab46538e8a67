//! `./hearth` and the image builder on hosts other than a root shell on Debian 12.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, root};

fn script(path: &Path, body: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("no directory")?)?;
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

#[test]
fn under_sudo_the_caller_builds_and_a_failed_image_is_a_warning() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        test_env::unsupported("acting as sudo needs root");
        return Ok(());
    }
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    Cmd::new("cp")
        .words("--parents hearth scripts/lib.sh")
        .arg(dir)
        .dir(&root())
        .ok()?;
    fs::write(dir.join("scripts/packages"), "")?;
    script(
        &dir.join("bin/getent"),
        &format!("echo nobody:x::::{}:", dir.display()),
    )?;
    script(&dir.join("bin/apt-cache"), "echo known")?;
    script(&dir.join("images/tiny/build.sh"), "exit 1")?;
    script(
        &dir.join("program"),
        r#"echo "built by $(stat -c %U "$0"), run by $(id -un): $*""#,
    )?;
    script(
        &dir.join(".cargo/bin/cargo"),
        "[ $1 != build ] || install -D program target/release/hearth",
    )?;
    Cmd::new("chown").words("-R nobody").arg(dir).ok()?;
    let sudo = |words| {
        let path = format!("PATH={}/bin:/usr/sbin:/usr/bin", dir.display());
        Cmd::new("env")
            .words("-i HOME=/nonexistent SUDO_USER=nobody")
            .arg(path)
            .words(words)
            .dir(dir)
    };
    sudo("./hearth build").refused()?;
    ensure!(
        !dir.join("target").exists(),
        "it compiled before it checked the host"
    );
    sudo("./hearth up").ok()?.says(&[
        "warning: cannot build the tiny image",
        "built by nobody, run by root: up",
    ])?;
    Ok(())
}

#[test]
fn the_tiny_image_builds_with_the_package_lists_of_debian_13() -> Result<()> {
    if test_env::requires_full("a second build of the tiny image") {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let build = r#"set -e; TMP=$0
        eval "$(sed 's/^readonly IMAGE_SUITE=.*/IMAGE_SUITE=trixie/' images/debian.sh)"
        use_image_suite main
        apt-cache show libglib2.0-0t64 >/dev/null
        images/tiny/build.sh "$TMP/tiny.qcow2""#;
    let built = Cmd::new("bash").arg("-c").arg(build).arg(dir.path()).dir(&root());
    built.limit_s(900).ok()?.says(&["kernel 6.1."]).map(drop)
}
