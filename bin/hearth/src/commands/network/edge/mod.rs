//! Commands for external addresses: floating IPs, IP pools and load balancers.

pub(crate) mod floating_ip;
pub(crate) mod ip_pool;
pub(crate) mod load_balancer;
