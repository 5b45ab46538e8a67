//! Error reporting: turns an error into a message, a hint, a request ID and an exit code.

use std::fmt;
use std::process::ExitCode;

use hearth_service::error::ErrorDetail;
use hearth_service::rest::RestError;
use hearth_types::ErrorKind;
use serde_json::json;

use crate::output::{Format, escape, escape_lines};

const USAGE_EXIT_CODE: u8 = 2;
/// The status that a shell reports after SIGINT.
const INTERRUPTED_EXIT_CODE: u8 = 130;

/// An error that the CLI detected itself, as opposed to one that a server returned.
#[derive(Debug)]
pub(crate) struct Failure {
    kind: ErrorKind,
    message: String,
    hint: Option<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// Creates a [`Failure`]. Pass an empty `hint` if there is no advice to give.
pub(crate) fn fail(kind: ErrorKind, message: impl Into<String>, hint: impl Into<String>) -> anyhow::Error {
    let hint: String = hint.into();
    let hint = if hint.is_empty() { None } else { Some(hint) };
    anyhow::Error::new(Failure {
        kind,
        message: message.into(),
        hint,
    })
}

pub(crate) fn invalid_argument(message: impl Into<String>, hint: &str) -> anyhow::Error {
    fail(ErrorKind::InvalidArgument, message, hint)
}

/// A server's error, with advice that only the CLI can give.
#[derive(Debug, thiserror::Error)]
#[error("{error:#}")]
struct Hinted {
    error: anyhow::Error,
    hint: String,
}

/// Adds a hint to `error`, which keeps its kind, message and request ID.
pub(crate) fn with_hint(error: anyhow::Error, hint: String) -> anyhow::Error {
    anyhow::Error::new(Hinted { error, hint })
}

/// The user pressed Ctrl-C. Requests that were already sent continue on the servers.
#[derive(Debug)]
struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted; requests already sent continue in the background, and it is safe to run the command again")
    }
}

impl std::error::Error for Interrupted {}

pub(crate) fn interrupted() -> anyhow::Error {
    anyhow::Error::new(Interrupted)
}

/// Ends the program silently with the exit status of a command that ran in a guest.
#[derive(Debug, thiserror::Error)]
#[error("exit status {0}")]
pub(crate) struct ExitStatus(pub(crate) u8);

/// Returns the exit code for an error kind. The codes are documented in docs/guides/command-line.md.
pub(crate) const fn exit_code(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::Internal | ErrorKind::Unimplemented | ErrorKind::DataLoss => 1,
        // Exit code 2 is reserved for clap's usage errors.
        ErrorKind::InvalidArgument => 3,
        ErrorKind::NotFound => 4,
        ErrorKind::Unauthenticated => 5,
        ErrorKind::PermissionDenied => 6,
        ErrorKind::AlreadyExists | ErrorKind::Conflict => 7,
        ErrorKind::FailedPrecondition => 8,
        ErrorKind::ResourceExhausted => 9,
        ErrorKind::Unavailable => 10,
        ErrorKind::DeadlineExceeded => 11,
    }
}

/// Returns the kind of the outermost cause in the error chain that has a kind.
pub(crate) fn kind(error: &anyhow::Error) -> Option<ErrorKind> {
    error.chain().find_map(kind_of_cause)
}

/// Returns the kind of one cause, if its type is the CLI's own error or that of a client that it uses.
fn kind_of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<ErrorKind> {
    if let Some(failure) = cause.downcast_ref::<Failure>() {
        return Some(failure.kind);
    }
    if let Some(hinted) = cause.downcast_ref::<Hinted>() {
        return kind(&hinted.error);
    }
    if cause.is::<hearth_service::format::VersionError>() {
        return Some(ErrorKind::FailedPrecondition);
    }
    if let Some(error) = cause.downcast_ref::<hearth_node::NodeError>() {
        return Some(error.kind());
    }
    if let Some(error) = cause.downcast_ref::<chainfire_client::Error>() {
        return Some(error.kind());
    }
    if let Some(error) = cause.downcast_ref::<plasmavmc_client::ClientError>() {
        return error.kind();
    }
    if let Some(error) = cause.downcast_ref::<RestError>() {
        return error.kind();
    }
    if let Some(error) = cause.downcast_ref::<flaredb_client::Error>() {
        return Some(error.kind());
    }
    match cause.downcast_ref::<iam_client::ClientError>()? {
        iam_client::ClientError::Api { kind, .. } => Some(*kind),
        iam_client::ClientError::Unreachable { .. } => Some(ErrorKind::Unavailable),
        iam_client::ClientError::OAuth { error, .. } if error == "temporarily_unavailable" => {
            Some(ErrorKind::Unavailable)
        }
        iam_client::ClientError::OAuth { .. } => Some(ErrorKind::Unauthenticated),
        iam_client::ClientError::DeviceExpired => Some(ErrorKind::DeadlineExceeded),
        _ => None,
    }
}

/// Returns the hint and the request ID from the error chain, if it has them.
pub(crate) fn hint_and_request_id(error: &anyhow::Error) -> (Option<String>, Option<String>) {
    for cause in error.chain() {
        if let Some(failure) = cause.downcast_ref::<Failure>() {
            return (failure.hint.clone(), None);
        }
        if let Some(hinted) = cause.downcast_ref::<Hinted>() {
            let (_, request_id) = hint_and_request_id(&hinted.error);
            return (Some(hinted.hint.clone()), request_id);
        }
        // The message of a PlasmaVMC error already includes the hint.
        if let Some(plasmavmc_client::ClientError::Api { detail, .. }) = cause.downcast_ref() {
            return (None, detail.request_id.clone());
        }
        if let Some(RestError::Refused(detail)) = cause.downcast_ref() {
            return (detail.hint.clone(), detail.request_id.clone());
        }
        if let Some(iam_client::ClientError::Api { hint, request_id, .. }) = cause.downcast_ref() {
            return (hint.clone(), request_id.clone());
        }
    }
    (None, None)
}

/// Returns the `reason` code of a server's error response.
fn reason(error: &anyhow::Error) -> Option<String> {
    error.chain().find_map(|cause| {
        if let Some(hinted) = cause.downcast_ref::<Hinted>() {
            return reason(&hinted.error);
        }
        if let Some(RestError::Refused(detail)) = cause.downcast_ref() {
            return detail.reason.clone();
        }
        if let Some(client) = cause.downcast_ref::<plasmavmc_client::ClientError>() {
            return client.reason();
        }
        cause.downcast_ref::<iam_client::ClientError>()?.reason()
    })
}

/// Prints the failure and returns its exit code.
pub(crate) fn report(error: &anyhow::Error, format: Format) -> ExitCode {
    if let Some(ExitStatus(status)) = error.downcast_ref() {
        return ExitCode::from(*status);
    }
    if error.is::<Interrupted>() {
        if format == Format::Json {
            to_stderr!(
                "{}\n",
                json!({"error": {"kind": "interrupted", "reason": "interrupted", "message": error.to_string()}})
            );
        } else {
            to_stderr!("\n{error}\n");
        }
        return ExitCode::from(INTERRUPTED_EXIT_CODE);
    }
    print(error, format);
    ExitCode::from(kind(error).map_or(1, exit_code))
}

/// Returns whether the raw arguments ask for JSON output. Clap cannot tell after a usage error, because it
/// stops at the first error, which may come before `--output`.
fn arguments_ask_for_json() -> bool {
    let args = Vec::from_iter(std::env::args_os().take_while(|arg| arg != "--"));
    let as_two_arguments = args
        .windows(2)
        .any(|pair| pair == ["-o", "json"] || pair == ["--output", "json"]);
    let as_one_argument = args
        .iter()
        .any(|arg| arg == "-ojson" || arg == "-o=json" || arg == "--output=json");
    as_two_arguments || as_one_argument
}

/// Prints the help, the version or a usage error, and returns the exit code.
pub(crate) fn report_usage(error: &clap::Error, command: impl FnOnce() -> clap::Command) -> ExitCode {
    let wants_json = arguments_ask_for_json();
    // Clap reports `--help` and `--version` as errors too, but prints them to standard output.
    let is_help_or_version = !error.use_stderr();
    if !wants_json && error.kind() == clap::error::ErrorKind::MissingSubcommand {
        // `hearth` alone, or a noun without a verb, gets its help.
        let arguments = std::env::args_os().chain(["--help".into()]);
        if let Err(help) = command().try_get_matches_from(arguments) {
            // Printing fails only if nobody reads the output.
            let _ = help.print();
        }
        return ExitCode::from(USAGE_EXIT_CODE);
    }
    if !wants_json || is_help_or_version {
        error.exit();
    }

    // Clap's text is the error, a blank line, and advice on the usage.
    let text = error.to_string();
    let (message, hint) = text.split_once("\n\n").unwrap_or((&text, ""));
    let failure = invalid_argument(message.trim_start_matches("error: "), hint.trim());
    print(&failure, Format::Json);
    ExitCode::from(USAGE_EXIT_CODE)
}

/// Prints the failure to standard error. In JSON, it is one line in the shape of the API's errors.
pub(crate) fn print(error: &anyhow::Error, format: Format) {
    let message = format!("{error:#}");
    let kind = kind(error);
    let (hint, request_id) = hint_and_request_id(error);
    let hint = hint.as_deref().or_else(|| default_hint(kind, &message));
    if format == Format::Json {
        let kind = kind.unwrap_or(ErrorKind::Internal);
        let error = ErrorDetail {
            kind,
            reason: Some(reason(error).unwrap_or_else(|| kind.to_string())),
            message,
            hint: hint.map(str::to_owned),
            request_id,
        };
        to_stderr!("{}\n", json!({ "error": error }));
        return;
    }

    // A server's message is one line, so its line breaks are escaped. A local message may have several lines,
    // such as an excerpt of a configuration file. Only servers assign request IDs.
    let is_from_server = request_id.is_some();
    let escape_text = if is_from_server { escape } else { escape_lines };
    to_stderr!("error: {}\n", escape_text(&message));
    if let Some(hint) = hint {
        to_stderr!("hint: {}\n", escape_text(hint));
    }
    if let Some(id) = request_id {
        to_stderr!("request id: {}\n", escape(&id));
    }
}

fn default_hint(kind: Option<ErrorKind>, message: &str) -> Option<&'static str> {
    if kind == Some(ErrorKind::Unauthenticated) {
        Some("sign in with `hearth login`")
    } else if message.contains("UnknownIssuer") {
        // This is how rustls reports a server certificate from an untrusted CA.
        Some("give the cluster's CA certificate with `hearth login --url URL --ca FILE` or HEARTH_CA_FILE")
    } else if kind == Some(ErrorKind::Unavailable) {
        Some("on a cluster node, `hearth status` shows the services and `hearth up` starts the stopped ones")
    } else {
        None
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn needs_linux<T>() -> anyhow::Result<T> {
    Err(fail(
        ErrorKind::FailedPrecondition,
        "this command manages a node on this computer, and nodes run only on Linux",
        "run it on the node, or connect to a cluster with `hearth login --url URL`",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_error_kind_uses_the_success_or_usage_exit_code() {
        for kind in ErrorKind::ALL {
            assert!(!matches!(exit_code(kind), 0 | 2), "{kind:?}");
        }
    }

    #[test]
    fn an_outage_of_the_token_endpoint_is_not_a_failed_sign_in() {
        for (error, expected) in [
            ("temporarily_unavailable", ErrorKind::Unavailable),
            ("invalid_grant", ErrorKind::Unauthenticated),
        ] {
            let error = iam_client::ClientError::OAuth {
                error: error.to_owned(),
                description: String::new(),
            };
            assert_eq!(kind(&error.into()), Some(expected));
        }
    }

    #[test]
    fn error_kind_survives_added_context() {
        let error = fail(ErrorKind::NotFound, "no such thing", "").context("reading it");
        assert_eq!(kind(&error), Some(ErrorKind::NotFound));
        assert_eq!(format!("{error:#}"), "reading it: no such thing");
    }
}
