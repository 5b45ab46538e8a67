//! The typed client's calls for projects' networks.

use hearth_types::Name;
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Network, NetworkCreate, NetworkList};

impl PlasmaClient {
    /// Creates a network.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn create_network(
        &self,
        project: &Name,
        network: &NetworkCreate,
    ) -> Result<Network, ClientError> {
        let path = format!("/v1/projects/{project}/networks");
        self.change(
            "creating a network",
            self.rest.request(Method::POST, &path).json(network),
        )
        .await
    }

    /// All networks of a project, without their VMs.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_networks(&self, project: &Name) -> Result<NetworkList, ClientError> {
        let path = format!("/v1/projects/{project}/networks");
        self.call("listing networks", self.rest.request(Method::GET, &path))
            .await
    }

    /// One network with its VMs.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_network(&self, project: &Name, network: &Name) -> Result<Network, ClientError> {
        let path = format!("/v1/projects/{project}/networks/{network}");
        self.call("reading a network", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a network that no VM is in.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_network(&self, project: &Name, network: &Name) -> Result<(), ClientError> {
        let path = format!("/v1/projects/{project}/networks/{network}");
        self.remove(&path).await
    }
}
