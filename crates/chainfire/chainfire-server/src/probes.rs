//! etcd-compatible HTTP probes: `/health`, `/version`, and `/livez` and `/readyz` with their individual
//! checks.
//!
//! Probes reveal no stored data, so they require no authorization.

use std::{collections::BTreeSet, time::Duration};

use axum::{
    Router,
    extract::{Path, RawQuery, State},
    response::{IntoResponse, Response},
    routing::get,
};
use chainfire_core::{AlarmKind, KeyRange, OpError, Range};
use chainfire_member::{
    node::{GROUP, Node},
    version::{CLUSTER_VERSION, ETCD_VERSION},
};
use http::{StatusCode, header};
use tokio::time::timeout;

/// Time limit for a probe's read, after which the member counts as unhealthy. Matches etcd's request timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(7);

const NO_STATE_MESSAGE: &str = "the member does not have the cluster's state yet";

/// One check of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    /// Passes unless a member's state has been found to differ from the others'.
    DataCorruption,
    LinearizableRead,
    NonLearner,
    SerializableRead,
}

const LIVENESS_CHECKS: &[Check] = &[Check::SerializableRead];
const READINESS_CHECKS: &[Check] = &[
    Check::DataCorruption,
    Check::LinearizableRead,
    Check::NonLearner,
    Check::SerializableRead,
];

/// Returns the routes for a member's probes.
pub(crate) fn router(node: &Node) -> Router {
    Router::new()
        .route("/health", get(health))
        .route(
            "/livez",
            get(|node, query| run_all_checks(node, query, LIVENESS_CHECKS)),
        )
        .route(
            "/livez/{check}",
            get(|node, path, query| run_named_check(node, path, query, LIVENESS_CHECKS)),
        )
        .route(
            "/readyz",
            get(|node, query| run_all_checks(node, query, READINESS_CHECKS)),
        )
        .route(
            "/readyz/{check}",
            get(|node, path, query| run_named_check(node, path, query, READINESS_CHECKS)),
        )
        .route("/version", get(version))
        .with_state(node.clone())
}

/// Returns all values of the query parameter `param`. A parameter without `=` has an empty value.
fn query_values<'a>(query: Option<&'a str>, param: &str) -> BTreeSet<&'a str> {
    query
        .unwrap_or_default()
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .filter(|(name, _)| *name == param)
        .map(|(_, value)| value)
        .collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Linearizable,
    Serializable,
}

/// Reads one key, to prove that the member can serve reads.
async fn read(node: &Node, consistency: Consistency) -> Result<(), String> {
    let read = async {
        if consistency == Consistency::Linearizable {
            node.read_barrier()
                .await
                .map_err(|error| error.text().to_owned())?;
        }
        let range = Range::for_keys(KeyRange::single("health".into()));
        let result = node.read(&range).await;
        result.map(drop).map_err(|error| error.message().to_owned())
    };
    timeout(READ_TIMEOUT, read)
        .await
        .unwrap_or_else(|_| Err(OpError::Timeout.text().to_owned()))
}

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::SerializableRead => "serializable_read",
        }
    }

    async fn run(self, node: &Node) -> Result<(), String> {
        match self {
            // A member whose state is corrupt stops, so only the other members answer here. They fail this
            // check until the alarm is disarmed.
            Check::DataCorruption => {
                let corrupt = node.alarms().iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
                if corrupt {
                    Err("alarm activated: CORRUPT".to_owned())
                } else {
                    Ok(())
                }
            }
            Check::LinearizableRead if !node.has_state() => Err(NO_STATE_MESSAGE.to_owned()),
            Check::LinearizableRead => read(node, Consistency::Linearizable).await,
            Check::SerializableRead => read(node, Consistency::Serializable).await,
            Check::NonLearner => {
                let status = node.raft.status(GROUP).await.ok_or("the member stops")?;
                let member = status.membership.get(node.id);
                if member.is_some_and(|member| member.learner) {
                    Err("not supported for learner".to_owned())
                } else {
                    Ok(())
                }
            }
        }
    }
}

/// etcd's `/health`: checks alarms, the leader and a read. `serializable=true` skips the checks that need
/// other members, and `exclude=NOSPACE` ignores that alarm.
async fn health(State(node): State<Node>, RawQuery(query): RawQuery) -> Response {
    let query = query.as_deref();
    match check_health(&node, query).await {
        Ok(()) => {
            node.shared.activity.health_successes.inc();
            text_response(StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned())
        }
        Err(reason) => {
            node.shared.activity.health_failures.inc();
            let reason_json = serde_json::Value::from(reason);
            let body = format!(r#"{{"health":"false","reason":{reason_json}}}"#);
            text_response(StatusCode::SERVICE_UNAVAILABLE, body + "\n")
        }
    }
}

/// Runs the checks of `/health`. The error is the reason to report.
async fn check_health(node: &Node, query: Option<&str>) -> Result<(), String> {
    let serializable = query_values(query, "serializable").contains("true");
    let excluded = query_values(query, "exclude");
    for alarm in node.alarms() {
        let name = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        };
        if !excluded.contains(name) {
            return Err(format!("ALARM {name}"));
        }
    }
    // Such a member stays ready, because it serves only while the cluster needs it.
    if node.is_damaged() && !excluded.contains("CORRUPT") {
        return Err("ALARM CORRUPT".to_owned());
    }
    if !serializable && node.leader_info().leader.is_none() {
        return Err("RAFT NO LEADER".to_owned());
    }
    if !node.has_state() {
        return Err(NO_STATE_MESSAGE.to_owned());
    }

    let consistency = if serializable {
        Consistency::Serializable
    } else {
        Consistency::Linearizable
    };
    let result = read(node, consistency).await;
    result.map_err(|error| format!("RANGE ERROR:{error}"))
}

async fn run_all_checks(
    State(node): State<Node>,
    RawQuery(query): RawQuery,
    checks: &'static [Check],
) -> Response {
    let excluded = query_values(query.as_deref(), "exclude");
    let selected = checks.iter().filter(|check| !excluded.contains(check.name()));
    run_checks(&node, selected.copied().collect(), query.as_deref()).await
}

async fn run_named_check(
    State(node): State<Node>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    checks: &'static [Check],
) -> Response {
    match checks.iter().find(|check| check.name() == name) {
        Some(check) => run_checks(&node, vec![*check], query.as_deref()).await,
        None => text_response(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    }
}

async fn run_checks(node: &Node, checks: Vec<Check>, query: Option<&str>) -> Response {
    let mut lines = String::new();
    let mut failed = false;
    for check in checks {
        let line = match check.run(node).await {
            Ok(()) => format!("[+]{} ok\n", check.name()),
            Err(reason) => {
                failed = true;
                format!("[-]{} failed: {reason}\n", check.name())
            }
        };
        lines.push_str(&line);
    }
    if failed {
        return text_response(StatusCode::SERVICE_UNAVAILABLE, lines + "\n");
    }
    let verbose = !query_values(query, "verbose").is_empty();
    let details = if verbose { lines } else { String::new() };
    text_response(StatusCode::OK, details + "ok\n")
}

/// Reports the etcd version that clients check for, along with Chainfire's real name and version.
async fn version() -> axum::Json<serde_json::Value> {
    axum::Json(serde_json::json!({
        "etcdserver": ETCD_VERSION,
        "etcdcluster": CLUSTER_VERSION,
        "storage": CLUSTER_VERSION,
        "service": "chainfire",
        "version": hearth_service::version(),
    }))
}

fn text_response(status: StatusCode, text: String) -> Response {
    (
        status,
        [(header::CONTENT_TYPE, "text/plain; charset=utf-8")],
        text,
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_parsed_as_in_etcd() {
        let query = Some("exclude=NOSPACE&exclude=x&serializable=true&verbose");
        assert_eq!(query_values(query, "exclude"), BTreeSet::from(["NOSPACE", "x"]));
        assert!(query_values(query, "serializable").contains("true"));
        assert!(query_values(query, "verbose").contains(""));
        assert!(query_values(None, "verbose").is_empty());
    }
}
