//! Probes which features this host can offer to QEMU guests, mostly by running QEMU.
//!
//! *Confinement* means that each QEMU runs in a sandbox, as a user of its own.

pub(super) mod cpu_model;
pub(super) mod features;
pub(super) mod hyper_v;
pub(super) mod query;

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use tokio::process::Command;

use super::program::{PROGRAM, find_program};
use super::sandbox::{self, Cgroups};
use super::settings::{Confinement, Settings};
use crate::error::timed_out;
use crate::{Accelerator, AcceleratorKind, HostFeature, HostInfo, HypervisorError};
use features::{
    BALLOON, CGROUP, CONFINEMENT, DIRECT_IO, HYPER_V, IOTHREAD, KVM, MULTIQUEUE, OPTIONAL_FEATURES, PVPANIC,
    QEMU, VHOST_NET, WATCHDOG, is_qemu_9_or_later,
};
use query::{QUERY_TIMEOUT, QemuCapabilities, QueryError};

/// The physical address bits of an emulated CPU.
const TCG_ADDRESS_BITS: u32 = 40;

/// The reason that a probe run of QEMU did not confirm a feature.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("{0}")]
    Unsupported(String),
    /// The failure may be transient, for example on a busy host, so the probe is repeated.
    #[error("{0}")]
    Inconclusive(String),
    /// The probe is repeated, and no guest starts without the feature meanwhile.
    #[error("{}", QueryError::TimedOut)]
    TimedOut,
}

/// A probe result is valid for one QEMU binary (path and modification time) and one accelerator.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CacheKey {
    /// `None` if QEMU cannot be found.
    binary: Option<(PathBuf, SystemTime)>,
    accelerator: AcceleratorKind,
}

/// The result of a probe, and what it is valid for.
#[derive(Debug, Clone)]
struct CachedProbe {
    key: CacheKey,
    info: Arc<HostInfo>,
}

/// Whether a feature is present. The error says why it is missing.
type FeatureCheck = Result<(), String>;

/// The outcome of running QEMU to query its capabilities.
struct QemuQuery {
    /// The error says why QEMU does not run at all.
    capabilities: Result<QemuCapabilities, QueryError>,
    /// Whether QEMU ran in the sandbox.
    confinement_check: Result<(), ProbeError>,
}

/// Probes the host and caches the result.
#[derive(Debug)]
pub(super) struct HostProbe {
    pub(super) settings: Settings,
    /// The directory of the VMs.
    root: PathBuf,
    cache: Mutex<Option<CachedProbe>>,
}

impl HostProbe {
    pub(super) fn new(root: &Path, settings: Settings) -> Result<Self, HypervisorError> {
        let is_unknown = |name: &&String| !OPTIONAL_FEATURES.contains(&name.as_str());
        if let Some(unknown) = settings.disable.iter().find(is_unknown) {
            return Err(HypervisorError::Invalid(format!(
                "settings of hypervisor `kvm`: `disable` names the unknown feature `{unknown}`; use {}",
                OPTIONAL_FEATURES.join(", ")
            )));
        }
        Ok(Self {
            settings,
            root: root.to_owned(),
            cache: Mutex::default(),
        })
    }

    /// The result of the last probe.
    pub(super) fn last(&self) -> Option<Arc<HostInfo>> {
        self.cached().map(|cached| cached.info)
    }

    fn cached(&self) -> Option<CachedProbe> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the path and the modification time of the QEMU binary.
    fn binary_identity(&self) -> Option<(PathBuf, SystemTime)> {
        let path = find_program(&self.settings.program).ok()?;
        let modified = fs::metadata(&path).ok()?.modified().ok()?;
        Some((path, modified))
    }

    /// Returns the host's capabilities. Probes again unless a conclusive result is cached for this QEMU
    /// binary and accelerator.
    pub(super) async fn current(&self, accelerator: &Accelerator) -> Arc<HostInfo> {
        let key = CacheKey {
            binary: self.binary_identity(),
            accelerator: accelerator.kind,
        };
        let previous = self.cached();
        if let Some(cached) = &previous
            && cached.key == key
            && is_conclusive(&cached.info)
        {
            return cached.info.clone();
        }

        let info = Arc::new(self.probe(accelerator).await);
        // Warn only when the result changes, because an inconclusive probe is repeated.
        let has_changed = previous.is_none_or(|previous| previous.info != info);
        if has_changed {
            warn_of_missing_features(&info);
        }
        let cached = CachedProbe {
            key,
            info: info.clone(),
        };
        *self.cache.lock().unwrap_or_else(PoisonError::into_inner) = Some(cached);
        info
    }

    /// Like [`HostProbe::current`], but fails if no guest may start on this host: QEMU does not run,
    /// required confinement is unavailable, or the probe has timed out.
    pub(super) async fn for_start(
        &self,
        accelerator: &Accelerator,
    ) -> Result<Arc<HostInfo>, HypervisorError> {
        let info = self.current(accelerator).await;
        // A guest keeps what it starts with, so it must not lose a feature only because the host is busy.
        if info.timed_out {
            return Err(timed_out("the probe of the host's features", QUERY_TIMEOUT));
        }
        if let Some(reason) = info.missing_reason(QEMU) {
            return Err(HypervisorError::Program {
                program: PROGRAM,
                message: format!("{reason}; is the package qemu-system-x86 installed?"),
            });
        }
        match info.missing_reason(CONFINEMENT) {
            Some(reason) if self.settings.confinement == Confinement::Required => {
                Err(HypervisorError::Unsupported {
                    hypervisor: "this node",
                    operation: format!("confine QEMU, as its configuration requires: {reason}"),
                })
            }
            _ => Ok(info),
        }
    }

    async fn probe(&self, accelerator: &Accelerator) -> HostInfo {
        let QemuQuery {
            capabilities,
            confinement_check,
        } = self.query_qemu(accelerator.kind).await;
        let qemu_check = match &capabilities {
            Ok(_) => Ok(()),
            Err(reason) => Err(format!("cannot run `{}`: {reason}", self.settings.program)),
        };
        let has_query_timed_out = matches!(capabilities, Err(QueryError::TimedOut));
        // If QEMU does not run at all, it has no capabilities.
        let QemuCapabilities { mut info, devices } = capabilities.unwrap_or_default();

        info.inconclusive = matches!(confinement_check, Err(ProbeError::Inconclusive(_)));
        info.timed_out = has_query_timed_out || matches!(confinement_check, Err(ProbeError::TimedOut));
        let confinement_check = confinement_check.map_err(|error| error.to_string());
        info.features = self.check_features(
            accelerator,
            &info.qemu_version,
            &devices,
            qemu_check,
            confinement_check,
        );
        match accelerator.kind {
            AcceleratorKind::Kvm => self.probe_vcpu(&mut info).await,
            AcceleratorKind::Tcg => info.address_bits = Some(TCG_ADDRESS_BITS),
        }
        info
    }

    /// Queries QEMU in the sandbox or, if it does not run there, without a sandbox.
    async fn query_qemu(&self, accelerator: AcceleratorKind) -> QemuQuery {
        match self.query_confined(accelerator).await {
            Ok(capabilities) => QemuQuery {
                capabilities: Ok(capabilities),
                confinement_check: Ok(()),
            },
            Err(confinement_error) => QemuQuery {
                capabilities: query::run(Command::new(&self.settings.program), accelerator).await,
                confinement_check: Err(confinement_error),
            },
        }
    }

    /// Lists the features that need no vCPU to be checked. `devices` are the optional devices that QEMU has.
    fn check_features(
        &self,
        accelerator: &Accelerator,
        qemu_version: &str,
        devices: &[String],
        qemu_check: FeatureCheck,
        confinement_check: FeatureCheck,
    ) -> Vec<HostFeature> {
        let check_device = |name: &str| {
            if devices.iter().any(|device_name| device_name == name) {
                Ok(())
            } else {
                Err(format!("this QEMU has no device `{name}`"))
            }
        };
        let require_kvm = |reason: &str| match accelerator.kind {
            AcceleratorKind::Kvm => Ok(()),
            AcceleratorKind::Tcg => Err(reason.to_owned()),
        };

        let checks = [
            (QEMU, qemu_check.clone()),
            (KVM, require_kvm(&accelerator.reason)),
            (CONFINEMENT, confinement_check),
            (CGROUP, self.enable_cgroups()),
            (
                VHOST_NET,
                require_kvm("it needs KVM").and_then(|()| check_can_open("/dev/vhost-net")),
            ),
            (MULTIQUEUE, check_can_open("/dev/net/tun")),
            (
                IOTHREAD,
                qemu_check.and_then(|()| check_iothread_export(qemu_version)),
            ),
            (DIRECT_IO, self.check_direct_io()),
            (BALLOON, check_device("virtio-balloon-pci")),
            (WATCHDOG, check_device("i6300esb")),
            (PVPANIC, check_device("pvpanic")),
        ];

        let mut host_features = Vec::new();
        for (name, check) in checks {
            // A feature that the operator has disabled is missing for that reason, whatever its check says.
            let missing = match self.check_enabled(name) {
                Ok(()) => check.err(),
                Err(disabled) => Some(disabled),
            };
            host_features.push(HostFeature { name, missing });
        }
        if !self.settings.pinned_cpus.is_empty() {
            host_features.push(HostFeature {
                name: features::PINNED_CPUS,
                missing: None,
            });
        }
        host_features
    }

    /// Adds the capabilities that can only be probed by creating a KVM vCPU: address bits and Hyper-V
    /// enlightenments.
    async fn probe_vcpu(&self, info: &mut HostInfo) {
        let program = &self.settings.program;
        let no_extra_arguments = Vec::new();
        match query::host_vcpu(program, no_extra_arguments).await {
            Ok(bits) => info.address_bits = Some(bits),
            // A result without address bits is inconclusive, so the next call of `current` probes again.
            Err(error) => {
                info.timed_out |= matches!(error, QueryError::TimedOut);
                tracing::warn!(reason = %error, "cannot probe the CPU's address bits; retrying");
            }
        }
        let hyper_v_check = match self.check_enabled(HYPER_V) {
            Ok(()) => hyper_v::probe(program).await,
            Err(disabled) => Err(ProbeError::Unsupported(disabled)),
        };
        info.inconclusive |= matches!(hyper_v_check, Err(ProbeError::Inconclusive(_)));
        info.timed_out |= matches!(hyper_v_check, Err(ProbeError::TimedOut));
        info.features.push(HostFeature {
            name: HYPER_V,
            missing: hyper_v_check.err().map(|error| error.to_string()),
        });
    }

    /// Sets up cgroups for guests. Unlike the other checks, this changes the host, so it must not even run if
    /// the feature is disabled.
    fn enable_cgroups(&self) -> FeatureCheck {
        self.check_enabled(CGROUP)?;
        Cgroups::new(&self.settings).enable(&self.root)
    }

    /// Fails if the operator has disabled the feature.
    fn check_enabled(&self, name: &str) -> FeatureCheck {
        if self.settings.disable.iter().any(|disabled| disabled == name) {
            return Err("disabled in the agent's configuration".to_owned());
        }
        Ok(())
    }

    /// Queries QEMU inside the same sandbox that guests use, which also proves that confinement works.
    async fn query_confined(&self, accelerator: AcceleratorKind) -> Result<QemuCapabilities, ProbeError> {
        if self.settings.confinement == Confinement::Off {
            return Err(ProbeError::Unsupported(
                "disabled in the agent's configuration".to_owned(),
            ));
        }
        let command = sandbox::probe_command(&self.settings.program, &self.root, accelerator)
            .map_err(ProbeError::Unsupported)?;
        let result = query::run(command, accelerator).await;
        result.map_err(|error| match error {
            QueryError::TimedOut => ProbeError::TimedOut,
            QueryError::Failed(reason) => {
                ProbeError::Inconclusive(format!("QEMU does not start as another user: {reason}"))
            }
        })
    }

    fn check_direct_io(&self) -> FeatureCheck {
        let flags = nix::libc::O_DIRECT | nix::libc::O_TMPFILE;
        let open_result = File::options().write(true).custom_flags(flags).open(&self.root);
        match open_result {
            Err(error) if error.raw_os_error() == Some(nix::libc::EINVAL) => {
                Err("the file system of the data directory does not support O_DIRECT".to_owned())
            }
            // Other errors, such as missing O_TMPFILE support, say nothing about O_DIRECT, so the feature
            // counts as present. Each disk is checked again when it is opened.
            _ => Ok(()),
        }
    }
}

fn warn_of_missing_features(info: &HostInfo) {
    for HostFeature { name, missing } in &info.features {
        if let Some(reason) = missing {
            tracing::warn!(feature = name, reason, "guests run without a host feature");
        }
    }
}

/// Checks that this QEMU can export a disk that uses an iothread.
///
/// Before 9.0, QEMU closes an NBD client in the disk's iothread. With the fix for CVE-2024-7409, doing so
/// fails an assertion. Backups read disks over NBD, so every backup of a running guest would crash the guest.
fn check_iothread_export(qemu_version: &str) -> FeatureCheck {
    if is_qemu_9_or_later(qemu_version) {
        return Ok(());
    }
    Err("it needs QEMU 9.0 or later; earlier versions abort when such a disk is backed up".to_owned())
}

/// Returns whether a probe result may be reused. A probe can fail just because the host was busy, and that
/// must not disable a feature permanently.
fn is_conclusive(info: &HostInfo) -> bool {
    info.has_feature(QEMU) && info.address_bits.is_some() && !info.inconclusive && !info.timed_out
}

fn check_can_open(device: &str) -> FeatureCheck {
    let open_result = File::options().read(true).write(true).open(device);
    open_result
        .map(drop)
        .map_err(|error| format!("cannot open {device}: {error}"))
}
