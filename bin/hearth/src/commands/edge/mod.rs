//! Commands for external addresses: floating IPs, IP pools and load balancers.

pub(super) mod floating_ip;
pub(super) mod ip_pool;
pub(super) mod load_balancer;
