//! The options that `hearth vm create` and `hearth vm update` share, and how `hearth vm show` prints their values.

use anyhow::Result;
use clap::Args;
use plasmavmc_client::settings::VmSettings;

#[derive(Args)]
pub(crate) struct SettingsArgs {
    /// Refuse to delete the VM until this is turned off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    deletion_protection: Option<bool>,
}

impl SettingsArgs {
    /// Changes the settings whose options were given.
    pub(crate) fn apply(&self, settings: &mut VmSettings) -> Result<()> {
        if let Some(protected) = self.deletion_protection {
            settings.deletion_protection = protected;
        }
        Ok(())
    }
}

/// The rows of `hearth vm show`. Empty values are not printed.
pub(crate) fn rows(settings: &VmSettings) -> Vec<(&'static str, String)> {
    let on = |on: bool| if on { "on" } else { "" }.to_owned();
    vec![("deletion protection", on(settings.deletion_protection))]
}
