//! Freezing a guest's file systems for a snapshot or an export.
//!
//! ```text
//!   (new) --> ThawDue --thawed--> Thawed --freeze--> Held --thaw, drop or timeout--> ThawDue
//! ```
//!
//! The state is not stored on disk. Instead, each guest starts in `ThawDue` and is thawed as soon as its
//! guest agent responds. This covers a guest that a crash of this node's agent left frozen, and a guest that
//! migrated here while frozen.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_hypervisor::{GuestAgent, GuestAgentError, MachineId};
use tokio::time::{Instant, timeout};

use super::{Guest, GuestError, Guests, lock};

/// A guest is thawed after this time even if its [`Freeze`] is still held.
const MAX_FREEZE_DURATION: Duration = Duration::from_secs(60);
/// How long [`Freeze::thaw`] waits. After that, the guest's maintenance task takes over.
const THAW_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FreezeState {
    /// The guest may be frozen, and nothing needs it to be.
    #[default]
    ThawDue,
    Thawed,
    /// A [`Hold`] keeps the guest frozen. `since` also identifies that `Hold`.
    Held {
        since: Instant,
    },
}

/// The consistency of what was captured between freeze and thaw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// The guest's file systems were flushed and frozen.
    FileSystem,
    /// The data is only crash-consistent, as after a power failure. Holds the reason.
    Crash(String),
}

/// A guard that keeps a guest frozen, or the reason why the guest could not be frozen. Dropping it thaws the
/// guest in the background.
#[derive(Debug)]
#[must_use = "dropping it thaws the guest"]
pub(crate) struct Freeze(Result<Hold, String>);

/// Ownership of one freeze of a guest.
#[derive(Debug)]
struct Hold {
    guest: Arc<Guest>,
    since: Instant,
    /// The number of file systems that the guest agent froze.
    file_systems: u32,
}

impl Hold {
    /// Whether this freeze is still in force. It ends early after `MAX_FREEZE_DURATION`.
    fn is_current(&self) -> bool {
        lock(&self.guest.state).freeze == FreezeState::Held { since: self.since }
    }

    /// Thaws the guest and returns the number of file systems that were thawed. This is 0 if the freeze had
    /// already ended.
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
    /// Returns a `Freeze` that records why the guest was not frozen.
    pub(crate) fn skipped(reason: impl ToString) -> Self {
        Self(Err(reason.to_string()))
    }

    /// Thaws the guest, and reports whether it stayed frozen until now.
    pub(crate) async fn thaw(self) -> Consistency {
        let hold = match self.0 {
            Ok(hold) => hold,
            Err(reason) => return Consistency::Crash(reason),
        };
        let thawed_early = || Consistency::Crash("the guest was thawed too early".to_owned());
        if !hold.is_current() {
            return thawed_early();
        }
        match timeout(THAW_TIMEOUT, hold.thaw()).await {
            // Nothing was left to thaw. The guest has rebooted, or it is a Windows guest, which ends a freeze
            // by itself after ten seconds at most.
            Ok(Ok(0)) if hold.file_systems > 0 => thawed_early(),
            Ok(Ok(_thawed_count)) => Consistency::FileSystem,
            // The guest agent has exited or refuses to thaw, so the freeze cannot be trusted.
            Ok(Err(GuestError::NoAgent | GuestError::Agent(GuestAgentError::Rejected(_)))) => thawed_early(),
            // A timeout or another failure to thaw is no sign that the freeze ended early.
            Ok(Err(_)) | Err(_) => Consistency::FileSystem,
        }
    }
}

impl Guests {
    /// Flushes a container's file systems. Returns immediately if its guest agent is not running.
    pub(crate) async fn sync_container(&self, id: &MachineId) -> Result<(), GuestError> {
        let guest = self.get(id)?;
        let sync = async { Ok(guest.lock_thawed_agent().await?.sync_container().await?) };
        guest.while_connected(sync).await
    }

    /// Freezes a guest's file systems if its guest agent supports that. Returns immediately if there is no
    /// guest agent.
    pub(crate) async fn freeze(&self, id: &MachineId) -> Freeze {
        let attempt = async {
            let guest = self.get(id)?;
            guest.while_connected(guest.clone().freeze()).await
        };
        match attempt.await {
            Ok(hold) => Freeze(Ok(hold)),
            Err(error) => Freeze::skipped(error),
        }
    }
}

impl Guest {
    async fn freeze(self: Arc<Self>) -> Result<Hold, GuestError> {
        let mut agent = self.lock_thawed_agent().await?;
        // Create the hold before sending the request. The guest may still freeze after the request has failed
        // or was cancelled, and dropping the hold then schedules a thaw.
        let mut hold = Hold {
            guest: self.clone(),
            since: Instant::now(),
            file_systems: 0,
        };
        lock(&self.state).freeze = FreezeState::Held { since: hold.since };
        // The maintenance task enforces `MAX_FREEZE_DURATION`.
        self.wake.notify_one();
        let result = agent.freeze().await;
        hold.file_systems =
            result.inspect_err(|error| tracing::warn!(vm = %self.id, %error, "cannot freeze the guest"))?;
        Ok(hold)
    }

    /// Thaws the guest unless an unexpired `Hold` keeps it frozen. Returns whether the guest is thawed.
    pub(super) async fn thaw_if_due(&self, agent: &mut GuestAgent) -> Result<bool, GuestAgentError> {
        {
            let mut state = lock(&self.state);
            match state.freeze {
                FreezeState::Thawed => return Ok(true),
                FreezeState::Held { since } if since.elapsed() < MAX_FREEZE_DURATION => return Ok(false),
                FreezeState::Held { .. } | FreezeState::ThawDue => state.freeze = FreezeState::ThawDue,
            }
        }
        match agent.thaw().await {
            // The guest was not frozen. A guest agent that rejects the thaw command would also have rejected
            // the freeze command.
            Ok(0) | Err(GuestAgentError::Rejected(_)) => {}
            Ok(file_systems) => tracing::info!(vm = %self.id, file_systems, "thawed the guest"),
            Err(error) => return Err(error),
        }
        lock(&self.state).freeze = FreezeState::Thawed;
        Ok(true)
    }
}
