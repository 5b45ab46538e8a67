//! Shuts the guests down while the agent is not running. It starts no guest, and changes neither the network
//! nor the journal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::tasks::{Tasks, chain};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::{Assignment, Shutdown};
use plasmavmc_client::startup::StopReport;
use plasmavmc_hypervisor::{
    AcceleratorPreference, AdoptOutcome, ExitReason, HostSettings, HypervisorError, HypervisorRegistry,
    MachineId, RunState,
};
use tokio::time::{Instant, timeout_at};

use crate::command::StopOutcome;
use crate::journal::{Entry, Journal};
use crate::lifecycle::{ANNOUNCE_TIMEOUT, announce};
use crate::node::DEFAULT_HYPERVISOR;
use crate::shutdown::{self, POWER_BUTTON_INTERVAL, ShutdownLimits};
use crate::{AgentError, Config, lock_data_dir, session, start_error};

/// Stops the guests while the agent is not running. The agent starts them again on its next run.
///
/// # Errors
/// [`AgentError::Locked`] if the agent is running; other errors if the journal or a hypervisor cannot be
/// opened.
#[hearth_service::boxed]
pub async fn stop_guests(config: Config, limits: ShutdownLimits) -> Result<StopReport, AgentError> {
    let path = config.service.data_dir.clone();
    let data_dir = path
        .canonicalize()
        .map_err(|source| AgentError::DataDir { path, source })?;
    let _lock = lock_data_dir(&data_dir)?;
    let (_, entries) = Journal::open(&data_dir.join("journal")).map_err(start_error("open the journal"))?;
    // The accelerator matters only to new guests, so KVM is not probed.
    let host = HostSettings {
        probe_cache_dir: data_dir.clone(),
        data_dir,
        accelerator: AcceleratorPreference::Tcg,
        probe_image: None,
    };
    let registry = &HypervisorRegistry::open(&host, &config.agent.hypervisors).await?;
    let entries = &BTreeMap::from_iter(entries);
    let mut assigned_vms = Vec::new();
    for (id, entry) in entries {
        if let Some(assignment) = &entry.assignment {
            assigned_vms.push((id.clone(), assignment.clone()));
        }
    }

    // An incarnation identifies one run of the agent to the cluster. This command counts as a run of its own.
    let incarnation = uuid::Uuid::now_v7().to_string();
    // The cluster needs to know about the shutdown only if highly available (HA) guests are running, which it
    // might otherwise restart elsewhere. The hypervisor calls these guests "movable".
    let has_ha_guests =
        plasmavmc_hypervisor::movable_machines(&host.data_dir).is_ok_and(|guests| !guests.is_empty());
    let identity = if has_ha_guests {
        Identity::load(&config.tls).ok()
    } else {
        None
    };
    // The cluster cannot be contacted without the node's certificate.
    let contacts_cluster = identity.is_some();

    let request = Shutdown {
        incarnation: incarnation.clone(),
        whole_node: true,
    };
    // Yields whether an announcement was attempted and failed.
    let announcement = async {
        if !contacts_cluster {
            return false;
        }
        let is_recorded = announce(&config.agent.hubs, identity.as_ref(), &request, ANNOUNCE_TIMEOUT).await;
        !is_recorded
    };
    let stop_all = shutdown::stop_in_order(&assigned_vms, limits, |id, grace| {
        stop_guest_or_log(registry, entries, id, grace)
    });

    // Announce the shutdown while the guests stop. `hold_session` never returns, so the session is held until
    // both are done.
    let (has_announcement_failed, outcomes) = tokio::select! {
    both = futures::future::join(announcement, stop_all) => both,
    never = hold_session(&config, identity.clone(), incarnation) => match never {},
    };
    let assignments: Vec<Assignment> = assigned_vms
        .iter()
        .map(|(_, assignment)| assignment.clone())
        .collect();
    Ok(shutdown::report(outcomes, &assignments, !has_announcement_failed))
}

/// Holds the node's session, its lease in the cluster's store, with `is_stopping` set, as the agent would.
/// Control-plane nodes then delay their own shutdown until the guests have stopped. Without an identity, this
/// only waits.
async fn hold_session(
    config: &Config,
    identity: Option<Identity>,
    incarnation: String,
) -> std::convert::Infallible {
    if identity.is_some()
        && let Ok(client) = chainfire_client::Client::connect(&config.chainfire_client, identity)
    {
        let state = session::SessionState::default();
        state.published.send_modify(|session| {
            session.has_ha_guests = true;
            session.is_stopping = true;
        });
        let node = config.agent.node.to_string();
        // This command does not serve the node's external addresses, which is the task of the edge.
        let edge = None;
        session::hold(client, node, incarnation, Arc::new(state), edge, Tasks::new()).await;
    }
    std::future::pending().await
}

/// Stops the guest of a journaled VM. If that fails, logs the error and returns `None`.
async fn stop_guest_or_log(
    registry: &HypervisorRegistry,
    entries: &BTreeMap<MachineId, Entry>,
    id: MachineId,
    grace: Duration,
) -> Option<StopOutcome> {
    let entry = entries.get(&id)?;
    match stop_guest(registry, &id, entry, grace).await {
        Ok(outcome) => Some(outcome),
        Err(error) => {
            tracing::error!(vm = %id, error = %chain(&error), "cannot stop the guest");
            None
        }
    }
}

/// Presses the guest's power button until it shuts down, and kills it once `grace` has passed.
async fn stop_guest(
    registry: &HypervisorRegistry,
    id: &MachineId,
    entry: &Entry,
    grace: Duration,
) -> Result<StopOutcome, HypervisorError> {
    let assignment = entry.assignment.as_ref();
    let progress = &entry.progress;
    let spec = assignment.and_then(|assignment| assignment.spec.as_ref());
    let hypervisor = spec.map_or(DEFAULT_HYPERVISOR, |spec| spec.hypervisor.as_str());
    let AdoptOutcome::Running(mut machine) = registry.get(hypervisor)?.adopt(id).await? else {
        return Ok(StopOutcome::WasOff);
    };

    let is_migrating = progress.handed_over.is_some()
        || assignment
            .is_some_and(|assignment| assignment.migrate_in.is_some() || assignment.migrate_out.is_some());
    let deadline = Instant::now() + grace;
    while Instant::now() < deadline {
        let state = machine.status().await?;
        // A paused guest cannot react to the button, so it is resumed if the agent paused it or if it is
        // suspended. A migrating guest is never resumed, because it may already run on the other node.
        let may_resume = !is_migrating && (progress.paused_by_agent || state.is_suspended());
        match state {
            RunState::Running => {}
            RunState::Paused(_) if may_resume => machine.resume().await?,
            _ => break,
        }
        machine.press_power_button().await?;
        let press_at = deadline.min(Instant::now() + POWER_BUTTON_INTERVAL);
        // Wait until the guest stops running, or until it is time to press again.
        while timeout_at(press_at, machine.changed()).await.is_ok() {
            if machine.status().await? != RunState::Running {
                break;
            }
        }
    }

    // `end` kills the guest if it is still there.
    match machine.end().await? {
        ExitReason::PoweredOff => Ok(StopOutcome::PoweredOff),
        _ => Ok(StopOutcome::Forced),
    }
}
