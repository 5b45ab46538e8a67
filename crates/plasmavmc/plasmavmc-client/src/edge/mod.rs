//! External addresses: IP pools, floating IPs, port forwards and load balancers.

mod floating_ip;
mod load_balancer;
mod pool;
mod rest;

pub use floating_ip::{
    FloatingIp, FloatingIpAttach, FloatingIpCreate, FloatingIpList, FloatingIpUpdate, NetworkQuota,
    NetworkQuotaLimits, PortForward, PortForwardCreate, PortForwardList, TransportProtocol,
};
pub use load_balancer::{
    BackendHealth, HealthCheckProtocol, LoadBalancer, LoadBalancerBackend, LoadBalancerCreate,
    LoadBalancerHealthCheck, LoadBalancerList, LoadBalancerListener, LoadBalancerUpdate,
};
pub use plasmavmc_dns::addresses::{AddressKind, AddressName, published_address, published_value};
pub use pool::{IpPool, IpPoolAllocation, IpPoolCreate, IpPoolList, IpPoolUpdate};

/// Agent feature flag for serving external addresses.
pub const FEATURE: &str = "edge";
/// Agent feature flag for port forwards on a node's own address.
pub const NODE_ADDRESS_FEATURE: &str = "node_addresses";
