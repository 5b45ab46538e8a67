//! Client calls for IP pools, floating IPs, port forwards and load balancers.

use std::net::IpAddr;

use hearth_types::Name;
use reqwest::Method;

use super::floating_ip::{
    FloatingIp, FloatingIpAttach, FloatingIpCreate, FloatingIpList, FloatingIpUpdate, NetworkQuota,
    NetworkQuotaLimits, PortForward, PortForwardCreate, PortForwardList, TransportProtocol,
};
use super::load_balancer::{LoadBalancer, LoadBalancerCreate, LoadBalancerList, LoadBalancerUpdate};
use super::pool::{IpPool, IpPoolCreate, IpPoolList, IpPoolUpdate};
use crate::rest::{ClientError, PlasmaClient};

impl PlasmaClient {
    /// Creates an IP pool.
    pub async fn create_ip_pool(&self, body: &IpPoolCreate) -> Result<IpPool, ClientError> {
        let request = self.rest.request(Method::POST, "/v1/ip-pools").json(body);
        self.mutate("creating an IP pool", request).await
    }

    /// Lists all IP pools.
    pub async fn list_ip_pools(&self) -> Result<IpPoolList, ClientError> {
        let request = self.rest.list_request("/v1/ip-pools");
        self.call("listing IP pools", request).await
    }

    /// Lists the IP pools that a project may allocate from.
    pub async fn list_project_ip_pools(&self, project: &Name) -> Result<IpPoolList, ClientError> {
        let path = format!("/v1/projects/{project}/ip-pools");
        let request = self.rest.list_request(&path);
        self.call("listing IP pools", request).await
    }

    /// Gets an IP pool with its allocations.
    pub async fn get_ip_pool(&self, name: &Name) -> Result<IpPool, ClientError> {
        let path = format!("/v1/ip-pools/{name}");
        let request = self.rest.request(Method::GET, &path);
        self.call("reading an IP pool", request).await
    }

    /// Updates an IP pool.
    pub async fn update_ip_pool(&self, name: &Name, body: &IpPoolUpdate) -> Result<IpPool, ClientError> {
        let path = format!("/v1/ip-pools/{name}");
        let request = self.rest.request(Method::PATCH, &path).json(body);
        self.mutate("updating an IP pool", request).await
    }

    /// Deletes an IP pool that has no allocations.
    pub async fn delete_ip_pool(&self, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/ip-pools/{name}")).await
    }

    /// Deletes the floating IP or load balancer that holds an address, in any project.
    pub async fn release_ip_pool_address(&self, name: &Name, address: IpAddr) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/ip-pools/{name}/addresses/{address}"))
            .await
    }

    /// Allocates a floating IP.
    pub async fn create_floating_ip(
        &self,
        project: &Name,
        body: &FloatingIpCreate,
    ) -> Result<FloatingIp, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips");
        let request = self.rest.request(Method::POST, &path).json(body);
        self.mutate("creating a floating IP", request).await
    }

    /// Lists a project's floating IPs.
    pub async fn list_floating_ips(&self, project: &Name) -> Result<FloatingIpList, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips");
        let request = self.rest.list_request(&path);
        self.call("listing floating IPs", request).await
    }

    /// Gets a floating IP.
    pub async fn get_floating_ip(&self, project: &Name, name: &Name) -> Result<FloatingIp, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips/{name}");
        let request = self.rest.request(Method::GET, &path);
        self.call("reading a floating IP", request).await
    }

    /// Updates a floating IP.
    pub async fn update_floating_ip(
        &self,
        project: &Name,
        name: &Name,
        body: &FloatingIpUpdate,
    ) -> Result<FloatingIp, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips/{name}");
        let request = self.rest.request(Method::PATCH, &path).json(body);
        self.mutate("updating a floating IP", request).await
    }

    /// Attaches a floating IP to a VM, moving it if it is attached to another VM.
    pub async fn attach_floating_ip(
        &self,
        project: &Name,
        name: &Name,
        body: &FloatingIpAttach,
    ) -> Result<FloatingIp, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips/{name}/attach");
        let request = self.rest.request(Method::POST, &path).json(body);
        self.mutate("attaching a floating IP", request).await
    }

    /// Detaches a floating IP.
    pub async fn detach_floating_ip(&self, project: &Name, name: &Name) -> Result<FloatingIp, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips/{name}/detach");
        let request = self.rest.request(Method::POST, &path);
        self.mutate("detaching a floating IP", request).await
    }

    /// Releases a floating IP that is not in use.
    pub async fn delete_floating_ip(&self, project: &Name, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/projects/{project}/floating-ips/{name}"))
            .await
    }

    /// Forwards ports of the floating IP `name` to a VM.
    pub async fn create_port_forward(
        &self,
        project: &Name,
        name: &Name,
        body: &PortForwardCreate,
    ) -> Result<PortForward, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips/{name}/forwards");
        let request = self.rest.request(Method::POST, &path).json(body);
        self.mutate("creating a port forward", request).await
    }

    /// Lists the port forwards of the floating IP `name`.
    pub async fn list_port_forwards(
        &self,
        project: &Name,
        name: &Name,
    ) -> Result<PortForwardList, ClientError> {
        let path = format!("/v1/projects/{project}/floating-ips/{name}/forwards");
        let request = self.rest.list_request(&path);
        self.call("listing port forwards", request).await
    }

    /// Deletes the port forward that starts at `port`.
    pub async fn delete_port_forward(
        &self,
        project: &Name,
        name: &Name,
        protocol: TransportProtocol,
        port: u16,
    ) -> Result<(), ClientError> {
        self.send_delete(&format!(
            "/v1/projects/{project}/floating-ips/{name}/forwards/{protocol}/{port}"
        ))
        .await
    }

    /// Creates a load balancer.
    pub async fn create_load_balancer(
        &self,
        project: &Name,
        body: &LoadBalancerCreate,
    ) -> Result<LoadBalancer, ClientError> {
        let path = format!("/v1/projects/{project}/load-balancers");
        let request = self.rest.request(Method::POST, &path).json(body);
        self.mutate("creating a load balancer", request).await
    }

    /// Lists a project's load balancers.
    pub async fn list_load_balancers(&self, project: &Name) -> Result<LoadBalancerList, ClientError> {
        let path = format!("/v1/projects/{project}/load-balancers");
        let request = self.rest.list_request(&path);
        self.call("listing load balancers", request).await
    }

    /// Gets a load balancer.
    pub async fn get_load_balancer(&self, project: &Name, name: &Name) -> Result<LoadBalancer, ClientError> {
        let path = format!("/v1/projects/{project}/load-balancers/{name}");
        let request = self.rest.request(Method::GET, &path);
        self.call("reading a load balancer", request).await
    }

    /// Updates a load balancer.
    pub async fn update_load_balancer(
        &self,
        project: &Name,
        name: &Name,
        body: &LoadBalancerUpdate,
    ) -> Result<LoadBalancer, ClientError> {
        let path = format!("/v1/projects/{project}/load-balancers/{name}");
        let request = self.rest.request(Method::PATCH, &path).json(body);
        self.mutate("updating a load balancer", request).await
    }

    /// Deletes a load balancer and releases its address.
    pub async fn delete_load_balancer(&self, project: &Name, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/projects/{project}/load-balancers/{name}"))
            .await
    }

    /// Gets a project's quota of external addresses.
    pub async fn get_network_quota(&self, project: &Name) -> Result<NetworkQuota, ClientError> {
        let path = format!("/v1/projects/{project}/network-quota");
        let request = self.rest.request(Method::GET, &path);
        self.call("reading a quota", request).await
    }

    /// Sets a project's quota of external addresses.
    pub async fn set_network_quota(
        &self,
        project: &Name,
        body: &NetworkQuotaLimits,
    ) -> Result<NetworkQuota, ClientError> {
        let path = format!("/v1/projects/{project}/network-quota");
        let request = self.rest.request(Method::PUT, &path).json(body);
        self.mutate("setting a quota", request).await
    }
}
