//! etcd's KV and Lease services, and the layers around all services. Watch is in [`crate::watch`].

pub(crate) mod call_metrics;
pub(crate) mod direct;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod oversize;
pub(crate) mod range_stream;
pub(crate) mod slow;
