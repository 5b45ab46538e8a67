//! Events in a cluster's life: first start, first administrator, upgrade, restore, and periodic clean-up.

mod bootstrap;
mod feature_level;
pub(crate) mod restore;
pub(crate) mod setup;
mod sweep;
