//! Gives each vCPU of a pinned guest one of the host CPUs that the operator has set aside.
//!
//! A guest claims a CPU with a lock on one of that CPU's files in sysfs, and its QEMU inherits the lock. The kernel
//! therefore frees the CPU when QEMU exits, and no crash of the agent can lose or leak a claim.

use std::fs::{File, TryLockError};

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use serde_json::json;

use super::machine::KvmMachine;
use crate::{HypervisorError, MachineSpec};

/// Host CPUs, each with the lock that claims it.
#[derive(Debug, Default)]
pub(super) struct ClaimedCpus {
    pub(super) numbers: Vec<usize>,
    pub(super) locks: Vec<File>,
}

/// Claims the first free CPUs of `pool` for a guest that asks for pinning.
pub(super) fn claim(pool: &[usize], spec: &MachineSpec) -> Result<ClaimedCpus, HypervisorError> {
    let needed = if spec.hardware.pinned_cpus {
        spec.vcpus as usize
    } else {
        0
    };
    let mut claimed = ClaimedCpus::default();
    for &number in pool {
        if claimed.numbers.len() == needed {
            break;
        }
        // Only a CPU that is online has this file.
        let path = format!("/sys/devices/system/cpu/cpu{number}/topology/core_id");
        let file = File::open(&path).map_err(HypervisorError::io("find a CPU of `pinned_cpus` at", &path))?;
        match file.try_lock() {
            Ok(()) => {
                claimed.numbers.push(number);
                claimed.locks.push(file);
            }
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(HypervisorError::io("lock", &path)(error)),
        }
    }
    if claimed.numbers.len() < needed {
        return Err(HypervisorError::Unsupported {
            hypervisor: "this node",
            operation: format!(
                "pin {needed} vCPUs, because {} of its {} `pinned_cpus` are free; move the VM, or stop another pinned one",
                claimed.numbers.len(),
                pool.len()
            ),
        });
    }
    Ok(claimed)
}

impl KvmMachine {
    /// Binds the threads of the vCPUs to the guest's host CPUs, if it has any. Under emulation, all vCPUs share one
    /// thread, which ends up on the last CPU.
    pub(super) async fn pin_vcpus(&mut self) -> Result<(), HypervisorError> {
        let host_cpus = self.profile().host_cpus.clone();
        if host_cpus.is_empty() {
            return Ok(());
        }
        let vcpus = self.qmp_command("query-cpus-fast", json!({})).await?;
        for (vcpu, host_cpu) in vcpus.as_array().into_iter().flatten().zip(host_cpus) {
            // QEMU is not trusted, so the thread must be one of its own.
            let thread = vcpu["thread-id"].as_i64().and_then(|id| i32::try_from(id).ok());
            let is_own =
                |id: &i32| std::fs::exists(format!("/proc/{}/task/{id}", self.pid())).unwrap_or(false);
            let Some(thread) = thread.filter(is_own) else {
                return Err(HypervisorError::Monitor("a vCPU has no thread".to_owned()));
            };
            let mut cpus = CpuSet::new();
            cpus.set(host_cpu)
                .and_then(|()| sched_setaffinity(Pid::from_raw(thread), &cpus))
                .map_err(|errno| HypervisorError::io("pin a vCPU of", self.dir())(errno.into()))?;
        }
        Ok(())
    }
}
