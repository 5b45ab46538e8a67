//! Leader election. The candidate that creates the election key under its lease is the leader until the key
//! is deleted.
//!
//! The leader's *fencing token* is the key's create revision, which increases with every change of leader. A
//! process that was paused may still believe that it holds the lease. So either add [`Leadership::guard`] to
//! every write transaction, or pass the token to the component that performs the action and have it reject
//! smaller tokens.

use std::time::Duration;

use bytes::Bytes;

use crate::{Client, Compare, Error, Lease, Op, Result, Txn, WatchEvent, WatchOptions, WatchUpdate};

/// Delay before retrying a claim whose outcome is unknown.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// As the revision of a read, selects the current state.
const LATEST_REVISION: i64 = 0;

/// An election on one key. The holder of the key is the leader.
#[derive(Debug, Clone)]
pub struct Election {
    client: Client,
    key: Bytes,
}

/// One term of leadership, returned by [`Election::campaign`].
#[derive(Debug, Clone)]
pub struct Leadership {
    client: Client,
    key: Bytes,
    token: i64,
}

impl Client {
    /// Returns a handle for the election on `key`.
    pub fn election(&self, key: impl AsRef<[u8]>) -> Election {
        Election {
            client: self.clone(),
            key: Bytes::copy_from_slice(key.as_ref()),
        }
    }
}

impl Election {
    /// Waits until this candidate is the leader. `value` identifies the candidate. The caller must keep the
    /// lease alive.
    pub async fn campaign(&self, lease: &Lease, value: impl AsRef<[u8]>) -> Result<Leadership> {
        loop {
            let claim = Txn::new()
                .when([Compare::absent(&self.key)])
                .then([Op::put_with_lease(&self.key, value.as_ref(), lease.id())])
                .otherwise([Op::get(&self.key)]);
            let outcome = match self.client.txn(claim).await {
                // The claim may have been committed. If so, the retry finds the key under our lease.
                Err(Error::UnknownOutcome { .. }) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                other => other?,
            };
            if outcome.succeeded {
                return Ok(self.leadership(outcome.revision));
            }
            // The claim failed, so the transaction read the key instead.
            let current_holder = outcome.get(0);
            match current_holder {
                // An earlier claim under this lease has already won.
                Some(holder) if holder.lease == lease.id() => {
                    return Ok(self.leadership(holder.create_revision));
                }
                Some(_) => self.wait_until_vacant(outcome.revision + 1).await?,
                // Nobody holds the key, so claim it again at once.
                None => {}
            }
        }
    }

    fn leadership(&self, token: i64) -> Leadership {
        Leadership {
            client: self.client.clone(),
            key: self.key.clone(),
            token,
        }
    }

    /// Resolves when the key has been deleted at or after `from`.
    #[hearth_service::boxed]
    async fn wait_until_vacant(&self, from: i64) -> Result<()> {
        let mut watcher = self
            .client
            .watch_with(WatchOptions::key(&self.key).from_revision(from));
        loop {
            match watcher.next().await? {
                WatchUpdate::Events { events, .. } => {
                    if events
                        .iter()
                        .any(|event| matches!(event, WatchEvent::Delete { .. }))
                    {
                        return Ok(());
                    }
                }
                WatchUpdate::Progress { .. } => {}
                // The deletion may have been compacted away. Return so that the caller checks the key again.
                WatchUpdate::Compacted { .. } => return Ok(()),
            }
        }
    }
}

impl Leadership {
    /// Returns the fencing token: the key's create revision, which increases with every change of leader.
    pub fn token(&self) -> i64 {
        self.token
    }

    /// Returns a comparison that holds only during this term. Add it to every transaction that the leader
    /// makes.
    pub fn guard(&self) -> Compare {
        Compare::create_revision(&self.key).equal(self.token)
    }

    /// Resolves when this term ends, that is, when the key is deleted or belongs to another term.
    #[hearth_service::boxed]
    pub async fn lost(&self) -> Result<()> {
        loop {
            let current = self.client.get_at(&self.key, LATEST_REVISION).await?;
            if current.kv.is_none_or(|kv| kv.create_revision != self.token) {
                return Ok(());
            }
            let election = Election {
                client: self.client.clone(),
                key: self.key.clone(),
            };
            election.wait_until_vacant(current.revision + 1).await?;
        }
    }

    /// Steps down immediately. Does nothing if leadership was already lost.
    #[hearth_service::boxed]
    pub async fn resign(self) -> Result<()> {
        self.client
            .txn(Txn::new().when([self.guard()]).then([Op::delete(&self.key)]))
            .await?;
        Ok(())
    }
}
