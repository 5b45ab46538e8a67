//! The key layout in Chainfire. The keys are private to PlasmaVMC, except for the published DNS names.
//!
//! A *claim* is a key that reserves a name, number or address. A project's networks and the bridged networks
//! have cluster-wide numbers; `None` in place of a number stands for the networks that all projects share.

use std::net::{Ipv4Addr, SocketAddr};

use hearth_types::{ImageId, Name, ProjectId, VmId, VolumeId};
use plasmavmc_core::nic::MacAddress;
use uuid::Uuid;

pub const VMS: &str = "/plasmavmc/v1/vms/";
/// The state of each VM as its node last reported it.
pub const OBSERVED: &str = "/plasmavmc/v1/observed/";
/// The VMs that each node is to run.
pub(crate) const ASSIGN: &str = "/plasmavmc/v1/assign/";
pub const NODES: &str = "/plasmavmc/v1/nodes/";
pub const MAINTENANCE: &str = "/plasmavmc/v1/maintenance/";
/// One leased key for each node whose agent is connected.
pub const SESSIONS: &str = plasmavmc_client::startup::SESSIONS;
/// Claims of addresses in the shared networks.
pub const ADDRESSES: &str = "/plasmavmc/v1/addresses/";
/// Claims of chosen MAC addresses, by network number.
pub const MACS: &str = "/plasmavmc/v1/macs/";
pub const STATIC_IPV6: &str = "/plasmavmc/v1/staticipv6/";
pub(crate) const VM_NAMES: &str = "/plasmavmc/v1/vmnames/";
/// The idempotency keys of VM creations, each kept for as long as its VM.
pub(crate) const IDEMPOTENCY: &str = "/plasmavmc/v1/idempotency/";
/// The idempotency records of other requests.
pub const REQUESTS: &str = "/plasmavmc/v1/requests/";
pub(crate) const OPERATIONS: &str = "/plasmavmc/v1/operations/";
/// The resource usage of VMs, including deleted ones.
pub const USAGE: &str = "/plasmavmc/v1/usage/";
/// Each project's latest change record, which watchers use as a change feed.
pub const CHANGES: &str = "/plasmavmc/v1/changes/";
pub const IMAGES: &str = "/plasmavmc/v1/images/";
pub(crate) const IMAGE_NAMES: &str = "/plasmavmc/v1/imagenames/";
/// Private images have a separate prefix, because servers that predate them treat everything under [`IMAGES`]
/// as public.
pub const PROJECT_IMAGES: &str = "/plasmavmc/v1/images-by-project/";
pub(crate) const PROJECT_IMAGE_NAMES: &str = "/plasmavmc/v1/imagenames-by-project/";
/// Covers [`IMAGES`] and [`PROJECT_IMAGES`], so that one read or watch sees an image that moves between them.
pub const ALL_IMAGES: &str = "/plasmavmc/v1/images";
pub(crate) const QUOTAS: &str = "/plasmavmc/v1/quotas/";
/// Placement groups.
pub(crate) const GROUPS: &str = "/plasmavmc/v1/groups/";
pub const NETWORKS: &str = "/plasmavmc/v1/networks/";
/// Claims of network numbers.
pub(crate) const NETWORK_NUMBERS: &str = "/plasmavmc/v1/networknumbers/";
/// Claims of addresses in project networks, by network number.
pub const NETWORK_ADDRESSES: &str = "/plasmavmc/v1/networkaddresses/";
pub const SECURITY_GROUPS: &str = "/plasmavmc/v1/securitygroups/";
/// VMs that have left a node which has not removed its copy yet.
pub(crate) const EVICTED: &str = "/plasmavmc/v1/evicted/";
pub const VOLUMES: &str = "/plasmavmc/v1/volumes/";
pub(crate) const VOLUME_NAMES: &str = "/plasmavmc/v1/volumenames/";
/// Work assigned to nodes for volumes that are not attached to a VM.
pub(crate) const VOLUME_WORK: &str = "/plasmavmc/v1/volumework/";
/// The VMs that have a time to live, in the order of its end.
pub const EXPIRIES: &str = "/plasmavmc/v1/expiries/";
/// The running servers, each under its own lease.
pub(crate) const SERVERS: &str = "/plasmavmc/v1/servers/";

/// Placeholder owner of what belongs to no project. It owns the numbers of bridged networks. It also owns
/// *orphans*, the VMs and volumes that a node has but the database does not, if their project is unknown or
/// they are being deleted.
pub const NO_PROJECT: ProjectId = ProjectId::from_uuid(Uuid::nil());
/// Key that is written to make the nodes sync their trash. Every session watches it.
pub const TRASH_SYNC_SIGNAL: &str = "/plasmavmc/v1/cluster/trashsync";

pub fn vm(project: ProjectId, vm: VmId) -> String {
    format!("{VMS}{project}/{vm}")
}

pub fn vms_of(project: ProjectId) -> String {
    format!("{VMS}{project}/")
}

pub fn observed(vm: VmId) -> String {
    format!("{OBSERVED}{vm}")
}

pub fn assign(node: &Name, vm: VmId) -> String {
    format!("{ASSIGN}{node}/{vm}")
}

pub fn evicted(node: &Name, vm: VmId) -> String {
    format!("{EVICTED}{node}/{vm}")
}

pub(crate) fn evicted_from(node: &Name) -> String {
    format!("{EVICTED}{node}/")
}

pub fn assigned_to(node: &Name) -> String {
    format!("{ASSIGN}{node}/")
}

pub fn node_info(node: &Name) -> String {
    format!("{NODES}{node}/info")
}

pub fn maintenance(node: &Name) -> String {
    format!("{MAINTENANCE}{node}")
}

pub fn node_alloc(node: &Name) -> String {
    format!("{NODES}{node}/alloc")
}

/// Key of the server that a node's agent last connected to, in a multi-node cluster.
pub fn hub(node: &Name) -> String {
    format!("/plasmavmc/v1/hubs/{node}")
}

pub fn server(address: SocketAddr) -> String {
    format!("{SERVERS}{address}")
}

pub fn session(node: &Name) -> String {
    format!("{SESSIONS}{node}")
}

/// Prefix of the address claims in a project network, or for `None` in the networks that all projects share.
pub(crate) fn addresses_of(network: Option<u16>) -> String {
    match network {
        Some(number) => format!("{NETWORK_ADDRESSES}{number}/"),
        None => ADDRESSES.to_owned(),
    }
}

pub fn address(network: Option<u16>, address: Ipv4Addr) -> String {
    format!("{}{address}", addresses_of(network))
}

pub fn mac(network: Option<u16>, mac: MacAddress) -> String {
    format!("{MACS}{}/{mac}", network.unwrap_or(0))
}

pub fn vm_name(project: ProjectId, name: &Name) -> String {
    format!("{VM_NAMES}{project}/{name}")
}

pub fn idempotency(project: ProjectId, key: &str) -> String {
    format!("{IDEMPOTENCY}{project}/{key}")
}

/// Key of the record for an idempotency key, in a project or, for `None`, cluster-wide.
pub fn request(project: Option<ProjectId>, key: &str) -> String {
    match project {
        Some(project) => format!("{REQUESTS}{project}/{key}"),
        None => format!("{REQUESTS}cluster/{key}"),
    }
}

pub fn operation(project: ProjectId, id: Uuid) -> String {
    format!("{OPERATIONS}{project}/{id}")
}

pub fn operations_of(project: ProjectId) -> String {
    format!("{OPERATIONS}{project}/")
}

pub fn changes(project: ProjectId) -> String {
    format!("{CHANGES}{project}")
}

pub(crate) fn usage_of(project: ProjectId) -> String {
    format!("{USAGE}{project}/")
}

pub fn usage(project: ProjectId, vm: VmId) -> String {
    format!("{USAGE}{project}/{vm}")
}

pub fn quota(project: ProjectId) -> String {
    format!("{QUOTAS}{project}")
}

pub fn groups_of(project: ProjectId) -> String {
    format!("{GROUPS}{project}/")
}

pub fn group(project: ProjectId, name: &Name) -> String {
    format!("{GROUPS}{project}/{name}")
}

pub fn networks(project: ProjectId) -> String {
    format!("{NETWORKS}{project}")
}

pub fn network_number(number: u16) -> String {
    format!("{NETWORK_NUMBERS}{number}")
}

pub(crate) fn security_groups_of(project: ProjectId) -> String {
    format!("{SECURITY_GROUPS}{project}/")
}

pub fn security_group(project: ProjectId, name: &Name) -> String {
    format!("{SECURITY_GROUPS}{project}/{name}")
}

/// Key of an image that is private to `project` or, for `None`, public.
pub fn image(project: Option<ProjectId>, image: ImageId) -> String {
    match project {
        Some(project) => format!("{PROJECT_IMAGES}{project}/{image}"),
        None => format!("{IMAGES}{image}"),
    }
}

pub fn image_name(project: Option<ProjectId>, name: &Name) -> String {
    match project {
        Some(project) => format!("{PROJECT_IMAGE_NAMES}{project}/{name}"),
        None => format!("{IMAGE_NAMES}{name}"),
    }
}

pub fn volume(project: ProjectId, volume: VolumeId) -> String {
    format!("{VOLUMES}{project}/{volume}")
}

pub fn volumes_of(project: ProjectId) -> String {
    format!("{VOLUMES}{project}/")
}

pub(crate) fn volume_name(project: ProjectId, name: &Name) -> String {
    format!("{VOLUME_NAMES}{project}/{name}")
}

pub fn volume_work(node: &str, volume: VolumeId) -> String {
    format!("{VOLUME_WORK}{node}/{volume}")
}

pub fn volume_work_of(node: &Name) -> String {
    format!("{VOLUME_WORK}{node}/")
}

/// Parses the last `/`-separated segment of a key.
pub fn parse_last_segment<T: std::str::FromStr>(key: &[u8]) -> Option<T> {
    std::str::from_utf8(key).ok()?.rsplit('/').next()?.parse().ok()
}

/// Returns the project ID that follows one of `prefixes` in `key`, unless it is [`NO_PROJECT`].
pub(crate) fn owning_project(key: &[u8], prefixes: &[&str]) -> Option<ProjectId> {
    let key = std::str::from_utf8(key).ok()?;
    let rest = prefixes.iter().find_map(|prefix| key.strip_prefix(prefix))?;
    let project: ProjectId = rest.split('/').next()?.parse().ok()?;
    (project != NO_PROJECT).then_some(project)
}
