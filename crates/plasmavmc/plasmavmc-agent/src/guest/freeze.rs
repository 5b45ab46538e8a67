//! Freezing a guest's file systems for a snapshot or an export.
//!
//! ```text
//!   (new) --> ThawDue --thawed--> Thawed --freeze--> Held --thaw, drop or MAX_FROZEN--> ThawDue
//! ```
//!
//! Nothing is journaled. Each guest starts in `ThawDue`, so one that was left frozen by a crashed agent, or that migrated
//! here frozen, is thawed as soon as its guest agent responds.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_hypervisor::{GuestAgent, GuestAgentError, MachineId};
use tokio::time::{Instant, timeout};

use super::{Guest, GuestError, Guests, lock};

/// A guest is thawed after this time even if its [`Freeze`] is still held.
const MAX_FROZEN: Duration = Duration::from_secs(60);
/// How long [`Freeze::thaw`] waits. After that, the guest's maintenance task takes over.
const THAW_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FreezeState {
    #[default]
    ThawDue,
    Thawed,
    /// The time also identifies the holder.
    Held {
        since: Instant,
    },
}

/// The consistency of what was captured between freeze and thaw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// The guest's file systems were flushed and frozen.
    FileSystem,
    /// As after a power failure, for this reason.
    Crash(String),
}

/// Keeps a guest frozen, if that was possible. Dropping it thaws the guest in the background.
#[derive(Debug)]
#[must_use = "dropping it thaws the guest"]
pub(crate) struct Freeze(Result<Hold, String>);

#[derive(Debug)]
struct Hold {
    guest: Arc<Guest>,
    since: Instant,
    file_systems: u32,
}

impl Hold {
    fn is_current(&self) -> bool {
        lock(&self.guest.state).freeze == FreezeState::Held { since: self.since }
    }

    async fn thaw(&self) -> Result<u32, GuestError> {
        let mut agent = self.guest.lock_agent().await?;
        if !self.is_current() {
            return Ok(0);
        }
        let thawed = agent.thaw().await?;
        lock(&self.guest.state).freeze = FreezeState::Thawed;
        Ok(thawed)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = lock(&self.guest.state);
        if state.freeze == (FreezeState::Held { since: self.since }) {
            state.freeze = FreezeState::ThawDue;
            self.guest.wake.notify_one();
        }
    }
}

impl Freeze {
    /// A guest that was not frozen, for this reason.
    pub(crate) fn skipped(reason: impl ToString) -> Self {
        Self(Err(reason.to_string()))
    }

    /// Thaws the guest, and reports whether it stayed frozen until now.
    pub(crate) async fn thaw(self) -> Consistency {
        let hold = match self.0 {
            Ok(hold) => hold,
            Err(reason) => return Consistency::Crash(reason),
        };
        let early = || Consistency::Crash("the guest was thawed too early".to_owned());
        if !hold.is_current() {
            return early();
        }
        match timeout(THAW_TIMEOUT, hold.thaw()).await {
            // The guest has rebooted, or Windows has given up: it holds writes for ten seconds at most.
            Ok(Ok(0)) if hold.file_systems > 0 => early(),
            Ok(Err(GuestError::NoAgent | GuestError::Agent(GuestAgentError::Rejected(_)))) => early(),
            _ => Consistency::FileSystem,
        }
    }
}

impl Guests {
    /// Freezes a guest's file systems if its guest agent can. Returns at once if there is none.
    pub(crate) async fn freeze(&self, id: &MachineId) -> Freeze {
        let frozen = async {
            let guest = self.get(id)?;
            guest.while_connected(guest.clone().freeze()).await
        };
        frozen.await.map_or_else(Freeze::skipped, |hold| Freeze(Ok(hold)))
    }
}

impl Guest {
    async fn freeze(self: Arc<Self>) -> Result<Hold, GuestError> {
        let mut agent = self.agent().await?;
        // Before the request: a guest may freeze after the request has failed or was cancelled.
        let mut hold = Hold {
            guest: self.clone(),
            since: Instant::now(),
            file_systems: 0,
        };
        lock(&self.state).freeze = FreezeState::Held { since: hold.since };
        self.wake.notify_one();
        let frozen = agent.freeze().await;
        hold.file_systems =
            frozen.inspect_err(|error| tracing::warn!(vm = %self.id, %error, "cannot freeze the guest"))?;
        Ok(hold)
    }

    /// Thaws a guest that nobody holds frozen. Returns whether it is thawed.
    pub(super) async fn thaw_if_due(&self, agent: &mut GuestAgent) -> Result<bool, GuestAgentError> {
        {
            let mut state = lock(&self.state);
            match state.freeze {
                FreezeState::Thawed => return Ok(true),
                FreezeState::Held { since } if since.elapsed() < MAX_FROZEN => return Ok(false),
                FreezeState::Held { .. } | FreezeState::ThawDue => state.freeze = FreezeState::ThawDue,
            }
        }
        match agent.thaw().await {
            // A guest agent that rejects the command does not freeze either.
            Ok(0) | Err(GuestAgentError::Rejected(_)) => {}
            Ok(file_systems) => tracing::info!(vm = %self.id, file_systems, "thawed the guest"),
            Err(error) => return Err(error),
        }
        lock(&self.state).freeze = FreezeState::Thawed;
        Ok(true)
    }
}
