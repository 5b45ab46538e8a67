//! Background handling of external addresses (floating IPs and load balancers): a cache that follows a
//! Chainfire watch, the per-node plans computed from it, and the placement of load balancers.

pub mod cache;
pub mod placement;
pub mod plan;
pub mod state;
#[cfg(test)]
mod tests;

pub use cache::EdgeCache;
pub use plan::status_record;
pub use state::VmSummary;
