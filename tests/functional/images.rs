//! Tests `hearth image`: importing a well-known image from a local mirror, and the visibility of images
//! across projects.

use std::fs;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, wait};
use serde_json::json;

pub(super) const NEED: Requirement = Requirement::Program("busybox", "busybox-static");
const MIRROR_URL: &str = "http://127.0.0.1:8000";
const IMAGE_FILE: &str = "ubuntu-24.04-server-cloudimg-amd64.img";

/// The mirror's web server, which is killed on drop.
struct Mirror(Child);

impl Drop for Mirror {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Requires a cluster whose only public image is `tiny`.
pub(super) fn check_mirror_import_and_visibility(platform: &Platform) -> Result<()> {
    check_mirror_import(platform).context("a well-known name")?;
    check_visibility(platform).context("visibility")
}

/// Leaves the private image `ubuntu-24.04` for [`check_visibility`].
fn check_mirror_import(platform: &Platform) -> Result<()> {
    // Lay out a mirror like Ubuntu's. Its image is a boot sector, which ends in the signature 0x55 0xAA,
    // converted to VMDK and compressed.
    let root = platform.sandbox().path().join("mirror");
    let release = root.join("releases/noble/release");
    fs::create_dir_all(&release)?;
    let shell = |script: &str| Cmd::new("sh").words("-ec").arg(script).dir(&release).ok();
    shell(&format!(
        "printf boot > disk; truncate -s 510 disk; printf '\\125\\252' >> disk
         qemu-img convert -f raw -O vmdk disk disk.vmdk
         gzip < disk.vmdk > {IMAGE_FILE}; sha256sum -b disk {IMAGE_FILE} > SHA256SUMS"
    ))?;
    let server = Cmd::new("busybox")
        .words("httpd -f -p 127.0.0.1:8000 -h")
        .arg(&root);
    let _mirror = Mirror(server.into_command().stdin(Stdio::null()).spawn()?);
    wait::until("the mirror listens", 30, || {
        Ok(std::net::TcpStream::connect("127.0.0.1:8000").ok())
    })?;

    // Import by the well-known name. Both layers of the file are unpacked.
    let image = platform.json(&format!("image import ubuntu-24.04 --mirror {MIRROR_URL}"))?;
    ensure!(image["name"] == "ubuntu-24.04", "{image}");
    ensure!(image["format"] == "qcow2", "{image}");
    ensure!(image["source"]["formats"] == json!(["gzip", "vmdk"]), "{image}");

    // Import the same file by its path, with a checksum file.
    platform
        .hearth("image import --public")
        .arg(release.join(IMAGE_FILE))
        .arg("--sha256")
        .arg(release.join("SHA256SUMS"))
        .ok()?
        .expect_text(&["ubuntu-24.04-server-cloudimg-amd64", "public"])?;
    platform
        .hearth("image delete ubuntu-24.04-server-cloudimg-amd64")
        .ok()?;

    // An import fails if the checksum differs, or if the mirror has no checksums, as for Debian here.
    shell(&format!("echo changed >> {IMAGE_FILE}"))?;
    for (name, message) in [
        ("ubuntu-24.04", "the file's SHA-256 is"),
        ("debian-13", "trixie/latest/SHA512SUMS"),
    ] {
        let import = platform.hearth(&format!(
            "image import {name} --name second --mirror {MIRROR_URL}"
        ));
        import.expect_failure()?.expect_text(&[message])?;
    }
    Ok(())
}

fn check_visibility(platform: &Platform) -> Result<()> {
    platform.hearth("iam project create other").ok()?;
    let seen_by_other = || -> Result<Vec<String>> {
        let list = platform.json("--project other image list")?;
        let images = list.as_array().context("no list")?;
        Ok(images
            .iter()
            .filter_map(|image| Some(image["name"].as_str()?.to_owned()))
            .collect())
    };

    // The cluster administrator restores a disk by importing it, as the guide describes. The image must stay
    // private.
    let restore = platform.hearth("image import").arg(platform.image());
    restore.words("--name web-restored").ok()?;
    ensure!(seen_by_other()? == ["tiny"]);
    for command in [
        "image show web-restored",
        "image delete web-restored",
        "vm create peek --image web-restored",
        "volume create peek --image web-restored",
    ] {
        let output = platform
            .hearth(&format!("--project other {command}"))
            .expect_failure()?;
        output.expect_text(&["image `web-restored` not found"])?;
    }

    // A misspelt project must not lead to the deletion of the public image of the same name.
    platform
        .hearth("--project typo image delete tiny")
        .expect_failure()?
        .expect_text(&["--public"])?;

    // Another project can use an image only while it is published.
    platform.hearth("image publish ubuntu-24.04").ok()?;
    ensure!(seen_by_other()? == ["tiny", "ubuntu-24.04"]);
    let volume = platform.json("--project other volume create root --image ubuntu-24.04 --wait")?;
    ensure!(volume["image"] == "ubuntu-24.04", "{volume}");
    platform.hearth("image unpublish ubuntu-24.04").ok()?;
    ensure!(seen_by_other()? == ["tiny"]);
    platform.hearth("image delete ubuntu-24.04").ok().map(drop)
}
