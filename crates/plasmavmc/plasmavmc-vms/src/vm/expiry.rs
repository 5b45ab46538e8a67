//! The leader's task that deletes the VMs whose time to live has ended.
//!
//! A VM is deleted as `hearth vm delete` would do it, so it goes to the trash. If it is protected or busy, the
//! next pass tries again.

use std::time::Duration;

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use plasmavmc_core::Desired;
use plasmavmc_core::admission::Verdict;
use plasmavmc_store::WriteSet;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, Term};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use uuid::Uuid;

use crate::change::admission::Admission;
use crate::change::apply::apply;
use crate::change::{Change, Context, PowerAction, Subject};
use crate::error::precondition;
use crate::{App, Scope};

/// The name under which the deletion's operation is listed.
const ACTOR: &str = "time-to-live";

pub fn task(app: &App, term: &Term) -> BackgroundTask {
    let period = Duration::from_secs(app.config().sweep_s.max(1));
    let state = (app.clone(), term.guard.clone());
    BackgroundTask::new("expiries", state, |(app, leader)| {
        Box::pin(delete_expired(app, leader))
    })
    .every(period)
    .max_backoff(period)
}

async fn delete_expired(app: &App, leader: &Compare) -> PassResult {
    let store = app.store();
    for expiry in store.due_expiries(now_ms()).await? {
        let view = store.vm(expiry.project, expiry.vm).await?;
        let Some(view) = view.filter(|view| view.record.value.expires_at_ms.is_some()) else {
            store.remove_expiry(&expiry).await?;
            continue;
        };
        if view.record.value.desired != Desired::Deleted
            && let Err(error) = delete(app, leader, &view).await
        {
            tracing::warn!(vm = %expiry.vm, error = %chain(&error), "cannot delete an expired VM; retrying");
        }
    }
    Ok(Next::Idle)
}

#[hearth_service::boxed]
async fn delete(app: &App, leader: &Compare, view: &VmView) -> Result<(), ApiError> {
    let store = app.store();
    let vm = &view.record.value;
    // After a restore of Chainfire, the record may be older than what its node holds.
    store.check_all_reported().await?;
    let project = app.authorizer().project_by_id(vm.project_id);
    let project = project.ok_or_else(|| precondition(format!("the project `{}` is unknown", vm.project)))?;
    let cx = Context {
        app,
        scope: &Scope { store, project },
        actor: ACTOR,
        caller: None,
        id: Uuid::now_v7(),
    };
    let subject = Subject::of_vm(view);
    let planned = Change::Power(PowerAction::Delete { purge: false })
        .plan(&cx, &subject)
        .await?;
    let jobs = store.jobs(Some(vm.project_id)).await?;
    let earlier_jobs: Vec<_> = jobs.records().collect();
    let admission = Admission::decide(store, &subject, &earlier_jobs, planned.activity).await?;
    admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;
    admission.check(Verdict::Queue, ErrorKind::Unavailable)?;
    let guards = jobs.guards.iter().chain([leader]).cloned().collect();
    if apply(app, &subject, planned, admission, WriteSet::from_guards(guards)).await? {
        tracing::info!(vm = %vm.id, name = %vm.name, "deleting a VM whose time to live has ended");
    }
    Ok(())
}
