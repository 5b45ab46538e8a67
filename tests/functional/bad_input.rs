//! User mistakes and full disks. Each must produce a message that says what failed, why and what to do, must
//! exit with a non-zero code, and must leave no partial state.
//!
//! Covers: hearth-types, hearth-text, hearth-api, plasmavmc-core, plasmavmc-client, plasmavmc-image,
//! plasmavmc-vms::vm::create, plasmavmc-vms::settings, plasmavmc-vms::validate, hearth::values

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, leaks, program, store, wait};

const MIB: u64 = 1 << 20;
/// Size of PlasmaVMC's image file system. It holds the tiny image twice, but not the test's large image.
const IMAGE_FS_BYTES: u64 = 41 * MIB;
/// Size of the agent's image cache, which is too small for the tiny image.
const CACHE_FS_BYTES: u64 = 4 * MIB;
/// The key that `check_chainfire_disk_full` writes. It occurs exactly once in Chainfire's Raft log.
const UNIQUE_KEY: &[u8] = b"/full/and/again";
/// Number of bytes that [`corrupt_log`] inverts.
const DAMAGED_BYTES: usize = 512;
/// Size of the file system of Chainfire, the cluster's etcd-compatible store.
const CHAINFIRE_FS_BYTES: u64 = 512 * MIB;

#[test]
fn each_mistake_is_explained_and_leaves_no_partial_state() -> Result<()> {
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        let images = platform.data().join("plasmavmc/images");
        check_port_in_use(platform).context("a port in use")?;

        // Small file systems let the checks fill each disk.
        platform.sandbox().mount_tmpfs(&images, IMAGE_FS_BYTES)?;
        platform
            .sandbox()
            .mount_tmpfs(&platform.data().join("agent-node01/images"), CACHE_FS_BYTES)?;
        platform
            .sandbox()
            .mount_tmpfs(&platform.data().join("chainfire-1"), CHAINFIRE_FS_BYTES)?;
        platform.up("--nodes 1 --no-first-vm")?;
        let baseline = leaks::VmResources::capture(platform)?;
        check_bad_requests(platform).context("bad requests")?;
        baseline.wait_until_restored(platform, 5)?;
        check_bad_images(platform, &images).context("bad images")?;
        check_node_disk_full(platform, &baseline).context("a full disk of a node")?;
        check_chainfire_disk_full(platform).context("a full disk of Chainfire")?;
        check_damaged_log(platform).context("a damaged log")
    })
}

fn check_port_in_use(platform: &Platform) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:8444")?;
    let own_pid = format!("pid {}", std::process::id());
    platform
        .up_command("--nodes 1 --no-first-vm")
        .expect_failure()?
        .expect_text(&[
            "port 8444",
            "plasmavmc",
            "held by",
            &own_pid,
            "hint: stop that process",
            "--base-port",
        ])?;
    ensure!(
        !platform.data().exists(),
        "a refused `hearth up` created {}",
        platform.data().display()
    );
    ensure!(platform.sandbox().processes().is_empty());
    drop(listener);
    Ok(())
}

fn check_bad_requests(platform: &Platform) -> Result<()> {
    let long_name = "x".repeat(64);
    for (args, fragments) in [
        (
            "vm create a --image nope",
            vec!["`nope`", "image", "`hearth image list`"],
        ),
        ("vm create a --image tiny --memory 0", vec!["memory", "64 MiB"]),
        ("vm create a --image tiny --memory 1MiB", vec!["memory", "64 MiB"]),
        ("vm create a --image tiny --memory 900TiB", vec!["memory"]),
        ("vm create a --image tiny --memory many", vec!["many", "256MiB"]),
        ("vm create a --image tiny --cpus 0", vec!["cpu"]),
        ("vm create a --image tiny --cpus 100000", vec!["cpu"]),
        ("vm create Bad_Name --image tiny", vec!["`Bad_Name`", "use a-z"]),
        ("vm create 7up --image tiny", vec!["`7up`", "letter"]),
        (&format!("vm create {long_name} --image tiny"), vec!["63"]),
        ("vm show nothing", vec!["`nothing`"]),
        ("vm delete nothing --wait", vec!["`nothing`"]),
        ("--project nowhere vm create a --image tiny", vec!["`nowhere`"]),
    ] {
        let output = platform.hearth(args).expect_failure()?;
        output.expect_text(&fragments)?;
        ensure!(
            output.stdout.is_empty(),
            "messages belong on standard error: {output}"
        );
    }
    ensure!(platform.json("vm list")? == serde_json::json!([]));
    Ok(())
}

/// No failed import may leave a record, or a file in the image directory `dir`.
fn check_bad_images(platform: &Platform, dir: &Path) -> Result<()> {
    let before = (platform.json("image list")?, image_file_names(dir)?);
    let tiny = platform.image().display().to_string();
    let wrong_checksum = "0".repeat(64);
    platform
        .hearth(&format!(
            "image import {tiny} --name wrong --sha256 {wrong_checksum}"
        ))
        .expect_failure()?
        .expect_text(&["SHA-256", &wrong_checksum, "corrupted in transit"])?;
    platform
        .hearth("image import /nowhere/disk.qcow2 --name wrong")
        .expect_failure()?
        .expect_text(&["/nowhere/disk.qcow2", "no such file"])?;
    let not_an_image = platform.sandbox().path().join("text.qcow2");
    fs::write(
        &not_an_image,
        "this is no disk image, whatever its name says\n".repeat(100),
    )?;
    platform
        .hearth(&format!(
            "image import {} --name wrong --format qcow2",
            not_an_image.display()
        ))
        .expect_failure()?
        .expect_text(&["qcow2"])?;
    // The data is non-zero, so that it cannot be stored as a sparse file.
    let large = platform.sandbox().path().join("large.raw");
    fs::write(&large, vec![7; 24 << 20])?;
    platform
        .hearth(&format!("image import {} --name wrong", large.display()))
        .expect_failure()?
        .expect_text(&["the disk for images is full", "delete images"])?;
    let after = (platform.json("image list")?, image_file_names(dir)?);
    ensure!(before == after, "{before:?} became {after:?}");
    platform.wait_until_healthy(10)
}

fn image_file_names(dir: &Path) -> Result<Vec<String>> {
    let mut names = vec![];
    for entry in fs::read_dir(dir)?.chain(fs::read_dir(dir.join("incoming"))?) {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// The agent cannot download the image, because its cache has only [`CACHE_FS_BYTES`].
fn check_node_disk_full(platform: &Platform, baseline: &leaks::VmResources) -> Result<()> {
    platform
        .hearth("vm create stuck --image tiny --memory 96MiB --wait --timeout 60")
        .expect_failure()?
        .expect_text(&[
            "`stuck`",
            "the disk of this node is full",
            "hearth vm delete stuck",
        ])?;
    platform.hearth("vm delete stuck --wait").ok()?;
    baseline.wait_until_restored(platform, 20)?;
    let leftovers: Vec<_> = fs::read_dir(platform.data().join("agent-node01/images"))?.collect();
    ensure!(leftovers.is_empty(), "a partial image is left: {leftovers:?}");
    Ok(())
}

fn check_chainfire_disk_full(platform: &Platform) -> Result<()> {
    let filler = platform.data().join("chainfire-1/filler");
    let space = nix::sys::statvfs::statvfs(&platform.data().join("chainfire-1"))?;
    let free = space.blocks_available() * space.fragment_size();
    // Leave 4 MiB free: the member must refuse writes before the file system does.
    fs::write(&filler, vec![0; usize::try_from(free.saturating_sub(4 * MIB))?])?;
    // The test cluster has one Chainfire member.
    let etcdctl = || store::etcdctl_for(&store::MEMBERS[..1]);
    let put = || etcdctl().words("put /full/and/again x");
    wait::until_ok("writes are refused", 20, || {
        put()
            .expect_failure()?
            .expect_text(&["database space exceeded"])
            .map(drop)
    })?;

    // Reads still work, and `hearth status` explains the problem.
    etcdctl().words("get /full/and/again").ok()?;
    platform.hearth("vm list").ok()?;
    platform
        .hearth("status")
        .expect_failure()?
        .expect_text(&["disk-full", "chainfire-nospace"])?;

    // Hearth's own services can still write, so that a user can sign in and delete resources.
    let credentials = fs::read_to_string(platform.data().join("admin-credentials"))?;
    let password = credentials
        .lines()
        .find_map(|line| line.strip_prefix("password: "));
    let login = platform.hearth("login --username admin --password-stdin");
    login.stdin(password.context("no password")?).ok()?;
    platform.hearth("image delete tiny").ok()?;

    // The member recovers by itself once there is space.
    fs::remove_file(&filler)?;
    wait::until_ok("writes are accepted again", 20, || put().ok().map(drop))?;
    platform.wait_until_healthy(10)
}

fn check_damaged_log(platform: &Platform) -> Result<()> {
    platform.hearth("down").ok()?;
    let dir = platform.data().join("chainfire-1/raft");
    corrupt_log(&dir)?;
    let output = Cmd::new(program("hearthd")?)
        .words("chainfire --config")
        .arg(platform.data().join("conf/chainfire-1.toml"))
        .expect_failure()?;
    output.expect_text(&[
        ".raftlog",
        &dir.display().to_string(),
        "damaged",
        "restore a backup",
    ])?;
    ensure!(!output.stderr.contains("panicked"), "{output}");
    Ok(())
}

/// Corrupts the middle of the Raft log by inverting the bytes from [`UNIQUE_KEY`] onwards.
///
/// Entries are written in batches, and the damage extends beyond the end of the key's batch. Damage to the
/// entry alone might go unnoticed: it is detected only when the entry is read, and an applied entry may never
/// be read again.
fn corrupt_log(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let bytes = fs::read(&path)?;
        let Some(offset) = bytes
            .windows(UNIQUE_KEY.len())
            .position(|part| part == UNIQUE_KEY)
        else {
            continue;
        };
        let file = File::options().write(true).open(&path)?;
        let flipped: Vec<u8> = bytes
            .iter()
            .skip(offset)
            .take(DAMAGED_BYTES)
            .map(|b| !b)
            .collect();
        file.write_all_at(&flipped, u64::try_from(offset)?)?;
        return Ok(());
    }
    anyhow::bail!("no file of the log has the record")
}
