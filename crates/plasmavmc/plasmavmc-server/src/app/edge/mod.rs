//! IP pools, floating IPs, port forwards and load balancers.

mod allocate;
pub(crate) mod floating_ip;
pub(crate) mod forward;
pub(crate) mod load_balancer;
mod load_balancer_settings;
pub(crate) mod overlap;
pub(crate) mod pool;
mod project;
pub(crate) mod quota;
