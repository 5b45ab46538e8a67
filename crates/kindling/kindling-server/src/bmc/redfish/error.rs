//! Errors of Redfish calls, and their conversion to API errors.

use hearth_service::error::{ApiError, ErrorKind};
use reqwest::StatusCode;
use serde_json::Value;

use super::connection::Target;
use super::tls::Rejection;

/// Longest error message that is passed on, in characters.
const MAX_MESSAGE_CHARS: usize = 1000;

/// A failed Redfish call. Each message completes the phrase "the BMC at ADDRESS ...".
#[derive(Debug, thiserror::Error)]
pub(crate) enum RedfishError {
    /// The connection failed, so no request was sent.
    #[error("is unreachable: {0}")]
    Unreachable(String),
    #[error("has an untrusted certificate with the SHA-256 fingerprint {} ({})", .0.fingerprint, .0.reason)]
    Untrusted(Rejection),
    /// The request was sent, and may have taken effect.
    #[error("did not respond: {0}")]
    NoResponse(String),
    #[error("refused `{request}` with HTTP {}{detail}", .status.as_u16())]
    Refused {
        request: String,
        status: StatusCode,
        /// Empty, or a colon and the BMC's messages.
        detail: String,
    },
    #[error("sent an invalid response: {0}")]
    Invalid(String),
    /// The requested system does not exist, or none was requested and the BMC manages several.
    #[error("{0}")]
    SystemNotChosen(String),
    /// The BMC cannot perform the action. Holds the message and a hint for the user.
    #[error("{0}")]
    Unable(String, &'static str),
}

impl RedfishError {
    pub(super) const fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Converts the error for API clients. A BMC's status, such as 401 or 503, is never passed on, because
    /// clients would attribute it to Kindling.
    pub(crate) fn into_api(self, target: &Target) -> ApiError {
        let hint = match &self {
            Self::Unreachable(_) => "check the address, and that every control-plane node can reach it",
            Self::Untrusted(_) => {
                "compare it with the BMC's own display and pass it as `--fingerprint`, or give the issuing CA with `--ca-file`"
            }
            Self::NoResponse(_) => {
                "the request may have taken effect; check with `hearth metal power status`"
            }
            Self::Refused { status, .. } => match *status {
                StatusCode::UNAUTHORIZED => {
                    "check the user name, the password and `--auth`; repeated failures can lock the account"
                }
                StatusCode::FORBIDDEN => {
                    "the BMC user needs the Operator role and a password that has not expired"
                }
                _ => "see the BMC's own log",
            },
            Self::Invalid(_) => "check that the address is a BMC with Redfish enabled",
            Self::SystemNotChosen(_) => "choose one with `--system`",
            Self::Unable(_, hint) => hint,
        };
        let kind = match self {
            Self::NoResponse(_) => ErrorKind::DeadlineExceeded,
            _ => ErrorKind::FailedPrecondition,
        };
        let text = printable(&self.to_string(), MAX_MESSAGE_CHARS);
        ApiError::new(kind, format!("the BMC at {} {text}", target.address)).hint(hint)
    }
}

/// Limits text from a BMC to `max_chars` and replaces its control characters with spaces.
pub(super) fn printable(text: &str, max_chars: usize) -> String {
    let chars = text.trim().chars().take(max_chars);
    chars.map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Extracts the messages of a Redfish error response. The top-level message often only refers to
/// `@Message.ExtendedInfo`, whose entries may in turn contain only a message ID.
pub(super) fn messages(body: &Value) -> String {
    let error = body.get("error").unwrap_or(body);
    let entries = match &error["@Message.ExtendedInfo"] {
        Value::Array(entries) => entries.as_slice(),
        single => std::slice::from_ref(single),
    };
    let mut parts = vec![];
    let has_detailed_message = entries.iter().any(|entry| entry["Message"].is_string());
    if !has_detailed_message && let Some(summary) = error["message"].as_str() {
        parts.push(summary);
    }
    for entry in entries {
        if let Some(message) = entry["Message"].as_str().or_else(|| entry["MessageId"].as_str()) {
            parts.push(message);
        }
        // Redfish writes "None." where there is no resolution.
        if let Some(resolution) = entry["Resolution"].as_str()
            && !resolution.starts_with("None")
        {
            parts.push(resolution);
        }
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_most_specific_messages_are_reported() {
        let error =
            |info: Value| messages(&json!({"error": {"message": "Failed.", "@Message.ExtendedInfo": info}}));
        let two_entries = json!([{"Message": "Busy.", "Resolution": "Retry."}, {"Message": "Locked.", "Resolution": "None."}]);
        assert_eq!(error(two_entries), "Busy. Retry. Locked.");
        assert_eq!(error(json!({"Message": "Busy."})), "Busy.");
        assert_eq!(
            error(json!([{"MessageId": "Base.1.0.ResourceInUse"}])),
            "Failed. Base.1.0.ResourceInUse"
        );
        assert_eq!(error(Value::Null), "Failed.");
        assert_eq!(messages(&Value::Null), "");
    }
}
