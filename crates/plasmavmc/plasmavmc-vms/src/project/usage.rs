//! Lists the metered resource usage of a project's VMs.

use hearth_api::Pagination;
use hearth_service::error::ApiError;
use hearth_types::PageToken;
use iam_client::OpContext;
use plasmavmc_client::types::VmUsageList;
use plasmavmc_store::time::now_ms;

use crate::lookup::DEFAULT_PAGE_SIZE;
use crate::{App, wire};

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    page: &Pagination,
) -> Result<VmUsageList, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.list", project)?;
    let after = page.after();
    let size = page.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let (records, next) = scope.store.usage_page(scope.project.id, after, size).await?;
    let now_ms = now_ms();
    Ok(VmUsageList {
        items: records
            .iter()
            .flat_map(|record| wire::usage(&record.value, now_ms))
            .collect(),
        next_page_token: next.and_then(|last| PageToken::after(&last.to_string()).ok()),
    })
}
