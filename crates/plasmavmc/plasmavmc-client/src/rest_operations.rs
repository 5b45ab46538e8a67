//! The typed client's calls for operations.

use hearth_types::{Name, PageToken};
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Operation, OperationList, PageQuery};

/// Operations asked for at once.
const PAGE: u32 = 500;

fn path(project: Option<&Name>, id: &str) -> String {
    // An id is a part of the address: what cannot be one is not sent.
    let id = id.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    let project = project
        .map(|project| format!("/projects/{project}"))
        .unwrap_or_default();
    format!("/v1{project}/operations/{id}")
}

impl PlasmaClient {
    /// Cancels an operation of a project or, without one, of the cluster. It fails once its work has stopped.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn cancel_operation(&self, project: Option<&Name>, id: &str) -> Result<Operation, ClientError> {
        let request = self.rest.request(Method::POST, &(path(project, id) + "/cancel"));
        self.change("cancelling an operation", request).await
    }

    /// One operation of the cluster.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_cluster_operation(&self, id: &str) -> Result<Operation, ClientError> {
        self.call(
            "reading an operation",
            self.rest.request(Method::GET, &path(None, id)),
        )
        .await
    }

    /// The recent operations of the cluster, oldest first and at most `limit`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn cluster_operations(&self, limit: usize) -> Result<Vec<Operation>, ClientError> {
        self.operations_at("/v1/operations", limit).await
    }

    /// One operation.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_operation(&self, project: &Name, id: &str) -> Result<Operation, ClientError> {
        let path = path(Some(project), id);
        self.call("reading an operation", self.rest.request(Method::GET, &path))
            .await
    }

    /// One page of a project's operations, oldest first.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_operations(
        &self,
        project: &Name,
        page: &PageQuery,
    ) -> Result<OperationList, ClientError> {
        let path = format!("/v1/projects/{project}/operations");
        self.call(
            "listing operations",
            self.rest.request(Method::GET, &path).query(page),
        )
        .await
    }

    /// All operations of a project that are remembered, at most `limit`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn all_operations(&self, project: &Name, limit: usize) -> Result<Vec<Operation>, ClientError> {
        self.operations_at(&format!("/v1/projects/{project}/operations"), limit)
            .await
    }

    async fn operations_at(&self, path: &str, limit: usize) -> Result<Vec<Operation>, ClientError> {
        let mut all = Vec::new();
        let mut page_token: Option<PageToken> = None;
        loop {
            let page = PageQuery {
                page_size: Some(PAGE),
                page_token,
            };
            let request = self.rest.request(Method::GET, path).query(&page);
            let page: OperationList = self.call("listing operations", request).await?;
            all.extend(page.items);
            page_token = page.next_page_token;
            if page_token.is_none() || all.len() >= limit {
                all.truncate(limit);
                return Ok(all);
            }
        }
    }
}
