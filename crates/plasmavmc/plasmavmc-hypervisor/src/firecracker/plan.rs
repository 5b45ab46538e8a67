//! Builds the API requests that configure and start a Firecracker guest. The functions are pure, so that
//! tests can inspect and modify the requests.

use serde_json::json;

use super::api::Request;
use crate::files::utf8;
use crate::{DirectBoot, HypervisorError, MachineSpec, NetBackend};

/// The maximum number of vCPUs that Firecracker supports.
pub(super) const MAX_VCPUS: u32 = 32;
/// File names in a machine's directory.
pub(super) const DISK: &str = "disk.raw";
pub(super) const LOG: &str = "firecracker.log";

/// Rejects a specification that Firecracker cannot run. Call it before changing anything on the host.
pub(super) fn check(spec: &MachineSpec) -> Result<(), HypervisorError> {
    spec.validate()?;
    if spec.vcpus > MAX_VCPUS {
        return Err(HypervisorError::Unsupported {
            hypervisor: "firecracker",
            operation: format!("give a machine {} virtual CPUs; at most {MAX_VCPUS}", spec.vcpus),
        });
    }
    if let Some(NetBackend::User { .. }) = spec.nic.as_ref().map(|nic| &nic.backend) {
        return Err(HypervisorError::Unsupported {
            hypervisor: "firecracker",
            operation: "use the user-mode network; use `kvm`, or a node whose network is `routed`".to_owned(),
        });
    }
    spec.require_root_disk_only("firecracker")
}

/// Returns the requests that configure a machine for `spec`, in order. The last one starts it.
///
/// # Errors
/// Returns [`HypervisorError::Invalid`] for a path that is not UTF-8.
pub fn requests(spec: &MachineSpec, boot: &DirectBoot) -> Result<Vec<Request>, HypervisorError> {
    // Log at level Info, because the exit message is the only evidence that a guest powered itself off.
    let mut sequence = vec![Request::put("/logger", json!({"log_path": LOG, "level": "Info"}))];
    sequence.push(Request::put(
        "/machine-config",
        json!({"vcpu_count": spec.vcpus, "mem_size_mib": spec.memory_mib}),
    ));

    let kernel = utf8(&boot.kernel)?;
    let mut boot_source = json!({"kernel_image_path": kernel, "boot_args": boot.command_line(spec)});
    if let Some(initrd) = &boot.initrd {
        boot_source["initrd_path"] = utf8(initrd)?.into();
    }
    sequence.push(Request::put("/boot-source", boot_source));

    // The drive is not marked as the root device, because Firecracker would then append `root=/dev/vda` to
    // the command line, and the root file system may be on a partition. Writeback makes Firecracker honour
    // the guest's flushes.
    sequence.push(Request::put(
        "/drives/root",
        json!({"drive_id": "root", "path_on_host": DISK, "is_root_device": false, "is_read_only": false,
               "cache_type": "Writeback"}),
    ));
    // The seed drive holds the guest's cloud-init settings.
    if let Some(seed) = &spec.seed {
        let seed = utf8(seed)?;
        sequence.push(Request::put(
            "/drives/seed",
            json!({"drive_id": "seed", "path_on_host": seed, "is_root_device": false, "is_read_only": true}),
        ));
    }
    if let Some(nic) = &spec.nic
        && let NetBackend::Tap { ifname } = &nic.backend
    {
        sequence.push(Request::put(
            "/network-interfaces/net0",
            json!({"iface_id": "net0", "host_dev_name": ifname, "guest_mac": nic.mac}),
        ));
    }
    sequence.push(Request::put("/entropy", json!({})));
    sequence.push(Request::put("/actions", json!({"action_type": "InstanceStart"})));
    Ok(sequence)
}
