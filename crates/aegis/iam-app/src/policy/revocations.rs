//! Edits a principal's revocation list. The list names the sessions and keys whose access tokens every
//! service must refuse.

use aws_lc_rs::digest::{SHA256, digest};
use hearth_service::clock::now_s;
use hearth_types::PrincipalId;
use iam_client::{REVOCATIONS, Snapshot};
use uuid::Uuid;

use crate::store::Commit;

/// Returns the ID by which tokens refer to their *source*: the session, public key or federated identity for
/// which they were issued. A session is named by a UUID, which is used as it is. Any other source is hashed.
pub(crate) fn source_id(source: &str) -> Uuid {
    source.parse().unwrap_or_else(|_| {
        let hash = digest(&SHA256, source.as_bytes());
        Uuid::from_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
    })
}

impl Commit {
    /// Revokes the tokens of the `ended` sources, and accepts those of the `added` ones again. Must be
    /// committed as part of a policy change.
    pub(crate) fn update_revocations(
        self,
        snapshot: &Snapshot,
        owner: PrincipalId,
        ended: &[&str],
        added: &[&str],
    ) -> Self {
        let old = snapshot.revocations(owner);
        let before = old.cloned().unwrap_or_default();
        let mut list = before.clone();
        for source in ended {
            list.add(source_id(source), now_s());
        }
        for source in added {
            list.remove(source_id(source));
        }
        if list == before {
            return self;
        }
        self.replace(format!("{REVOCATIONS}{owner}"), old, Some(&list))
    }
}
