//! Arguments of `hearth top`.

use clap::{Args, ValueEnum};

use super::listing::Projects;
use super::selector::Selector;
use super::values;

#[derive(Args)]
pub(crate) struct Top {
    /// What to show
    #[arg(value_enum, default_value = "vm")]
    pub(crate) kind: Kind,
    /// What to sort by, highest first. The keys c, m, d and n change it, and q quits
    #[arg(long, value_enum, default_value = "cpu")]
    pub(crate) sort: Resource,
    #[command(flatten)]
    pub(crate) selector: Selector,
    #[command(flatten)]
    pub(crate) projects: Projects,
    /// Print one table and exit, as without a terminal
    #[arg(long)]
    pub(crate) once: bool,
    /// Time between refreshes
    #[arg(long, default_value = "5s", value_name = "DURATION", value_parser = values::duration::<u32>)]
    pub(crate) interval: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    #[value(alias = "vms")]
    Vm,
    #[value(alias = "nodes")]
    Node,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Resource {
    Cpu,
    Memory,
    Disk,
    Network,
}
