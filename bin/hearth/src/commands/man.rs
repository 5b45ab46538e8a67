//! `hearth man`: generates the man pages.

use std::path::Path;

use anyhow::{Context as _, Result};

use crate::cli;

/// Writes `hearth.1`, `hearth-vm.1`, `hearth-vm-create.1` and so on.
pub(super) fn write(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(cli::command(), directory))
        .with_context(|| format!("cannot write man pages to `{}`", directory.display()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn nested_commands_have_pages() {
        let directory = tempfile::tempdir().unwrap();
        let man1 = directory.path().join("man/man1");
        super::write(&man1).unwrap();
        let page = |name| std::fs::read_to_string(man1.join(name)).unwrap();
        assert!(page("hearth.1").contains(r"hearth\-vm(1)"));
        assert!(page("hearth-vm-create.1").contains(r"\-\-memory"));
    }
}
