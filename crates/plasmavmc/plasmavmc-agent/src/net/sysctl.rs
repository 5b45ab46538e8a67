//! Reads and writes kernel parameters under `/proc/sys`.

use std::io;
use std::path::Path;

use super::error::NetError;

/// Returns the value of a kernel parameter, or `None` if it cannot be read.
pub(super) fn read_sysctl(path: &str) -> Option<String> {
    let text = std::fs::read_to_string(Path::new("/proc/sys").join(path)).ok()?;
    Some(text.trim().to_owned())
}

/// Sets a kernel parameter. The write is skipped if the parameter already has the value, so that this also
/// succeeds with a read-only `/proc/sys`.
pub(super) fn write_sysctl(path: &str, value: &str) -> Result<(), NetError> {
    if read_sysctl(path).is_some_and(|current| current == value) {
        return Ok(());
    }
    let path = Path::new("/proc/sys").join(path);
    std::fs::write(&path, value).map_err(|source| {
        let text = format!("write `{}`: {source}", path.display());
        NetError::Io {
            action: "change a kernel setting",
            source: io::Error::new(source.kind(), text),
        }
    })
}
