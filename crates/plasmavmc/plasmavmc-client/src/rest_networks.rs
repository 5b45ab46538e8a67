//! Client calls for the private networks of projects.

use hearth_types::Name;
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Network, NetworkCreate, NetworkList};

impl PlasmaClient {
    /// Creates a private network.
    pub async fn create_network(
        &self,
        project: &Name,
        network: &NetworkCreate,
    ) -> Result<Network, ClientError> {
        let path = format!("/v1/projects/{project}/networks");
        self.mutate(
            "creating a network",
            self.rest.request(Method::POST, &path).json(network),
        )
        .await
    }

    /// Lists the networks of a project. The `vms` field of each is left empty.
    pub async fn list_networks(&self, project: &Name) -> Result<NetworkList, ClientError> {
        let path = format!("/v1/projects/{project}/networks");
        self.call("listing networks", self.rest.list_request(&path)).await
    }

    /// Gets a network, including the names of its VMs.
    pub async fn get_network(&self, project: &Name, network: &Name) -> Result<Network, ClientError> {
        let path = format!("/v1/projects/{project}/networks/{network}");
        self.call("reading a network", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a network. Fails if it still has VMs.
    pub async fn delete_network(&self, project: &Name, network: &Name) -> Result<(), ClientError> {
        let path = format!("/v1/projects/{project}/networks/{network}");
        self.send_delete(&path).await
    }
}
