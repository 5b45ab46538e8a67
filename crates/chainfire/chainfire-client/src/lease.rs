//! Leases. Keys attached to a lease are deleted when its owner stops renewing it.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use hearth_service::tasks::{Kind, Tasks};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::{
    Client, Error, Result,
    conn::{CallKind, lease_stub, request},
    wire::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse,
    },
};

/// Number of renewals within one time to live.
const RENEWALS_PER_TTL: u32 = 3;
/// Pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A granted lease. Cloning the handle does not renew the lease.
#[derive(Debug, Clone)]
pub struct Lease {
    client: Client,
    id: i64,
    ttl_s: i64,
    granted_at: Instant,
}

/// Whether a lease is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseState {
    /// The server confirmed the lease. It is valid for at least `ttl_s` seconds after `sent_at`.
    Held {
        /// When the last confirmed renewal was sent.
        sent_at: Instant,
        /// Time to live granted by that renewal, in seconds.
        ttl_s: i64,
    },
    /// The lease expired, was revoked, or was not renewed in time. This state is final.
    Lost,
}

/// A handle for observing a lease that is renewed in the background. Dropping it does not stop the renewals.
#[derive(Debug, Clone)]
pub struct KeepAlive {
    state: watch::Receiver<LeaseState>,
}

impl KeepAlive {
    /// Returns the current state. If the process is paused after this call, a `Held` lease may expire
    /// unnoticed, so compare `sent_at` with the clock right before an action that requires the lease.
    pub fn state(&self) -> LeaseState {
        let state = *self.state.borrow();
        match state {
            LeaseState::Held { sent_at, ttl_s } if Instant::now() >= sent_at + seconds(ttl_s) => {
                LeaseState::Lost
            }
            state => state,
        }
    }

    /// Resolves when the lease is lost, or when the renewal task stops at shutdown.
    #[hearth_service::boxed]
    pub async fn lost(&mut self) {
        while *self.state.borrow_and_update() != LeaseState::Lost {
            if self.state.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Client {
    /// Grants a lease of `ttl_s` seconds (the server may raise it).
    #[hearth_service::boxed]
    pub async fn lease_grant(&self, ttl_s: i64) -> Result<Lease> {
        let granted_at = Instant::now();
        let reply = self
            .call(CallKind::Write, |channel| {
                // ID 0 lets the server choose the ID.
                let message = request(LeaseGrantRequest { ttl: ttl_s, id: 0 });
                async move { Ok(lease_stub(channel).lease_grant(message).await?.into_inner()) }
            })
            .await?;
        Ok(Lease {
            client: self.clone(),
            id: reply.id,
            ttl_s: reply.ttl,
            granted_at,
        })
    }

    /// Revokes a lease and deletes its keys.
    #[hearth_service::boxed]
    pub async fn lease_revoke(&self, id: i64) -> Result<()> {
        self.call(CallKind::Write, |channel| {
            let message = request(LeaseRevokeRequest { id });
            async move { Ok(lease_stub(channel).lease_revoke(message).await?.into_inner()) }
        })
        .await?;
        Ok(())
    }

    /// Renews a lease once and returns its new time to live in seconds.
    #[hearth_service::boxed]
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<i64> {
        let ttl = self
            .call(CallKind::Idempotent, |channel| {
                let message = request(futures::stream::iter([LeaseKeepAliveRequest { id }]));
                async move {
                    let mut replies = lease_stub(channel).lease_keep_alive(message).await?.into_inner();
                    match replies.next().await {
                        Some(reply) => Ok(reply?.ttl),
                        None => Err(tonic::Status::unavailable(
                            "the keep-alive stream ended without an answer",
                        )),
                    }
                }
            })
            .await?;
        // The server reports a missing lease with a TTL of 0, not with an error.
        if ttl <= 0 {
            Err(Error::LeaseNotFound)
        } else {
            Ok(ttl)
        }
    }

    /// Returns the remaining time of a lease and the keys attached to it.
    #[hearth_service::boxed]
    pub async fn lease_time_to_live(&self, id: i64) -> Result<LeaseTimeToLiveResponse> {
        let reply = self
            .call(CallKind::Idempotent, |channel| {
                let message = request(LeaseTimeToLiveRequest { id, keys: true });
                async move {
                    Ok(lease_stub(channel)
                        .lease_time_to_live(message)
                        .await?
                        .into_inner())
                }
            })
            .await?;
        // A missing or expired lease has a TTL of -1. Here 0 means that less than a second is left.
        if reply.ttl < 0 {
            Err(Error::LeaseNotFound)
        } else {
            Ok(reply)
        }
    }
}

impl Lease {
    /// Returns the lease ID, which puts use to attach keys.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Returns the granted time to live in seconds.
    pub fn ttl_s(&self) -> i64 {
        self.ttl_s
    }

    /// Renews the lease once and returns its new time to live in seconds.
    #[hearth_service::boxed]
    pub async fn keep_alive_once(&self) -> Result<i64> {
        self.client.lease_keep_alive_once(self.id).await
    }

    /// Renews the lease in a background task until it is lost or the process stops. The task does not revoke
    /// the lease; the owner should do that on a clean shutdown.
    pub fn keep_alive_in(&self, tasks: &Tasks) -> KeepAlive {
        let initial = LeaseState::Held {
            sent_at: self.granted_at,
            ttl_s: self.ttl_s,
        };
        let (state_tx, state) = watch::channel(initial);
        let state_tx = Arc::new(state_tx);
        let lease = self.clone();
        let shutdown = tasks.clone();
        tasks.spawn("lease keep-alive", Kind::Background, async move {
            tokio::select! {
                () = shutdown.stopping() => {}
                () = lease.renew_until_lost(&state_tx) => {}
            }
            Ok(())
        });
        KeepAlive { state }
    }

    /// Renews the lease periodically. Each TTL counts from when the renewal was sent, so that the client
    /// gives the lease up no later than the server does.
    async fn renew_until_lost(&self, state_tx: &watch::Sender<LeaseState>) {
        let mut sent_at = self.granted_at;
        let mut ttl = seconds(self.ttl_s);
        let mut renew_at = sent_at + ttl / RENEWALS_PER_TTL;
        loop {
            sleep_until(renew_at).await;
            let now = Instant::now();
            let expires_at = sent_at + ttl;
            if now >= expires_at {
                state_tx.send_replace(LeaseState::Lost);
                return;
            }
            let client = self.client.with_deadline(expires_at - now);
            match client.lease_keep_alive_once(self.id).await {
                Ok(ttl_s) => {
                    sent_at = now;
                    ttl = seconds(ttl_s);
                    renew_at = sent_at + ttl / RENEWALS_PER_TTL;
                    state_tx.send_replace(LeaseState::Held { sent_at, ttl_s });
                }
                Err(Error::LeaseNotFound) => {
                    state_tx.send_replace(LeaseState::Lost);
                    return;
                }
                Err(error) => {
                    tracing::warn!(%error, lease = self.id, "lease not renewed; trying again");
                    renew_at = Instant::now() + RETRY_PAUSE;
                }
            }
        }
    }

    /// Revokes the lease, which deletes its keys immediately.
    #[hearth_service::boxed]
    pub async fn revoke(self) -> Result<()> {
        self.client.lease_revoke(self.id).await
    }
}

fn seconds(ttl_s: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl_s).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_lease_is_lost_before_the_renewal_task_notices() {
        for (ttl_s, is_lost) in [(3600, false), (0, true)] {
            let sent_at = Instant::now();
            let (_sender, state) = watch::channel(LeaseState::Held { sent_at, ttl_s });
            let keep_alive = KeepAlive { state };
            assert_eq!(keep_alive.state() == LeaseState::Lost, is_lost);
        }
    }
}
