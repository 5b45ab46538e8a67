//! External addresses in the background: a cache kept by watch, the plan that each agent gets from it, and the placement of
//! load balancers.

mod cache;
pub(crate) mod placement;
mod plan;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use cache::EdgeCache;
pub(crate) use plan::status_record;
pub(crate) use state::VmSummary;
