//! Turns NIC requests into ports: validates them, looks up their networks, and assigns and claims their
//! addresses. VM creation, cloning, restores and hot-plug all use this module.
//!
//! A port is the stored form of a NIC. Its *allowed addresses* are those that the guest may use besides its
//! own. A *claim* is a record that reserves an address for a VM. A port is in a project's private network, in
//! a bridged network or, if it names no network, in the cluster's shared network.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use feature_tables::tables::plasmavmc::CHIPSETS_AND_NIC_DEVICES;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use plasmavmc_client::nics::{self, NicCreate};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::bridged_port::BridgedOptions;
use plasmavmc_core::nic::{
    AddressRange, AllowedAddress, MAX_ALLOWED_ADDRESSES, MAX_NICS, MAX_PLUGGED_DEVICES, MTU_RANGE,
    MacAddress, NicValueError, RATE_RANGE,
};
use plasmavmc_core::{BASIC_VOLUMES_OF_VM, Hypervisor, Network, NetworkMode};
use plasmavmc_store::network::port_claims::{AddressInUse, Claims};
use plasmavmc_store::network::security::groups_exist_guards;
use plasmavmc_store::records::{ClaimRecord, Port, PortOptions, VmNetwork, VmRecord};
use plasmavmc_store::vm::identity::SavedNic;
use plasmavmc_store::{WriteSet, keys};

use super::saved_addresses::restore_nics;
use super::{bridged, lookup};
use crate::error::{invalid, validation_error};
use crate::{App, Scope};

/// Number of random addresses to try before reading the full list of addresses in use.
const RANDOM_ADDRESS_ATTEMPTS: usize = 4;

/// Validated ports that are not attached to a VM yet. A port's address is `0.0.0.0` until it is assigned,
/// unless the user has chosen it.
#[derive(Debug, Default)]
pub struct PortsDraft {
    pub ports: Vec<Port>,
    /// The original VM's NICs, if the new VM is a restore.
    pub saved: Vec<SavedNic>,
    /// Guards that fail if one of the ports' networks changes.
    write_set: WriteSet,
}

fn parse_value<T: std::str::FromStr<Err = NicValueError>>(text: &str) -> Result<T, ApiError> {
    text.parse().map_err(|error| validation_error(&error))
}

/// Validates an MTU. Returns `None` for 0, which means unset.
pub fn validate_mtu(mtu: u16) -> Result<Option<u16>, ApiError> {
    if mtu == 0 {
        return Ok(None);
    }
    if !MTU_RANGE.contains(&mtu) {
        let (min, max) = MTU_RANGE.into_inner();
        return Err(invalid(format!("invalid MTU {mtu}")).hint(format!("use {min} to {max}")));
    }
    Ok(Some(mtu))
}

/// Validates a rate limit. Returns `None` for 0, which means no limit.
pub(crate) fn validate_rate(bits_per_second: u64) -> Result<Option<u64>, ApiError> {
    if bits_per_second == 0 {
        return Ok(None);
    }
    if !RATE_RANGE.contains(&bits_per_second) {
        return Err(
            invalid(format!("invalid rate limit of {bits_per_second} bits per second"))
                .hint("use 64 kbit/s to 100 Gbit/s, or 0 for no limit"),
        );
    }
    Ok(Some(bits_per_second))
}

fn too_many_allowed() -> ApiError {
    invalid(format!(
        "a VM can have at most {MAX_ALLOWED_ADDRESSES} allowed addresses"
    ))
    .hint("use a range instead of single addresses")
}

pub(crate) fn parse_allowed_addresses(
    requested: &[nics::AllowedAddress],
) -> Result<Vec<AllowedAddress>, ApiError> {
    if requested.len() > MAX_ALLOWED_ADDRESSES {
        return Err(too_many_allowed());
    }
    let mut addresses = BTreeSet::new();
    for entry in requested {
        addresses.insert(AllowedAddress {
            range: parse_value(&entry.address)?,
            mac: entry.mac.as_deref().map(parse_value).transpose()?,
        });
    }
    Ok(addresses.into_iter().collect())
}

pub(super) fn parse_chosen_mac(text: &str) -> Result<MacAddress, ApiError> {
    let mac: MacAddress = parse_value(text)?;
    if mac.is_reserved() {
        return Err(
            invalid(format!("{mac} is in the range of generated MAC addresses"))
                .hint("use another prefix than 52:54, or 52:54:00"),
        );
    }
    Ok(mac)
}

fn parse_options(request: &NicCreate) -> Result<PortOptions, ApiError> {
    Ok(PortOptions {
        mac: request.mac.as_deref().map(parse_chosen_mac).transpose()?,
        fixed_address: request.address.is_some(),
        bridged: BridgedOptions {
            static_ipv4: false,
            static_ipv6: request.ipv6_address,
            trunk_vlans: request.trunk_vlans.iter().copied().collect(),
            unfiltered: request.unfiltered,
        },
        allowed: parse_allowed_addresses(&request.allowed_addresses)?,
        mtu: validate_mtu(request.mtu.unwrap_or(0))?,
        ingress_bits_per_second: validate_rate(request.ingress_bits_per_second.unwrap_or(0))?,
        egress_bits_per_second: validate_rate(request.egress_bits_per_second.unwrap_or(0))?,
        ..PortOptions::default()
    })
}

/// Returns the index for a new NIC: the requested one if it is free, or else the lowest free secondary index.
pub(crate) fn free_index(requested: Option<u8>, used: &BTreeSet<u8>) -> Result<u8, ApiError> {
    match requested {
        Some(index) if index >= MAX_NICS => {
            Err(invalid(format!("invalid NIC index {index}")).hint(format!("use 0 to {}", MAX_NICS - 1)))
        }
        Some(index) if used.contains(&index) => Err(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("the VM already has a NIC {index}"),
        )
        .hint("choose another index, or omit it")),
        Some(index) => Ok(index),
        None => (1..MAX_NICS).find(|index| !used.contains(index)).ok_or_else(|| {
            invalid(format!("a VM can have at most {MAX_NICS} NICs")).hint("remove one first")
        }),
    }
}

/// Returns all NICs of a new VM with their indexes, starting with NIC 0.
pub(crate) fn indexed_nics(config: &VmConfig) -> Result<Vec<(u8, NicCreate)>, ApiError> {
    let mut used = BTreeSet::new();
    // Reserve the explicit indexes first.
    for index in config.nics.iter().filter_map(|nic| nic.index) {
        // The VM has no NICs yet, so a duplicate index is a mistake in the request, not `AlreadyExists`.
        let index = free_index(Some(index), &used).map_err(|error| ApiError {
            kind: ErrorKind::InvalidArgument,
            ..error
        })?;
        used.insert(index);
    }

    // NIC 0 always exists. Its network and security groups may also be given for the VM as a whole.
    let explicit_primary = config.nics.iter().find(|nic| nic.index == Some(0));
    let mut primary = explicit_primary.cloned().unwrap_or_default();
    let has_network_twice = primary.network.is_some() && config.network.is_some();
    let has_groups_twice = !primary.security_groups.is_empty() && !config.security_groups.is_empty();
    if has_network_twice || has_groups_twice {
        return Err(
            invalid("the network or the security groups of NIC 0 are given twice")
                .hint("give them either for the VM or for the NIC with index 0"),
        );
    }
    primary.network = primary.network.or_else(|| config.network.clone());
    primary
        .security_groups
        .extend(config.security_groups.iter().cloned());

    let mut indexed = vec![(0, primary)];
    for nic in config.nics.iter().filter(|nic| nic.index != Some(0)) {
        let index = match nic.index {
            Some(index) => index,
            None => free_index(None, &used)?,
        };
        used.insert(index);
        indexed.push((index, nic.clone()));
    }
    Ok(indexed)
}

impl PortsDraft {
    /// Validates the NICs of a new VM.
    pub async fn from_config(app: &App, scope: &Scope<'_>, config: &VmConfig) -> Result<Self, ApiError> {
        let mut draft = Self::default();
        for (index, request) in indexed_nics(config)? {
            draft.add(app, scope, index, &request).await?;
        }
        check_compatible(&draft.ports)?;
        require_support(scope, &draft.ports).await?;
        Ok(draft)
    }

    /// Validates one NIC request and adds its port.
    pub(crate) async fn add(
        &mut self,
        app: &App,
        scope: &Scope<'_>,
        index: u8,
        request: &NicCreate,
    ) -> Result<(), ApiError> {
        let options = parse_options(request)?;
        let security_groups = lookup::group_names(&request.security_groups)?;
        lookup::check_groups(scope, &security_groups).await?;
        let (network, network_guard) = lookup::network(scope, request.network.as_deref()).await?.unzip();
        if let Some(guard) = network_guard {
            self.write_set.guards.extend(guard.guards);
        }

        let mut port = Port {
            index,
            network,
            address: request.address.unwrap_or(Ipv4Addr::UNSPECIFIED),
            security_groups,
            options,
        };
        // The scheduler must know whether the port is dual-stack, so derive a provisional IPv6 address.
        // `assign` derives the final one.
        port.derive_ipv6(app.config().routed_network6);
        port.options.bridged.static_ipv4 = request.address.is_some() && port.uses_lan_dhcp();

        check_addresses(app, &port)?;
        let previous_port = None;
        let grants_guard = bridged::check_grants(scope, &port, previous_port).await?;
        self.write_set.guards.extend(grants_guard.guards);
        self.ports.push(port);
        Ok(())
    }

    /// Returns the features that a node needs for these ports.
    pub fn features(&self) -> BTreeSet<String> {
        self.ports.iter().flat_map(Port::features).collect()
    }

    /// Assigns an address to each port and adds the port to `vm`. Returns the guards on their networks.
    pub(crate) async fn assign(
        self,
        app: &App,
        scope: &Scope<'_>,
        vm: &mut VmRecord,
    ) -> Result<WriteSet, ApiError> {
        for (position, port) in self.ports.iter().enumerate() {
            let mut port = port.clone();
            // The claims of these ports are not committed yet.
            let mut siblings = vm.ports();
            siblings.retain(|sibling| sibling.index != port.index);
            siblings.extend_from_slice(&self.ports[position + 1..]);
            assign_addresses(app, scope, &mut port, &siblings, vm.placement.network_mode).await?;
            vm.set_port(port);
        }
        restore_nics(app, scope, vm, &self.saved).await?;
        Ok(self.write_set)
    }

    /// Adds the ports to a new VM. Returns the guards and claims for the transaction that creates it. They
    /// exclude the address of NIC 0, which that transaction claims itself.
    pub async fn attach_to(
        self,
        app: &App,
        scope: &Scope<'_>,
        vm: &mut VmRecord,
    ) -> Result<WriteSet, ApiError> {
        let write_set = self.assign(app, scope, vm).await?;
        check_ranges_free(scope, vm.id, &vm.ports()).await?;

        let old_claims = Claims::new();
        if vm.nics.primary.fixed_address {
            // This call only checks, and its writes are discarded. If the address that the user chose for
            // NIC 0 is taken, the user gets an error. The creation would otherwise retry it in vain.
            claim(scope, vm.id, &old_claims, &vm.port_claims()).await?;
        }
        let claim_writes = claim(scope, vm.id, &old_claims, &vm.additional_claims()).await?;
        let mut write_set = write_set.and(claim_writes);

        // The creation itself guards the security groups of NIC 0, which are `vm.security_groups`.
        let secondary_groups: BTreeSet<Name> = vm
            .nics
            .secondary
            .iter()
            .flat_map(|port| port.security_groups.difference(&vm.security_groups).cloned())
            .collect();
        write_set
            .guards
            .extend(groups_exist_guards(vm.project_id, &secondary_groups));
        Ok(write_set)
    }
}

/// Gives a port the addresses that the user has not chosen. `siblings` are the other ports of its VM.
pub(super) async fn assign_addresses(
    app: &App,
    scope: &Scope<'_>,
    port: &mut Port,
    siblings: &[Port],
    mode: NetworkMode,
) -> Result<(), ApiError> {
    let in_same_network = siblings
        .iter()
        .filter(|sibling| sibling.network_number() == port.network_number());
    let taken = BTreeSet::from_iter(
        in_same_network.flat_map(|sibling| sibling.virtual_ips().chain([sibling.address])),
    );
    if let Some(bridge) = port.bridge().cloned() {
        bridged::assign(scope, port, &bridge, taken).await?;
    } else if port.address.is_unspecified() {
        port.address = free_address(app, scope, port, taken, mode).await?;
    }
    let shared_ipv6 = match mode {
        NetworkMode::Routed => app.config().routed_network6,
        NetworkMode::User => None,
    };
    port.derive_ipv6(shared_ipv6);
    Ok(())
}

/// Chooses an unclaimed address in the port's network. The address is not reserved until its claim is
/// committed.
async fn free_address(
    app: &App,
    scope: &Scope<'_>,
    port: &Port,
    mut taken: BTreeSet<Ipv4Addr>,
    mode: NetworkMode,
) -> Result<Ipv4Addr, ApiError> {
    let network_number = port.network_number();
    let subnet = port.network.as_ref().map(|network| network.subnet);
    taken.extend(port.virtual_ips());
    taken.extend(port.network.as_ref().map(VmNetwork::gateway));
    for _ in 0..RANDOM_ADDRESS_ATTEMPTS {
        let address = choose_address(app, subnet, mode, &taken)?;
        let key = keys::address(network_number, address);
        let existing_claim = scope.store.get::<ClaimRecord>(&key).await?;
        if existing_claim.is_none() {
            return Ok(address);
        }
        taken.insert(address);
    }
    taken.extend(scope.store.taken_addresses(network_number).await?);
    choose_address(app, subnet, mode, &taken)
}

/// Returns the writes that change a VM's claims from `before` to `after`. A conflict error does not name the
/// current owner, who may be another tenant.
pub(crate) async fn claim(
    scope: &Scope<'_>,
    vm: VmId,
    before: &Claims,
    after: &Claims,
) -> Result<WriteSet, ApiError> {
    let changes = scope.store.claim_changes(vm, before, after).await?;
    changes.map_err(|AddressInUse(resource)| {
        ApiError::new(
            ErrorKind::AlreadyExists,
            format!("{resource} is already in use in that network"),
        )
        .hint("choose another; VMs can share only an allowed address, and only within one project")
    })
}

/// Checks a port's fixed address and allowed addresses against its network.
pub fn check_addresses(app: &App, port: &Port) -> Result<(), ApiError> {
    if let Some(bridge) = port.bridge() {
        return bridged::check_addresses(port, bridge);
    }
    // `None` is the shared network.
    let private_network = port.network.as_ref();
    let subnet: Network = private_network.map_or(app.config().routed_network, |network| network.subnet);
    if port.options.fixed_address && !subnet.is_guest_address(port.address) {
        return Err(invalid(format!(
            "a NIC in {subnet} cannot have the address {}",
            port.address
        ))
        .hint("choose one in that subnet, other than its first two and its last"));
    }

    // The gateway of a widened subnet is in the midst of the guests' addresses.
    if let Some(gateway) = private_network.and_then(|network| network.options.gateway)
        && port
            .virtual_ips()
            .chain([port.address])
            .any(|address| address == gateway)
    {
        return Err(invalid(format!("{gateway} is the network's gateway")).hint("choose another address"));
    }
    // An allowed address is either a single address of the subnet, or lies in a secondary range. Only a
    // private network has secondary ranges.
    let secondary_ranges = private_network.map_or(&[][..], |network| &network.options.secondary_ranges);
    for range in port.options.allowed.iter().map(|allowed| allowed.range) {
        if range.single() == Some(port.address) {
            return Err(invalid(format!("{range} is the NIC's own address"))
                .hint("omit it from the allowed addresses"));
        }
        let in_subnet = range
            .single()
            .is_some_and(|address| subnet.is_guest_address(address));
        let in_secondary_range = secondary_ranges
            .iter()
            .any(|secondary| range.is_within(*secondary));
        if in_subnet || in_secondary_range {
            continue;
        }
        let hint = match private_network {
            Some(network) => format!(
                "allow a single guest address of {subnet}, or first add a range outside it with \
                 `hearth network update {} --secondary-range CIDR`",
                network.name
            ),
            None => format!(
                "the shared network takes only single guest addresses of {subnet}; \
                 ranges need a private network"
            ),
        };
        return Err(invalid(format!(
            "the allowed address {range} does not fit the NIC's network"
        ))
        .hint(hint));
    }
    Ok(())
}

/// Fails if several ports are in one network before the cluster's feature level allows that.
pub(crate) async fn require_support(scope: &Scope<'_>, ports: &[Port]) -> Result<(), ApiError> {
    let networks = BTreeSet::from_iter(ports.iter().map(Port::network_number));
    if networks.len() < ports.len() {
        scope.require(&CHIPSETS_AND_NIC_DEVICES).await?;
    }
    Ok(())
}

/// Whether two ports in one network would both receive the traffic for an address.
fn share_an_address(port: &Port, other: &Port) -> bool {
    let ranges = |port: &Port| {
        let own = Some(port.address).filter(|address| !address.is_unspecified());
        let allowed = port.options.allowed.iter().map(|allowed| allowed.range);
        Vec::from_iter(allowed.chain(own.map(AddressRange::from)))
    };
    let other_ranges = ranges(other);
    let overlaps = |range: &AddressRange| other_ranges.iter().any(|other| other.overlaps(*range));
    let has_same_ipv6 = port
        .options
        .bridged
        .static_ipv6
        .is_some_and(|address| other.ipv6() == Some(address));
    has_same_ipv6 || ranges(port).iter().any(overlaps)
}

/// Checks that the ports of one VM use different addresses, and stay within the limit of allowed addresses.
pub(crate) fn check_compatible(ports: &[Port]) -> Result<(), ApiError> {
    let allowed_count: usize = ports.iter().map(|port| port.options.allowed.len()).sum();
    if allowed_count > MAX_ALLOWED_ADDRESSES {
        return Err(too_many_allowed());
    }
    for (position, port) in ports.iter().enumerate() {
        for other in ports.iter().take(position) {
            let pair = format!("NICs {} and {}", other.index, port.index);
            if other.network_number() == port.network_number() && share_an_address(port, other) {
                return Err(
                    invalid(format!("{pair} would have the same address in one network"))
                        .hint("give each NIC addresses of its own"),
                );
            }
            let has_stored_mac = port.options.mac.is_some() || other.options.mac.is_some();
            if has_stored_mac && other.mac() == port.mac() {
                return Err(
                    invalid(format!("{pair} would have the same MAC address")).hint("change one of them")
                );
            }
        }
    }
    Ok(())
}

/// Checks that the VM has a device slot for each NIC and volume, including `new_volumes` new ones.
pub fn check_devices(vm: &VmRecord, new_volumes: usize) -> Result<(), ApiError> {
    let secondary_nics = vm.nics.secondary.len();
    if secondary_nics > 0 && vm.hypervisor != Hypervisor::KVM {
        return Err(invalid(format!(
            "a VM on {} can have only one NIC",
            vm.hypervisor.as_str()
        ))
        .hint("use the hypervisor `kvm`"));
    }
    let volumes = vm.volumes.iter().filter(|volume| !volume.boot).count() + new_volumes;
    // Further volumes have ports of their own.
    let competing_volumes = volumes.min(BASIC_VOLUMES_OF_VM);
    if secondary_nics + competing_volumes > MAX_PLUGGED_DEVICES {
        let max_nics = MAX_PLUGGED_DEVICES - competing_volumes;
        let message = format!("a VM with {volumes} volumes can have at most {max_nics} secondary NICs");
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("remove one first"));
    }
    Ok(())
}

/// Rejects allowed addresses of `ports` that overlap those of another VM of the project. Only an identical
/// single address may be shared.
///
/// The caller's transaction must guard the project's quota record. Every change of a NIC writes that record,
/// so the guard fails if another VM has gained an allowed address since this check.
pub(crate) async fn check_ranges_free(scope: &Scope<'_>, vm: VmId, ports: &[Port]) -> Result<(), ApiError> {
    // The shared network takes no ranges, so only ports in a named network can overlap.
    let ports_to_check: Vec<&Port> = ports
        .iter()
        .filter(|port| port.network.is_some() && !port.options.allowed.is_empty())
        .collect();
    if ports_to_check.is_empty() {
        return Ok(());
    }

    let (_, vms) = scope.store.vms_of(scope.project.id).await?;
    for other in vms.iter().filter(|other| other.id != vm) {
        // A retired port was changed or removed, but keeps its addresses until the node has applied that.
        for other_port in other
            .ports()
            .iter()
            .chain(&other.nics.retired)
            .chain(&other.nics.pending)
        {
            let same_network = ports_to_check
                .iter()
                .filter(|port| port.network_number() == other_port.network_number());
            for allowed in same_network.flat_map(|port| &port.options.allowed) {
                let range = allowed.range;
                if let Some(other_range) = find_overlap(range, other_port) {
                    let message = format!(
                        "{range} overlaps {other_range}, which is allowed for VM `{}`",
                        other.name
                    );
                    return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                        .hint("a range is routed to one NIC; remove it there first"));
                }
            }
        }
    }
    Ok(())
}

/// Returns an allowed address of `port` that overlaps `range`. An identical single address does not count.
fn find_overlap(range: AddressRange, port: &Port) -> Option<AddressRange> {
    let mut port_ranges = port.options.allowed.iter().map(|allowed| allowed.range);
    port_ranges.find(|other| {
        let is_same_address = range.single().is_some() && *other == range;
        other.overlaps(range) && !is_same_address
    })
}

/// Chooses a free address in the given project network or, if there is none, in the shared network for
/// `mode`.
pub(crate) fn choose_address(
    app: &App,
    project_network: Option<Network>,
    mode: NetworkMode,
    taken: &BTreeSet<Ipv4Addr>,
) -> Result<Ipv4Addr, ApiError> {
    let network = project_network.unwrap_or(match mode {
        NetworkMode::Routed => app.config().routed_network,
        NetworkMode::User => app.config().user_network,
    });
    network.choose(taken, rand::random()).ok_or_else(|| {
        ApiError::new(
            ErrorKind::ResourceExhausted,
            format!("no free address is left in {network}"),
        )
        .hint("delete unused VMs or configure a larger network")
    })
}
