//! The record of a machine: written and synced before its process exists.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use hearth_disk::durable;
use serde::{Deserialize, Serialize};

use crate::kvm::Profile;
use crate::{HypervisorError, MachineSpec, ProcessIdentity};

/// Version of the record's format. Readers refuse a higher one.
const FORMAT: u32 = 2;
/// Its file in the machine's folder.
pub(crate) const FILE: &str = "intent.json";

/// How a machine came to its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ended {
    /// The guest switched itself off, by itself or because the power button was pressed.
    PoweredOff,
    /// The owner ended it while the guest ran.
    Forced,
    /// The process vanished without anybody here having ended it.
    Crashed,
    /// The host was booted since.
    HostRebooted,
    /// It was never started to the end.
    NeverRan,
}

/// Where the process of a machine is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) process: ProcessIdentity,
    pub(crate) started_at_unix_ms: i64,
}

/// The record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    pub(crate) format: u32,
    pub(crate) spec: MachineSpec,
    pub(crate) accelerator: String,
    /// Boot of the host in which the start was intended.
    pub(crate) boot_id: String,
    /// Filled once the process is known; absent means: it may or may not have been started.
    pub(crate) run: Option<Run>,
    /// Filled once the process is known to be gone.
    pub(crate) ended: Option<Ended>,
    /// How QEMU was started.
    #[serde(default)]
    pub(crate) profile: Profile,
}

/// What is read of a record before the rest.
#[derive(Deserialize)]
struct Versioned {
    format: u32,
}

impl Intent {
    pub(crate) fn new(spec: MachineSpec, accelerator: &str, boot_id: String) -> Self {
        Self {
            // An older agent would start the guest again with a BIOS and virtio devices.
            format: if spec.hardware.is_default() { 1 } else { FORMAT },
            spec,
            accelerator: accelerator.to_owned(),
            boot_id,
            run: None,
            ended: None,
            profile: Profile::default(),
        }
    }

    /// Reads the record of a folder; `None` when there is none.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, HypervisorError> {
        let path = folder.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(HypervisorError::io("read", path)(error)),
        };
        let bad =
            |why: String| HypervisorError::io("read", &path)(io::Error::new(io::ErrorKind::InvalidData, why));
        let Versioned { format } = serde_json::from_slice(&bytes).map_err(|e| bad(e.to_string()))?;
        if format > FORMAT {
            return Err(bad(format!(
                "it has format version {format}, but this build of Hearth reads only up to version {FORMAT}; \
                 run the newer build that wrote it"
            )));
        }
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|e| bad(e.to_string()))
    }

    /// Writes the record so that it survives a power cut, whole or not at all.
    pub(crate) fn write(&self, folder: &Path) -> Result<(), HypervisorError> {
        let path = folder.join(FILE);
        let bytes = serde_json::to_vec_pretty(self)
            .map_err(|e| HypervisorError::io("encode", &path)(io::Error::other(e)))?;
        write_durably(folder, FILE, &bytes).map_err(HypervisorError::io("write", path))
    }
}

/// Replaces `folder/name` by way of `NAME.part`, the temporary name that listings of a VM's files skip.
pub(crate) fn write_durably(folder: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let part = folder.join(format!("{name}.part"));
    durable::write_via(&part, &folder.join(name), 0o666, |file| file.write_all(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), r#"{"format":3}"#).unwrap();
        let error = format!("{:?}", Intent::read(dir.path()).unwrap_err());
        assert!(error.contains("has format version 3"), "{error}");
    }
}
