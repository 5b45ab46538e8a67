//! Kernel settings below `/proc/sys`.

use std::io;
use std::path::Path;

use super::error::NetError;

/// Sets a kernel parameter unless it already has the value, so that a read-only `/proc/sys` is enough where it does.
pub(super) fn write_sysctl(path: &str, value: &str) -> Result<(), NetError> {
    let path = Path::new("/proc/sys").join(path);
    let same = std::fs::read_to_string(&path).is_ok_and(|t| t.trim() == value);
    if same {
        return Ok(());
    }
    std::fs::write(&path, value).map_err(|source| {
        let text = format!("write `{}`: {source}", path.display());
        NetError::Io {
            action: "change a kernel setting",
            source: io::Error::new(source.kind(), text),
        }
    })
}
