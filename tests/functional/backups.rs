//! `hearth backup` and `hearth vm restore` with a real guest, as docs/guides/backups.md describes them.

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::wait::until;
use hearth_tests::{Platform, exec};
use serde_json::Value;

fn text(value: &Value) -> Result<&str> {
    value.as_str().context("no such field")
}

const BOOT_LIMIT_S: u64 = 180;

fn write(platform: &Platform, word: &str) -> Result<()> {
    exec::eventually(platform, "web", "ls /dev/vdb", "/dev/vdb", BOOT_LIMIT_S)?;
    let script = format!("echo {word}-root > /data/f; echo {word}-volume > /dev/vdb; sync");
    exec::shell(platform, "web", &script).map(drop)
}

fn expect(platform: &Platform, vm: &str, word: &str) -> Result<()> {
    let (script, expected) = (
        "echo $(cat /data/f; head -n 1 /dev/vdb)",
        format!("{word}-root {word}-volume"),
    );
    exec::eventually(platform, vm, script, &expected, BOOT_LIMIT_S)
}

fn back_up(platform: &Platform, vm: &str) -> Result<Value> {
    platform.json(&format!("backup create {vm} --wait"))
}

fn boot_tests(platform: &Platform, good: &str) -> Result<()> {
    let before = platform.json("quota show")?;
    let verify = platform
        .hearth(&format!("backup verify {good} --boot"))
        .limit_s(300);
    verify.ok()?.says(&["ok, booted", "its guest agent answered"])?;
    platform.hearth("vm create blank --disk 16MiB --wait").ok()?;
    let blank = back_up(platform, "blank")?;
    platform.hearth("vm delete blank --wait").ok()?;
    let verify = platform.hearth(&format!("backup verify {} --boot", text(&blank["id"])?));
    verify
        .limit_s(300)
        .refused()?
        .says(&["the guest did not come up"])?;
    ensure!(
        platform.json("quota show")? == before,
        "a boot test has left a VM or a volume"
    );
    let groups = platform.hearth("security-group list").ok()?.stdout;
    ensure!(!groups.contains("boot-test"), "{groups}");
    Ok(())
}

#[test]
fn a_guest_comes_back_from_its_backups() -> Result<()> {
    if test_env::requires_full("backing up and restoring a guest") {
        return Ok(());
    }
    Platform::scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        let (repository, passphrase) = (
            platform.data().with_file_name("repository"),
            platform.data().with_file_name("passphrase"),
        );
        fs::write(&passphrase, "correct horse\n")?;
        let create = platform
            .hearth("backup target create nas --directory")
            .arg(&repository);
        create.arg("--passphrase-file").arg(&passphrase).ok()?;
        platform.hearth("vm create web --image tiny --wait").ok()?;
        platform.hearth("volume create data --size 64MiB --wait").ok()?;
        platform.hearth("volume attach data web --wait").ok()?;
        write(platform, "first")?;
        let first = back_up(platform, "web")?;
        write(platform, "second")?;
        let second = back_up(platform, "web")?;
        ensure!(
            first["incremental"] == false && second["incremental"] == true,
            "{first} {second}"
        );
        ensure!(second["consistency"] == "filesystem", "{second}");
        let (first, second) = (text(&first["id"])?, text(&second["id"])?);
        boot_tests(platform, second)?;

        platform
            .hearth(&format!("vm restore {first} --overwrite --wait"))
            .ok()?;
        expect(platform, "web", "first")?;

        // An incremental backup needs neither its predecessor, nor its VM, nor its image.
        platform.hearth(&format!("backup delete {first}")).ok()?;
        platform.hearth("backup target gc nas --wait").ok()?;
        platform.hearth("vm delete web --wait").ok()?;
        until("the volume is free", 60, || {
            Ok(platform.hearth("volume delete data --wait").ok().ok())
        })?;
        platform.hearth("image delete tiny").ok()?;
        platform
            .hearth(&format!("vm restore {second} --name copy --start --wait"))
            .ok()?;
        expect(platform, "copy", "second")?;

        platform.hearth("vm stop copy --force --wait").ok()?;
        platform
            .hearth("backup schedule create nightly --schedule yearly --all --keep-last 1 --verify")
            .ok()?;
        for _ in 0..2 {
            platform.hearth("backup schedule run nightly --wait").ok()?;
        }
        let listed = platform.json("backup list --vm copy")?;
        ensure!(
            listed[0]["consistency"] == "stopped" && listed[1].is_null(),
            "{listed}"
        );
        Ok(())
    })
}
