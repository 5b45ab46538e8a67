//! The options that `hearth vm create` and `hearth vm update` share, and how `hearth vm show` prints their values.

use anyhow::Result;
use clap::Args;
use plasmavmc_client::settings::VmSettings;

#[derive(Args)]
pub(crate) struct SettingsArgs {
    /// Refuse to delete the VM until this is turned off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    deletion_protection: Option<bool>,
    /// Most CPUs that the running guest can get by hot-plug (default: four times --cpus)
    #[arg(long, value_name = "N")]
    max_cpus: Option<u32>,
    /// Most memory that the running guest can get by hot-plug (default: four times --memory, from 1GiB on)
    #[arg(long, value_name = "SIZE", value_parser = super::values::size)]
    max_memory: Option<u64>,
    /// CPU model: host, baseline (the best x86-64 level that all nodes have), or a name from `hearth node show`
    #[arg(long, value_name = "MODEL")]
    cpu_model: Option<String>,
    /// QEMU machine type, such as pc-q35-7.2, or latest (default: pinned at the first start)
    #[arg(long, value_name = "TYPE")]
    machine_type: Option<String>,
    #[command(flatten)]
    hardware: super::vm_hardware::HardwareArgs,
}

impl SettingsArgs {
    /// The merge patch of the given options. It does not depend on the VM, so a repeated command sends the same request.
    pub(crate) fn patch(&self) -> Result<serde_json::Map<String, serde_json::Value>> {
        let mut given = VmSettings::default();
        self.apply(&mut given)?;
        let mut patch = given.to_map();
        // `false` is the default, which the settings omit.
        if let Some(protected) = self.deletion_protection {
            patch.insert("deletion_protection".to_owned(), protected.into());
        }
        Ok(patch)
    }

    /// Changes the settings whose options were given.
    pub(crate) fn apply(&self, settings: &mut VmSettings) -> Result<()> {
        settings.cpu_model = self.cpu_model.clone().or_else(|| settings.cpu_model.take());
        settings.machine_type = self.machine_type.clone().or_else(|| settings.machine_type.take());
        settings.max_vcpus = self.max_cpus.or(settings.max_vcpus);
        settings.max_memory_bytes = self.max_memory.or(settings.max_memory_bytes);
        if let Some(protected) = self.deletion_protection {
            settings.deletion_protection = protected;
        }
        self.hardware.apply(settings);
        Ok(())
    }
}

/// The rows of `hearth vm show`. Empty values are not printed.
pub(crate) fn rows(settings: &VmSettings) -> Vec<(&'static str, String)> {
    let on = |on: bool| if on { "on" } else { "" }.to_owned();
    let mut rows = vec![
        ("deletion protection", on(settings.deletion_protection)),
        ("cpu model", settings.cpu_model.clone().unwrap_or_default()),
        (
            "max cpus",
            settings.max_vcpus.map(|max| max.to_string()).unwrap_or_default(),
        ),
        (
            "max memory",
            settings
                .max_memory_bytes
                .map(crate::output::bytes)
                .unwrap_or_default(),
        ),
    ];
    rows.extend(super::vm_hardware::rows(settings));
    rows
}
