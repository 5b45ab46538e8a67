//! Runs the tiny guest, a minimal Linux image for tests, under a plain QEMU command: q35, qcow2 on
//! virtio-blk, virtio-net on a tap, and QEMU's defaults.
//!
//! The guest has two data disks: `vdb` uses direct I/O, as Hearth does, and `vdc` uses the host's page cache.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::guest::Console;
use tempfile::TempDir;

/// The guest's address, in its own network namespace.
pub(super) const ADDRESS: &str = "192.0.2.2";
/// QEMU arguments for the same emulated CPU that Hearth uses.
const TCG_ARGS: &str = "-accel tcg,tb-size=128,thread=single -cpu qemu64,+cx16,+lahf_lm,+popcnt,+sse3,+ssse3,+sse4.1,+sse4.2,+rdrand";
/// Creates the host's side of the guest's network, and then executes its own arguments, which are QEMU's
/// command line.
const TAP_SETUP_SCRIPT: &str = "ip tuntap add tap0 mode tap && ip address add 192.0.2.1/24 dev tap0 && ip link set tap0 up && exec \"$@\"";

pub(super) struct BareQemu {
    directory: TempDir,
    arguments: String,
}

impl BareQemu {
    /// Creates the guest's disks. The root disk is an overlay on `image`.
    pub(super) fn new(image: &Path, kvm: bool) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("bench-").tempdir()?;
        let create = || {
            Cmd::new("qemu-img")
                .words("create -q -f qcow2")
                .dir(directory.path())
        };
        create()
            .words("-F qcow2 -b")
            .arg(image.canonicalize()?)
            .arg("root.qcow2")
            .ok()?;
        create().words("direct.qcow2 1G").ok()?;
        create().words("cached.qcow2 1G").ok()?;
        let accelerator = if kvm { "-accel kvm -cpu host" } else { TCG_ARGS };
        let arguments = format!(
            "-machine q35 {accelerator} -m 256M -nodefaults -display none -pidfile qemu.pid -device virtio-rng-pci \
             -drive file=root.qcow2,if=virtio -drive file=direct.qcow2,if=virtio,cache=none,aio=native \
             -drive file=cached.qcow2,if=virtio"
        );
        Ok(Self { directory, arguments })
    }

    /// Returns the milliseconds from spawning QEMU until its monitor reports that the guest is running.
    pub(super) fn time_start(&self) -> Result<f64> {
        let command = Cmd::new("qemu-system-x86_64")
            .words(&self.arguments)
            .words("-qmp stdio");
        let mut command = command.dir(self.directory.path()).into_command();
        let started_at = Instant::now();
        let mut qemu = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let status = query_status(&mut qemu);
        let elapsed = started_at.elapsed();
        qemu.kill()?;
        qemu.wait()?;
        ensure!(
            status.is_some_and(|line| line.contains("\"running\": true")),
            "QEMU does not run"
        );
        Ok(elapsed.as_secs_f64() * 1000.0)
    }

    /// Boots the guest and logs in. Dropping the console stops the guest.
    pub(super) fn boot(&self) -> Result<Console> {
        // The second `sh` becomes the script's `$0`, so that `"$@"` starts with QEMU.
        let command = Cmd::new("unshare")
            .words("--net sh -c")
            .arg(TAP_SETUP_SCRIPT)
            .words("sh qemu-system-x86_64")
            .words(&self.arguments)
            .words("-serial stdio -netdev tap,id=net0,ifname=tap0,script=no,downscript=no")
            .words("-device virtio-net-pci,netdev=net0,romfile=");
        let mut console = Console::open(command.dir(self.directory.path()))?;
        console.log_in("tiny")?;
        // There is no DHCP server in the namespace, so set the address by hand.
        console.run(&format!(
            "killall udhcpc; ip address add {ADDRESS}/24 dev eth0; ip link set eth0 up"
        ))?;
        Ok(console)
    }

    /// Returns a `bash -c` on the host, in QEMU's network namespace. The caller appends the script.
    pub(super) fn host_shell(&self) -> Result<Cmd> {
        let pid =
            std::fs::read_to_string(self.directory.path().join("qemu.pid")).context("QEMU does not run")?;
        Ok(Cmd::new("nsenter").words(&format!("--net --target {pid} bash -c")))
    }
}

/// Asks QEMU's monitor for the guest's status. Returns the response line, or `None` if the monitor does not
/// answer.
fn query_status(qemu: &mut Child) -> Option<String> {
    let requests = b"{\"execute\":\"qmp_capabilities\"}{\"execute\":\"query-status\"}";
    qemu.stdin.as_mut()?.write_all(requests).ok()?;
    let stdout = BufReader::new(qemu.stdout.as_mut()?);
    let mut lines = stdout.lines().map_while(Result::ok);
    lines.find(|line| line.contains("\"running\""))
}
