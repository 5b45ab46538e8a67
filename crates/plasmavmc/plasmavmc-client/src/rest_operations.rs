//! Client calls for long-running operations.

use hearth_types::{Name, PageToken};
use reqwest::Method;

use crate::rest::{ClientError, PAGE_SIZE, PlasmaClient};
use crate::types::{Operation, OperationList, PageQuery};

/// Returns the path of an operation of `project`, or of a cluster operation if `project` is `None`.
fn operation_path(project: Option<&Name>, id: &str) -> String {
    // The id becomes a URL path segment, so replace any character that could change the path.
    let id = id.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    match project {
        Some(project) => format!("/v1/projects/{project}/operations/{id}"),
        None => format!("/v1/operations/{id}"),
    }
}

impl PlasmaClient {
    /// Cancels an operation of `project`, or a cluster operation if `project` is `None`. The operation is
    /// marked as failed once its work has stopped.
    pub async fn cancel_operation(&self, project: Option<&Name>, id: &str) -> Result<Operation, ClientError> {
        let request = self
            .rest
            .request(Method::POST, &(operation_path(project, id) + "/cancel"));
        self.mutate("cancelling an operation", request).await
    }

    /// Gets a cluster operation by id.
    pub async fn get_cluster_operation(&self, id: &str) -> Result<Operation, ClientError> {
        self.call(
            "reading an operation",
            self.rest.request(Method::GET, &operation_path(None, id)),
        )
        .await
    }

    /// Lists up to `limit` recent cluster operations, oldest first.
    pub async fn cluster_operations(&self, limit: usize) -> Result<Vec<Operation>, ClientError> {
        self.collect_operation_pages("/v1/operations", limit).await
    }

    /// Gets an operation of a project by id.
    pub async fn get_operation(&self, project: &Name, id: &str) -> Result<Operation, ClientError> {
        let path = operation_path(Some(project), id);
        self.call("reading an operation", self.rest.request(Method::GET, &path))
            .await
    }

    /// Lists one page of a project's operations, oldest first.
    pub async fn list_operations(
        &self,
        project: &Name,
        page: &PageQuery,
    ) -> Result<OperationList, ClientError> {
        let path = format!("/v1/projects/{project}/operations");
        self.call("listing operations", self.rest.list_request(&path).query(page))
            .await
    }

    /// Lists up to `limit` of the operations that the server retains for a project.
    pub async fn all_operations(&self, project: &Name, limit: usize) -> Result<Vec<Operation>, ClientError> {
        self.collect_operation_pages(&format!("/v1/projects/{project}/operations"), limit)
            .await
    }

    async fn collect_operation_pages(&self, path: &str, limit: usize) -> Result<Vec<Operation>, ClientError> {
        let mut operations = Vec::new();
        let mut page_token: Option<PageToken> = None;
        loop {
            let query = PageQuery {
                page_size: Some(PAGE_SIZE),
                page_token,
            };
            let request = self.rest.list_request(path).query(&query);
            let page: OperationList = self.call("listing operations", request).await?;
            operations.extend(page.items);
            page_token = page.next_page_token;
            if page_token.is_none() || operations.len() >= limit {
                operations.truncate(limit);
                return Ok(operations);
            }
        }
    }
}
