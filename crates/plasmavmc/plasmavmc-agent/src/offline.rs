//! Shuts the guests down while the agent is not running. It starts no guest, and changes neither the network
//! nor the journal.

use std::collections::BTreeMap;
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
    let vms: Vec<_> = entries
        .iter()
        .filter_map(|(id, entry)| Some((id.clone(), entry.assignment.clone()?)))
        .collect();
    let assignments: Vec<Assignment> = vms.iter().map(|(_, vm)| vm.clone()).collect();

    let incarnation = uuid::Uuid::now_v7().to_string();
    // The cluster needs to know about the shutdown only if HA guests are running. Without an identity, it is
    // not contacted.
    let has_ha_guests =
        plasmavmc_hypervisor::movable_machines(&host.data_dir).is_ok_and(|guests| !guests.is_empty());
    let identity = if has_ha_guests {
        Identity::load(&config.tls).ok()
    } else {
        None
    };
    let request = Shutdown {
        incarnation: incarnation.clone(),
        whole_node: true,
    };
    let announcement = async {
        identity.is_none()
            || announce(&config.agent.hubs, identity.as_ref(), &request, ANNOUNCE_TIMEOUT).await
    };
    let stop_all = shutdown::stop_in_order(&vms, limits, |id, grace| async move {
        let result = stop_guest(registry, &id, entries.get(&id)?, grace).await;
        result
            .inspect_err(|error| tracing::error!(vm = %id, error = %chain(error), "cannot stop the guest"))
            .ok()
    });
    let (is_announced, outcomes) = tokio::select! {
        both = futures::future::join(announcement, stop_all) => both,
        never = hold_session(&config, identity.clone(), incarnation) => match never {},
    };
    Ok(shutdown::report(outcomes, &assignments, is_announced))
}

/// Holds the node's session with `is_stopping` set, as the agent would, so that control-plane nodes delay
/// their own shutdown until the guests have stopped.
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
        session::hold(
            client,
            config.agent.node.to_string(),
            incarnation,
            state.into(),
            None,
            Tasks::new(),
        )
        .await;
    }
    std::future::pending().await
}

/// Presses the guest's power button until it shuts down, and kills it once `grace` has passed.
async fn stop_guest(
    registry: &HypervisorRegistry,
    id: &MachineId,
    entry: &Entry,
    grace: Duration,
) -> Result<StopOutcome, HypervisorError> {
    let vm = entry.assignment.as_ref();
    let progress = &entry.progress;
    let hypervisor = vm
        .and_then(|vm| vm.spec.as_ref())
        .map_or("", |spec| &spec.hypervisor);
    let AdoptOutcome::Running(mut machine) = registry.get(hypervisor)?.adopt(id).await? else {
        return Ok(StopOutcome::WasOff);
    };
    // Never resume a migrating guest, because it may already be running on the other node.
    let is_migrating = progress.handed_over.is_some()
        || vm.is_some_and(|vm| vm.migrate_in.is_some() || vm.migrate_out.is_some());
    let deadline = Instant::now() + grace;
    while Instant::now() < deadline {
        let state = machine.status().await?;
        match state {
            RunState::Running => {}
            RunState::Paused(_) if !is_migrating && (progress.paused_by_agent || state.is_suspended()) => {
                machine.resume().await?
            }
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
    Ok(match machine.end().await? {
        ExitReason::PoweredOff => StopOutcome::PoweredOff,
        _ => StopOutcome::Forced,
    })
}
