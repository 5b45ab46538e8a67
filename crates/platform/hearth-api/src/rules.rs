//! Per-operation rules: the body size limit, and whether the operation is audited, is a stream (a long-lived
//! request, whose number is limited), or is essential (may still write when Chainfire is nearly full). All
//! but the last are published in the OpenAPI document.

use axum::http::Method;
use serde_json::Value;

/// The published reason why a dry run has no audit record of its own.
pub(crate) const DRY_RUN_AUDIT_EXEMPTION: &str =
    "a dry run changes nothing; each denied request in it is recorded";
const DEFAULT_BODY_LIMIT: u64 = 64 << 10;
/// An operation whose body limit exceeds this counts as a stream, like an upload, whatever its media type.
const MAX_NON_STREAM_BYTES: u64 = 16 << 20;

/// A list of selectors, each of which is an operation ID or a path prefix.
pub(crate) type Selectors = &'static [&'static str];

/// A service's overrides of the default rules; see [`crate::Api`]. In each list, the last matching entry
/// wins.
#[derive(Debug, Default)]
pub(crate) struct RuleOverrides {
    /// The default body limit in bytes, if the service has set its own.
    pub(crate) body_limit: Option<u64>,
    /// The body limits of selected operations, in bytes.
    pub(crate) limits: Vec<(Selectors, u64)>,
    /// Operations that get no audit record, each with the reason to publish.
    pub(crate) unaudited: Vec<(Selectors, &'static str)>,
    /// Operations that are (`true`) or are not (`false`) streams, whatever their media types suggest.
    pub(crate) streams: Vec<(Selectors, bool)>,
    /// Operations that are essential (`true`), and exceptions to earlier entries (`false`).
    pub(crate) essential: Vec<(Selectors, bool)>,
    /// The IDs of the operations that can be tried in a dry run.
    pub(crate) dry_runs: Selectors,
}

/// The rules that apply to one operation.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) operation_id: String,
    pub(crate) body_limit: u64,
    pub(crate) is_audited: bool,
    pub(crate) is_stream: bool,
    pub(crate) supports_dry_run: bool,
    /// Whether this is the endpoint that performs dry runs.
    pub(crate) is_dry_run_endpoint: bool,
    /// Whether the operation may write to Chainfire's reserved space.
    pub(crate) is_essential: bool,
    /// Whether the stream also counts towards its project's limit.
    pub(crate) has_project_limit: bool,
    /// Whether the operation's protocol has its own error format instead of `ErrorBody`.
    pub(crate) has_foreign_errors: bool,
}

fn selector_matches(selector: &str, id: &str, path: &str) -> bool {
    selector == id || path.starts_with(selector)
}

/// Returns the value of the last entry that selects the operation.
pub(crate) fn find_override<T: Copy>(entries: &[(Selectors, T)], id: &str, path: &str) -> Option<T> {
    let selects_operation = |selectors: Selectors| {
        selectors
            .iter()
            .any(|selector| selector_matches(selector, id, path))
    };
    let (_, value) = entries
        .iter()
        .rfind(|(selectors, _)| selects_operation(selectors))?;
    Some(*value)
}

impl RuleOverrides {
    pub(crate) fn default_limit(&self) -> u64 {
        self.body_limit.unwrap_or(DEFAULT_BODY_LIMIT)
    }

    pub(crate) fn largest_limit(&self) -> u64 {
        self.limits
            .iter()
            .map(|(_, bytes)| *bytes)
            .fold(self.default_limit(), u64::max)
    }

    /// Finds a selector in `essential` or `dry_runs` that matches no operation in `document`.
    pub(crate) fn unused_selector(&self, document: &Value) -> Option<&'static str> {
        let is_used = |selector: &str| {
            for (path, item) in document["paths"].as_object().into_iter().flatten() {
                for (_, operation) in item.as_object().into_iter().flatten() {
                    let id = operation["operationId"].as_str().unwrap_or_default();
                    if selector_matches(selector, id, path) {
                        return true;
                    }
                }
            }
            false
        };
        let mut selectors = self
            .essential
            .iter()
            .flat_map(|(selectors, _)| selectors.iter().copied())
            .chain(self.dry_runs.iter().copied());
        selectors.find(|selector| !is_used(selector))
    }

    /// Computes the rules for `operation`, and publishes them in its `x-` extension fields.
    pub(crate) fn apply(&self, operation: &mut Value, method: &Method, path: &str, is_upload: bool) -> Rules {
        let id = operation["operationId"].as_str().unwrap_or_default().to_owned();
        let responses = &operation["responses"];
        let returns_media_type = |media: &str| responses["200"]["content"].get(media).is_some();
        let is_download_or_websocket =
            responses.get("101").is_some() || returns_media_type("application/octet-stream");
        let body_limit = find_override(&self.limits, &id, path).unwrap_or_else(|| self.default_limit());
        let is_long_lived = is_download_or_websocket
            || is_upload
            || returns_media_type("text/event-stream")
            || body_limit > MAX_NON_STREAM_BYTES;
        let is_stream = find_override(&self.streams, &id, path).unwrap_or(is_long_lived);

        let error_schema = responses["4XX"]["content"]["application/json"]["schema"]["$ref"].as_str();
        let has_foreign_errors = error_schema.is_some_and(|schema| !schema.ends_with("/ErrorBody"));

        let is_audited_by_default = is_download_or_websocket || !method.is_safe();
        let exemption_reason = if is_audited_by_default {
            find_override(&self.unaudited, &id, path)
        } else {
            None
        };
        // `Api::dry_runs` exempts only the dry-run endpoint with this reason, which thus identifies it.
        let is_dry_run_endpoint = exemption_reason == Some(DRY_RUN_AUDIT_EXEMPTION);
        let supports_dry_run = self.dry_runs.contains(&id.as_str());
        let is_essential = method.is_safe()
            || method == Method::DELETE
            || find_override(&self.essential, &id, path) == Some(true);

        // Publish the rules.
        if let Some(reason) = exemption_reason {
            operation["x-audit-exempt"] = reason.into();
        }
        if is_stream {
            operation["x-stream"] = true.into();
        }
        if operation.get("requestBody").is_some() {
            operation["x-max-body-bytes"] = body_limit.into();
        }
        if supports_dry_run {
            operation["x-dry-run"] = true.into();
        }

        Rules {
            supports_dry_run,
            is_dry_run_endpoint,
            is_essential,
            operation_id: id,
            body_limit,
            is_audited: is_audited_by_default && exemption_reason.is_none(),
            is_stream,
            // An operation that is a stream only by an override counts towards no project's limit.
            has_project_limit: is_long_lived,
            has_foreign_errors,
        }
    }
}
