//! Installs systemd units when the binaries come from a Git clone, a tarball or Cargo. These "generated"
//! units are adapted from the units of the Debian package.
//!
//! The units run copies of the binaries, because a build directory may be cleaned or may be writable by users
//! other than root.

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_types::ErrorKind;

use super::layout::Layout;
use super::systemd::{self, GUESTS_UNIT, SERVICE_UNIT, Units, systemctl};
use super::{services, supervisor};
use crate::failure::fail;
use crate::output::note;

const UNIT_DIRECTORY: &str = "/etc/systemd/system";
const PROGRAM_DIR: &str = "/usr/local/lib/hearth/bin";
const PACKAGED_PROGRAM_DIR: &str = "/usr/lib/hearth";
const PACKAGED_DATA_DIR: &str = "/var/lib/hearth";
const HEADER: &str =
    "# Written by `hearth up --install-units`, which also replaces it. Change it with `systemctl edit`.";
const UNITS: [(&str, &str); 2] = [
    (
        SERVICE_UNIT,
        include_str!("../../../../packaging/systemd/hearth.service"),
    ),
    (
        GUESTS_UNIT,
        include_str!("../../../../packaging/systemd/hearth-guests.service"),
    ),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstallUnits {
    Yes,
    /// Prompt the user, but only for a new node and in a terminal.
    Ask,
    No,
}

impl InstallUnits {
    pub(crate) const fn from_flags(install: bool, no_prompts: bool) -> Self {
        if install {
            Self::Yes
        } else if no_prompts {
            Self::No
        } else {
            Self::Ask
        }
    }
}

/// If requested, installs or updates the units and moves running services into them. Guests keep running.
pub(super) async fn prepare(layout: &Layout, choice: InstallUnits, is_new_node: bool) -> Result<()> {
    let should_install = match choice {
        InstallUnits::Yes => true,
        InstallUnits::Ask => is_new_node && check_host(layout).is_ok() && confirm_install()?,
        InstallUnits::No => false,
    };
    if should_install {
        install_or_update(layout)?;
    }

    let Some(units) = Units::for_node(layout) else {
        return Ok(());
    };
    let units_run_this_build =
        build_stamp(&units.program).ok() == build_stamp(&supervisor::hearthd_path()?).ok();
    if !units_run_this_build {
        let fix = if has_generated_units() {
            "; --install-units replaces it"
        } else {
            ""
        };
        note(format!(
            "warning: {} runs `{}`, not this build{fix}",
            units.name,
            units.program.display()
        ));
    }

    // Units that exist may still be disabled, or the services may have been started outside them.
    if should_install && systemd::reboot_problem(layout).is_some() {
        systemctl(&["enable", units.name, GUESTS_UNIT])?;
        if units_run_this_build && systemd::has_unmanaged_supervisor(layout) {
            move_services_into_units(layout, &units).await?;
        }
    }
    // Stopping the guests unit shuts the guests down, so it must be active whenever the services are.
    if units.is_active() {
        systemctl(&["start", GUESTS_UNIT])?;
    }
    Ok(())
}

/// Installs units if the node has none, or updates generated ones. Leaves any other units alone.
fn install_or_update(layout: &Layout) -> Result<()> {
    if Units::for_node(layout).is_none() {
        check_host(layout)?;
        return install(layout);
    }
    if !has_generated_units() {
        return Ok(());
    }
    let is_packaged_node = supervisor::hearthd_path()?.starts_with(PACKAGED_PROGRAM_DIR)
        && layout.data == Path::new(PACKAGED_DATA_DIR);
    if is_packaged_node {
        // The package has its own units for this node. Generated units take precedence over them, and would
        // hide the package's upgrades.
        uninstall()
    } else {
        install(layout)
    }
}

/// Moves services that run under a standalone supervisor into the systemd units.
async fn move_services_into_units(layout: &Layout, units: &Units) -> Result<()> {
    note(format!("moving the services into {}", units.name));
    if units.is_per_process() {
        // Per-process units cannot adopt running processes. Stop the processes; the units start them when
        // the caller starts the node.
        return services::stop(layout).await;
    }
    // The processes of a killed supervisor keep running, and the unit's supervisor adopts them.
    if let Some(old) = crate::processes::ProcessHandle::from_file(&layout.pid_file("supervisor")) {
        old.signal(nix::sys::signal::Signal::SIGKILL);
        super::down::wait_for_exit(old, std::time::Duration::from_secs(10)).await;
    }
    let mut processes = layout.processes();
    processes.sort_by_key(|process| process.role.stage);
    services::restart(layout, &processes).await
}

/// Removes what [`prepare`] has installed for this node.
pub(super) fn remove(layout: &Layout) -> Result<()> {
    if !has_generated_units() || Units::for_node(layout).is_none() {
        return Ok(());
    }
    systemctl(&["stop", SERVICE_UNIT, GUESTS_UNIT])?;
    uninstall()
}

fn uninstall() -> Result<()> {
    systemctl(&["disable", SERVICE_UNIT, GUESTS_UNIT])?;
    let unit_files = UNITS.map(|(name, _)| Path::new(UNIT_DIRECTORY).join(name));
    let programs = ["hearth", "hearthd"].map(|name| Path::new(PROGRAM_DIR).join(name));
    for file in unit_files.into_iter().chain(programs) {
        fs::remove_file(&file).with_context(|| format!("cannot remove `{}`", file.display()))?;
    }
    systemctl(&["daemon-reload"]).map(drop)
}

/// Returns whether the installed units were written by `--install-units`, rather than by a package or an
/// operator.
fn has_generated_units() -> bool {
    fs::read_to_string(Path::new(UNIT_DIRECTORY).join(SERVICE_UNIT))
        .is_ok_and(|text| text.starts_with(HEADER))
}

fn confirm_install() -> Result<bool> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(false);
    }
    to_stderr!("Install systemd units, so that Hearth starts at boot and guests shut down cleanly? [Y/n] ");
    let mut answer = String::new();
    let is_end_of_input = io::stdin().read_line(&mut answer)? == 0;
    Ok(!is_end_of_input && matches!(answer.trim(), "" | "y" | "Y" | "yes"))
}

/// Fails if the units cannot be installed on this machine.
fn check_host(layout: &Layout) -> Result<()> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    let (reason, hint) = if !systemd::is_init_system() {
        ("this machine does not run systemd", "omit --install-units")
    } else if !nix::unistd::geteuid().is_root() {
        ("that needs root", "run the command with sudo")
    } else if !layout.data.to_string_lossy().chars().all(is_plain) {
        (
            "the data directory's path has special characters",
            "use a path of letters, digits and `/._-+`",
        )
    } else if systemd::property(SERVICE_UNIT, "LoadState") != "not-found" {
        (
            "hearth.service exists, and is masked or runs another data directory",
            "see `systemctl cat hearth`; the units run one node",
        )
    } else {
        return Ok(());
    };
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("cannot install the systemd units: {reason}"),
        hint,
    ))
}

fn install(layout: &Layout) -> Result<()> {
    let hearthd = supervisor::hearthd_path()?;
    let mut changed = false;
    for (name, from) in [("hearth", std::env::current_exe()?), ("hearthd", hearthd)] {
        changed |= copy_program(&from, &Path::new(PROGRAM_DIR).join(name))
            .with_context(|| format!("cannot copy {name} to {PROGRAM_DIR}"))?;
    }

    // Write `hearth.service` last, because it marks the installation as complete.
    for (name, packaged) in UNITS.into_iter().rev() {
        let text = adapt_packaged_unit(packaged, layout);
        let file = Path::new(UNIT_DIRECTORY).join(name);
        if !fs::read_to_string(&file).is_ok_and(|old| old == text) {
            durable::write(&file, text.as_bytes(), 0o644)
                .with_context(|| format!("cannot write `{}`", file.display()))?;
            changed = true;
        }
    }
    if changed {
        systemctl(&["daemon-reload"])?;
        note(format!(
            "installed this build in {PROGRAM_DIR}; {SERVICE_UNIT} runs it from its next start"
        ));
    }
    Ok(())
}

/// Rewrites a unit of the package for the copied binaries and this node's data directory.
fn adapt_packaged_unit(packaged: &str, layout: &Layout) -> String {
    // Drop two of the package's settings:
    // - The script `rescue-backups` cleans up after older units of the package, which this node never had.
    // - `ProtectHome` would hide backups or shared volumes that this node may keep in a home directory.
    let lines: Vec<_> = packaged
        .lines()
        .filter(|line| !line.contains("rescue-backups") && !line.starts_with("ProtectHome="))
        .collect();
    format!("{HEADER}\n{}\n", lines.join("\n"))
        .replace("/usr/bin/hearth", &format!("{PROGRAM_DIR}/hearth"))
        .replace(PACKAGED_DATA_DIR, &layout.data.to_string_lossy())
}

/// A binary's size and modification time, by which the supervisor also distinguishes builds.
#[derive(Clone, Copy, PartialEq, Eq)]
struct BuildStamp {
    size_bytes: u64,
    modified: std::time::SystemTime,
}

fn build_stamp(program: &Path) -> io::Result<BuildStamp> {
    let metadata = program.metadata()?;
    Ok(BuildStamp {
        size_bytes: metadata.len(),
        modified: metadata.modified()?,
    })
}

/// Copies a binary atomically, preserving its modification time. Returns `false` if the copy was already up
/// to date.
fn copy_program(from: &Path, to: &Path) -> io::Result<bool> {
    let source = build_stamp(from)?;
    if build_stamp(to).ok() == Some(source) {
        return Ok(false);
    }
    durable::create_dir_all(Path::new(PROGRAM_DIR), durable::DEFAULT_DIR_MODE)?;
    durable::write_via(&to.with_extension("new"), to, 0o755, |file| {
        io::copy(&mut File::open(from)?, file)?;
        file.set_permissions(fs::Permissions::from_mode(0o755))?;
        file.set_modified(source.modified)
    })?;
    Ok(true)
}
