//! The limits on the records that self-registration and forward auth store for anonymous callers.

use std::time::Duration;

use crate::limiter::RequestLimiter;

/// Enough for a classroom behind one address.
const REGISTRATION_BURST: u32 = 30;
const REGISTRATION_REFILL: Duration = Duration::from_secs(120);
/// All users of an application may share the address of its reverse proxy.
const LONG_LINK_BURST: u32 = 100;
const LONG_LINK_REFILL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct AnonymousWriteLimits {
    pub(crate) registrations: RequestLimiter,
    /// Held while a request counts the pending registrations and adds one.
    pub(crate) registration_lock: tokio::sync::Mutex<()>,
    pub(crate) long_links: RequestLimiter,
}

impl Default for AnonymousWriteLimits {
    fn default() -> Self {
        Self {
            registrations: RequestLimiter::new(REGISTRATION_BURST, REGISTRATION_REFILL),
            registration_lock: tokio::sync::Mutex::default(),
            long_links: RequestLimiter::new(LONG_LINK_BURST, LONG_LINK_REFILL),
        }
    }
}
