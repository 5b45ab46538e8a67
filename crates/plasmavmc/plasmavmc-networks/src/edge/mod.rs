//! IP pools, floating IPs, port forwards and load balancers.

pub mod allocate;
pub mod floating_ip;
pub mod forward;
pub mod load_balancer;
pub mod load_balancer_settings;
mod node_ports;
pub mod overlap;
pub mod pool;
pub mod project;
pub mod quota;
