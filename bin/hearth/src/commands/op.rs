//! `hearth operation`: lists, shows, cancels and waits for long-running operations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Operation, OperationState};
use plasmavmc_client::{ClientError, PlasmaClient};
use serde::Serialize;

use super::env::Env;
use crate::cli::op::Op as Command;
use crate::commands::listing;
use crate::failure::fail;
use crate::output::time::{age, date_and_age, elapsed};
use crate::output::{Format, Progress, Row};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Waiting fails once a running operation has reported an error for this long. The node keeps retrying.
const ERROR_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of operations in a listing.
const LIST_LIMIT: usize = 20_000;
/// Maximum number of users whose usernames are looked up for one table.
const MAX_USER_LOOKUPS: usize = 50;

#[derive(Serialize)]
#[serde(transparent)]
struct OperationRow<'a> {
    operation: &'a Operation,
    #[serde(skip)]
    actor: &'a str,
}

impl Row for OperationRow<'_> {
    const HEADER: &'static [&'static str] = &[
        "id", "kind", "resource", "state", "actor", "started", "took", "error",
    ];

    fn cells(&self) -> Vec<String> {
        let operation = self.operation;
        let took = operation
            .ended_at
            .as_ref()
            .and_then(|end| elapsed(&operation.created_at, end));
        let resource = match target(operation) {
            (kind, Some(name)) => format!("{}/{name}", kind.to_lowercase()),
            (kind, None) => kind.to_owned(),
        };
        vec![
            operation.id.clone(),
            operation.kind.clone(),
            resource,
            operation.state.as_str().to_owned(),
            self.actor.to_owned(),
            age(&operation.created_at),
            took.unwrap_or_else(|| "-".to_owned()),
            operation.error.clone().unwrap_or_default(),
        ]
    }
}

/// Maps the actors of `operations` to their usernames. Operations record a user's internal name, which for a username
/// such as `ada@example.com` is a generated one. An actor that cannot be looked up is left out.
async fn usernames(env: &Env, operations: &[Operation]) -> BTreeMap<String, String> {
    let actors = operations.iter().map(|operation| operation.who.as_str());
    let generated: BTreeSet<&str> = actors.filter(|actor| looks_generated(actor)).collect();
    if env.out.format != Format::Table || generated.is_empty() {
        return BTreeMap::new();
    }
    let Ok(aegis) = env.context.aegis().await else {
        return BTreeMap::new();
    };
    // Only administrators may look up other users, but everybody may read their own profile.
    let mut users = Vec::from_iter(aegis.profile().await);
    for actor in generated.into_iter().take(MAX_USER_LOOKUPS) {
        users.extend(aegis.get_user(actor).await);
    }
    users.retain(|user| !user.username.is_empty());
    users
        .into_iter()
        .map(|user| (user.name.to_string(), user.username))
        .collect()
}

/// Returns whether `name` ends like a generated name, with eight hexadecimal digits.
fn looks_generated(name: &str) -> bool {
    let suffix = name.rsplit_once('-').map_or("", |(_, suffix)| suffix);
    suffix.len() == 8 && suffix.chars().all(|c| c.is_ascii_hexdigit())
}

async fn list(env: &Env, operations: &[Operation]) -> Result<()> {
    let usernames = usernames(env, operations).await;
    let rows = operations.iter().map(|operation| OperationRow {
        operation,
        actor: usernames.get(&operation.who).unwrap_or(&operation.who),
    });
    env.out.list(&rows.collect::<Vec<_>>())
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List { vm, cluster } => {
            let mut operations = listing::fetch(&client, env.out.selection, async |client| {
                if cluster {
                    client.cluster_operations(LIST_LIMIT).await
                } else {
                    client.all_operations(&project, LIST_LIMIT).await
                }
            })
            .await?;
            if let Some(vm) = &vm {
                operations
                    .retain(|operation| operation.vm.as_str() == vm || operation.vm_id.to_string() == *vm);
            }
            list(env, &operations).await
        }
        Command::Show { id } => {
            let found = find(&client, &project, &id).await?;
            show(env, &found.operation).await
        }
        Command::Cancel { id, wait: options } => {
            let found = find(&client, &project, &id).await?;
            let mut operation = client.cancel_operation(found.project, &id).await?;
            let started = Instant::now();
            let limit = Duration::from_secs(options.timeout);
            while options.wait && operation.ended_at.is_none() {
                if started.elapsed() >= limit {
                    return Err(timed_out(&id, limit));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                operation = find(&client, &project, &id).await?.operation;
            }
            show(env, &operation).await
        }
        Command::Wait { id, timeout } => {
            let mut progress = Progress::new();
            let limit = Duration::from_secs(timeout);
            let result = wait(&client, &project, &id, limit, &mut progress).await;
            drop(progress);
            show(env, &result?).await
        }
    }
}

struct FoundOperation<'a> {
    /// `None` for an operation of the cluster, which belongs to no project.
    project: Option<&'a Name>,
    operation: Operation,
}

/// Looks up an operation in the project, then among the cluster's operations.
async fn find<'a>(
    client: &PlasmaClient,
    project: &'a Name,
    id: &str,
) -> Result<FoundOperation<'a>, ClientError> {
    let not_in_project = match client.get_operation(project, id).await {
        Ok(operation) => {
            return Ok(FoundOperation {
                project: Some(project),
                operation,
            });
        }
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => error,
        Err(error) => return Err(error),
    };
    match client.get_cluster_operation(id).await {
        Ok(operation) => Ok(FoundOperation {
            project: None,
            operation,
        }),
        // Most users may not read cluster operations, so the project's error is more useful.
        Err(_) => Err(not_in_project),
    }
}

async fn show(env: &Env, operation: &Operation) -> Result<()> {
    let usernames = usernames(env, std::slice::from_ref(operation)).await;
    let (target_kind, _) = target(operation);
    let vm_id = if target_kind == "VM" {
        operation.vm_id.to_string()
    } else {
        String::new()
    };
    let steps: Vec<String> = operation
        .steps
        .iter()
        .map(|step| {
            format!(
                "{} (+{})",
                step.name,
                elapsed(&operation.created_at, &step.at).unwrap_or_default()
            )
        })
        .collect();
    let fields = [
        ("id", operation.id.clone()),
        ("kind", operation.kind.clone()),
        ("project", operation.project.to_string()),
        ("resource", describe_target(operation)),
        ("vm id", vm_id),
        (
            "actor",
            usernames.get(&operation.who).unwrap_or(&operation.who).clone(),
        ),
        ("state", operation.state.as_str().to_owned()),
        ("error", operation.error.clone().unwrap_or_default()),
        ("detail", operation.detail.clone().unwrap_or_default()),
        ("steps", steps.join(", ")),
        ("started", date_and_age(&operation.created_at)),
        (
            "finished",
            date_and_age(operation.ended_at.as_deref().unwrap_or_default()),
        ),
    ];
    env.out.show(operation, &fields)
}

/// Polls an operation until it is done, and keeps polling while PlasmaVMC is unavailable. Fails if the
/// operation fails, reports an error for longer than `ERROR_GRACE_PERIOD`, or is still running after `limit`.
pub(super) async fn wait(
    client: &PlasmaClient,
    project: &Name,
    id: &str,
    limit: Duration,
    progress: &mut Progress,
) -> Result<Operation> {
    let started = Instant::now();
    let mut failing_since = None;
    while started.elapsed() < limit {
        let operation = match find(client, project, id).await {
            Ok(found) => found.operation,
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show("waiting for PlasmaVMC".to_owned());
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if operation.state == OperationState::Done {
            return Ok(operation);
        }

        let kind = &operation.kind;
        let target = describe_target(&operation);
        let reason = operation.error.clone().unwrap_or_default();
        if operation.state == OperationState::Failed {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!("`{kind}` of the {target} failed: {reason}"),
                format!("`hearth operation show {id}` shows its steps and its result"),
            ));
        }
        progress.show(format!(
            "{target}: {}: {}",
            describe_activity(kind),
            describe_progress(&operation)
        ));

        // A running operation has an error while its node retries a step that failed.
        let is_retrying = !reason.is_empty();
        if is_retrying {
            let first_failure = *failing_since.get_or_insert_with(Instant::now);
            if first_failure.elapsed() > ERROR_GRACE_PERIOD {
                return Err(fail(
                    ErrorKind::FailedPrecondition,
                    format!("the {target} did not reach the requested state: {reason}"),
                    retry_hint(&operation),
                ));
            }
        } else {
            failing_since = None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(timed_out(id, limit))
}

/// Formats a running operation's latest step, with its detail and its error if it has them.
fn describe_progress(operation: &Operation) -> String {
    let step = operation.steps.last().map_or("", |step| step.name.as_str());
    let mut text = step.replace('_', " ");
    if let Some(detail) = &operation.detail {
        text += &format!(" ({detail})");
    }
    if let Some(reason) = &operation.error
        && !reason.is_empty()
    {
        text += &format!(", {reason}");
    }
    text
}

/// Turns an operation's kind, such as `create_snapshot`, into `creating snapshot`.
fn describe_activity(kind: &str) -> String {
    let (verb, object) = kind.split_once('_').unwrap_or((kind, ""));
    let activity = match verb {
        "backup" => "backing up".to_owned(),
        "rollback" => "rolling back".to_owned(),
        "stop" => "stopping".to_owned(),
        "reset" => "resetting".to_owned(),
        "attach" | "detach" | "download" | "drain" | "reboot" | "rebuild" | "start" | "upload" | "verify" => {
            format!("{verb}ing")
        }
        "clone" | "create" | "delete" | "migrate" | "move" | "pause" | "resize" | "restore" | "resume"
        | "update" => {
            format!("{}ing", verb.trim_end_matches('e'))
        }
        _ => verb.to_owned(),
    };
    format!("{activity} {}", object.replace('_', " "))
        .trim_end()
        .to_owned()
}

/// Returns the kind and name of the resource that an operation acts on. The API's `vm` field also holds the names of
/// other resources.
fn target(operation: &Operation) -> (&'static str, Option<&Name>) {
    let kind = &operation.kind;
    let name = Some(&operation.vm);
    match &operation.volume {
        Some(volume) => ("volume", Some(volume)),
        None if kind.ends_with("_image") => ("image", name),
        None if kind == "backup_database" => ("database", name),
        None if kind == "drain" => ("node", name),
        None if kind.starts_with("cluster_") => ("cluster", None),
        None => ("VM", name),
    }
}

fn describe_target(operation: &Operation) -> String {
    match target(operation) {
        (kind, Some(name)) => format!("{kind} `{name}`"),
        (kind, None) => kind.to_owned(),
    }
}

fn retry_hint(operation: &Operation) -> String {
    let vm = &operation.vm;
    let (show_command, delete_command) = match &operation.volume {
        Some(volume) => (
            format!("`hearth volume show {volume}`"),
            format!("`hearth volume delete {volume}`"),
        ),
        None => (
            format!("`hearth vm show {vm}`"),
            format!("`hearth vm delete {vm}`"),
        ),
    };
    format!("its node keeps retrying; check with {show_command}, or cancel with {delete_command}")
}

fn timed_out(id: &str, limit: Duration) -> anyhow::Error {
    fail(
        ErrorKind::DeadlineExceeded,
        format!("the operation {id} did not finish within {} s", limit.as_secs()),
        format!("it is still running; resume waiting with `hearth operation wait {id}`"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_the_activity_in_words() {
        assert_eq!(describe_activity("create_snapshot"), "creating snapshot");
        assert_eq!(describe_activity("stop"), "stopping");
        assert_eq!(describe_activity("some_later_kind"), "some later kind");
    }

    #[test]
    fn a_row_names_a_volume_as_a_volume_and_keeps_the_json() {
        let json = serde_json::json!({
            "id": "1", "kind": "create_volume", "project": "shop", "vm": "data", "volume": "data",
            "vm_id": "01900000-0000-7000-8000-000000000001", "who": "ada-example-com-467600fb", "state": "done",
            "steps": [], "created_at": "2020-01-01T00:00:00Z", "ended_at": "2020-01-01T00:00:03Z",
        });
        let operation: Operation = serde_json::from_value(json.clone()).unwrap();
        assert!(looks_generated(&operation.who));
        let row = OperationRow {
            operation: &operation,
            actor: "ada@example.com",
        };
        let cells = row.cells();
        assert_eq!(cells[2..5], ["volume/data", "done", "ada@example.com"]);
        assert_eq!(cells[6], "3s");
        assert_eq!(serde_json::to_value(&row).unwrap(), json);
    }
}
