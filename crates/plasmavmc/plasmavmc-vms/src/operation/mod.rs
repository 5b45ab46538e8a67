//! Reads and lists the operations of a project, or those of the cluster if no project is given.
//!
//! An *operation* is the record through which a user follows a request. Those of the cluster are stored under
//! a placeholder project.

pub mod cancel;

use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_client::OpContext;
use plasmavmc_client::types::Operation;
use plasmavmc_store::keys;
use plasmavmc_store::records::OperationRecord;

use self::cancel::Cancellation;
use crate::lookup::DEFAULT_PAGE_SIZE;
use crate::{App, Scope, jobs, wire};

/// Checks `action` in the project. The cluster's operations need the permission to list nodes instead.
fn authorized_scope<'a>(
    app: &'a App,
    ctx: &OpContext,
    action: &'static str,
    project: Option<&str>,
) -> Result<Scope<'a>, ApiError> {
    match project {
        Some(project) => app.authorize_in_project(ctx, action, project),
        None => {
            let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
            let project = jobs::cluster_project();
            Ok(Scope { store, project })
        }
    }
}

/// Cluster backup operations are visible only to callers that may list cluster backups.
fn is_visible(app: &App, ctx: &OpContext, operation: &OperationRecord) -> bool {
    !operation.kind_name().starts_with("cluster_")
        || app.authorize_in_cluster(ctx, "cluster.backup.list").is_ok()
}

pub async fn find<'a>(
    app: &'a App,
    ctx: &OpContext,
    project: Option<&str>,
    id: &str,
) -> Result<(Scope<'a>, OperationRecord), ApiError> {
    let scope = authorized_scope(app, ctx, "vmc.vm.get", project)?;
    let not_found = || {
        let within = match project {
            Some(project) => format!("in project `{project}`"),
            None => "among those of the cluster".to_owned(),
        };
        ApiError::new(
            ErrorKind::NotFound,
            format!("operation `{id}` not found {within}"),
        )
        .hint("list recent operations with `hearth op list`; add --cluster for drains and cluster backups")
    };
    let operation_id = id.parse().map_err(|_| not_found())?;
    match scope.store.operation(scope.project.id, operation_id).await? {
        Some(stored) if is_visible(app, ctx, &stored.value) => Ok((scope, stored.value)),
        _ => Err(not_found()),
    }
}

pub async fn get(app: &App, ctx: &OpContext, project: Option<&str>, id: &str) -> Result<Operation, ApiError> {
    let (scope, operation) = find(app, ctx, project, id).await?;
    Ok(wire::operation(&operation, &scope.project.name))
}

/// An entry of an operation list, with whether the caller may cancel it.
#[derive(serde::Serialize)]
pub struct ListedOperation {
    #[serde(flatten)]
    operation: Operation,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cancellable: bool,
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: Option<&str>,
    page: &Pagination,
    newest_first: bool,
) -> Result<(Vec<ListedOperation>, Option<PageToken>), ApiError> {
    let scope = authorized_scope(app, ctx, "vmc.vm.list", project)?;
    let after = page.after();
    let size = page.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let prefix = keys::operations_of(scope.project.id);
    let (records, next) = if newest_first {
        scope.store.newest_operations(&prefix, after, size).await?
    } else {
        scope.store.operations_page(&prefix, after, size).await?
    };

    let mut items = Vec::new();
    for stored in &records {
        let record = &stored.value;
        if !is_visible(app, ctx, record) {
            continue;
        }
        // Planning a cancellation changes nothing, and fails if this caller could not cancel now.
        let cancellable = record.is_open() && Cancellation::plan(scope.store, ctx, record).await.is_ok();
        let operation = wire::operation(record, &scope.project.name);
        items.push(ListedOperation {
            operation,
            cancellable,
        });
    }
    let next_token = next.and_then(|last| PageToken::after(&last.to_string()).ok());
    Ok((items, next_token))
}
