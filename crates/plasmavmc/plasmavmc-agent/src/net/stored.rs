//! Small versioned JSON files in the agent's data directory.

use std::path::Path;
use std::{fs, io};

use hearth_disk::durable;
use hearth_service::format::Format;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::NetError;

/// Reads a file, or returns `None` if it does not exist. A file without a `version` field has version 1.
pub(super) fn read<T: DeserializeOwned>(path: &Path, format: Format) -> Result<Option<T>, NetError> {
    let read = || {
        let fields: serde_json::Value = serde_json::from_slice(&fs::read(path)?)?;
        let version = fields["version"].as_u64().unwrap_or(1);
        format.check(path.display(), version).map_err(io::Error::other)?;
        io::Result::Ok(serde_json::from_value(fields)?)
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(NetError::Host(format!(
            "cannot read `{}`: {error}",
            path.display()
        ))),
        Ok(value) => Ok(Some(value)),
    }
}

/// Durably replaces a file with `value`, or removes the file if `value` is `None`.
pub(super) fn write<T: Serialize>(path: &Path, value: Option<&T>) -> Result<(), NetError> {
    let result = match value {
        Some(value) => serde_json::to_vec(value)
            .map_err(io::Error::other)
            .and_then(|bytes| durable::write(path, &bytes, 0o600)),
        None if path.exists() => durable::remove_file(path),
        // A read-only file system refuses to remove even a missing file.
        None => Ok(()),
    };
    result.map_err(|error| NetError::Host(format!("cannot write `{}`: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_and_a_removal_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let path = scenario.dir().join("record.json");
        write(&path, Some(&1)).unwrap();
        scenario.acknowledge("write");
        write::<u8>(&path, None).unwrap();
        scenario.acknowledge("remove");
    }
}
