//! Detects and controls the systemd units that run this node, if it has any.
//!
//! Either `hearth.service` runs a supervisor for all processes, or each process has its own unit under
//! `hearth.target`, started by `hearth-units.service`. In both cases, stopping `hearth-guests.service` shuts
//! the guests down.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use hearth_node::Process;
use hearth_node::plan::RESTORING_FILE;
use hearth_node::roles::Scale;
use hearth_types::ErrorKind;

use super::layout::Layout;
use crate::failure::fail;
use crate::processes::ProcessHandle;

pub(super) const SERVICE_UNIT: &str = "hearth.service";
pub(super) const GUESTS_UNIT: &str = "hearth-guests.service";
const TARGET_UNIT: &str = "hearth.target";
const TARGET_STARTER_UNIT: &str = "hearth-units.service";
/// If this variable is set, the units are ignored. The first-boot script sets it, because systemd starts the
/// units only after that script has ended. If the script waited for the units, it would deadlock.
const BYPASS_VARIABLE: &str = "HEARTH_NO_SYSTEMD";
/// The script that BusyBox's init runs on a bare-metal node.
const METAL_START_SCRIPT: &str = "/etc/hearth/start";

pub(super) fn is_init_system() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub(super) fn systemctl(args: &[&str]) -> Result<String> {
    let output = Command::new("systemctl")
        .arg("--no-ask-password")
        .args(args)
        .stdin(Stdio::null())
        .output();
    let output = output.context("cannot run systemctl")?;
    if !output.status.success() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "`systemctl {}` failed: {}",
                args.join(" "),
                String::from_utf8_lossy(&output.stderr).trim()
            ),
            "this needs root; `journalctl -u 'hearth*'` has the units' logs",
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns a property of a unit, or an empty string if systemd does not know it.
pub(super) fn property(unit: &str, name: &str) -> String {
    systemctl(&["show", "--value", "--property", name, unit]).unwrap_or_default()
}

fn is_active(unit: &str) -> bool {
    property(unit, "ActiveState") == "active"
}

/// Returns whether the unit starts at boot. Checks `WantedBy`, because `systemctl is-enabled` gives different
/// results on NixOS.
fn is_enabled(unit: &str) -> bool {
    !property(unit, "WantedBy").is_empty()
}

pub(super) struct Units {
    /// `hearth.service`, or `hearth.target` if each process has its own unit.
    pub(super) name: &'static str,
    /// The `hearthd` binary that the units run.
    pub(super) program: PathBuf,
}

impl Units {
    /// Returns the units that run this node, or `None` if there are none or they are for another data
    /// directory.
    pub(super) fn for_node(layout: &Layout) -> Option<Self> {
        // A restore ignores the units, because it starts the services in stages under its own supervisor.
        if !is_init_system()
            || std::env::var_os(BYPASS_VARIABLE).is_some()
            || layout.data.join(RESTORING_FILE).exists()
        {
            return None;
        }
        let is_per_process = !is_active(SERVICE_UNIT) && (is_active(TARGET_UNIT) || is_enabled(TARGET_UNIT));

        // Find the program and the data directory in the units' command line. A target has no command line,
        // so read that of the per-process template unit; any instance name will do.
        let service = if is_per_process {
            "hearth@any.service"
        } else {
            SERVICE_UNIT
        };
        let command = property(service, "ExecStart");
        // The property reads `{ path=PROGRAM ; argv[]=PROGRAM ... --data-dir DIR ; ... }`.
        let path_after = |marker| {
            let (_, rest) = command.split_once(marker)?;
            rest.split(' ').next().map(PathBuf::from)
        };
        let program = path_after("path=")?;
        let units_data_dir = path_after(" --data-dir ")?.canonicalize().ok()?;
        if units_data_dir != layout.data.canonicalize().ok()? {
            return None;
        }
        Some(Self {
            name: if is_per_process { TARGET_UNIT } else { SERVICE_UNIT },
            program,
        })
    }

    pub(super) fn is_per_process(&self) -> bool {
        self.name == TARGET_UNIT
    }

    pub(super) fn is_active(&self) -> bool {
        is_active(if self.is_per_process() {
            TARGET_STARTER_UNIT
        } else {
            SERVICE_UNIT
        })
    }

    /// Starts the units that are not running. Returns `false` if they stay inactive because a unit condition
    /// is not met.
    pub(super) fn start(&self) -> Result<bool> {
        let was_active = self.is_active();
        systemctl(&["start", self.name, GUESTS_UNIT])?;
        if was_active && self.is_per_process() {
            // `start` does not run an active unit again, and the set of processes may have changed.
            systemctl(&["restart", TARGET_STARTER_UNIT])?;
        }
        Ok(self.is_active())
    }

    /// Stops the units, so that systemd does not restart a process that had failed.
    pub(super) fn stop(&self) -> Result<()> {
        // If the guests unit is deactivating, this process is its `ExecStop` command. The other units wait
        // for that command, so stopping them from here would deadlock.
        if property(GUESTS_UNIT, "ActiveState") == "deactivating" {
            return Ok(());
        }
        systemctl(&["stop", self.name]).map(drop)
    }
}

/// Restarts a process that has a unit of its own.
pub(super) fn restart(process: &Process) -> Result<()> {
    let unit = match process.role.scale {
        // A process of a `Scale::Nodes` role exists once per node, so its unit is named after role and node.
        Scale::Nodes => format!("hearth-{}@{}.service", process.role.name, process.node),
        _ => format!("hearth@{}.service", process.name),
    };
    systemctl(&["restart", &unit]).map(drop)
}

/// Returns whether the node is running with one unit per process.
pub(super) fn runs_per_process_units(layout: &Layout) -> bool {
    Units::for_node(layout).is_some_and(|units| units.is_per_process() && units.is_active())
}

/// Returns whether a supervisor is running outside `hearth.service`.
pub(super) fn has_unmanaged_supervisor(layout: &Layout) -> bool {
    ProcessHandle::from_file(&layout.pid_file("supervisor"))
        .is_some_and(|supervisor| supervisor.pid.to_string() != property(SERVICE_UNIT, "MainPID"))
}

/// Checks that a reboot would stop the node cleanly and start it again. If not, returns the problem and its
/// fix.
pub(super) fn reboot_problem(layout: &Layout) -> Option<(&'static str, String)> {
    const NO_INIT_INTEGRATION: &str = "nothing starts Hearth at boot or stops it cleanly at shutdown";
    // The first-boot script and the bare-metal image start the node themselves.
    if std::env::var_os(BYPASS_VARIABLE).is_some() || Path::new(METAL_START_SCRIPT).exists() {
        return None;
    }
    if !is_init_system() {
        return Some((
            NO_INIT_INTEGRATION,
            "have the init system run `hearth up` and `hearth down --host-shutdown`".to_owned(),
        ));
    }

    let Some(units) = Units::for_node(layout) else {
        return Some((
            NO_INIT_INTEGRATION,
            "run `hearth up --install-units` as root".to_owned(),
        ));
    };
    if !is_enabled(units.name) {
        Some((
            "Hearth does not start at boot",
            format!("run `systemctl enable {}`", units.name),
        ))
    } else if !is_enabled(GUESTS_UNIT) || !is_active(GUESTS_UNIT) {
        Some((
            "guests are killed at shutdown",
            format!("run `systemctl enable --now {GUESTS_UNIT}`"),
        ))
    } else if has_unmanaged_supervisor(layout) {
        Some((
            "the services run outside their systemd unit",
            "run `hearth up --install-units`".to_owned(),
        ))
    } else {
        None
    }
}
