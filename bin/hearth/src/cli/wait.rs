//! The `--wait` and `--timeout` options of commands that start an operation.

use clap::Args;

use super::values;

#[derive(Args)]
pub(crate) struct Wait {
    /// Wait for the operation to finish
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout, in seconds or such as 5m
    #[arg(long, default_value_t = 300, value_name = "DURATION", value_parser = values::duration::<u64>)]
    pub(crate) timeout: u64,
}
