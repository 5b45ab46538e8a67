//! Arguments of `hearth cluster logs` and `hearth cluster metrics`.

use clap::Args;

use super::values::{self, seconds};

#[derive(Args)]
pub(crate) struct Logs {
    /// A process from `hearth status`, a role such as `agent`, or `supervisor` (default: all)
    pub(crate) process: Option<String>,
    /// Only this node (default: all nodes)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Number of lines to show, newest last, up to 10000
    #[arg(short = 'n', long, alias = "tail", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) lines: u32,
    /// Only lines from this time on: a duration before now (15m) or an RFC 3339 time
    #[arg(long, value_name = "TIME", value_parser = values::point_in_time)]
    pub(crate) since: Option<u64>,
    /// Only lines that contain this text, such as a request ID
    #[arg(long, value_name = "TEXT")]
    pub(crate) grep: Option<String>,
    /// Keep printing new lines
    #[arg(short, long)]
    pub(crate) follow: bool,
}

#[derive(Args)]
pub(crate) struct Metrics {
    /// Metric name; counters are shown as a rate per second
    pub(crate) name: Option<String>,
    /// How far back, such as 15m or 2d
    #[arg(long, default_value = "1h", value_parser = seconds)]
    pub(crate) since: u64,
}
