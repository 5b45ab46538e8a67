//! The host's pools of huge pages. The operator sizes them; QEMU reserves a guest's pages when it maps its memory.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{HypervisorError, MachineSpec};

const POOLS_DIR: &str = "/sys/kernel/mm/hugepages";

/// The counters of the pages of one size.
struct Pool(PathBuf);

impl Pool {
    fn new(pools_dir: &Path, page_bytes: u64) -> Self {
        Self(pools_dir.join(format!("hugepages-{}kB", page_bytes >> 10)))
    }

    /// A kernel without pages of this size has no counters.
    fn count(&self, counter: &str) -> u64 {
        let text = fs::read_to_string(self.0.join(counter)).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    fn check_room(&self, page_bytes: u64, memory_mib: u64) -> Result<(), HypervisorError> {
        let needed = (memory_mib << 20).div_ceil(page_bytes);
        // The pages that a guest has not touched yet count as free and as reserved.
        let available = self
            .count("free_hugepages")
            .saturating_sub(self.count("resv_hugepages"));
        if needed <= available {
            return Ok(());
        }
        Err(HypervisorError::Unsupported {
            hypervisor: "this node",
            operation: format!(
                "give a guest {needed} huge pages of {} MiB, because {available} are free; \
                 move the VM, or reserve more pages on the node",
                page_bytes >> 20
            ),
        })
    }
}

/// Whether the host has set pages of this size aside.
#[must_use]
pub fn has_pool(page_bytes: u64) -> bool {
    Pool::new(Path::new(POOLS_DIR), page_bytes).count("nr_hugepages") > 0
}

/// Fails if too few pages are free for the guest. If another guest takes them meanwhile, QEMU fails to start.
pub(super) fn check_room(spec: &MachineSpec) -> Result<(), HypervisorError> {
    match spec.hardware.huge_page_bytes {
        Some(page_bytes) => {
            Pool::new(Path::new(POOLS_DIR), page_bytes).check_room(page_bytes, spec.memory_mib)
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_other_guests_have_reserved_are_not_free() {
        const PAGE_BYTES: u64 = 2 << 20;
        let dir = tempfile::tempdir().unwrap();
        let pool = Pool::new(dir.path(), PAGE_BYTES);
        assert!(pool.check_room(PAGE_BYTES, 2).is_err());

        fs::create_dir(dir.path().join("hugepages-2048kB")).unwrap();
        fs::write(pool.0.join("free_hugepages"), "100\n").unwrap();
        fs::write(pool.0.join("resv_hugepages"), "36\n").unwrap();
        pool.check_room(PAGE_BYTES, 128).unwrap();
        let error = pool.check_room(PAGE_BYTES, 130).unwrap_err().to_string();
        assert!(
            error.contains("65 huge pages of 2 MiB, because 64 are free"),
            "{error}"
        );
    }
}
