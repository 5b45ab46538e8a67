//! The options that `hearth vm create` and `hearth vm update` share, and how `hearth vm show` prints their
//! values.

use anyhow::Result;
use clap::Args;
use plasmavmc_client::hardware::HugePages;
use plasmavmc_client::settings::VmSettings;

use super::hardware::{self, HardwareArgs};
use crate::cli::values;

#[derive(Args)]
pub(crate) struct SettingsArgs {
    /// Refuse to delete the VM until this is turned off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    deletion_protection: Option<bool>,
    /// Most CPUs that the running guest can get by hot-plug (default: four times --cpus)
    #[arg(long, value_name = "N")]
    max_cpus: Option<u32>,
    /// Most memory that the running guest can get by hot-plug (default: four times --memory, from 1GiB on)
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
    max_memory: Option<u64>,
    /// Take the memory from the node's huge pages of this size, if the project may
    #[arg(long, value_name = "SIZE", ignore_case = true, value_parser = ["2MiB", "1GiB", "none"])]
    huge_pages: Option<String>,
    /// Run each vCPU on a host CPU of its own, if the project may
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pinned_cpus: Option<bool>,
    /// CPU model: host, baseline (the best x86-64 level that all nodes have), or a name from `hearth node show`
    #[arg(long, value_name = "MODEL")]
    cpu_model: Option<String>,
    /// QEMU machine type, such as pc-q35-7.2, or latest (default: pinned at the first start)
    #[arg(long, value_name = "TYPE")]
    machine_type: Option<String>,
    /// Position among the project's VMs when their node boots, 0 to 9999; they shut down in reverse (default: last)
    #[arg(long, value_name = "N|default")]
    start_order: Option<NumberOrDefault>,
    /// Time between this VM's start and that of the next in the start order, up to 1h; no effect without --start-order
    #[arg(long, value_name = "DURATION|default", value_parser = duration_or_default)]
    start_delay: Option<NumberOrDefault>,
    /// Time that the guest gets to shut down before it is powered off, 1s to 1h (default: 1m)
    #[arg(long, value_name = "DURATION|default", value_parser = duration_or_default)]
    shutdown_timeout: Option<NumberOrDefault>,
    #[command(flatten)]
    hardware: HardwareArgs,
}

/// A number, or `default` to unset the setting.
#[derive(Clone, Copy)]
struct NumberOrDefault {
    /// `None` stands for `default`.
    number: Option<u32>,
}

impl std::str::FromStr for NumberOrDefault {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "default" {
            return Ok(Self { number: None });
        }
        let number = text.parse().map_err(|_| "use a whole number, or `default`")?;
        Ok(Self { number: Some(number) })
    }
}

fn duration_or_default(text: &str) -> Result<NumberOrDefault, String> {
    let number = match text {
        "default" => None,
        _ => Some(values::duration(text)?),
    };
    Ok(NumberOrDefault { number })
}

impl SettingsArgs {
    /// Returns a JSON merge patch for the specified options. The patch does not depend on the VM's state, so
    /// a repeated command sends the same request.
    pub(crate) fn patch(&self) -> Result<serde_json::Map<String, serde_json::Value>> {
        let mut settings = VmSettings::default();
        self.apply(&mut settings)?;
        let mut patch = settings.to_map();

        // In a merge patch, `null` resets a setting to its default.
        for name in self.hardware.settings_to_reset() {
            patch.insert(name.to_owned(), serde_json::Value::Null);
        }
        // `to_map` omits `false` because it is the default, so insert the value explicitly.
        if let Some(protected) = self.deletion_protection {
            patch.insert("deletion_protection".to_owned(), protected.into());
        }
        if let Some(pinned) = self.pinned_cpus {
            patch.insert("pinned_cpus".to_owned(), pinned.into());
        }
        if self.huge_pages.is_some() {
            patch.insert("huge_pages".to_owned(), serde_json::json!(settings.huge_pages));
        }
        // An option that was given as `default` has no number, and so becomes `null`.
        for (name, option) in [
            ("start_order", self.start_order),
            ("start_delay_s", self.start_delay),
            ("shutdown_timeout_s", self.shutdown_timeout),
        ] {
            if let Some(option) = option {
                patch.insert(name.to_owned(), option.number.into());
            }
        }
        Ok(patch)
    }

    /// Applies the specified options to `settings`, leaving the other settings unchanged.
    pub(crate) fn apply(&self, settings: &mut VmSettings) -> Result<()> {
        if self.cpu_model.is_some() {
            settings.cpu_model.clone_from(&self.cpu_model);
        }
        if self.machine_type.is_some() {
            settings.machine_type.clone_from(&self.machine_type);
        }
        if let Some(size) = &self.huge_pages {
            let is_named = |pages: &HugePages| hardware::format_setting(pages).eq_ignore_ascii_case(size);
            settings.huge_pages = HugePages::ALL.into_iter().find(is_named);
        }
        settings.pinned_cpus = self.pinned_cpus.unwrap_or(settings.pinned_cpus);
        settings.max_vcpus = self.max_cpus.or(settings.max_vcpus);
        settings.max_memory_bytes = self.max_memory.or(settings.max_memory_bytes);
        if let Some(protected) = self.deletion_protection {
            settings.deletion_protection = protected;
        }
        if let Some(order) = self.start_order {
            settings.start_order = order.number;
        }
        if let Some(delay) = self.start_delay {
            settings.start_delay_s = delay.number;
        }
        if let Some(timeout) = self.shutdown_timeout {
            settings.shutdown_timeout_s = timeout.number;
        }
        self.hardware.apply(settings);
        Ok(())
    }
}

/// Returns the settings rows for `hearth vm show`. Rows with an empty value are not printed.
pub(crate) fn rows(settings: &VmSettings) -> Vec<(&'static str, String)> {
    let flag = |enabled: bool| if enabled { "on" } else { "" }.to_owned();
    let number = |value: Option<u32>, unit| value.map(|value| format!("{value}{unit}")).unwrap_or_default();
    let mut rows = vec![
        ("start order", number(settings.start_order, "")),
        ("start delay", number(settings.start_delay_s, " s")),
        ("shutdown timeout", number(settings.shutdown_timeout_s, " s")),
        ("deletion protection", flag(settings.deletion_protection)),
        ("huge pages", hardware::format_setting(&settings.huge_pages)),
        ("pinned cpus", flag(settings.pinned_cpus)),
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
    rows.extend(hardware::rows(settings));
    rows
}
