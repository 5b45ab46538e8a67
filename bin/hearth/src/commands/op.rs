//! `hearth op`: lists, shows, cancels and waits for long-running operations.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Operation, OperationState};
use plasmavmc_client::{ClientError, PlasmaClient};

use super::env::Env;
use crate::cli::op::Op as Command;
use crate::failure::fail;
use crate::output::{Progress, Row};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Waiting fails once a running operation has reported an error for this long. The node keeps retrying.
const ERROR_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of operations in a listing.
const LIST_LIMIT: usize = 20_000;

impl Row for Operation {
    const HEADER: &'static [&'static str] = &[
        "id", "kind", "vm", "volume", "state", "actor", "started", "finished", "error",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.kind.clone(),
            self.vm.to_string(),
            self.volume
                .as_ref()
                .map_or_else(|| "-".to_owned(), ToString::to_string),
            self.state.as_str().to_owned(),
            self.who.clone(),
            self.created_at.clone(),
            self.ended_at.clone().unwrap_or_else(|| "-".to_owned()),
            self.error.clone().unwrap_or_default(),
        ]
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List { cluster: true, .. } => env.out.list(&client.cluster_operations(LIST_LIMIT).await?),
        Command::List { vm, .. } => {
            let mut operations = client.all_operations(&project, LIST_LIMIT).await?;
            if let Some(vm) = &vm {
                operations.retain(|operation| operation.vm.as_str() == vm);
            }
            env.out.list(&operations)
        }
        Command::Show { id } => {
            let found = find(&client, &project, &id).await?;
            show(env, &found.operation)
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
            show(env, &operation)
        }
        Command::Wait { id, timeout } => {
            let mut progress = Progress::new();
            let limit = Duration::from_secs(timeout);
            let result = wait(&client, &project, &id, limit, &mut progress).await;
            drop(progress);
            show(env, &result?)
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

fn show(env: &Env, operation: &Operation) -> Result<()> {
    let steps: Vec<String> = operation
        .steps
        .iter()
        .map(|step| format!("{} {}", step.at, step.name))
        .collect();
    let fields = [
        ("id", operation.id.clone()),
        ("kind", operation.kind.clone()),
        ("project", operation.project.to_string()),
        ("vm", operation.vm.to_string()),
        ("vm id", operation.vm_id.to_string()),
        (
            "volume",
            operation
                .volume
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        ),
        ("actor", operation.who.clone()),
        ("state", operation.state.as_str().to_owned()),
        ("error", operation.error.clone().unwrap_or_default()),
        ("detail", operation.detail.clone().unwrap_or_default()),
        ("steps", steps.join(", ")),
        ("started", operation.created_at.clone()),
        ("finished", operation.ended_at.clone().unwrap_or_default()),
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
                format!("`hearth op show {id}` shows its steps and its result"),
            ));
        }
        progress.show(format!("{target}: {kind}: {}", describe_progress(&operation)));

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
    let mut text = step.to_owned();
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

/// Names the resource that an operation acts on. The API's `vm` field also holds the names of other resources.
fn describe_target(operation: &Operation) -> String {
    let kind = &operation.kind;
    let name = &operation.vm;
    match &operation.volume {
        Some(volume) => format!("volume `{volume}`"),
        None if kind.ends_with("_image") => format!("image `{name}`"),
        None if kind == "backup_database" => format!("database `{name}`"),
        None if kind == "drain" => format!("node `{name}`"),
        None if kind.starts_with("cluster_") => "cluster".to_owned(),
        None => format!("VM `{name}`"),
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
        format!("it is still running; resume waiting with `hearth op wait {id}`"),
    )
}
