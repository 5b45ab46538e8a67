//! Reading the operations of a project or, without one, those of the cluster.

use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_client::OpContext;
use plasmavmc_client::types::{Operation, OperationList};
use plasmavmc_store::keys;
use plasmavmc_store::operation::OperationRecord;

use crate::vm::DEFAULT_PAGE;
use crate::{App, Scope, jobs, wire};

fn scope<'a>(
    app: &'a App,
    ctx: &OpContext,
    action: &'static str,
    project: Option<&str>,
) -> Result<Scope<'a>, ApiError> {
    match project {
        Some(project) => app.in_project(ctx, action, project),
        None => app.in_cluster(ctx, "vmc.node.list").map(|store| Scope {
            store,
            project: jobs::cluster(),
        }),
    }
}

fn is_visible(app: &App, ctx: &OpContext, operation: &OperationRecord) -> bool {
    !operation.kind_name().starts_with("cluster_") || app.in_cluster(ctx, "cluster.backup.list").is_ok()
}

pub async fn find<'a>(
    app: &'a App,
    ctx: &OpContext,
    project: Option<&str>,
    id: &str,
) -> Result<(Scope<'a>, OperationRecord), ApiError> {
    let scope = scope(app, ctx, "vmc.vm.get", project)?;
    let missing = || {
        let within = project.map_or_else(
            || "among those of the cluster".to_owned(),
            |project| format!("in project `{project}`"),
        );
        ApiError::new(
            ErrorKind::NotFound,
            format!("operation `{id}` not found {within}"),
        )
        .hint("list recent operations with `hearth op list`; add --cluster for drains and cluster backups")
    };
    let found = scope
        .store
        .operation(scope.project.id, id.parse().map_err(|_| missing())?)
        .await?;
    let found = found.filter(|found| is_visible(app, ctx, &found.value));
    Ok((scope, found.ok_or_else(missing)?.value))
}

pub async fn get(app: &App, ctx: &OpContext, project: Option<&str>, id: &str) -> Result<Operation, ApiError> {
    let (scope, operation) = find(app, ctx, project, id).await?;
    Ok(wire::operation(&operation, &scope.project.name))
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: Option<&str>,
    page: &Pagination,
) -> Result<OperationList, ApiError> {
    let scope = scope(app, ctx, "vmc.vm.list", project)?;
    let (after, size) = (page.after(), page.limit.unwrap_or(DEFAULT_PAGE));
    let prefix = keys::operations_of(scope.project.id);
    let (found, next) = scope.store.operations_page(&prefix, after, size).await?;
    let visible = found.iter().filter(|one| is_visible(app, ctx, &one.value));
    Ok(OperationList {
        items: visible
            .map(|one| wire::operation(&one.value, &scope.project.name))
            .collect(),
        next_page_token: next.and_then(|last| PageToken::after(&last.to_string()).ok()),
    })
}
