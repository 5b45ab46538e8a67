//! Finds out whether this host can run Firecracker, by starting machines in the way that VMs are started.

use std::path::Path;
use std::time::Duration;

use super::{FirecrackerBackend, Settings, ending, toy_kernel};
use crate::files::remove_dir_tree;
use crate::{DiskSpec, Hypervisor, HypervisorError, MachineId, MachineSpec};

const OUTPUT_TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MEMORY_MIB: u64 = 256;
const DISK_BYTES: u64 = 1 << 20;

/// The error says why Firecracker cannot be offered.
pub(super) async fn run(backend: &FirecrackerBackend) -> Result<(), String> {
    let dir = backend.machine_dirs.root().with_extension("probe");
    let result = start_machines(backend, &dir).await;
    let _ = remove_dir_tree(&dir);
    result.map_err(|error| match std::error::Error::source(&error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    })
}

async fn start_machines(backend: &FirecrackerBackend, dir: &Path) -> Result<(), HypervisorError> {
    let settings = &backend.launcher.settings;
    let toy = dir.join("kernel");
    let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&toy, toy_kernel::kernel()));
    written.map_err(HypervisorError::io("write", &toy))?;
    let with_toy = Settings {
        kernel: Some(toy),
        initrd: None,
        ..settings.clone()
    };
    start_machine(backend, dir, with_toy, OUTPUT_TIMEOUT).await?;
    // The node's kernel only has to load, because it may boot quietly.
    if settings.kernel.is_some() {
        start_machine(backend, dir, settings.clone(), Duration::ZERO).await?;
    }
    Ok(())
}

/// Starts a machine, waits for output on its console unless `output_timeout` is zero, and deletes it.
async fn start_machine(
    original: &FirecrackerBackend,
    dir: &Path,
    settings: Settings,
    output_timeout: Duration,
) -> Result<(), HypervisorError> {
    let backend = FirecrackerBackend::open(&dir.join("machines"), settings)?;
    let backend = backend.with_limits(original.launcher.limits.clone());
    let spec = spec()?;
    // An agent that was killed during its probe has left a machine.
    backend.delete(&spec.id).await?;
    let result = async {
        backend.start(&spec).await?;
        let output = async {
            while ending::console_tail(&backend.machine_dir(&spec.id)).is_empty() {
                tokio::time::sleep(OUTPUT_POLL_INTERVAL).await;
            }
        };
        if !output_timeout.is_zero() && tokio::time::timeout(output_timeout, output).await.is_err() {
            return Err(crate::error::timed_out(
                "the first output of a test guest",
                output_timeout,
            ));
        }
        Ok(())
    };
    let result = result.await;
    backend.delete(&spec.id).await?;
    result
}

fn spec() -> Result<MachineSpec, HypervisorError> {
    Ok(MachineSpec {
        id: MachineId::try_from("probe".to_owned())?,
        epoch: 0,
        generation: 0,
        name: "probe".to_owned(),
        vcpus: 1,
        memory_mib: MEMORY_MIB,
        hotplug: Default::default(),
        disk: DiskSpec::empty(DISK_BYTES),
        seed: None,
        seed_url: None,
        nic: None,
        movable: false,
        boot_volume: None,
        volumes: Vec::new(),
        rescue: None,
        platform: Default::default(),
        hardware: Default::default(),
        uuid: None,
        root_serial: None,
        microvm: Default::default(),
    })
}
