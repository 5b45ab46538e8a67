//! Client calls for security groups.

use hearth_types::Name;
use reqwest::Method;

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{
    SecurityGroup, SecurityGroupCreate, SecurityGroupList, SecurityRulesChange, Vm, VmSecurityGroups,
};

impl PlasmaClient {
    /// Creates a security group.
    pub async fn create_security_group(
        &self,
        project: &Name,
        group: &SecurityGroupCreate,
    ) -> Result<SecurityGroup, ClientError> {
        let path = format!("/v1/projects/{project}/security-groups");
        self.mutate(
            "creating a security group",
            self.rest.request(Method::POST, &path).json(group),
        )
        .await
    }

    /// Lists the security groups of a project. The `vms` field of each is left empty.
    pub async fn list_security_groups(&self, project: &Name) -> Result<SecurityGroupList, ClientError> {
        let path = format!("/v1/projects/{project}/security-groups");
        self.call("listing security groups", self.rest.list_request(&path))
            .await
    }

    /// Gets a security group, including the names of its VMs.
    pub async fn get_security_group(
        &self,
        project: &Name,
        group: &Name,
    ) -> Result<SecurityGroup, ClientError> {
        let path = format!("/v1/projects/{project}/security-groups/{group}");
        self.call("reading a security group", self.rest.request(Method::GET, &path))
            .await
    }

    /// Adds and removes rules of a security group.
    pub async fn change_security_rules(
        &self,
        project: &Name,
        group: &Name,
        change: &SecurityRulesChange,
    ) -> Result<SecurityGroup, ClientError> {
        let path = format!("/v1/projects/{project}/security-groups/{group}/rules");
        self.mutate(
            "changing a security group",
            self.rest.request(Method::POST, &path).json(change),
        )
        .await
    }

    /// Deletes a security group. Fails if a VM still uses it.
    pub async fn delete_security_group(&self, project: &Name, group: &Name) -> Result<(), ClientError> {
        let path = format!("/v1/projects/{project}/security-groups/{group}");
        self.send_delete(&path).await
    }

    /// Replaces the security groups of a VM.
    pub async fn set_vm_security_groups(
        &self,
        project: &Name,
        vm: &Name,
        groups: &VmSecurityGroups,
    ) -> Result<Vm, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/security-groups");
        self.mutate(
            "changing a VM's security groups",
            self.rest.request(Method::PUT, &path).json(groups),
        )
        .await
    }
}
