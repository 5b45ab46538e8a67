//! Kernel settings below `/proc/sys`.

use std::io;
use std::path::Path;

use super::error::NetError;

/// A kernel parameter, if it exists.
pub(super) fn read_sysctl(path: &str) -> Option<String> {
    let text = std::fs::read_to_string(Path::new("/proc/sys").join(path)).ok()?;
    Some(text.trim().to_owned())
}

/// Sets a kernel parameter unless it already has the value, so that a read-only `/proc/sys` is enough where it does.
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
