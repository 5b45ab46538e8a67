//! Migrating a VM, live or stopped: to which node, and why not.

use std::collections::BTreeSet;

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmMigrate;
use plasmavmc_core::{
    Decision, Desired, Hypervisor, Migration, NetworkMode, OperationKind, Phase, Placement, StorageClass,
};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::migration::Departure;
use plasmavmc_store::node::{DISK_MIRROR, MIGRATION, NodeSnapshot, PADDED_MEMORY};
use plasmavmc_store::operation::{MigrationGoal, beginning, replacing};
use plasmavmc_store::quota::Basis;
use plasmavmc_store::records::MigrationRecord;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::update::VM_UPDATE;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm_config::required_features;
use plasmavmc_store::{Store, keys, unchanged};

use crate::explain::placement_of;
use crate::idempotency::{IdempotencyKey, Once};
use crate::vm::{find, invalid, runs};
use crate::{App, Scope, operation, pending, wire};

/// The agent sends and receives the files of a stopped VM.
const OFFLINE_MIGRATION: &str = "offline_migration";

/// Moves a VM to another node: live if it runs.
pub async fn migrate(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    request: &VmMigrate,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.start", project)?;
    let what = (vm, request);
    let once = Once::new(scope.store, Some(scope.project.id), key, "migrate_vm", &what)?;
    let wish = request.to.as_deref().map(node_name).transpose()?;
    let mover = Migrator {
        store: scope.store,
        nodes: app.nodes(),
        who: ctx.actor().name(),
    };
    let domain = &app.config().domain;
    let mut retry = Retry::new();
    while retry.attempt().await.is_ok() {
        if let Some(earlier) = once.earlier().await? {
            return Ok(earlier);
        }
        let before = find(&scope, vm).await?;
        if is_underway(&before, vm, wish.as_ref())? {
            // The same again is the business of the one under way.
            let (answer, record) = (wire::vm(&before, domain), &before.record);
            let key = keys::vm(record.value.project_id, record.value.id);
            if once.keep(&answer, vec![unchanged(&key, record.revision)]).await? {
                return Ok(answer);
            }
            continue;
        }
        let source = can_go(&scope, &before, vm).await?;
        let keep = |after: &VmView| once.write_set(&wire::vm(after, domain));
        if let Some(after) = mover.begin(&before, &source, wish.as_ref(), keep).await? {
            return Ok(wire::vm(&after, domain));
        }
    }
    Err(ApiError::new(ErrorKind::Unavailable, "too many VMs are being placed at once").hint("try again"))
}

fn node_name(name: &str) -> Result<Name, ApiError> {
    name.parse().map_err(|_| {
        invalid(format!("`{name}` is not a valid node name")).hint("list nodes with `hearth node list`")
    })
}

fn refused(why: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, why).hint(hint)
}

/// True when the VM is on the way that is asked for.
fn is_underway(view: &VmView, vm: &str, wish: Option<&Name>) -> Result<bool, ApiError> {
    match &view.record.value.migration {
        None => Ok(false),
        Some(moving) if wish.is_none_or(|wish| *wish == moving.to) => Ok(true),
        Some(moving) => Err(refused(
            format!("VM `{vm}` is already migrating to node {}", moving.to),
            "wait for that migration; `hearth op list` shows its progress",
        )),
    }
}

/// The VM's node, if the VM can leave it now.
async fn can_go(scope: &Scope<'_>, view: &VmView, vm: &str) -> Result<NodeSnapshot, ApiError> {
    let record = &view.record.value;
    let offline = view.is_off() && record.desired != Desired::Deleted;
    if record.desired != Desired::Running && !offline {
        return Err(refused(
            format!("VM `{vm}` is stopping or being deleted"),
            "a VM can be migrated while it runs, or once it has stopped",
        ));
    }
    let source = scope.store.node(&record.placed.node).await?;
    if let Some((why, hint)) = source.as_ref().and_then(|source| hindrance(view, source)) {
        let how = if offline { "moved" } else { "live-migrated" };
        let message = format!("VM `{vm}` cannot be {how}: {why}");
        return Err(refused(message, hint));
    }
    if !(offline && view.node_alive) {
        runs(view, vm)?;
    }
    source.ok_or_else(|| refused(format!("node {} is unknown", record.placed.node), "try again"))
}

/// What binds a VM to its node, and what would help.
fn hindrance(view: &VmView, source: &NodeSnapshot) -> Option<(String, &'static str)> {
    let vm = &view.record.value;
    if let Some(missing) = view.missing_disks().first() {
        return Some((missing.clone(), "`hearth status` lists all missing disks"));
    }
    if let Some(busy) = vm.snapshots.busy() {
        return Some((format!("it is {busy}"), "wait for that to finish"));
    }
    if vm.hold.is_some() {
        return Some((
            "its disks are being replaced".to_owned(),
            "wait for that to finish",
        ));
    }
    let local = vm
        .volumes
        .iter()
        .find(|volume| volume.class == StorageClass::Local);
    if let Some(volume) = local {
        let why = format!("its volume `{}` is local to its node", volume.name);
        return Some((why, "detach the volume, or use volumes of class `shared`"));
    }
    if view.is_off() {
        if !matches!(vm.hypervisor.as_str(), "kvm" | "microvm") {
            let why = format!("the disks of {} cannot be moved", vm.hypervisor.as_str());
            return Some((why, "use the hypervisor `kvm`"));
        }
        let why = format!(
            "it is stopped, and the agent of node {} is too old to move it",
            source.name
        );
        let too_old = !source.info.value.features.contains(OFFLINE_MIGRATION);
        return too_old.then_some((why, "upgrade the agent; its guests keep running"));
    }
    if vm.boot_volume().is_none() && !source.info.value.features.contains(DISK_MIRROR) {
        return Some((
            "its root disk is local to its node".to_owned(),
            "upgrade the node's agent, which can only migrate VMs created with `--volume-class shared`",
        ));
    }
    if vm.rescue.is_some() {
        return Some((
            "it is in rescue mode".to_owned(),
            "leave rescue mode with `hearth vm unrescue`",
        ));
    }
    if vm.hypervisor != Hypervisor::KVM {
        let why = format!("{} does not support live migration", vm.hypervisor.as_str());
        return Some((why, "use the hypervisor `kvm`"));
    }
    if vm.placed.network_mode != NetworkMode::Routed {
        return Some((
            "it uses user-mode networking, so its address is tied to its node".to_owned(),
            "run the agents with `network = \"routed\"`",
        ));
    }
    if !source.info.value.features.contains(MIGRATION) {
        return Some((
            format!("the agent of node {} is too old for live migration", source.name),
            "upgrade the agent; its guests keep running",
        ));
    }
    None
}

/// What the target of a live migration needs to recreate the guest as it runs.
fn live_features(view: &VmView, source: &NodeSnapshot) -> BTreeSet<String> {
    let mut features = required_features(&view.effective_settings());
    // A guest that started before its node's KVM probe succeeded is still emulated.
    let reported = view
        .seen()
        .map(|seen| &seen.accelerator)
        .filter(|name| !name.is_empty());
    features.extend([
        MIGRATION.to_owned(),
        reported.unwrap_or(&source.info.value.accelerator).clone(),
    ]);
    if features.contains("tcg") && source.info.value.features.contains(PADDED_MEMORY) {
        features.insert(PADDED_MEMORY.to_owned());
    }
    if view.record.value.boot_volume().is_none() {
        features.insert(DISK_MIRROR.to_owned());
    }
    if view.running().is_some_and(|running| running.hotplug) || !pending::changes(view).is_empty() {
        features.insert(VM_UPDATE.to_owned());
    }
    features
}

/// Whoever moves VMs.
pub struct Migrator<'a> {
    pub store: &'a Store,
    pub nodes: &'a NodeCache,
    /// For people: who has asked for it.
    pub who: &'a str,
}

impl Migrator<'_> {
    /// Chooses a node and writes the migration; the VM as it is then. `None`: something has changed, decide again.
    pub async fn begin(
        &self,
        before: &VmView,
        source: &NodeSnapshot,
        wish: Option<&Name>,
        keep: impl FnOnce(&VmView) -> Result<WriteSet, ApiError>,
    ) -> Result<Option<VmView>, ApiError> {
        let (store, now) = (self.store, now_ms());
        let record = &before.record.value;
        let basis = store.basis(record.project_id, &record.groups).await?;
        self.nodes.refresh(store).await?;
        let (decision, to) = self.elsewhere(before, source, &basis, wish)?;
        if store.has_superseded_copy(&to.name, record.id).await? {
            return Err(refused(
                format!(
                    "node {} has not moved the VM's superseded disk to the trash yet",
                    to.name
                ),
                "try again; upgrade its agent first if that is of an older release",
            ));
        }
        let mut alloc = to.alloc.value.clone();
        if alloc
            .alloc
            .claim(record.id, record.claim(), decision.room)
            .is_err()
        {
            return Ok(None);
        }
        let mut after = before.clone();
        let vm = &mut after.record.value;
        let mut begun = operation::begin_by(self.who, OperationKind::Migrate, vm, now);
        let offline = before.is_off();
        if offline {
            // Also where the guest has shut itself down.
            begun.goal.desired = Desired::Stopped;
        }
        let epoch = record.next_epoch();
        begun.passage = Some(MigrationGoal {
            from: record.placed.node.clone(),
            to: to.name.clone(),
            epoch,
            stood_ms: 0,
        });
        vm.migration = Some(MigrationRecord {
            to: to.name.clone(),
            operation: begun.id,
            offline,
            way: Migration {
                to: to.name.to_string(),
                epoch,
                address: None,
                begun_at_ms: now,
            },
        });
        let mut write_set = keep(&after)?.and(beginning(&begun)?);
        if let Some(open) = store.open_operation(record).await? {
            let ended = open.value.clone().end(Some(operation::superseded(&begun)), now);
            write_set = write_set.and(replacing(&open, &ended)?);
        }
        let departure = Departure {
            vm: &before.record,
            after: &after.record.value,
            to: &to,
            alloc: &alloc,
            basis: &basis,
            write_set,
        };
        let begun = store.begin_migration(departure).await?;
        if begun {
            tracing::info!(vm = %record.id, from = %record.placed.node, to = %to.name, epoch, "migration started");
        }
        Ok(begun.then_some(after))
    }

    /// A node that can take the VM as it is.
    fn elsewhere(
        &self,
        view: &VmView,
        source: &NodeSnapshot,
        basis: &Basis,
        wish: Option<&Name>,
    ) -> Result<(Decision, NodeSnapshot), ApiError> {
        let record = &view.record.value;
        let from = &record.placed.node;
        if wish == Some(from) {
            return Err(refused(
                format!("the VM is already on node {from}"),
                "choose another node",
            ));
        }
        let groups = basis.groups.iter().filter_map(|(_, group)| {
            let mut group = group.as_ref()?.value.clone();
            group.members.remove(&record.id);
            Some(group.seen())
        });
        let mut wanted = Placement {
            groups: groups.collect(),
            network_mode: Some(record.placed.network_mode),
            architecture: Some(source.info.value.architecture.clone()),
            ..placement_of(record)
        };
        if view.is_off() {
            wanted.features.insert(OFFLINE_MIGRATION.to_owned());
        } else {
            wanted.features.extend(live_features(view, source));
            wanted.platform = crate::platform::to_migrate(view, source);
        }
        let found = self.nodes.decide_elsewhere(&wanted, from, wish, rand::random());
        found.map_err(|none| {
            let message = match wish {
                _ if !none.rejected.is_empty() => none.to_string(),
                Some(wish) => format!("node `{wish}` not found"),
                None => "there is no other node".to_owned(),
            };
            ApiError::new(ErrorKind::ResourceExhausted, message)
                .hint("`hearth node list` shows the nodes and their free capacity")
        })
    }

    /// Why a VM does not leave its node now, if anything stands in its way.
    pub async fn obstacle(&self, view: &VmView, source: &NodeSnapshot) -> Result<Option<String>, ApiError> {
        let record = &view.record.value;
        if let Some((why, hint)) = hindrance(view, source) {
            return Ok(Some(format!("{why}; {hint}")));
        }
        if record.desired == Desired::Deleted || view.phase() == Phase::Gone {
            return Ok(Some(
                "it is being deleted, or no longer exists on its node".to_owned(),
            ));
        }
        if view.phase() == Phase::Failed {
            return Ok(Some(
                "it fails to start; stop it so that it can be moved".to_owned(),
            ));
        }
        if !view.node_alive {
            return Ok(Some("its node is unreachable".to_owned()));
        }
        let basis = self.store.basis(record.project_id, &record.groups).await?;
        let found = self.elsewhere(view, source, &basis, None);
        Ok(found.err().map(|error| error.message))
    }
}
