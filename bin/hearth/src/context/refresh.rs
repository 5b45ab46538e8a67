//! Retries a token refresh whose response was lost. Aegis accepts the same refresh token again for only a few
//! minutes, so the retry cannot be left to the next command.

use std::time::Duration;

use hearth_types::ErrorKind;
use iam_client::wire::TokenResponse;
use iam_client::{AegisClient, ClientError};

/// The delay before each retry.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(2)];

pub(super) async fn with_retries(
    client: &AegisClient,
    token: &str,
    audience: &str,
) -> Result<TokenResponse, ClientError> {
    let mut outcome = client.refresh_for(token, audience).await;
    // If the connection failed, the token was never sent and remains valid, so there is no need to retry.
    if matches!(&outcome, Err(ClientError::Unreachable { source, .. }) if source.is_connect()) {
        return outcome;
    }
    for delay in RETRY_DELAYS {
        if !outcome.as_ref().is_err_and(is_transient) {
            break;
        }
        tokio::time::sleep(delay).await;
        outcome = client.refresh_for(token, audience).await;
    }
    outcome
}

fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } | ClientError::Unexpected { status: 502..=504 } => true,
        ClientError::Api { kind, .. } => matches!(kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded),
        ClientError::OAuth { error, .. } => error == "temporarily_unavailable",
        _ => false,
    }
}
