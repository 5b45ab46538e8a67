//! Writes imported users and their passwords, in batches if there are many.

use hearth_service::error::ApiError;
use iam_client::{OpContext, Snapshot};

use crate::aegis::Aegis;
use crate::crypto::random_bytes;
use crate::mutate::Plan;
use crate::store::Commit;

/// A password from an import file.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Password {
    Plain(String),
    /// A hash, in the format that Aegis stores.
    Hash(String),
}

/// An import of up to this many users gives each user its own transaction and audit record.
const MAX_UNBATCHED: usize = 100;
/// Users per transaction. A user takes up to 6 of a transaction's 128 operations.
const USERS_PER_BATCH: usize = 20;

/// Plans the change to one user. It is called again if the commit conflicts with a concurrent change.
type UserPlanner<'a, T> = &'a (dyn Fn(&Snapshot, &T) -> Result<Plan<()>, ApiError> + Sync);

/// Returns the hash to store for a password. Only a password in plain text is hashed.
pub(crate) async fn stored_hash(
    aegis: &Aegis,
    password: Option<&Password>,
) -> Result<Option<String>, ApiError> {
    Ok(match password {
        Some(Password::Plain(text)) => Some(aegis.inner.hashing.hash(text, random_bytes()?).await?),
        Some(Password::Hash(hash)) => Some(hash.clone()),
        None => None,
    })
}

/// Writes users, which must be distinct. Each user is written atomically with their status and credentials.
pub(crate) async fn write_users<T: Sync>(
    aegis: &Aegis,
    context: &OpContext,
    users: &[T],
    plan: UserPlanner<'_, T>,
) -> Result<(), ApiError> {
    let batch_size = if users.len() > MAX_UNBATCHED {
        USERS_PER_BATCH
    } else {
        1
    };
    for batch in users.chunks(batch_size) {
        aegis
            .mutate(context, |snapshot| {
                // A single user keeps the audit record of its own plan.
                if let [user] = batch {
                    return plan(snapshot, user);
                }

                // Merge the users' plans into one commit. Each is planned on top of those before it.
                let mut working_snapshot = snapshot.clone();
                let mut commit = Commit::default();
                let mut targets = Vec::new();
                for user in batch {
                    let planned = plan(&working_snapshot, user)?;
                    planned.commit.apply_to(&mut working_snapshot);
                    commit = commit.and(planned.commit);
                    targets.push(planned.target);
                }
                Ok(Plan {
                    value: (),
                    commit,
                    action: "user.import",
                    target: "root".to_owned(),
                    detail: targets.join(" "),
                })
            })
            .await?;
    }
    Ok(())
}
