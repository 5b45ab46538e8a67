//! `hearth node remove`: shows the plan of a node's removal, has PlasmaVMC carry it out, and follows it.
//!
//! Each request creates its own client, because a key rotation replaces the CA on the way.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::removal::{
    NodeRemoval, NodeRemovalItem, NodeRemovalPlan, NodeRemovalRequest, NodeRemovalState, VmRecoveryState,
};
use tokio::time::sleep;

use crate::cli::node::RemovalOptions;
use crate::commands::cluster::rotate_keys;
use crate::commands::env::Env;
use crate::failure::{self, fail};
use crate::output::{Progress, Row, note};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request is retried after its first failure.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the leases of a machine that was just switched off may last.
const LEASE_END_TIMEOUT: Duration = Duration::from_secs(60);
/// The command stops following a removal that shows no progress for this long. A restore takes any time.
const STALL_TIMEOUT: Duration = Duration::from_secs(1800);

impl Row for NodeRemovalItem {
    const HEADER: &'static [&'static str] = &["kind", "name", "if the node is lost"];

    fn cells(&self) -> Vec<String> {
        vec![self.kind.clone(), self.name.clone(), self.detail.clone()]
    }
}

pub(super) async fn run(
    env: &Env,
    name: &Name,
    force: bool,
    dry_run: bool,
    options: RemovalOptions,
) -> Result<()> {
    let connect = async || env.plasmavmc().await;
    let remover = Remover {
        name,
        connect: &connect,
    };
    if dry_run {
        let plan = remover.plan().await?;
        plan.warnings
            .iter()
            .for_each(|warning| note(format!("warning: {warning}")));
        return env.out.list(&plan.items);
    }
    let started = remover.start(force, options).await?;
    remover.finish(&started, &mut RotationNotice::default()).await
}

/// The removal of one node. `connect` returns a new client.
pub(crate) struct Remover<'a, C> {
    pub(crate) name: &'a Name,
    pub(crate) connect: &'a C,
}

/// A removal that the server has accepted.
pub(crate) struct StartedRemoval {
    plan: NodeRemovalPlan,
    options: RemovalOptions,
}

/// Prints the next steps after a key rotation once, although several removals may have waited for it.
#[derive(Default)]
pub(crate) struct RotationNotice {
    is_printed: bool,
}

impl RotationNotice {
    fn print(&mut self) {
        if !self.is_printed {
            rotate_keys::COMPLETION_MESSAGE.lines().for_each(note);
        }
        self.is_printed = true;
    }
}

impl<C: AsyncFn() -> Result<PlasmaClient>> Remover<'_, C> {
    async fn plan(&self) -> Result<NodeRemovalPlan> {
        let request = async || Ok((self.connect)().await?.node_removal_plan(self.name).await?);
        match retry_during_failover(request).await {
            Err(error) if failure::kind(&error) == Some(ErrorKind::NotFound) => {
                self.explain_not_found(error).await
            }
            result => result,
        }
    }

    /// Tells apart a node whose removal is in its last steps, an older server, and an unknown node.
    async fn explain_not_found(&self, error: anyhow::Error) -> Result<NodeRemovalPlan> {
        let client = (self.connect)().await?;
        if client
            .node_removal(self.name)
            .await
            .is_ok_and(|removal| !has_ended(&removal))
        {
            return Ok(NodeRemovalPlan::default());
        }
        if client.get_node(self.name).await.is_ok() {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                "this server is of an earlier release, and cannot carry out a removal",
                "use an upgraded control-plane node, or that release's `hearth`",
            ));
        }
        Err(error)
    }

    /// Shows the plan, and starts the removal.
    pub(crate) async fn start(&self, force: bool, options: RemovalOptions) -> Result<StartedRemoval> {
        let mut plan = self.plan().await?;
        let waiting_since = Instant::now();
        let mut progress = Progress::new();
        while options.restore_vms && plan.up && waiting_since.elapsed() < LEASE_END_TIMEOUT {
            progress.show(format!("waiting until `{}` counts as down", self.name));
            sleep(4 * POLL_INTERVAL).await;
            plan = self.plan().await?;
        }
        drop(progress);
        self.print_plan(&plan);

        let mut request = NodeRemovalRequest::default();
        request.force = force;
        request.restore_vms = options.restore_vms;
        request.rotate_keys = options.rotate_keys && (plan.control_plane || !plan.up);
        retry_during_failover(async || Ok((self.connect)().await?.remove_node(self.name, &request).await?))
            .await?;
        Ok(StartedRemoval { plan, options })
    }

    fn print_plan(&self, plan: &NodeRemovalPlan) {
        if !plan.items.is_empty() {
            note(format!("`{}` has:", self.name));
        }
        for item in &plan.items {
            note(format!("  {} {}: {}", item.kind, item.name, item.detail));
        }
        for warning in &plan.warnings {
            note(format!("warning: {warning}"));
        }
    }

    /// Waits for the end of the removal, and reports it. Fails if a VM was to be brought back and was not.
    pub(crate) async fn finish(&self, started: &StartedRemoval, notice: &mut RotationNotice) -> Result<()> {
        let removal = self.follow().await?;
        if let Some(error) = removal.error {
            return Err(fail(error.kind, error.message, error.hint));
        }
        for vm in &removal.vms {
            let outcome = if vm.state == VmRecoveryState::Recovered {
                "recovered"
            } else {
                "not recovered"
            };
            note(format!("{outcome} {}: {}", vm.name, vm.detail));
        }
        let new_warnings = removal
            .warnings
            .iter()
            .filter(|warning| !started.plan.warnings.contains(warning));
        new_warnings.for_each(|warning| note(format!("warning: {warning}")));
        self.print_next_steps(started, &removal, notice);

        let failed = removal
            .vms
            .iter()
            .filter(|vm| vm.state != VmRecoveryState::Recovered)
            .count();
        if failed == 0 {
            return self.check_keys_rotated(started, &removal);
        }
        Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "`{}` is removed, but {failed} of its {} VMs were not recovered",
                self.name,
                removal.vms.len()
            ),
            "remove the cause and run `hearth node remove` again; or use `hearth backup restore BACKUP --overwrite`, or `hearth vm delete`",
        ))
    }

    fn check_keys_rotated(&self, started: &StartedRemoval, removal: &NodeRemoval) -> Result<()> {
        if !started.options.rotate_keys || !started.plan.control_plane || removal.keys_rotated {
            return Ok(());
        }
        Err(fail(
            ErrorKind::FailedPrecondition,
            format!("`{}` is removed, but the keys were not rotated", self.name),
            "run `hearth cluster rotate-keys`",
        ))
    }

    fn print_next_steps(&self, started: &StartedRemoval, removal: &NodeRemoval, notice: &mut RotationNotice) {
        let StartedRemoval { plan, options } = started;
        let name = self.name;
        if plan.items.is_empty() {
            note(format!(
                "removed `{name}`; on that machine, run `hearth cluster reset`"
            ));
        } else if options.restore_vms {
            note(format!(
                "removed `{name}`; keep that machine off until you have run `hearth cluster reset` on it"
            ));
        } else {
            note(format!(
                "removed `{name}`; its local disks are the only copies, and `hearth cluster reset` on that machine deletes them"
            ));
        }
        let has_vms = plan.items.iter().any(|item| item.source.is_some());
        if has_vms && plan.up {
            note("its guests still run; switch it off before you use their shared volumes elsewhere");
        }
        if has_vms && !options.restore_vms {
            note(format!(
                "bring its VMs back with `hearth node remove {name} --restore-vms`, or delete them"
            ));
        }
        if removal.keys_rotated {
            notice.print();
        } else if plan.control_plane {
            note(
                "it still has the CA key and the seal keys; keep it off the network, and replace them with `hearth cluster rotate-keys`",
            );
        }
    }

    async fn follow(&self) -> Result<NodeRemoval> {
        let poll = async || Ok((self.connect)().await?.node_removal(self.name).await?);
        let mut progress = Progress::new();
        let mut previous = None;
        let mut last_progress_at = Instant::now();
        loop {
            let removal = retry_during_failover(&poll).await?;
            if has_ended(&removal) {
                return Ok(removal);
            }
            let description = self.describe(&removal);
            let is_restoring = removal
                .vms
                .iter()
                .any(|vm| vm.state == VmRecoveryState::Restoring);
            if is_restoring || previous.as_ref() != Some(&removal) {
                last_progress_at = Instant::now();
            } else if last_progress_at.elapsed() > STALL_TIMEOUT {
                let message = format!("stopped waiting: {description}");
                return Err(fail(
                    ErrorKind::Unavailable,
                    message,
                    "the removal continues, and `hearth status` shows it",
                ));
            }
            progress.show(description);
            previous = Some(removal);
            sleep(POLL_INTERVAL).await;
        }
    }

    fn describe(&self, removal: &NodeRemoval) -> String {
        let step = match removal.state {
            NodeRemovalState::RecoveringVms if !removal.vms.is_empty() => {
                let recovered = removal
                    .vms
                    .iter()
                    .filter(|vm| vm.state == VmRecoveryState::Recovered)
                    .count();
                format!("recovered {recovered} of {} VMs", removal.vms.len())
            }
            NodeRemovalState::RotatingKeys if removal.keys_rotated => "rotating the keys".to_owned(),
            _ => format!("removing `{}`", self.name),
        };
        if removal.detail.is_empty() {
            step
        } else {
            format!("{step}: {}", removal.detail)
        }
    }
}

const fn has_ended(removal: &NodeRemoval) -> bool {
    matches!(removal.state, NodeRemovalState::Done | NodeRemovalState::Failed)
}

fn is_outage(error: &anyhow::Error) -> bool {
    matches!(
        failure::kind(error),
        Some(ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
    )
}

/// Retries a request while the cluster is unavailable. The machine being removed may be the leader of one of
/// the cluster's Raft groups, in which case requests fail until a new leader is elected.
async fn retry_during_failover<T>(request: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut first_failure = None;
    loop {
        let result = request().await;
        if !result.as_ref().is_err_and(is_outage) {
            return result;
        }
        let outage_start = *first_failure.get_or_insert_with(Instant::now);
        if outage_start.elapsed() >= FAILOVER_TIMEOUT {
            return result;
        }
        sleep(2 * POLL_INTERVAL).await;
    }
}
