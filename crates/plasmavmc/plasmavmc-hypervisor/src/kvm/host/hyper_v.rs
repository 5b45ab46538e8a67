//! Hyper-V enlightenments for Windows guests. Not every KVM supports them.

use super::ProbeError;
use super::query::{self, QueryError};
use crate::qemu_errors;

/// See QEMU's `docs/system/i386/hyperv.rst`. These enlightenments depend only on the host's kernel, not on
/// its CPU.
const ENLIGHTENMENTS: [(&str, &str); 10] = [
    ("hv-relaxed", "on"),
    ("hv-vapic", "on"),
    ("hv-spinlocks", "0x1fff"),
    ("hv-vpindex", "on"),
    ("hv-runtime", "on"),
    ("hv-time", "on"),
    ("hv-synic", "on"),
    ("hv-stimer", "on"),
    ("hv-tlbflush", "on"),
    ("hv-ipi", "on"),
];

/// QEMU's arguments for the enlightenments.
pub(crate) fn arguments() -> impl Iterator<Item = String> {
    ENLIGHTENMENTS
        .into_iter()
        .flat_map(|(name, value)| ["-global".to_owned(), format!("x86_64-cpu.{name}={value}")])
}

/// Creates a vCPU with the enlightenments, which is the only way to learn whether KVM accepts their MSRs.
pub(super) async fn probe(program: &str) -> Result<(), ProbeError> {
    let result = query::host_vcpu(program, arguments().collect()).await;
    result.map(drop).map_err(|error| match error {
        QueryError::TimedOut => ProbeError::TimedOut,
        QueryError::Failed(reason) if qemu_errors::is_hyper_v_unsupported(&reason) => {
            ProbeError::Unsupported(format!("KVM refuses the enlightenments: {reason}"))
        }
        QueryError::Failed(reason) => {
            ProbeError::Inconclusive(format!("the probe failed and will be repeated: {reason}"))
        }
    })
}
