//! The typed client's calls for orphans.

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Adoption, OrphanAdopt, OrphanList};

impl PlasmaClient {
    /// Lists the VMs and volumes that belong to no project.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_orphans(&self) -> Result<OrphanList, ClientError> {
        let url = self.url("/v1/orphans");
        self.call("listing orphans", true, || self.http.get(&url)).await
    }

    /// Adopts an orphan into a project.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn adopt_orphan(&self, id: &str, request: &OrphanAdopt) -> Result<Adoption, ClientError> {
        let url = self.url(&format!("/v1/orphans/{id}/adopt"));
        self.change("adopting an orphan", || self.http.post(&url).json(request))
            .await
    }

    /// Deletes an orphan with its data. Its node does so in the background.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_orphan(&self, id: &str) -> Result<(), ClientError> {
        self.remove(&self.url(&format!("/v1/orphans/{id}"))).await
    }
}
