//! Merges the nodes that one machine simulates into its first node, so that the machine can take an address.
//!
//! ```text
//! move VMs and volumes ──> retire stores and members ──> stop, move the trash ──> (new spec, start) ──> finish
//! ```
//!
//! The [`MergeRecord`] exists from the first change to the last. While it does, every `hearth up` continues the
//! merge, and each step finds out by itself whether it is still needed. A failure in the first step, which is the
//! only one that users' VMs can cause, ends the merge and leaves all nodes in the cluster.

mod files;
mod guests;
mod stores;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_node::Process;
use hearth_types::{ErrorKind, Name};
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::{operator, services, supervisor};
use crate::failure;
use crate::output::{Progress, note};

const RECORD_FILE: &str = "conf/.merging-nodes";
/// How long a step may go without progress.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// Trash items on another file system never move.
const TRASH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum MergeStage {
    MovingGuests,
    RetiringStores,
    /// The other nodes have nothing any more, and only the first is started again.
    Emptied,
}

/// The progress of a merge.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MergeRecord {
    address: IpAddr,
    stage: MergeStage,
    /// The nodes that are merged into the first.
    nodes: Vec<Name>,
    /// The processes that end with the merge.
    processes: Vec<String>,
    /// The overrides of the first node's agent, before its capacity was raised.
    agent_overrides: Option<toml::Table>,
    /// The project and name of the VM that was shut down for its move, and is to be started again.
    stopped_vm: Option<(Name, Name)>,
    /// The nodes that the merge has cordoned.
    cordoned_nodes: Vec<Name>,
}

fn record_path(data: &Path) -> PathBuf {
    data.join(RECORD_FILE)
}

impl MergeRecord {
    fn read(data: &Path) -> Result<Option<Self>> {
        let path = record_path(data);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read `{}`", path.display()))?,
        };
        toml::from_str(&text).with_context(|| format!("cannot parse `{}`", path.display()))
    }

    fn new(layout: &Layout, address: IpAddr) -> Result<Self> {
        let other_nodes = layout.spec.node_names().into_iter().skip(1);
        Ok(Self {
            address,
            stage: MergeStage::MovingGuests,
            nodes: other_nodes.map(|name| name.parse()).collect::<Result<_, _>>()?,
            processes: layout
                .simulated_processes()
                .into_iter()
                .map(|process| process.name)
                .collect(),
            agent_overrides: layout.spec.overrides.get(&first_agent(layout)).cloned(),
            stopped_vm: None,
            cordoned_nodes: Vec::new(),
        })
    }

    fn save(&mut self, data: &Path, stage: MergeStage) -> Result<()> {
        self.stage = stage;
        let text = toml::to_string(self).context("cannot encode the state of the merge")?;
        durable::write(&record_path(data), text.as_bytes(), 0o600).context("cannot write to conf/")
    }
}

fn first_agent(layout: &Layout) -> String {
    format!("agent-{}", layout.spec.name)
}

/// Returns the address that an unfinished merge is to give this machine.
pub(super) fn pending_address(data: &Path) -> Result<Option<IpAddr>> {
    Ok(MergeRecord::read(data)?.map(|record| record.address))
}

/// Whether an unfinished merge has only the new address left to save, or later steps.
pub(super) fn has_emptied_other_nodes(data: &Path) -> Result<bool> {
    Ok(MergeRecord::read(data)?.is_some_and(|record| record.stage == MergeStage::Emptied))
}

/// Empties the simulated nodes of the cluster in `data`, if it has any, and stops its services.
pub(super) async fn empty_other_nodes(data: &Path, address: IpAddr) -> Result<()> {
    if has_emptied_other_nodes(data)? || Layout::as_created(data)?.simulated_processes().is_empty() {
        return Ok(());
    }
    let mut layout = Layout::load(data)?;
    let mut record = match MergeRecord::read(data)? {
        Some(record) => MergeRecord { address, ..record },
        None => MergeRecord::new(&layout, address)?,
    };
    note(format!(
        "merging this machine's nodes into `{}`",
        layout.spec.name
    ));
    restart(&layout, record.stage).await?;

    if record.stage == MergeStage::MovingGuests {
        record.save(data, MergeStage::MovingGuests)?;
        let result = guests::move_to_first_node(&mut layout, &mut record).await;
        set_agent_overrides(&mut layout, record.agent_overrides.clone())?;
        if let Err(error) = result {
            durable::remove_file(&record_path(data)).context("cannot write to conf/")?;
            services::restart(&layout, layout.process(&first_agent(&layout)).as_slice()).await?;
            return Err(error
                .context("the machine has not taken the address, and the cluster still has all its nodes"));
        }
        record.save(data, MergeStage::RetiringStores)?;
    }
    stores::retire_databases(&layout).await?;
    stores::remove_members(&layout).await?;
    services::stop(&layout).await?;
    files::move_trash(&layout, &record.nodes)?;
    record.save(data, MergeStage::Emptied)
}

/// Starts the services anew, because those that run may be of an earlier build.
async fn restart(layout: &Layout, stage: MergeStage) -> Result<()> {
    services::stop(layout).await?;
    super::init::complete_setup(layout)?;
    supervisor::start(layout)?;
    let mut processes = layout.processes();
    if stage == MergeStage::RetiringStores {
        // A store or member that has been removed never becomes ready again.
        let simulated = layout.simulated_processes();
        processes.retain(|process: &Process| simulated.iter().all(|other| other.name != process.name));
    }
    supervisor::wait_for(layout, &processes).await
}

fn set_agent_overrides(layout: &mut Layout, overrides: Option<toml::Table>) -> Result<()> {
    let agent = first_agent(layout);
    match overrides {
        Some(overrides) => layout.spec.overrides.insert(agent, overrides),
        None => layout.spec.overrides.remove(&agent),
    };
    layout.save_spec()?;
    Ok(layout.sync()?)
}

/// Deletes the records of the merged nodes, and sets their files aside. The first node must be running again.
pub(super) async fn finish(layout: &Layout) -> Result<()> {
    let Some(record) = MergeRecord::read(&layout.data)? else {
        return Ok(());
    };
    let archive = files::set_aside(layout, &record)?;
    if layout.spec.runs("agent") {
        let client = operator::plasmavmc(layout)?;
        for node in &record.nodes {
            // A node can be deleted only once its session has ended.
            retry(&format!("deleting the node `{node}`"), async || {
                match client.delete_node(node).await {
                    Err(error) if !error.is_not_found() => Err(error.into()),
                    _ => Ok(()),
                }
            })
            .await?;
        }
        take_over_trash(layout, &record.nodes).await?;
    }
    durable::remove_file(&record_path(&layout.data)).context("cannot write to conf/")?;
    note(format!(
        "this machine is now one node; you may delete `{}`",
        archive.display()
    ));
    Ok(())
}

/// Waits until the first node has the trash items of the deleted `nodes`. It takes them over with its next report,
/// which follows its start.
async fn take_over_trash(layout: &Layout, nodes: &[Name]) -> Result<()> {
    services::restart(layout, layout.process(&first_agent(layout)).as_slice()).await?;
    let client = operator::plasmavmc(layout)?;
    let started = Instant::now();
    for project in operator::aegis(layout)?.projects().await? {
        loop {
            let mut items = client.list_trash(&project.name).await?;
            items.retain(|item| item.node.as_ref().is_some_and(|node| nodes.contains(node)));
            if items.is_empty() {
                break;
            }
            if started.elapsed() > TRASH_TIMEOUT {
                note(format!(
                    "warning: {} trash items of the project `{}` have not moved",
                    items.len(),
                    project.name
                ));
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Repeats a request that the cluster may refuse for a while, as during an election.
async fn retry<T>(description: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    let mut progress = Progress::new();
    loop {
        let error = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if started.elapsed() > STEP_TIMEOUT {
            let message = format!("timed out {description}: {error:#}");
            let hint = "`hearth status` shows what is wrong; `hearth up` continues the merge";
            return Err(failure::fail(ErrorKind::Unavailable, message, hint));
        }
        progress.show(description);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
