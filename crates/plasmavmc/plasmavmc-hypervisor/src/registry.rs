//! The registry of backends by name. This is the only module that knows all of them.
//!
//! To add a backend, write a module that implements [`Hypervisor`] and add a match arm to [`HypervisorRegistry::open`].
//! Users of this crate pass backend names and settings through without interpreting them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::boot::MicrovmSettings;
use crate::kvm::{self, MICROVM, probe};
use crate::{AcceleratorPreference, FirecrackerBackend, Hypervisor, HypervisorError, KvmBackend};

/// The backend that is used when none is named.
const DEFAULT_BACKEND: &str = "kvm";
/// The names that [`HypervisorRegistry::open`] accepts.
#[cfg(not(feature = "fake"))]
const KNOWN_BACKENDS: &[&str] = &["firecracker", "kvm", "microvm"];
#[cfg(feature = "fake")]
const KNOWN_BACKENDS: &[&str] = &["firecracker", "imitation", "kvm", "microvm"];

/// The host settings that all backends share.
#[derive(Debug, Clone)]
pub struct HostSettings {
    /// The parent of each backend's directory.
    pub data_dir: PathBuf,
    /// The preferred accelerator for QEMU guests.
    pub accelerator: AcceleratorPreference,
    /// The minimal guest image whose kernel is booted to test KVM.
    pub probe_image: Option<PathBuf>,
    /// The directory in which the result of the KVM probe is cached.
    pub probe_cache_dir: PathBuf,
}

/// The hypervisors of this host. A backend that cannot start machines says so in
/// [`Hypervisor::unavailable_reason`].
#[derive(Debug, Clone, Default)]
pub struct HypervisorRegistry {
    backends: BTreeMap<&'static str, Arc<dyn Hypervisor>>,
}

impl HypervisorRegistry {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Opens QEMU's two backends, and every other backend that `settings` names.
    ///
    /// # Errors
    /// Fails on an unknown backend name, on unknown settings, and if a configured file is missing.
    pub async fn open(
        host: &HostSettings,
        settings: &BTreeMap<String, Value>,
    ) -> Result<Self, HypervisorError> {
        let empty_settings = Value::Object(serde_json::Map::new());
        let settings_of = |name| settings.get(name).unwrap_or(&empty_settings);
        let qemu_settings: kvm::Settings = parse_settings(DEFAULT_BACKEND, settings_of(DEFAULT_BACKEND))?;
        let microvm_settings: MicrovmSettings = parse_settings(MICROVM, settings_of(MICROVM))?;
        let accelerator = probe::decide(
            host.accelerator,
            host.probe_image.as_deref(),
            &host.probe_cache_dir,
        )
        .await?;
        let root = backend_dir(&host.data_dir, DEFAULT_BACKEND);
        let qemu = KvmBackend::with_settings(&root, accelerator, qemu_settings.clone())?;
        let qemu = Arc::new(qemu.with_host_probed(host).await);

        let mut registry = Self::new();
        let microvm_root = backend_dir(&host.data_dir, MICROVM);
        registry.register(Arc::new(
            qemu.microvm(&microvm_root, microvm_settings.node_kernel()?)?,
        ));
        for (name, backend_settings) in settings {
            let root = backend_dir(&host.data_dir, name);
            match name.as_str() {
                DEFAULT_BACKEND | MICROVM => {}
                "firecracker" => {
                    let mut backend =
                        FirecrackerBackend::new(&root, parse_settings(name, backend_settings)?)?;
                    backend = backend.with_limits(qemu_settings.clone());
                    if boots_linux_to_probe_kvm(host) {
                        backend = backend.requiring_kvm_of(qemu.clone());
                    }
                    registry.register(Arc::new(backend));
                }
                // An in-memory backend for tests, which runs no guests.
                #[cfg(feature = "fake")]
                "imitation" => {
                    let NoSettings {} = parse_settings(name, backend_settings)?;
                    let host = crate::fake::FakeHost::new();
                    registry.register(Arc::new(crate::fake::FakeHypervisor::named("imitation", host)));
                }
                other => {
                    return Err(HypervisorError::Unknown {
                        name: other.to_owned(),
                        available: KNOWN_BACKENDS.join(", "),
                    });
                }
            }
        }
        registry.register(qemu);
        Ok(registry)
    }

    /// Registers a backend under its name, replacing any backend of the same name.
    pub fn register(&mut self, backend: Arc<dyn Hypervisor>) {
        self.backends.insert(backend.name(), backend);
    }

    /// Returns the backend with this name. An empty name means `kvm`.
    ///
    /// # Errors
    /// Returns [`HypervisorError::Unknown`], which lists the registered names.
    pub fn get(&self, name: &str) -> Result<&Arc<dyn Hypervisor>, HypervisorError> {
        let backend_name = if name.is_empty() { DEFAULT_BACKEND } else { name };
        self.backends
            .get(backend_name)
            .ok_or_else(|| HypervisorError::Unknown {
                name: backend_name.to_owned(),
                available: if self.backends.is_empty() {
                    "none".to_owned()
                } else {
                    self.backends.keys().copied().collect::<Vec<_>>().join(", ")
                },
            })
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<dyn Hypervisor>> {
        self.backends.values()
    }
}

/// Whether QEMU's accelerator shows if Linux boots under this host's KVM. On some nested hosts only toy kernels do.
fn boots_linux_to_probe_kvm(host: &HostSettings) -> bool {
    let has_image = host.probe_image.as_ref().is_some_and(|image| image.exists());
    host.accelerator == AcceleratorPreference::Auto && has_image
}

#[cfg(feature = "fake")]
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct NoSettings {}

fn parse_settings<T: DeserializeOwned>(name: &str, settings: &Value) -> Result<T, HypervisorError> {
    T::deserialize(settings)
        .map_err(|e| HypervisorError::Invalid(format!("settings of hypervisor `{name}`: {e}")))
}

/// Returns a backend's directory. That of `kvm` has no suffix because it predates the other backends.
pub(crate) fn backend_dir(data_dir: &Path, name: &str) -> PathBuf {
    if name == DEFAULT_BACKEND {
        data_dir.join("vms")
    } else {
        data_dir.join(format!("vms-{name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn host(dir: &Path) -> HostSettings {
        HostSettings {
            data_dir: dir.to_owned(),
            accelerator: AcceleratorPreference::Tcg,
            probe_image: None,
            probe_cache_dir: dir.to_owned(),
        }
    }

    #[tokio::test]
    async fn wrong_names_and_settings_are_refused_with_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        let kernel = dir.path().join("kernel");
        let with_unknown_field = json!({"program": "/bin/true", "kernel": kernel, "speed": 9});
        let with_missing_kernel = json!({"program": "/bin/true", "kernel": kernel});
        for (name, settings, expected) in [
            ("xen", json!({}), "no hypervisor `xen` on this node"),
            (
                "kvm",
                json!({"speed": 9}),
                "settings of hypervisor `kvm`: unknown field `speed`",
            ),
            (
                "kvm",
                json!({"disable": ["speed"]}),
                "unknown feature `speed`; use cgroup",
            ),
            ("firecracker", json!({}), "missing field `program`"),
            ("firecracker", with_unknown_field, "unknown field `speed`"),
            (
                "firecracker",
                json!({"program": "fc", "kernel": "/k"}),
                "path `fc` of hypervisor",
            ),
            ("firecracker", with_missing_kernel, "cannot open"),
        ] {
            let settings = BTreeMap::from([(name.to_owned(), settings)]);
            let error = HypervisorRegistry::open(&host(dir.path()), &settings)
                .await
                .unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn every_known_backend_opens_and_kvm_is_always_registered() {
        let dir = tempfile::tempdir().unwrap();
        let registry = HypervisorRegistry::open(&host(dir.path()), &BTreeMap::new())
            .await
            .unwrap();
        assert_eq!(registry.get("").unwrap().name(), "kvm");
        assert!(!registry.get("microvm").unwrap().has_node_kernel());
        assert!(registry.get("firecracker").is_err());

        let kernel = dir.path().join("kernel");
        std::fs::write(&kernel, "k").unwrap();
        for name in KNOWN_BACKENDS {
            let backend_settings = match *name {
                "firecracker" => json!({"program": "/bin/true", "kernel": kernel}),
                "microvm" => json!({"kernel": kernel}),
                _ => json!({}),
            };
            let settings = BTreeMap::from([((*name).to_owned(), backend_settings)]);
            let registry = HypervisorRegistry::open(&host(dir.path()), &settings)
                .await
                .unwrap();
            assert_eq!(registry.get(name).unwrap().name(), *name);
            assert!(registry.get("kvm").is_ok());
        }
    }
}
