//! External addresses.

pub(super) mod floating_ip;
pub(super) mod ip_pool;
pub(super) mod load_balancer;
