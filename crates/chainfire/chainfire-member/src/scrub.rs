//! What a running member does when its scrub finds damage, or when its state differs from the majority's.

use hearth_service::tasks::{TaskError, chain};
use replica_repair::IdentityFiles;

use crate::{
    members::rebuild::OtherMembers,
    node::Node,
    peer::{consistency, dialer::Dialer},
};

pub(crate) const IDENTITY_FILES: IdentityFiles = IdentityFiles(&["member", "incarnation", "raft/DISK"]);

/// Returns once the member must stop, with the reason.
pub(crate) async fn run(node: &Node, dialer: &Dialer) -> TaskError {
    if node.config.is_standalone() {
        return run_standalone(node).await;
    }
    let others = OtherMembers {
        settings: &node.config,
        data_dir: &node.data_dir,
        dialer,
    };
    let data_dir = node.data_dir.clone();
    let guard = node
        .scrubber
        .guard(&others, move |reader| IDENTITY_FILES.mend(&data_dir, reader));
    tokio::select! {
        damage = guard => damage.into(),
        diverged = consistency::run(node) => {
            if let Err(error) = replica_repair::record_divergence(&node.data_dir, &diverged.to_string()) {
                tracing::warn!(error = chain(&error), "cannot record the damage");
            }
            diverged.into()
        }
    }
}

/// A standalone member does not replace itself, because its operator's tools own the member list. It raises
/// etcd's CORRUPT alarm and stops. The only member of a cluster keeps running, so that it can be backed up.
async fn run_standalone(node: &Node) -> TaskError {
    let reason = tokio::select! {
        reason = node.scrubber.find_damage() => reason,
        diverged = consistency::run(node) => diverged.to_string(),
    };
    consistency::raise_corrupt_alarm(node, node.id).await;
    let is_only_member = node.membership.borrow().members.len() == 1;
    if is_only_member {
        tracing::error!("{reason}; save what can be read, and restore a snapshot");
        node.scrubber.cancel_check_at_start();
        return std::future::pending().await;
    }
    format!("{reason}; {}", crate::error::STANDALONE_DAMAGE_ADVICE).into()
}
