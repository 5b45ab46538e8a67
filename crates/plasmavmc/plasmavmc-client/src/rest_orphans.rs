//! Client calls for orphans: VMs and volumes that exist on a node but belong to no project.

use hearth_service::rest::segment;
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Adoption, OrphanAdopt, OrphanList};

impl PlasmaClient {
    /// Lists the VMs and volumes that belong to no project.
    pub async fn list_orphans(&self) -> Result<OrphanList, ClientError> {
        self.call("listing orphans", self.rest.list_request("/v1/orphans"))
            .await
    }

    /// Adopts an orphan into a project.
    pub async fn adopt_orphan(&self, id: &str, request: &OrphanAdopt) -> Result<Adoption, ClientError> {
        let path = format!("/v1/orphans/{}/adopt", segment(id));
        self.mutate(
            "adopting an orphan",
            self.rest.request(Method::POST, &path).json(request),
        )
        .await
    }

    /// Deletes an orphan and its data. The node performs the deletion in the background.
    pub async fn delete_orphan(&self, id: &str) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/orphans/{}", segment(id))).await
    }
}
