//! Logs why a connection was rejected. The client usually sees only a timeout.

use std::fmt::Display;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of lines logged per [`WINDOW`], because a misconfigured client retries forever.
const MAX_LINES_PER_WINDOW: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);

/// The start of the current window and the number of rejections in it.
static RECENT: Mutex<Option<(Instant, u32)>> = Mutex::new(None);

/// Logs a rejected connection, subject to the rate limit.
pub fn log_rejected(remote: &dyn Display, reason: &dyn Display) {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    let (start, count) = recent.get_or_insert_with(|| (Instant::now(), 0));
    // The first line of a window reports how many rejections of the previous window were not logged, if any.
    let mut not_logged = None;
    if start.elapsed() >= WINDOW {
        if *count > MAX_LINES_PER_WINDOW {
            not_logged = Some(*count - MAX_LINES_PER_WINDOW);
        }
        *start = Instant::now();
        *count = 0;
    }
    *count = count.saturating_add(1);
    if *count <= MAX_LINES_PER_WINDOW {
        tracing::warn!(%remote, %reason, not_logged, "rejected a connection");
    }
}

/// Logs a failed TLS handshake, unless the client only closed the connection, as port probes do.
pub fn log_failed_handshake(remote: &dyn Display, error: &io::Error) {
    use rustls::{CertificateError, Error, InvalidMessage};
    let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return;
    };
    let reason = match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the client sent plain text to a TLS port; use https://".to_owned()
        }
        Error::NoCertificatesPresented => {
            "the client sent no certificate, and this port requires one".to_owned()
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the client's certificate is not signed by a trusted CA".to_owned()
        }
        Error::AlertReceived(alert) => {
            format!(
                "the client aborted the handshake ({alert:?}); check that it trusts this server's certificate"
            )
        }
        other => other.to_string(),
    };
    log_rejected(remote, &reason);
}
