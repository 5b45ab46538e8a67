//! VMs: reading, power, deletion.

use chainfire_client::Retry;
use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PageToken};
use iam_client::OpContext;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmStop;
use plasmavmc_core::{Desired, OperationKind, Phase};
use plasmavmc_store::operation::{beginning, replacing};
use plasmavmc_store::power::{BootFrom, DesiredState};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{keys, unchanged};

use crate::idempotency::{IdempotencyKey, Once};
use crate::{App, Scope, operation, settings, wire};

pub const DEFAULT_PAGE: u32 = 100;
pub const DEFAULT_STOP_TIMEOUT_S: u32 = 60;
pub const MAX_STOP_TIMEOUT_S: u32 = 3600;

pub fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

fn no_vm(name: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("VM `{name}` not found in project `{project}`"),
    )
    .hint("list VMs with `hearth vm list`")
}

/// The VM, whoever's state it is in.
pub async fn find(scope: &Scope<'_>, vm: &str) -> Result<VmView, ApiError> {
    let missing = || no_vm(vm, &scope.project.name);
    let name: Name = vm.parse().map_err(|_| missing())?;
    scope
        .store
        .vm_by_name(scope.project.id, &name)
        .await?
        .ok_or_else(missing)
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.get", project)?;
    Ok(wire::vm(&find(&scope, vm).await?, &app.config().domain))
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    page: &Pagination,
) -> Result<(Vec<VmDetails>, Option<PageToken>), ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.list", project)?;
    let (after, size) = (page.after(), page.limit.unwrap_or(DEFAULT_PAGE));
    let (views, next) = scope.store.vms_page(scope.project.id, after, size).await?;
    let next_page_token = next.and_then(|last| PageToken::after(&last.to_string()).ok());
    let items = views
        .iter()
        .map(|view| wire::vm(view, &app.config().domain))
        .collect();
    Ok((items, next_page_token))
}

pub async fn start(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.start", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "start_vm", &vm)?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Start,
        vm,
    };
    request
        .change(|view| {
            let record = &view.record.value;
            // A guest that has switched itself off is started again by asking once more.
            let off = matches!(view.phase(), Phase::Stopped | Phase::Failed);
            let wanted = DesiredState::power(record, Desired::Running, false);
            Ok((record.desired != Desired::Running || record.paused || off).then_some(wanted))
        })
        .await
}

pub async fn stop(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    how: VmStop,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.stop", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "stop_vm", &(vm, how))?;
    let stop_timeout_s = stop_timeout(how.timeout_s)?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Stop,
        vm,
    };
    request
        .change(|view| {
            let record = &view.record.value;
            let wanted = DesiredState {
                stop_timeout_s,
                ..DesiredState::power(record, Desired::Stopped, how.force)
            };
            let stops_already = record.desired == Desired::Stopped && (record.forced || !how.force);
            Ok((!stops_already).then_some(wanted))
        })
        .await
}

pub fn stop_timeout(timeout_s: Option<u32>) -> Result<u32, ApiError> {
    let timeout_s = timeout_s.unwrap_or(DEFAULT_STOP_TIMEOUT_S);
    if !(1..=MAX_STOP_TIMEOUT_S).contains(&timeout_s) {
        return Err(invalid(format!("invalid stop timeout of {timeout_s} seconds"))
            .hint("use 1 to 3600 seconds, or force the stop to power off immediately"));
    }
    Ok(timeout_s)
}

/// Asks for deletion. It is done when the node has reported that nothing is left.
pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    purge: bool,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.delete", project)?;
    let call = if purge { "purge_vm" } else { "delete_vm" };
    let once = Once::new(scope.store, Some(scope.project.id), key, call, &vm)?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Delete,
        vm,
    };
    request
        .change(|view| {
            let record = &view.record.value;
            settings::check_unprotected(record)?;
            record.check_not_being_cloned()?;
            if purge && record.disks.trash_item.is_some() {
                return Err(crate::trash::already_deleting(&record.name));
            }
            // A VM that its node no longer has, or an unfinished clone, has nothing to keep.
            let is_empty = (view.phase() == Phase::Gone && record.boot_volume().is_none())
                || record.snapshots.clone_source.is_some();
            let wanted = DesiredState {
                trash_item: app.config().trash_item(purge || is_empty),
                ..DesiredState::power(record, Desired::Deleted, true)
            };
            Ok((record.desired != Desired::Deleted).then_some(wanted))
        })
        .await
}

/// A request to one VM.
pub struct Request<'a> {
    pub app: &'a App,
    pub ctx: &'a OpContext,
    pub scope: &'a Scope<'a>,
    pub once: &'a Once<'a>,
    pub kind: OperationKind,
    pub vm: &'a str,
}

impl Request<'_> {
    /// Changes what is wanted of the VM, if `decide` says that it has to be changed, and begins an operation. A VM that
    /// is being deleted stays so.
    pub async fn change<'w>(
        &self,
        decide: impl Fn(&VmView) -> Result<Option<DesiredState<'w>>, ApiError>,
    ) -> Result<VmDetails, ApiError> {
        let mut retry = Retry::new();
        while retry.attempt().await.is_ok() {
            if let Some(earlier) = self.once.earlier().await? {
                return Ok(earlier);
            }
            let before = find(self.scope, self.vm).await?;
            let wanted = decide(&before)?;
            if let (Some(wanted), Some(moving)) = (wanted, &before.record.value.migration)
                && (moving.offline || wanted.desired != Desired::Running || wanted.boot.is_some())
            {
                // A migration needs the guest to keep running, or to stay off.
                let why = format!("superseded by `{}`", self.kind.as_str());
                let store = self.scope.store;
                store
                    .give_up_migration(&before.record, &why, None, now_ms())
                    .await?;
                continue;
            }
            let done = match wanted {
                Some(wanted) => self.write(&before, wanted).await?,
                None => self.write_operation(&before).await?,
            };
            if let Some(answer) = done {
                return Ok(answer);
            }
        }
        Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("too many concurrent changes to VM `{}`", self.vm),
        )
        .hint("try again"))
    }

    /// Writes what is wanted from now on; the operation that is open ends thereby. `None`: read again.
    async fn write(&self, before: &VmView, wanted: DesiredState<'_>) -> Result<Option<VmDetails>, ApiError> {
        if before.record.value.desired == Desired::Deleted {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("VM `{}` is being deleted", self.vm),
            )
            .hint("create a new one after the deletion has finished"));
        }
        if wanted.desired == Desired::Running {
            before.record.value.check_not_held()?;
        }
        let (store, now) = (self.scope.store, now_ms());
        let mut after = before.clone();
        after.record.value = wanted.of(&before.record.value);
        let mut begun = operation::begin(self.ctx, self.kind, &mut after.record.value, now);
        if matches!(wanted.boot, Some(BootFrom::Same)) {
            begun = begun.shown_as("reboot");
        }
        let answer = wire::vm(&after, &self.app.config().domain);
        let mut write_set = self.once.write_set(&answer)?.and(beginning(&begun)?);
        if let Some(open) = store.open_operation(&before.record.value).await? {
            let ended = open.value.clone().end(Some(operation::superseded(&begun)), now);
            write_set = write_set.and(replacing(&open, &ended)?);
        }
        if let Some(BootFrom::Rescue(image)) = wanted.boot {
            write_set
                .guards
                .push(unchanged(&image.value.key(), image.revision));
        }
        let written = store.change_desired(&before.record, &after.record.value, write_set);
        Ok(written.await?.then_some(answer))
    }

    /// The VM is wanted as it is asked for already. That is the business of its open operation, or else of one that
    /// begins where the VM is. `None`: read again.
    async fn write_operation(&self, before: &VmView) -> Result<Option<VmDetails>, ApiError> {
        let (store, now) = (self.scope.store, now_ms());
        let record = &before.record;
        let domain = &self.app.config().domain;
        if store.open_operation(&record.value).await?.is_some() {
            let answer = wire::vm(before, domain);
            let key = keys::vm(record.value.project_id, record.value.id);
            let guard = unchanged(&key, record.revision);
            return Ok(self.once.keep(&answer, vec![guard]).await?.then_some(answer));
        }
        let mut after = before.clone();
        let mut begun = operation::begin(self.ctx, self.kind, &mut after.record.value, now);
        let seen = before.observed.as_ref();
        if let Some(seen) = seen.filter(|seen| seen.value.epoch == record.value.placed.epoch) {
            begun = begun.after(&seen.value, now);
        }
        let answer = wire::vm(&after, domain);
        let mut write_set = self.once.write_set(&answer)?.and(beginning(&begun)?);
        // What it was judged by must still be so: nobody else would look at it soon.
        let observed = keys::observed(record.value.id);
        write_set
            .guards
            .push(unchanged(&observed, seen.map_or(0, |seen| seen.revision)));
        let written = store.note_operation(record, &after.record.value, write_set);
        Ok(written.await?.then_some(answer))
    }
}

/// The VM, if it runs on a node that answers.
pub async fn running(scope: &Scope<'_>, vm: &str) -> Result<VmView, ApiError> {
    let view = find(scope, vm).await?;
    runs(&view, vm)?;
    Ok(view)
}

/// Refuses what does not run on a node that answers.
pub fn runs(view: &VmView, vm: &str) -> Result<(), ApiError> {
    let node = &view.record.value.placed.node;
    if !view.node_alive {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("node {node} of VM `{vm}` is unreachable"),
        )
        .hint("check `hearth node list` and try again when the node is ready"));
    }
    if view.phase() != Phase::Running {
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, format!("VM `{vm}` is not running"))
                .hint(format!("start it with `hearth vm start {vm} --wait`")),
        );
    }
    Ok(())
}
