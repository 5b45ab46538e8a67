//! Reads and changes the external addresses of a project: its floating IPs and load balancers.
//!
//! The *edge* is where external traffic enters the cluster. Each project has one [`EdgeRecord`] with all its
//! addresses. An [`EdgeSnapshot`] holds such records together with the IP pools and the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{LabelSelector, Labels, Name, NameError, ProjectId, Requirement, VmId};
use iam_client::projects::{Limits, ResourceKind, is_open};
use plasmavmc_client::edge::FEATURE as EDGE_FEATURE;
use plasmavmc_core::NetworkMode;
use plasmavmc_hub::edge::VmSummary;
use plasmavmc_store::network::edge::{
    AddressStatus, EdgeRecord, EdgeSnapshot, Target, pools_write, project_write,
};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::{Store, Stored};
use plasmavmc_vms::Scope;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::invalid;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of the labels of all of a project's addresses. They share one record, which every change
/// rewrites.
const MAX_LABEL_BYTES: usize = 256 << 10;

/// A working copy of a project's external addresses, with references to deleted VMs and NICs removed.
pub(super) struct ProjectAddresses {
    pub(super) id: ProjectId,
    /// The copy that a change edits. The stored version, which the change replaces, stays in `snapshot`.
    pub(super) record: EdgeRecord,
    pub(super) vms: BTreeMap<VmId, VmSummary>,
    pub(super) snapshot: EdgeSnapshot,
    pub(super) limits: Limits,
}

/// An idempotent change to a project's external addresses.
pub(super) struct AddressChange<'a> {
    scope: &'a Scope<'a>,
    idempotent_request: IdempotentRequest<'a>,
    allocates: bool,
}

pub(super) fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse()
        .map_err(|error: NameError| invalid(error.to_string()))
}

pub(super) fn precondition(message: String) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message)
}

pub(super) fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Fails if any routed node's agent does not support external addresses, because a VM could move to that node
/// and lose them.
pub(super) async fn check_agent_support(store: &Store) -> Result<(), ApiError> {
    let nodes = store.nodes().await?;
    let outdated = nodes.iter().find(|node| {
        node.info.value.network_mode == NetworkMode::Routed
            && !node.info.value.features.contains(EDGE_FEATURE)
    });
    let Some(node) = outdated else {
        return Ok(());
    };
    Err(precondition(format!(
        "the agent of node {} does not support external addresses",
        node.name
    ))
    .hint("run its agent as root, or remove that node"))
}

fn check_label_bytes(record: &EdgeRecord) -> Result<(), ApiError> {
    let of_ips = record.floating_ips.values().map(|ip| &ip.labels);
    let of_balancers = record.load_balancers.values().map(|balancer| &balancer.labels);
    let labels = of_ips.chain(of_balancers).flat_map(Labels::iter);
    if labels.map(|(key, value)| key.len() + value.len()).sum::<usize>() <= MAX_LABEL_BYTES {
        return Ok(());
    }
    let message = format!(
        "the labels of a project's floating IPs and load balancers may have {} KiB in all",
        MAX_LABEL_BYTES >> 10
    );
    Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("use fewer or shorter labels"))
}

/// Removes the attachments and port forwards whose NIC is not among those of `vms`.
fn drop_deleted_targets(record: &mut EdgeRecord, vms: &BTreeMap<VmId, VmSummary>) {
    let exists = |target: Target| vms.get(&target.vm).is_some_and(|vm| vm.has_nic(target));
    for ip in record.floating_ips.values_mut() {
        ip.attached = ip.attached.filter(|target| exists(*target));
        ip.forwards.retain(|forward| exists(forward.target));
    }
}

/// Reads the targets of a project's floating IPs and the backends of its load balancers.
async fn served_vms(scope: &Scope<'_>, record: &EdgeRecord) -> Result<Vec<VmRecord>, ApiError> {
    let project = scope.project.id;
    let mut targets = BTreeSet::new();
    for ip in record.floating_ips.values() {
        let forwarded = ip.forwards.iter().map(|forward| forward.target);
        targets.extend(forwarded.chain(ip.attached).map(|target| (project, target.vm)));
    }
    let mut views = scope.store.vms_by_id(&Vec::from_iter(targets)).await?;

    for balancer in record.load_balancers.values() {
        let conditions = balancer.settings.selector.iter().map(|(key, value)| Requirement {
            key: key.to_owned(),
            values: Some(vec![value.to_owned()]),
            is_negated: false,
        });
        let selector: LabelSelector = conditions.collect();
        let (backends, _) = scope
            .store
            .vms_page_by_label(project, &selector, None, u32::MAX)
            .await?;
        views.extend(backends);
    }
    Ok(views.into_iter().map(|view| view.record.value).collect())
}

impl ProjectAddresses {
    /// Reads the addresses to show them, with only the VMs that they lead to.
    pub(super) async fn read(scope: &Scope<'_>) -> Result<Self, ApiError> {
        let snapshot = scope.store.edge(Some(scope.project.id)).await?;
        let vms = match snapshot.projects.get(&scope.project.id) {
            Some(record) => served_vms(scope, &record.value).await?,
            None => Vec::new(),
        };
        Self::from_snapshot(scope, snapshot, &vms).await
    }

    /// `vm_records` must be read after `snapshot`. A VM that the snapshot refers to but that is missing there
    /// has then been deleted, and is not merely too new.
    async fn from_snapshot(
        scope: &Scope<'_>,
        mut snapshot: EdgeSnapshot,
        vm_records: &[VmRecord],
    ) -> Result<Self, ApiError> {
        let id = scope.project.id;
        // A project without addresses has no record. Revision 0 stands for an absent key.
        let stored = snapshot.projects.entry(id).or_insert_with(|| Stored {
            value: EdgeRecord::new(scope.project.name.clone()),
            revision: 0,
        });
        let mut record = stored.value.clone();

        let mut vms: BTreeMap<VmId, VmSummary> = BTreeMap::new();
        for vm in vm_records {
            // A VM that is being deleted has no summary.
            if let Some(summary) = VmSummary::from_record(vm) {
                vms.insert(vm.id, summary);
            }
        }
        drop_deleted_targets(&mut record, &vms);

        // A limit in the project's edge record takes precedence over the project's general quota.
        let mut limits = scope.store.limits(id).await?;
        limits.set_override(
            ResourceKind::FloatingIps,
            record.limits.floating_ips.map(u64::from),
        );
        limits.set_override(
            ResourceKind::LoadBalancers,
            record.limits.load_balancers.map(u64::from),
        );
        Ok(Self {
            id,
            record,
            vms,
            limits,
            snapshot,
        })
    }

    pub(super) fn vm_name(&self, target: Target) -> String {
        let vm = self.vms.get(&target.vm);
        vm.map(|vm| vm.name.to_string()).unwrap_or_default()
    }

    /// Resolves a VM name and NIC index to the target for `address`. The NIC must be routed, and must have
    /// IPv6 if the address is IPv6.
    pub(super) fn target(&self, vm: &str, nic: u8, address: IpAddr) -> Result<Target, ApiError> {
        let entry = self.vms.iter().find(|(_, summary)| summary.name.as_str() == vm);
        let (id, summary) = entry.ok_or_else(|| {
            let message = format!("VM `{vm:.64}` not found in project `{}`", self.record.project);
            ApiError::new(ErrorKind::NotFound, message).hint("list VMs with `hearth vm list`")
        })?;
        let routed_nic = summary.nics.get(&nic).ok_or_else(|| {
            precondition(format!("VM `{vm}` has no routed NIC {nic}")).hint(
                "choose a NIC in the shared network or a private one, on a node whose agent runs as root",
            )
        })?;
        if address.is_ipv6() && !routed_nic.has_ipv6 {
            return Err(
                precondition(format!("NIC {nic} of VM `{vm}` has no IPv6 address"))
                    .hint("use a NIC in a dual-stack network, or an IPv4 floating IP"),
            );
        }
        Ok(Target {
            vm: *id,
            nic,
            serial: routed_nic.serial,
        })
    }

    /// Returns the status of `address` as reported by each live node.
    pub(super) fn statuses(&self, address: IpAddr) -> impl Iterator<Item = (&Name, &AddressStatus)> {
        let statuses = self.snapshot.statuses.iter();
        statuses.filter_map(move |(node, status)| Some((node, status.addresses.get(&address)?)))
    }
}

impl<'a> AddressChange<'a> {
    pub(super) fn new(
        scope: &'a Scope<'a>,
        key: &IdempotencyKey,
        call: &'static str,
        request: &impl Serialize,
    ) -> Result<Self, ApiError> {
        Ok(Self {
            scope,
            idempotent_request: scope.idempotent_request(key, call, request)?,
            allocates: false,
        })
    }

    /// Marks the change as one that may allocate an address.
    ///
    /// The change then reads the addresses of all projects, and its transaction guards and rewrites the pools
    /// record. Two concurrent allocations therefore conflict, so they cannot both take the same address.
    pub(super) const fn allocating(mut self) -> Self {
        self.allocates = true;
        self
    }

    /// Applies `edit` to the current state and commits the result. After a conflict, `edit` runs again on
    /// fresh state.
    pub(super) async fn commit<T>(
        self,
        edit: impl Fn(&mut ProjectAddresses) -> Result<T, ApiError> + Send + Sync,
    ) -> Result<T, ApiError>
    where
        T: Serialize + DeserializeOwned + Send + Sync,
    {
        let store = self.scope.store;
        let id = self.scope.project.id;
        self.idempotent_request
            .run(|| async {
                // `None` reads the addresses of all projects.
                let project_filter = if self.allocates { None } else { Some(id) };
                let mut snapshot = store.edge(project_filter).await?;
                super::node_ports::drop_dangling_forwards(store, &mut snapshot).await?;
                let (_, vms) = store.vms_of(id).await?;
                let mut project = ProjectAddresses::from_snapshot(self.scope, snapshot, &vms).await?;
                let response = edit(&mut project)?;
                check_label_bytes(&project.record)?;

                let mut write = self.idempotent_request.write_set(&response)?;
                // `from_snapshot` has inserted this entry if it was missing.
                if let Some(before) = project.snapshot.projects.get(&id) {
                    write = write.and(project_write(id, before, &project.record)?);
                }
                if self.allocates {
                    let project_not_being_deleted = is_open(id);
                    write.guards.push(project_not_being_deleted);
                    write = write.and(pools_write(&project.snapshot.pools)?);
                }
                let committed = store.write_edge(write).await?;
                // After a conflict, `None` makes `run` call this closure again.
                Ok(committed.then_some(response))
            })
            .await
    }
}
