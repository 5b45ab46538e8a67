//! Arguments of `hearth project quota`.

use clap::{Args, Subcommand};
use iam_client::projects::ResourceKind;

use super::values::size;

#[derive(Subcommand)]
pub(crate) enum Quota {
    /// Show the project's limits and usage
    Show,
    /// Set the project's limits, each to a value, `none` or `default`; omitted ones are unchanged
    Set(Box<QuotaSet>),
    /// Manage the cluster's default quota, which applies where a project has no limit of its own
    #[command(subcommand)]
    Default(DefaultQuota),
}

#[derive(Subcommand)]
pub(crate) enum DefaultQuota {
    /// Show the default limits
    Show,
    /// Set default limits, each to a value, `none` or `default`; projects keep what they already use
    Set(Box<QuotaSet>),
}

#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct QuotaSet {
    /// Number of VMs
    #[arg(long, value_parser = count_setting)]
    vms: Option<QuotaSetting>,
    /// Virtual CPUs
    #[arg(long, value_parser = count_setting)]
    cpus: Option<QuotaSetting>,
    /// Memory, such as 64GiB
    #[arg(long, value_parser = size_setting)]
    memory: Option<QuotaSetting>,
    /// Size of all root disks
    #[arg(long, value_parser = size_setting)]
    disk: Option<QuotaSetting>,
    /// Number of volumes
    #[arg(long, value_parser = count_setting)]
    volumes: Option<QuotaSetting>,
    /// Size of all volumes and snapshots
    #[arg(long, value_parser = size_setting)]
    volume_size: Option<QuotaSetting>,
    /// Number of floating IPs
    #[arg(long, value_parser = count_setting)]
    floating_ips: Option<QuotaSetting>,
    /// Number of load balancers
    #[arg(long, value_parser = count_setting)]
    load_balancers: Option<QuotaSetting>,
    /// Number of port forwards
    #[arg(long, value_parser = count_setting)]
    port_forwards: Option<QuotaSetting>,
    /// Number of networks
    #[arg(long, value_parser = count_setting)]
    networks: Option<QuotaSetting>,
    /// Number of security groups
    #[arg(long, value_parser = count_setting)]
    security_groups: Option<QuotaSetting>,
    /// Number of placement groups
    #[arg(long, value_parser = count_setting)]
    placement_groups: Option<QuotaSetting>,
    /// Number of images
    #[arg(long, value_parser = count_setting)]
    images: Option<QuotaSetting>,
    /// Size of all images
    #[arg(long, value_parser = size_setting)]
    image_size: Option<QuotaSetting>,
    /// Number of VM snapshots
    #[arg(long, value_parser = count_setting)]
    snapshots: Option<QuotaSetting>,
    /// Number of backups on each target
    #[arg(long, value_parser = count_setting)]
    backups: Option<QuotaSetting>,
    /// Size of the backups on each target
    #[arg(long, value_parser = size_setting)]
    backup_size: Option<QuotaSetting>,
    /// Number of backup schedules
    #[arg(long, value_parser = count_setting)]
    backup_schedules: Option<QuotaSetting>,
    /// Number of trash items
    #[arg(long, value_parser = count_setting)]
    trash_items: Option<QuotaSetting>,
    /// Share of the trash; a node that is short of space first purges the project that is furthest over it
    #[arg(long, value_parser = size_setting)]
    trash_size: Option<QuotaSetting>,
    /// Number of passthrough devices
    #[arg(long, value_parser = count_setting)]
    devices: Option<QuotaSetting>,
    /// Number of primary DNS zones
    #[arg(long, value_parser = count_setting)]
    dns_zones: Option<QuotaSetting>,
    /// Number of DNS names that have records
    #[arg(long, value_parser = count_setting)]
    dns_names: Option<QuotaSetting>,
    /// Size of all DNS records
    #[arg(long, value_parser = size_setting)]
    dns_size: Option<QuotaSetting>,
    /// Number of databases
    #[arg(long, value_parser = count_setting)]
    databases: Option<QuotaSetting>,
    /// Number of service accounts
    #[arg(long, value_parser = count_setting)]
    service_accounts: Option<QuotaSetting>,
    /// Number of role bindings
    #[arg(long, value_parser = count_setting)]
    role_bindings: Option<QuotaSetting>,
    /// Number of deny policies
    #[arg(long, value_parser = count_setting)]
    deny_policies: Option<QuotaSetting>,
}

impl QuotaSet {
    /// Returns the limits that were specified on the command line.
    pub(crate) fn settings(&self) -> Vec<(ResourceKind, QuotaSetting)> {
        let options = [
            (ResourceKind::Vms, self.vms),
            (ResourceKind::Vcpus, self.cpus),
            (ResourceKind::MemoryBytes, self.memory),
            (ResourceKind::DiskBytes, self.disk),
            (ResourceKind::Volumes, self.volumes),
            (ResourceKind::VolumeBytes, self.volume_size),
            (ResourceKind::FloatingIps, self.floating_ips),
            (ResourceKind::LoadBalancers, self.load_balancers),
            (ResourceKind::PortForwards, self.port_forwards),
            (ResourceKind::Networks, self.networks),
            (ResourceKind::SecurityGroups, self.security_groups),
            (ResourceKind::PlacementGroups, self.placement_groups),
            (ResourceKind::Images, self.images),
            (ResourceKind::ImageBytes, self.image_size),
            (ResourceKind::Snapshots, self.snapshots),
            (ResourceKind::Backups, self.backups),
            (ResourceKind::BackupBytes, self.backup_size),
            (ResourceKind::BackupSchedules, self.backup_schedules),
            (ResourceKind::TrashItems, self.trash_items),
            (ResourceKind::TrashBytes, self.trash_size),
            (ResourceKind::Devices, self.devices),
            (ResourceKind::DnsZones, self.dns_zones),
            (ResourceKind::DnsNames, self.dns_names),
            (ResourceKind::DnsBytes, self.dns_size),
            (ResourceKind::Databases, self.databases),
            (ResourceKind::ServiceAccounts, self.service_accounts),
            (ResourceKind::RoleBindings, self.role_bindings),
            (ResourceKind::DenyPolicies, self.deny_policies),
        ];
        options
            .into_iter()
            .filter_map(|(kind, setting)| Some((kind, setting?)))
            .collect()
    }
}

/// The value of one quota option: `default` to inherit the default limit, or an explicit limit.
#[derive(Clone, Copy)]
pub(crate) enum QuotaSetting {
    Default,
    Explicit(Limit),
}

fn count_setting(text: &str) -> Result<QuotaSetting, String> {
    match text {
        "default" => Ok(QuotaSetting::Default),
        _ => count_limit(text).map(QuotaSetting::Explicit),
    }
}

fn size_setting(text: &str) -> Result<QuotaSetting, String> {
    match text {
        "default" => Ok(QuotaSetting::Default),
        _ => size_limit(text).map(QuotaSetting::Explicit),
    }
}

/// A quota limit. `None` means unlimited.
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
