//! Client calls for nodes, quotas, placement groups and placement explanations.

use hearth_types::Name;
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{
    Explanation, Group, GroupCreate, GroupList, Node, NodeList, NodeUpdate, NodeVmList, Quota, QuotaLimits,
    VmCreate,
};

impl PlasmaClient {
    /// Lists all nodes.
    pub async fn list_nodes(&self) -> Result<NodeList, ClientError> {
        self.call("listing nodes", self.rest.list_request("/v1/nodes"))
            .await
    }

    /// Gets a node by name.
    pub async fn get_node(&self, node: &Name) -> Result<Node, ClientError> {
        let path = format!("/v1/nodes/{node}");
        self.call("reading a node", self.rest.request(Method::GET, &path))
            .await
    }

    /// Lists the VMs on a node.
    pub async fn node_vms(&self, node: &Name) -> Result<NodeVmList, ClientError> {
        let path = format!("/v1/nodes/{node}/vms");
        self.call("listing a node's VMs", self.rest.list_request(&path))
            .await
    }

    /// Cordons, drains or uncordons a node, or sets its labels.
    pub async fn update_node(&self, node: &Name, change: &NodeUpdate) -> Result<Node, ClientError> {
        let path = format!("/v1/nodes/{node}");
        self.mutate(
            "changing a node",
            self.rest.request(Method::PATCH, &path).json(change),
        )
        .await
    }

    /// Deletes the record of a node. The node must be down and have no VMs or volumes.
    pub async fn delete_node(&self, node: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/nodes/{node}")).await
    }

    /// Gets a project's quota limits and current usage.
    pub async fn get_quota(&self, project: &Name) -> Result<Quota, ClientError> {
        let path = format!("/v1/projects/{project}/quota");
        self.call("reading a quota", self.rest.request(Method::GET, &path))
            .await
    }

    /// Sets a project's quota limits.
    pub async fn set_quota(&self, project: &Name, limits: &QuotaLimits) -> Result<Quota, ClientError> {
        let path = format!("/v1/projects/{project}/quota");
        self.mutate(
            "setting a quota",
            self.rest.request(Method::PUT, &path).json(limits),
        )
        .await
    }

    /// Creates a placement group.
    pub async fn create_group(&self, project: &Name, group: &GroupCreate) -> Result<Group, ClientError> {
        let path = format!("/v1/projects/{project}/groups");
        self.mutate(
            "creating a group",
            self.rest.request(Method::POST, &path).json(group),
        )
        .await
    }

    /// Lists the placement groups of a project, without their members.
    pub async fn list_groups(&self, project: &Name) -> Result<GroupList, ClientError> {
        let path = format!("/v1/projects/{project}/groups");
        self.call("listing groups", self.rest.list_request(&path)).await
    }

    /// Gets a placement group, including its members.
    pub async fn get_group(&self, project: &Name, group: &Name) -> Result<Group, ClientError> {
        let path = format!("/v1/projects/{project}/groups/{group}");
        self.call("reading a group", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a placement group. Fails if it still has members.
    pub async fn delete_group(&self, project: &Name, group: &Name) -> Result<(), ClientError> {
        let path = format!("/v1/projects/{project}/groups/{group}");
        self.send_delete(&path).await
    }

    /// Explains where the scheduler would place a new VM, without creating it.
    pub async fn explain_creation(
        &self,
        project: &Name,
        request: &VmCreate,
    ) -> Result<Explanation, ClientError> {
        let path = format!("/v1/projects/{project}/explain");
        self.call(
            "explaining a placement",
            self.rest.request(Method::POST, &path).json(request),
        )
        .await
    }

    /// Explains how the scheduler would rate each node if it placed an existing VM now.
    pub async fn explain_vm(&self, project: &Name, vm: &Name) -> Result<Explanation, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/explain");
        self.call("explaining a placement", self.rest.request(Method::GET, &path))
            .await
    }
}
