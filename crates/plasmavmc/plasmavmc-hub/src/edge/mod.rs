//! External addresses in the background: a cache kept by watch, the plan that each agent gets from it, and the placement of
//! load balancers.

pub mod cache;
pub mod placement;
pub mod plan;
pub mod state;
#[cfg(test)]
mod tests;

pub use cache::EdgeCache;
pub use plan::status_record;
pub use state::VmSummary;
