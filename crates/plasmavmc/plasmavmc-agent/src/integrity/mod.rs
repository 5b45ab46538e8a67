//! Checks the disks, replicas and cached images of this node. Each of them is a *copy*.
//!
//! ```text
//!   survey (quick, every 30 s) ───────┐
//!   scrub (paced, reads everything) ──┤
//!   a replica's task ─────────────────┼──> ledger (on disk) ──> control plane ──> API, `hearth status`
//!   errors that a guest meets ────────┘
//! ```
//!
//! Invariant: damage stays in the ledger until a check that began later finds the copy intact, or the copy is
//! replaced or removed.

mod disk;
mod image;
pub(crate) mod ledger;
mod progress;
mod scrub;
mod survey;

use std::sync::Arc;

use tokio::sync::watch;

use crate::node::Node;

/// Never returns.
pub(crate) async fn run(node: &Arc<Node>) {
    let (copies, on_survey) = watch::channel(Vec::new());
    tokio::join!(
        survey::repeat(node, copies),
        Box::pin(scrub::repeat(node, on_survey))
    );
}
