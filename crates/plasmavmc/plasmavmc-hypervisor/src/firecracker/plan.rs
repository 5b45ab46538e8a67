//! Builds the API requests that configure and start a Firecracker guest. The functions are pure, so that
//! tests can inspect and modify the requests.

use std::num::NonZeroU64;

use serde_json::{Value, json};

use super::api::Request;
use crate::files::utf8;
use crate::guest_agent::VSOCK_SOCKET;
use crate::kvm::Settings as Limits;
use crate::microvm::EXCHANGE_FILE;
use crate::{DirectBoot, HypervisorError, MachineSpec, NetBackend};

/// The maximum number of vCPUs that Firecracker supports.
pub(super) const MAX_VCPUS: u32 = 32;
/// File names in a machine's directory.
pub(super) const DISK: &str = "disk.raw";
pub(super) const LOG: &str = "firecracker.log";
/// Each machine has a vsock device of its own, so all can have the first address for guests.
const GUEST_CID: u32 = 3;
/// About three times the rate of a real serial line. More is dropped, also while no agent trims the log.
const CONSOLE_BYTES_PER_SECOND: u64 = 32 << 10;
const CONSOLE_BURST_BYTES: u64 = 1 << 20;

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
    // The fencing agent would stop Firecracker, but not the process that holds the volumes.
    let has_rbd_volume = spec.volumes.iter().any(|volume| volume.rbd.is_some());
    if has_rbd_volume || (spec.movable && !spec.volumes.is_empty()) {
        return Err(HypervisorError::Unsupported {
            hypervisor: "firecracker",
            operation: "use Ceph volumes, or volumes together with high availability; use `microvm`"
                .to_owned(),
        });
    }
    spec.check_microvm("firecracker")
}

/// Returns the name of the socket on which the volume at `index` is served.
pub(super) fn volume_socket(index: usize) -> String {
    format!("volume{index}.sock")
}

/// Returns the request that bounds the console's output. Firecracker before 1.16 refuses it.
#[must_use]
pub fn console_limit() -> Request {
    let bucket =
        json!({"size": CONSOLE_BYTES_PER_SECOND, "one_time_burst": CONSOLE_BURST_BYTES, "refill_time": 1000});
    Request::put("/serial", json!({"rate_limiter": bucket}))
}

/// Returns the request for a drive that is a file.
///
/// No drive is marked as the root device, because Firecracker would then append `root=/dev/vda` to the command
/// line, and the root file system may be on a partition.
fn drive(id: &str, path: &str, mut options: Value) -> Request {
    options["drive_id"] = id.into();
    options["path_on_host"] = path.into();
    options["is_root_device"] = false.into();
    Request::put(&format!("/drives/{id}"), options)
}

/// Returns the requests for a machine's drives, in the order in which the guest sees them.
fn drives(spec: &MachineSpec, limits: &Limits) -> Result<Vec<Request>, HypervisorError> {
    let per_second = |limit: Option<NonZeroU64>| limit.map(|size| json!({"size": size, "refill_time": 1000}));
    let rate_limiter =
        json!({"bandwidth": per_second(limits.disk_bytes_per_second), "ops": per_second(limits.disk_iops)});
    // Only with `Writeback` does Firecracker honour the guest's flushes.
    let root = json!({"is_read_only": false, "cache_type": "Writeback", "rate_limiter": rate_limiter});
    let mut requests = vec![drive("root", DISK, root)];
    if let Some(container) = &spec.microvm.container {
        let image = json!({"is_read_only": true, "rate_limiter": rate_limiter});
        requests.push(drive("image", utf8(&container.image)?, image));
        requests.push(drive("exchange", EXCHANGE_FILE, json!({"is_read_only": false})));
    }
    // The seed drive holds the guest's cloud-init settings.
    if let Some(seed) = &spec.seed {
        requests.push(drive("seed", utf8(seed)?, json!({"is_read_only": true})));
    }
    for index in 0..spec.volumes.len() {
        let id = format!("volume{index}");
        let volume = json!({"drive_id": id, "socket": volume_socket(index), "is_root_device": false, "cache_type": "Writeback"});
        requests.push(Request::put(&format!("/drives/{id}"), volume));
    }
    Ok(requests)
}

/// Returns the requests that configure a machine for `spec`, in order. The last one starts it. `limits` has the
/// node's limits for disks.
///
/// # Errors
/// Returns [`HypervisorError::Invalid`] for a path that is not UTF-8.
pub fn requests(
    spec: &MachineSpec,
    boot: &DirectBoot,
    limits: &Limits,
) -> Result<Vec<Request>, HypervisorError> {
    // Log at level Info, because the exit message is the only evidence that a guest has reset itself.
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

    sequence.extend(drives(spec, limits)?);
    if let Some(nic) = &spec.nic
        && let NetBackend::Tap { ifname } = &nic.backend
    {
        sequence.push(Request::put(
            "/network-interfaces/net0",
            json!({"iface_id": "net0", "host_dev_name": ifname, "guest_mac": nic.mac}),
        ));
    }
    sequence.push(Request::put(
        "/vsock",
        json!({"guest_cid": GUEST_CID, "uds_path": VSOCK_SOCKET}),
    ));
    sequence.push(Request::put("/entropy", json!({})));
    sequence.push(Request::put("/actions", json!({"action_type": "InstanceStart"})));
    Ok(sequence)
}
