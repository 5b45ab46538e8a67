//! Client calls for the trash.

use hearth_service::rest::segment;
use hearth_types::Name;
use reqwest::Method;

use super::{TrashItem, TrashList, TrashRestore};
use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Adoption, PageQuery, Vm, Volume};

fn item_path(project: &Name, id: &str) -> String {
    format!("/v1/projects/{project}/trash/{}", segment(id))
}

impl PlasmaClient {
    /// Lists a project's trash, oldest first.
    pub async fn list_trash(&self, project: &Name) -> Result<Vec<TrashItem>, ClientError> {
        let path = format!("/v1/projects/{project}/trash");
        let mut items = Vec::new();
        let mut page_token = None;
        loop {
            let query = PageQuery {
                page_size: None,
                page_token,
            };
            let page: TrashList = self
                .call("listing the trash", self.rest.list_request(&path).query(&query))
                .await?;
            items.extend(page.items);
            page_token = page.next_page_token;
            if page_token.is_none() {
                return Ok(items);
            }
        }
    }

    /// Gets a trash item by id.
    pub async fn get_trash_item(&self, project: &Name, id: &str) -> Result<TrashItem, ClientError> {
        self.call(
            "reading a trash item",
            self.rest.request(Method::GET, &item_path(project, id)),
        )
        .await
    }

    /// Restores a trash item. A restored VM is stopped.
    pub async fn restore_trash_item(
        &self,
        project: &Name,
        id: &str,
        request: &TrashRestore,
    ) -> Result<Adoption, ClientError> {
        let path = format!("{}/restore", item_path(project, id));
        self.mutate(
            "restoring a trash item",
            self.rest.request(Method::POST, &path).json(request),
        )
        .await
    }

    /// Permanently deletes a trash item. The node removes the data in the background.
    pub async fn purge_trash_item(&self, project: &Name, id: &str) -> Result<(), ClientError> {
        self.send_delete(&item_path(project, id)).await
    }

    /// Deletes a VM like [`Self::delete_vm`], but bypasses the trash.
    pub async fn purge_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}?purge=true");
        self.mutate("deleting a VM", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Deletes a volume like [`Self::delete_volume`], but bypasses the trash.
    pub async fn purge_volume(&self, project: &Name, volume: &Name) -> Result<Volume, ClientError> {
        let path = format!("/v1/projects/{project}/volumes/{volume}?purge=true");
        self.mutate("deleting a volume", self.rest.request(Method::DELETE, &path))
            .await
    }
}
