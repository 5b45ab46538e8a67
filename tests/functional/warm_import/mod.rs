//! Tests `hearth vm import --sync` and `--cutover`. `qemu-io` plays the running source: it holds QEMU's lock on
//! the disk, and writes to it.
//!
//! Covers: plasmavmc-image, plasmavmc-agent::transfer, plasmavmc-vms::vm::import, hearth::vm::import

mod debian;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement};
use serde_json::json;

const UUID: &str = "7b10d7af-b932-4c66-b2c3-3996152ec465";
const ROOT_BYTES: u64 = 64 << 20;
/// The data disk ends inside a block.
const DATA_BYTES: u64 = (3 << 20) + 512;

/// Runs `hearth` and shell scripts in the sandbox's directory, which holds the source's files.
#[derive(Clone, Copy)]
struct Fixture<'a>(&'a Platform);

impl Fixture<'_> {
    fn in_directory(self, command: Cmd) -> Cmd {
        let directory = self.0.sandbox().path();
        command
            .dir(directory)
            .env("TMPDIR", directory)
            .env("HOME", directory)
            .timeout_s(600)
    }

    fn hearth(self, words: &str) -> Cmd {
        self.in_directory(self.0.hearth(words))
    }

    fn sh(self, script: &str) -> Result<String> {
        Ok(self
            .in_directory(Cmd::new("sh"))
            .arg("-ec")
            .arg(script)
            .ok()?
            .stdout)
    }

    fn expect_refusal(self, words: &str, reason: &str) -> Result<()> {
        self.hearth(words)
            .expect_failure()?
            .expect_text(&[reason])
            .map(drop)
    }

    /// Runs an import, and returns the number of bytes that it has sent.
    fn import(self, arguments: &str) -> Result<u64> {
        let report = self.hearth("-o json vm import").words(arguments).ok()?.json()?;
        report["sent_bytes"]
            .as_u64()
            .context("the report has no `sent_bytes`")
    }

    fn spawn(self, command: Cmd) -> Result<Source> {
        let mut command = self.in_directory(command).into_command();
        Ok(Source(
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?,
        ))
    }
}

/// The process that writes to the source's disks. It is killed on drop.
struct Source(Child);

impl Source {
    fn send_line(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.0.stdin.as_ref().context("no stdin")?, "{line}")?)
    }

    /// Runs a `write` command of `qemu-io`, and waits until it is on the disk.
    fn write(&mut self, arguments: &str) -> Result<()> {
        self.send_line(&format!("write -f {arguments}"))?;
        // The second line of the response has the statistics.
        let mut lines = BufReader::new(self.0.stdout.as_mut().context("no stdout")?).lines();
        let statistics = lines.nth(1).context("`qemu-io` has ended")??;
        ensure!(statistics.contains("ops"), "{statistics}");
        Ok(())
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_warm_import_resumes_sends_only_changes_and_cannot_start_before_its_cutover() -> Result<()> {
    Platform::light_scenario(&[Requirement::Program("curl", "curl")], |platform| {
        let fixture = Fixture(platform);
        platform.hearth("cluster init --nodes 1").ok()?;
        fs::create_dir_all(platform.data().join("agent-node01/fail-points"))?;
        platform.up("--no-first-vm --nodes 1")?;
        create_source_files(fixture)?;
        let mut source = fixture.spawn(Cmd::new("qemu-io").words("-f qcow2 root.qcow2"))?;
        source.write("-P 1 0 8M")?;
        for mode in ["", "--cutover"] {
            fixture.expect_refusal(
                &format!("vm import web.conf {mode}"),
                "a running VM is writing to it",
            )?;
        }

        check_interrupted_syncs_resume(fixture).context("resuming")?;
        check_unfinished_import_is_unusable(fixture).context("the unfinished import")?;
        check_other_sources_are_refused(fixture).context("other sources")?;

        // One block in each of eight chunks, a new chunk, a chunk that becomes zeros, and the last sector.
        for chunk in 0..8 {
            source.write(&format!("-P 2 {} 4k", (chunk << 20) + 8192))?;
        }
        source.write("-P 3 40M 64k")?;
        source.write("-z 7M 1M")?;
        drop(source);
        fixture.sh("qemu-io -f raw -c 'write -P 4 3M 512' data.raw")?;
        check_cutover(fixture, (7 + 16) * 4096 + 512).context("the cutover")
    })
}

fn create_source_files(fixture: Fixture<'_>) -> Result<()> {
    let configuration = format!(
        "name: web\nmemory: 128\nprotection: 1\nsmbios1: uuid={UUID}\nboot: order=virtio0\n\
         virtio0: local:root.qcow2,size=64M\nvirtio1: local:data.raw,size=3M\n"
    );
    fs::write(fixture.0.sandbox().path().join("web.conf"), configuration)?;
    fixture
        .sh(&format!(
            "qemu-img create -f qcow2 root.qcow2 {ROOT_BYTES}; head -c {DATA_BYTES} /dev/urandom >data.raw"
        ))
        .map(drop)
}

fn check_interrupted_syncs_resume(fixture: Fixture<'_>) -> Result<()> {
    let fail_point = fixture
        .0
        .data()
        .join("agent-node01/fail-points/agent.import.written");
    fs::write(&fail_point, "")?;
    fixture.hearth("vm import web.conf --sync").expect_failure()?;
    ensure!(!fail_point.exists(), "the agent has not crashed");
    fixture.0.wait_until_healthy(60)?;

    let sent_bytes = fixture.import("web.conf --sync")?;
    ensure!(sent_bytes > DATA_BYTES, "{sent_bytes}");
    let sent_bytes = fixture.import("web.conf --sync")?;
    ensure!(sent_bytes == 0, "{sent_bytes} bytes were sent again");
    Ok(())
}

fn check_unfinished_import_is_unusable(fixture: Fixture<'_>) -> Result<()> {
    let advice = "hearth vm import --cutover";
    fixture.hearth("vm show web").ok()?.expect_text(&[advice])?;
    for command in [
        "vm start web",
        "vm clone web copy",
        "vm export web",
        "volume detach web-disk2",
        "volume create copy --from web-disk2",
        "vm update web --disk 80MiB --cpus 2",
    ] {
        fixture.expect_refusal(command, advice)?;
    }
    // The VM is not protected yet, and the trash does not finish its import.
    fixture.hearth("vm delete web --wait").ok()?;
    fixture.hearth("trash restore web").ok()?;
    fixture.expect_refusal("vm start web", advice)?;

    fixture.0.wait_until_settled("web", "stopped", 60)?;
    check_wrong_digest_is_refused(fixture)?;
    fixture.expect_refusal("vm start web", advice)
}

/// Sends the cutover of a source whose disks are all zeros.
fn check_wrong_digest_is_refused(fixture: Fixture<'_>) -> Result<()> {
    const EMPTY_DISK_DIGEST: &str = "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262";
    let disk = |name, size_bytes| json!({"name": name, "bus": "virtio", "size_bytes": size_bytes});
    let description =
        json!({"uuid": UUID, "disks": [disk("virtio0", ROOT_BYTES), disk("virtio1", DATA_BYTES)]});
    let header = format!("HEARTHVM{description}");
    let stream_bytes = ((1 << 20) + ROOT_BYTES + DATA_BYTES.next_multiple_of(1 << 20)).to_be_bytes();
    let header_bytes = u32::try_from(header.len())?.to_be_bytes();
    let stream: [&[u8]; 7] = [
        b"HSPARSE1",
        &stream_bytes,
        &[0; 8],
        &header_bytes,
        header.as_bytes(),
        &stream_bytes,
        &[0; 4],
    ];
    fs::write(fixture.0.sandbox().path().join("stream"), stream.concat())?;
    fixture.sh(
        "digest=$(sha256sum stream | cut -c1-64 | tr a-f A-F); echo $digest | basenc -d --base16 >>stream",
    )?;

    let url = format!(
        "https://127.0.0.1:8440/v1/projects/default/vms/web/import/cutover?digests={EMPTY_DISK_DIGEST},{EMPTY_DISK_DIGEST}"
    );
    fixture
        .in_directory(Cmd::new("curl"))
        .words(
            "--silent --insecure --noproxy * --data-binary @stream -H Content-Type:application/octet-stream",
        )
        .arg("--oauth2-bearer")
        .arg(fixture.0.access_token()?)
        .arg(url)
        .ok()?
        .expect_text(&["disk virtio0 differs from its source"])
        .map(drop)
}

fn check_other_sources_are_refused(fixture: Fixture<'_>) -> Result<()> {
    fixture.sh("sed s/uuid=7/uuid=8/ web.conf >other.conf; sed s/128/256/ web.conf >edited.conf; truncate -s 9M large.raw")?;
    for arguments in ["other.conf", "web.conf --skip-disk virtio1"] {
        fixture.expect_refusal(
            &format!("vm import --sync {arguments}"),
            "another source, or with other disks",
        )?;
    }
    fixture.expect_refusal(
        "vm import --sync web.conf --disk virtio1=large.raw",
        "disk virtio1 has grown",
    )?;
    fixture
        .hearth("vm import --sync edited.conf --cpus 2 --dry-run")
        .ok()?
        .expect_text(&["changes to the source's settings", "keeps the options"])
        .map(drop)
}

fn check_cutover(fixture: Fixture<'_>, changed_bytes: u64) -> Result<()> {
    fixture.expect_refusal(
        "vm import --cutover web.conf --name other",
        "no import of a VM `other` has begun",
    )?;
    let sent_bytes = fixture.import("web.conf --cutover")?;
    ensure!(
        sent_bytes <= 2 * changed_bytes,
        "{sent_bytes} bytes were sent for {changed_bytes}"
    );
    let vm = fixture.0.vm("web")?;
    ensure!(
        vm["state"] == "running" && vm["settings"]["deletion_protection"] == true,
        "{vm}"
    );
    fixture.hearth("vm export web").ok()?;
    fixture.sh("tar -xf web.ova; qemu-img compare root.qcow2 web-disk1.vmdk; qemu-img compare data.raw web-disk2.vmdk")?;

    // A finished VM is never overwritten, whether it runs or not.
    fixture.hearth("vm stop web --force --wait").ok()?;
    for mode in ["--sync", "--cutover"] {
        fixture.expect_refusal(
            &format!("vm import web.conf {mode}"),
            "is not an unfinished import",
        )?;
    }
    Ok(())
}
