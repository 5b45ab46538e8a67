//! Finds the running machines that are *movable*: they could be restarted on another host. The guard, a
//! separate process that fences the node, uses this to know which machines to pause or kill.
//!
//! The guard has not started these machines, so it finds them through their intent records, as a restarted
//! node agent does. A process is identified by its pid, start time and boot ID or, if it was spawned but not
//! yet recorded, by the directory on its command line. No process is ever matched by name.
//!
//! The *intent record* is the file that describes a VM's latest start and identifies its process.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::intent::Intent;
use crate::machine_dirs::ClaimedDirFn;
use crate::{HypervisorError, MachineId, ProcessIdentity, firecracker, host_boot_id, kvm, process, registry};

/// The backends that spawn processes, each with the function that reads a process's machine directory.
const BACKENDS: [(&str, ClaimedDirFn); 3] = [
    ("microvm", kvm::claimed_dir),
    ("kvm", kvm::claimed_dir),
    ("firecracker", firecracker::claimed_dir),
];

/// A running machine that could be restarted on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovableMachine {
    pub id: MachineId,
    /// Counts the VM's placements on a node.
    pub epoch: u64,
    pub process: ProcessIdentity,
}

/// Returns the running movable machines of all backends under an agent's data directory.
///
/// An unreadable record is logged and skipped, so a machine that is not known to be movable is left alone.
///
/// # Errors
/// Fails if a directory cannot be listed.
pub fn movable_machines(data_dir: &Path) -> Result<Vec<MovableMachine>, HypervisorError> {
    let boot_id = host_boot_id();
    let mut machines = Vec::new();
    for (name, claimed_dir) in BACKENDS {
        let root = registry::backend_dir(data_dir, name);
        let entries = match fs::read_dir(&root) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(HypervisorError::io("list", &root)(error)),
        };
        for entry in entries {
            let dir = entry.map_err(HypervisorError::io("list", &root))?.path();
            match Intent::read(&dir) {
                Ok(Some(intent)) if intent.spec.movable && intent.boot_id == boot_id => {
                    if let Some(process) = process_of(&dir, &intent, claimed_dir) {
                        machines.push(MovableMachine {
                            id: intent.spec.id.clone(),
                            epoch: intent.spec.epoch,
                            process,
                        });
                    }
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "a machine's record cannot be read"),
            }
        }
    }
    Ok(machines)
}

/// Returns the live process of the machine in `dir`, if it has any.
fn process_of(dir: &Path, intent: &Intent, claimed_dir: ClaimedDirFn) -> Option<ProcessIdentity> {
    if let Some(run) = &intent.run {
        return run.process.is_alive().then(|| run.process.clone());
    }
    if intent.ended.is_some() {
        return None;
    }
    // The record names neither a process nor an exit. The agent may have died right after the spawn.
    let dir: PathBuf = dir.canonicalize().ok()?;
    let pid = process::all_pids()
        .into_iter()
        .find(|pid| claimed_dir(*pid).as_deref() == Some(&*dir))?;
    ProcessIdentity::of(pid).filter(ProcessIdentity::is_alive)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intent::RunRecord;
    use crate::{DiskSpec, ImageFormat, MachineSpec};

    fn write_intent(dir: &Path, name: &str, movable: bool, process: &ProcessIdentity) {
        let machine_dir = dir.join("vms").join(name);
        fs::create_dir_all(&machine_dir).unwrap();
        let spec = MachineSpec {
            id: MachineId::try_from(name.to_owned()).unwrap(),
            epoch: 3,
            generation: 1,
            name: name.to_owned(),
            vcpus: 1,
            memory_mib: 64,
            hotplug: Default::default(),
            disk: DiskSpec {
                image: "/i".into(),
                format: ImageFormat::Raw,
                size_bytes: 0,
            },
            seed: None,
            seed_url: None,
            nic: None,
            movable,
            volumes: Vec::new(),
            boot_volume: None,
            rescue: None,
            platform: crate::Platform::default(),
            hardware: Default::default(),
            uuid: None,
            root_serial: None,
            microvm: Default::default(),
        };
        let mut intent = Intent::new(spec, "tcg", host_boot_id());
        intent.run = Some(RunRecord {
            process: process.clone(),
            started_at_unix_ms: 0,
        });
        intent.write(&machine_dir).unwrap();
    }

    #[test]
    fn finds_only_movable_machines_whose_recorded_process_is_alive() {
        let dir = tempfile::tempdir().unwrap();
        assert!(movable_machines(dir.path()).unwrap().is_empty());
        let alive = ProcessIdentity::of(std::process::id()).unwrap();
        // The same pid with another start time is a process that no longer exists.
        let dead = ProcessIdentity {
            start_ticks: alive.start_ticks + 1,
            ..alive.clone()
        };
        let movable = true;
        write_intent(dir.path(), "movable", movable, &alive);
        write_intent(dir.path(), "local", !movable, &alive);
        write_intent(dir.path(), "ended", movable, &dead);
        let broken = dir.path().join("vms/broken");
        fs::create_dir_all(&broken).unwrap();
        fs::write(broken.join("intent.json"), "{").unwrap();
        let machines = movable_machines(dir.path()).unwrap();
        let machines: Vec<_> = machines.iter().map(|m| (m.id.as_str(), m.epoch)).collect();
        assert_eq!(machines, [("movable", 3)]);
    }
}
