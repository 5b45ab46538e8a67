//! Steps that check OS rollouts on a compute-only node. Its system slots are simulated, because booting real
//! ones is slow (`os_update`). Signatures, uploads, maintenance and the VM are real.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{exit_code, wait};
use nix::sys::signal::Signal;

const OLD_IMAGE: &str = "00000000000000aa";

/// Stands in for `sh -c SCRIPT hearth-os COMMAND...`. Each file in `$slots` is a line of the status. A trial
/// boot lasts until the test ends it.
const FAKE_SHELL: &str = r#"#!/bin/sh
[ "$3" = hearth-os ] || exec /bin/sh "$@"
cd "${0%/*}/slots" || exit
case $4 in
status) grep -H . -- * | sed 's/:/=/' ;;
stage) printf '%s  %s\n' "${11}" "${10}" | sha256sum -c >/dev/null && echo "$5" >spare ;;
try) rm -f failure && echo rebooting >activity ;;
esac
"#;

/// The simulated system slots of a machine.
pub(super) struct Slots {
    /// The directory with the fake `sh`, which must come first in the relay's `PATH`.
    pub(super) programs: PathBuf,
}

impl Slots {
    /// Makes `machine` look like a bare-metal node, within its own mount namespace.
    pub(super) fn simulate(machines: &Machines, machine: &Machine) -> Result<Self> {
        let programs = machines.path().join("fake-os");
        fs::create_dir_all(programs.join("slots"))?;
        fs::write(programs.join("sh"), FAKE_SHELL)?;
        fs::set_permissions(programs.join("sh"), fs::Permissions::from_mode(0o755))?;
        let script = format!(
            "cd '{}'
            mkdir layers
            mount -t tmpfs tmpfs layers
            mkdir -p layers/upper/hearth layers/work
            touch layers/upper/hearth/start
            mount -t overlay overlay -o lowerdir=/etc,upperdir=layers/upper,workdir=layers/work /etc
            echo hearth.root=simulated >layers/cmdline
            mount --bind layers/cmdline /proc/cmdline",
            programs.display()
        );
        machine.shell(&script).ok()?;
        let slots = Self { programs };
        slots.set("running", OLD_IMAGE)?;
        slots.set("activity", "idle")?;
        Ok(slots)
    }

    fn set(&self, name: &str, value: &str) -> Result<()> {
        Ok(fs::write(self.programs.join("slots").join(name), value)?)
    }

    fn get(&self, name: &str) -> Result<String> {
        let text = fs::read_to_string(self.programs.join("slots").join(name))?;
        Ok(text.trim().to_owned())
    }

    fn wait_for_reboot(&self) -> Result<()> {
        wait::until_true("the node reboots", 120, || {
            Ok(self.get("activity")? == "rebooting")
        })
    }
}

/// `node` runs the VM `web`, which cannot leave it.
pub(super) fn check(machines: &Machines, control: &Machine, node: &str, slots: &Slots) -> Result<()> {
    let image = signed_image(machines, control)?;
    let update = |options: &str| control.hearth(&format!("metal os update {options}")).arg(&image);
    let is_schedulable = || {
        let host = control.hearth_ok(&format!("-o json node show {node}"))?.json()?;
        host["schedulable"].as_bool().context("no such field")
    };

    let refusal = update("").expect_failure()?;
    refusal.expect_text(&["skipping control", "default/web", "--restart-vms"])?;
    ensure!(refusal.code == Some(exit_code::FAILED_PRECONDITION), "{refusal}");
    ensure!(is_schedulable()?, "the node was left in maintenance");
    let new_image = slots.get("spare")?;

    // The command and then the driver are killed while the node reboots.
    let mut command = update("--restart-vms")
        .into_command()
        .stderr(Stdio::null())
        .spawn()?;
    let rebooted = slots.wait_for_reboot();
    command.kill()?;
    command.wait()?;
    rebooted?;
    ensure!(!is_schedulable()?, "the node reboots outside maintenance");
    let conflict = control
        .hearth(&format!("metal os rollback --to {OLD_IMAGE}"))
        .expect_failure()?;
    ensure!(conflict.code == Some(exit_code::CONFLICT), "{conflict}");
    hearth_tests::send_signal(control.pid("kindling")?, Signal::SIGKILL);
    slots.set("running", &new_image)?;
    slots.set("spare", OLD_IMAGE)?;
    slots.set("previous", OLD_IMAGE)?;
    slots.set("activity", "idle")?;
    wait::until_ok("the rollout succeeds without its command", 120, || {
        let rollout = control.hearth_ok("-o json cluster rollout show")?.json()?;
        ensure!(rollout["state"] == "succeeded", "{rollout}");
        Ok(())
    })?;
    ensure!(is_schedulable()?, "the node was left in maintenance");

    // A node that falls back returns to service too, and the failure is reported until it is dismissed.
    std::thread::scope(|scope| {
        let rollback = scope.spawn(|| control.hearth("metal os rollback --restart-vms").expect_failure());
        slots.wait_for_reboot()?;
        slots.set("failure", "the image did not boot")?;
        slots.set("activity", "idle")?;
        let output = rollback.join().ok().context("the thread panicked")??;
        output.expect_text(&["fell back", "did not boot"]).map(drop)
    })?;
    ensure!(is_schedulable()?, "the node was left in maintenance");
    control
        .hearth("status")
        .run()?
        .expect_text(&["rollout-failed", "did not boot"])?;
    control.hearth_ok("cluster rollout cancel")?;
    let status = control.hearth("status").run()?.to_string();
    ensure!(!status.contains("rollout-failed"), "{status}");
    Ok(())
}

fn signed_image(machines: &Machines, control: &Machine) -> Result<PathBuf> {
    let image = machines.path().join("os-image");
    fs::create_dir(&image)?;
    for name in ["kernel", "initrd", "system.tar.gz"] {
        fs::write(image.join(name), name)?;
    }
    let key = machines.path().join("os.key");
    control.hearth("metal os sign --key").arg(key).arg(&image).ok()?;
    Ok(image)
}
