//! An emulated machine with AMD's virtualization extensions, on which Debian's kernel runs KVM.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::machines::Machines;
use hearth_tests::{Cmd, metal, program, root, wait};

use super::STEP_TIMEOUT_S;

/// QEMU arguments for the node's memory, and for its NIC on the tap device `kvm0`.
const DEVICES: &str =
    "-m 7G -netdev tap,id=lan,ifname=kvm0,script=no,downscript=no -device virtio-net-pci,netdev=lan,romfile=";

/// The emulated machine. It runs `node.sh`, which executes each line that is typed on its console.
pub(super) struct Node {
    console: Console,
}

/// Returns the script that runs a command in an emulated machine. Without a command, the script only
/// downloads the kernel into `kernel_dir`.
fn run_in_guest(kernel_dir: &Path) -> Cmd {
    Cmd::new(root().join("images/run-in-guest.sh")).env("HEARTH_GUEST_KERNEL", kernel_dir)
}

/// Downloads the guest kernel. Must be called outside the sandbox, which cannot reach a package mirror.
pub(super) fn download_kernel(directory: &Path) -> Result<()> {
    run_in_guest(directory).timeout_s(STEP_TIMEOUT_S).ok().map(drop)
}

impl Node {
    /// Boots the node on the network of `machines`, with the further QEMU arguments `extra_hardware`. The
    /// node is killed when their sandbox ends.
    pub(super) fn boot(machines: &Machines, kernel_dir: &Path, extra_hardware: &str) -> Result<Self> {
        Self::boot_with_cpu(machines, kernel_dir, "phys-bits=36", extra_hardware)
    }

    pub(super) fn boot_with_cpu(
        machines: &Machines,
        kernel_dir: &Path,
        cpu_features: &str,
        extra_hardware: &str,
    ) -> Result<Self> {
        Cmd::new("ip").words("tuntap add dev kvm0 mode tap").ok()?;
        Cmd::new("ip").words("link set kvm0 master lan up").ok()?;
        let command = run_in_guest(kernel_dir)
            .env("TMPDIR", machines.path())
            .env(
                "HEARTH_GUEST_DEVICES",
                format!("-cpu {},{cpu_features} {extra_hardware} {DEVICES}", metal::CPU),
            )
            .env("HEARTH_GUEST_DISK", "16G")
            .env("HEARTH_GUEST_INPUT", "/dev/stdin")
            .arg("bash")
            .arg(root().join("tests/functional/kvm/node.sh"))
            .arg(program("hearth")?.parent().context("no directory")?);
        let mut console = Console::open(command)?;
        console.expect("node: ready", STEP_TIMEOUT_S)?;
        Ok(Self { console })
    }

    /// Runs a line of bash as root, and returns its trimmed output.
    pub(super) fn run(&mut self, script: &str) -> Result<String> {
        let output_start = self.console.text().len();
        self.console.type_line(script)?;
        let (output, succeeded) = wait::until(script, STEP_TIMEOUT_S, || {
            let text = self.console.text().split_off(output_start);
            // After each line, `node.sh` prints `node: exit CODE.` and a newline.
            match text.split_once("node: exit ") {
                Some((output, status)) if status.contains(".\n") => {
                    let succeeded = status.starts_with("0.");
                    Ok(Some((output.trim().to_owned(), succeeded)))
                }
                _ => Ok(None),
            }
        })?;
        ensure!(succeeded, "`{script}` failed on the node: {output}");
        Ok(output)
    }

    /// Prints the node's console output, including the last lines of the kernel, service and guest logs.
    pub(super) fn show_logs(&mut self) {
        let script =
            "dmesg | tail -n 20; find $HEARTH_DATA_DIR -name '*.log' | xargs tail -n 60; echo end of logs";
        // If the emulator has died, the error below includes its last message.
        let _ = self.console.type_line(script);
        match self.console.expect("end of logs", 60) {
            Ok(()) => println!("--- the KVM node\n{}", self.console.text()),
            Err(error) => println!("--- the KVM node does not respond: {error:#}"),
        }
    }
}
