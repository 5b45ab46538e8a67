//! The lifetimes of browser and CLI sessions: their defaults, their limits, and the deadlines that follow.

use hearth_service::error::ApiError;
use hearth_text::format::duration;
use iam_client::records::SignInSettingsRecord;
use iam_client::wire::settings::SignInSettingsUpdate;

use crate::aegis::Aegis;
use crate::errors::invalid;

const MINUTE_S: u64 = 60;
const HOUR_S: u64 = 60 * MINUTE_S;
const DAY_S: u64 = 24 * HOUR_S;

const DEFAULT_SESSION_LIFETIME_S: u64 = 12 * HOUR_S;
const DEFAULT_REMEMBER_ME_LIFETIME_S: u64 = 30 * DAY_S;
const DEFAULT_CLI_LIFETIME_S: u64 = 30 * DAY_S;
const DEFAULT_CLI_IDLE_TIMEOUT_S: u64 = 7 * DAY_S;
const NO_IDLE_TIMEOUT: u64 = 0;

const MIN_BROWSER_LIFETIME_S: u64 = 5 * MINUTE_S;
/// The CLI uses its session only when its access token expires, which takes up to 10 minutes.
const MIN_CLI_LIFETIME_S: u64 = 15 * MINUTE_S;
const MAX_LIFETIME_S: u64 = 365 * DAY_S;

/// The cluster's session lifetimes, with the defaults filled in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionLifetimes {
    pub(crate) browser_s: u64,
    pub(crate) browser_idle_s: u64,
    pub(crate) offers_remember_me: bool,
    pub(crate) remembered_s: u64,
    pub(crate) cli_s: u64,
    pub(crate) cli_idle_s: u64,
}

impl SessionLifetimes {
    pub(crate) fn of(settings: &SignInSettingsRecord) -> Self {
        Self {
            browser_s: settings.session_lifetime_s.unwrap_or(DEFAULT_SESSION_LIFETIME_S),
            browser_idle_s: settings.session_idle_timeout_s.unwrap_or(NO_IDLE_TIMEOUT),
            offers_remember_me: settings.remember_me,
            remembered_s: settings
                .remember_me_lifetime_s
                .unwrap_or(DEFAULT_REMEMBER_ME_LIFETIME_S),
            cli_s: settings.cli_session_lifetime_s.unwrap_or(DEFAULT_CLI_LIFETIME_S),
            cli_idle_s: settings
                .cli_session_idle_timeout_s
                .unwrap_or(DEFAULT_CLI_IDLE_TIMEOUT_S),
        }
    }

    /// Returns when a browser session ends if it is used at `now_ms` and never again. A remembered session
    /// counts as an ordinary one once "Remember me" is turned off.
    pub(crate) fn browser_end_ms(&self, signed_in_s: u64, remembered: bool, now_ms: u64) -> u64 {
        if remembered && self.offers_remember_me {
            return (signed_in_s + self.remembered_s) * 1000;
        }
        let end_ms = (signed_in_s + self.browser_s) * 1000;
        if self.browser_idle_s == NO_IDLE_TIMEOUT {
            return end_ms;
        }
        end_ms.min(now_ms + self.browser_idle_s * 1000)
    }
}

fn check_range(what: &str, seconds: Option<u64>, min_s: u64) -> Result<(), ApiError> {
    match seconds {
        Some(seconds) if !(min_s..=MAX_LIFETIME_S).contains(&seconds) => {
            let min = duration(min_s);
            let max_days = MAX_LIFETIME_S / DAY_S;
            Err(invalid(format!(
                "the {what} must be between {min} and {max_days} days, not {seconds} s"
            )))
        }
        _ => Ok(()),
    }
}

/// Refuses an update with a lifetime or timeout that is out of range.
pub(super) fn check_lifetimes(update: &SignInSettingsUpdate) -> Result<(), ApiError> {
    let idle_timeout_s = update
        .session_idle_timeout_s
        .filter(|seconds| *seconds != NO_IDLE_TIMEOUT);
    check_range(
        "session lifetime",
        update.session_lifetime_s,
        MIN_BROWSER_LIFETIME_S,
    )?;
    check_range("idle timeout", idle_timeout_s, MIN_BROWSER_LIFETIME_S)
        .map_err(|error| error.hint("0 turns the idle timeout off"))?;
    check_range(
        "lifetime of a remembered session",
        update.remember_me_lifetime_s,
        MIN_BROWSER_LIFETIME_S,
    )?;
    check_range(
        "lifetime of a CLI session",
        update.cli_session_lifetime_s,
        MIN_CLI_LIFETIME_S,
    )?;
    check_range(
        "idle timeout of a CLI session",
        update.cli_session_idle_timeout_s,
        MIN_CLI_LIFETIME_S,
    )
}

/// Copies the lifetimes and timeouts that `update` has into `settings`.
pub(super) fn apply_lifetimes(update: &SignInSettingsUpdate, settings: &mut SignInSettingsRecord) {
    settings.session_lifetime_s = update.session_lifetime_s.or(settings.session_lifetime_s);
    settings.session_idle_timeout_s = update.session_idle_timeout_s.or(settings.session_idle_timeout_s);
    settings.remember_me_lifetime_s = update.remember_me_lifetime_s.or(settings.remember_me_lifetime_s);
    settings.cli_session_lifetime_s = update.cli_session_lifetime_s.or(settings.cli_session_lifetime_s);
    settings.cli_session_idle_timeout_s = update
        .cli_session_idle_timeout_s
        .or(settings.cli_session_idle_timeout_s);
}

impl Aegis {
    pub(crate) fn session_lifetimes(&self) -> SessionLifetimes {
        SessionLifetimes::of(self.authorizer().snapshot().sign_in_settings())
    }

    /// Whether the sign-in page has the checkbox "Remember me".
    #[must_use]
    pub fn offers_remember_me(&self) -> bool {
        self.session_lifetimes().offers_remember_me
    }
}
