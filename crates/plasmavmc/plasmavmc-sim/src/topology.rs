//! The size of the simulated cluster.

pub(crate) const NODES: usize = 3;
/// One guest on a shared disk and one on a local disk for each node.
pub(crate) const VMS: usize = 2 * NODES;
/// Number of control planes.
pub(crate) const CONTROLS: usize = 2;

/// Number of Chainfire members.
pub(crate) const MEMBERS: usize = 3;
