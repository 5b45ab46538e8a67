//! What the two backends without firmware share: the choice of a kernel, and the disks of a container.
//!
//! A *microVM* boots a kernel from the host. That is the VM's kernel image, or else the node's own kernel.
//! A *container* is a microVM whose first process is `hearth-init` (see `plasmavmc-init`).

mod initrd;
mod kernel_cache;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use plasmavmc_init::InitConfig;
use plasmavmc_init::exchange::Exchange;
use serde::{Deserialize, Serialize};

use crate::{HypervisorError, MachineSpec};
pub use initrd::has_init;
pub(crate) use kernel_cache::{KernelCache, KernelFormat};

/// The exchange disk's name in a machine's directory.
pub(crate) const EXCHANGE_FILE: &str = "exchange.raw";

/// The parts of a machine's specification that only microVMs have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MicroVmSpec {
    /// A kernel image. Its file name identifies its contents.
    pub kernel_image: Option<PathBuf>,
    pub container: Option<ContainerSpec>,
}

impl MicroVmSpec {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The root file system, which is only read. The machine's root disk holds the changes to it.
    pub image: PathBuf,
    pub config: InitConfig,
}

/// Writes the exchange disk of a container that is about to start.
pub(crate) fn prepare_exchange(spec: &MachineSpec, dir: &Path) -> Result<(), HypervisorError> {
    let Some(container) = &spec.microvm.container else {
        return Ok(());
    };
    let path = dir.join(EXCHANGE_FILE);
    Exchange::prepare(&path, &container.config).map_err(HypervisorError::io("write", path))
}

/// Whether a backend has started a machine on this host. If not, it holds the reason.
#[derive(Debug)]
pub(crate) struct Availability(Mutex<Option<String>>);

impl Availability {
    pub(crate) fn unknown() -> Self {
        Self(Mutex::new(Some("it has not been tried yet".to_owned())))
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Runs `probe` unless an earlier one has succeeded. A failure may be transient, so it is not final.
    pub(crate) async fn probe(&self, hypervisor: &str, probe: impl Future<Output = Result<(), String>>) {
        let Some(previous) = self.problem() else { return };
        let problem = probe.await.err();
        if let Some(reason) = problem.as_ref().filter(|reason| **reason != previous) {
            tracing::warn!(hypervisor, reason, "the hypervisor is not offered");
        }
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = problem;
    }
}
