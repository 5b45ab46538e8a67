//! Arguments of `hearth node config`.

use clap::Subcommand;

#[derive(Subcommand)]
pub(crate) enum Config {
    /// Show the node spec, or the effective settings of a process
    Show {
        /// A process or role, such as `aegis`, or `all`
        process: Option<String>,
    },
    /// Change settings
    ///
    /// KEY is a key of the node spec (`public.name`), or ROLE.KEY, PROCESS.KEY or all.KEY to override a setting of
    /// processes (`agent.vcpus`, `all.service.log_level`). VALUE is a TOML value or plain text. Nothing is written
    /// unless the whole result is valid. docs/guides/configuration.md lists all keys.
    Set {
        /// One or more pairs, as KEY VALUE or KEY=VALUE
        #[arg(required = true, value_name = "KEY VALUE", allow_negative_numbers = true)]
        settings: Vec<String>,
        /// Also run `hearth node config apply`
        #[arg(long)]
        restart: bool,
    },
    /// Reset settings to their defaults
    Unset {
        /// One or more keys
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
        /// Also run `hearth node config apply`
        #[arg(long)]
        restart: bool,
    },
    /// Restart the processes whose configuration has changed, one at a time; guests keep running
    Apply,
    /// Validate the node spec and the configuration of every process
    Validate,
}
