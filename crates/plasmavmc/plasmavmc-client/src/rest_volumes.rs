//! Client calls for volumes.

use hearth_types::Name;
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{PageQuery, Volume, VolumeAttach, VolumeCreate, VolumeList, VolumeResize};

fn volume_path(project: &Name, volume: &Name, action: &str) -> String {
    format!("/v1/projects/{project}/volumes/{volume}{action}")
}

impl PlasmaClient {
    /// Creates a volume.
    pub async fn create_volume(&self, project: &Name, volume: &VolumeCreate) -> Result<Volume, ClientError> {
        let path = format!("/v1/projects/{project}/volumes");
        self.mutate(
            "creating a volume",
            self.rest.request(Method::POST, &path).json(volume),
        )
        .await
    }

    /// Lists one page of a project's volumes.
    pub async fn list_volumes(&self, project: &Name, page: &PageQuery) -> Result<VolumeList, ClientError> {
        let path = format!("/v1/projects/{project}/volumes");
        self.call("listing volumes", self.rest.list_request(&path).query(page))
            .await
    }

    /// Lists up to `limit` of a project's volumes, following pagination.
    pub async fn all_volumes(&self, project: &Name, limit: usize) -> Result<Vec<Volume>, ClientError> {
        let volumes = self.all_volume_details(project, limit).await?;
        Ok(volumes.into_iter().map(|details| details.volume).collect())
    }

    /// Gets a volume by name.
    pub async fn get_volume(&self, project: &Name, volume: &Name) -> Result<Volume, ClientError> {
        let path = volume_path(project, volume, "");
        self.call("reading a volume", self.rest.request(Method::GET, &path))
            .await
    }

    /// Attaches a volume to a VM.
    pub async fn attach_volume(
        &self,
        project: &Name,
        volume: &Name,
        vm: &str,
    ) -> Result<Volume, ClientError> {
        let path = volume_path(project, volume, "/attach");
        let request = VolumeAttach { vm: vm.to_owned() };
        self.mutate(
            "attaching a volume",
            self.rest.request(Method::POST, &path).json(&request),
        )
        .await
    }

    /// Detaches a volume from its VM.
    pub async fn detach_volume(&self, project: &Name, volume: &Name) -> Result<Volume, ClientError> {
        let path = volume_path(project, volume, "/detach");
        self.mutate("detaching a volume", self.rest.request(Method::POST, &path))
            .await
    }

    /// Grows a volume to `size_bytes`.
    pub async fn resize_volume(
        &self,
        project: &Name,
        volume: &Name,
        size_bytes: u64,
    ) -> Result<Volume, ClientError> {
        let path = volume_path(project, volume, "/resize");
        let request = VolumeResize { size_bytes };
        self.mutate(
            "resizing a volume",
            self.rest.request(Method::POST, &path).json(&request),
        )
        .await
    }

    /// Deletes a volume. Fails if it is attached to a VM.
    pub async fn delete_volume(&self, project: &Name, volume: &Name) -> Result<Volume, ClientError> {
        let path = volume_path(project, volume, "");
        self.mutate("deleting a volume", self.rest.request(Method::DELETE, &path))
            .await
    }
}
