//! Arguments of `hearth quota`.

use clap::{Args, Subcommand};

use super::values::size;

#[derive(Subcommand)]
pub(crate) enum Quota {
    /// Show the project's limits and usage
    Show,
    /// Set limits; `none` removes one, and omitted ones are unchanged
    Set(QuotaSet),
}

#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct QuotaSet {
    /// Number of VMs, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) vms: Option<Limit>,
    /// Virtual CPUs, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) cpus: Option<Limit>,
    /// Memory such as 64GiB, or none
    #[arg(long, value_parser = size_limit)]
    pub(crate) memory: Option<Limit>,
    /// Disk such as 1TiB, or none
    #[arg(long, value_parser = size_limit)]
    pub(crate) disk: Option<Limit>,
    /// Number of volumes, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) volumes: Option<Limit>,
    /// Size of all volumes such as 1TiB, or none
    #[arg(long, value_parser = size_limit)]
    pub(crate) volume_size: Option<Limit>,
    /// Number of floating IPs, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) floating_ips: Option<Limit>,
    /// Number of load balancers, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) load_balancers: Option<Limit>,
}

/// A limit of a quota, or that there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit(pub(crate) Option<u64>);

pub(super) fn count_limit(text: &str) -> Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        _ => text
            .parse::<u32>()
            .map(|n| Limit(Some(n.into())))
            .map_err(|_| "give a number, or none".to_owned()),
    }
}

pub(super) fn size_limit(text: &str) -> Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        _ => size(text).map(|n| Limit(Some(n))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed() {
        assert_eq!(size_limit("none"), Ok(Limit(None)));
        assert_eq!(size_limit("1GiB"), Ok(Limit(Some(1 << 30))));
        assert_eq!(count_limit("7"), Ok(Limit(Some(7))));
        assert!(count_limit("1GiB").is_err());
    }
}
