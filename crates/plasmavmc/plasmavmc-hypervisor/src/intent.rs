//! A machine's intent record. It is written and synced before the machine's process is spawned, so that the
//! process can be found after a crash of its owner.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::files::write_durably;
use crate::kvm::Profile;
use crate::{HypervisorError, MachineSpec, ProcessIdentity};

/// The newest format version of the record. Readers reject a higher one.
const FORMAT_VERSION: u32 = 2;
/// The format version of a record with default hardware, which every build can read.
const DEFAULT_HARDWARE_FORMAT_VERSION: u32 = 1;
/// The record's file name in the machine's directory.
pub(crate) const INTENT_FILE: &str = "intent.json";

/// Why a machine's process exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitReason {
    /// The guest powered off, on its own or in response to the power button.
    PoweredOff,
    /// The owner terminated the process while the guest was running.
    Forced,
    /// The guest has rebooted, which ends the process of some hypervisors. It must be started again. The record
    /// says `forced`, which every release reads and treats in that way.
    #[serde(rename(serialize = "forced"))]
    Rebooted,
    /// The process exited without the owner terminating it.
    Crashed,
    /// The host has rebooted since the machine was started.
    HostRebooted,
    /// The start never completed.
    NeverRan,
}

/// The process of a started machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunRecord {
    pub(crate) process: ProcessIdentity,
    pub(crate) started_at_unix_ms: i64,
}

/// The persistent record of a machine's latest start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    pub(crate) format: u32,
    pub(crate) spec: MachineSpec,
    pub(crate) accelerator: String,
    /// The host's boot ID when the start was attempted.
    pub(crate) boot_id: String,
    /// Set once the process is known. If this and `ended` are `None`, a process may or may not have been
    /// spawned.
    pub(crate) run: Option<RunRecord>,
    /// Set once the process is known to be gone.
    pub(crate) ended: Option<ExitReason>,
    /// The options that QEMU was started with.
    #[serde(default)]
    pub(crate) profile: Profile,
}

/// The record's version field, which is parsed first so that a newer format gives a clear error.
#[derive(Deserialize)]
struct VersionHeader {
    format: u32,
}

impl Intent {
    pub(crate) fn new(spec: MachineSpec, accelerator: &str, boot_id: String) -> Self {
        Self {
            // Non-default hardware needs the newer format, so that an older agent rejects the record instead
            // of restarting the guest with a BIOS and virtio devices.
            format: if spec.hardware.is_default() {
                DEFAULT_HARDWARE_FORMAT_VERSION
            } else {
                FORMAT_VERSION
            },
            spec,
            accelerator: accelerator.to_owned(),
            boot_id,
            run: None,
            ended: None,
            profile: Profile::default(),
        }
    }

    /// Reads the record in a machine's directory. Returns `None` if there is none.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, HypervisorError> {
        let path = dir.join(INTENT_FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(HypervisorError::io("read", path)(error)),
        };
        let invalid_data = |reason: String| {
            HypervisorError::io("read", &path)(io::Error::new(io::ErrorKind::InvalidData, reason))
        };
        let VersionHeader { format } =
            serde_json::from_slice(&bytes).map_err(|e| invalid_data(e.to_string()))?;
        if format > FORMAT_VERSION {
            return Err(invalid_data(format!(
                "it has format version {format}, but this build of Hearth reads only up to version {FORMAT_VERSION}; \
                 run the newer build that wrote it"
            )));
        }
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|e| invalid_data(e.to_string()))
    }

    /// Writes the record atomically and durably.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), HypervisorError> {
        let path = dir.join(INTENT_FILE);
        let bytes = serde_json::to_vec_pretty(self)
            .map_err(|e| HypervisorError::io("encode", &path)(io::Error::other(e)))?;
        write_durably(dir, INTENT_FILE, &bytes).map_err(HypervisorError::io("write", path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(INTENT_FILE), r#"{"format":3}"#).unwrap();
        let error = format!("{:?}", Intent::read(dir.path()).unwrap_err());
        assert!(error.contains("has format version 3"), "{error}");
    }
}
