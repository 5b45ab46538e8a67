//! The reconciler of the host's network. It runs after kernel events, and periodically for changes that cause
//! no event.
//!
//! Each part of the desired state lists the [`Fact`]s that its setup establishes. A part with a missing fact
//! is set up again, and any remaining difference is reported. A pass that finds no difference changes
//! nothing, so it does not trigger another pass.
//!
//! The *gate* (`net::gate`) drops guest traffic unless the firewall in the kernel carries the current
//! generation number. The agent advances that number after each of its own changes, so a flushed or outdated
//! ruleset passes nothing. An *uplink* is a host interface that a bridged network uses, and the *edge* serves
//! the node's external addresses.

use std::time::Duration;

use hearth_service::clock::next_tick;
use hearth_service::tasks::{Kind, chain};
use plasmavmc_hypervisor::MachineId;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{POLL_INTERVAL, Routed, State, tap_name};
use crate::net::bridged::{self, UplinkLock};
use crate::net::error::NetError;
use crate::net::gate::Ports;
use crate::net::guest::Guest;
use crate::net::kernel::{Fact, Snapshot};
use crate::net::{ip, shaping, table};

/// The pause after a pass is twice the duration of the pass, within these bounds. It limits the cost of an
/// event storm.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_REPORTED_PROBLEMS: usize = 8;

/// A part of the host's network that is repaired as a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    /// The cluster link and the tunnels.
    Cluster,
    /// The bridges and uplinks of bridged networks.
    Bridges,
    /// A port's devices, addresses and routes.
    Port(MachineId),
    /// A port's gate filters and rate limits.
    Filters(MachineId),
}

/// The parts that differ from the desired state, each with its missing facts.
type Differences = Vec<(Part, Vec<Fact>)>;

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// Whether the firewall (the node's nftables tables) may differ from what the agent wrote. The next pass
    /// then rewrites all of it.
    pub(super) is_firewall_lost: bool,
    /// The differences that the last repair could not fix. Only periodic passes retry them, because a failing
    /// repair causes events itself.
    unresolved: Differences,
    /// Descriptions of `unresolved`, for the node's status.
    unresolved_descriptions: Vec<String>,
    found_in_last_pass: Differences,
    /// The error that keeps the tables or tunnels from being up to date.
    sync_error: Option<String>,
}

impl Repairs {
    pub(super) fn new(is_firewall_lost: bool) -> Self {
        Self {
            is_firewall_lost,
            ..Self::default()
        }
    }
}

impl State {
    /// Advances the gate's generation. Called after every change of the tables. While the firewall is lost,
    /// this does nothing, because [`Self::restore_firewall`] must rewrite the tables first.
    pub(super) async fn advance_gate(&mut self) {
        if self.events.take_tampered() {
            self.repairs.is_firewall_lost = true;
        }
        if self.repairs.is_firewall_lost {
            return;
        }
        let ports = self.filtered_ports();
        // If the call below fails or is cancelled, the generation is unknown. The firewall therefore counts
        // as lost until the call has succeeded.
        self.repairs.is_firewall_lost = true;
        let has_agent_changed_tables = self.events.take_written();
        let commit = self.events.gate_commit(self.gate.next_generation());
        match self.gate.advance(ports, has_agent_changed_tables, commit).await {
            Ok(()) => self.repairs.is_firewall_lost = false,
            Err(error) => {
                tracing::warn!(error = %chain(&error), "cannot advance the firewall's generation");
                self.events.wake();
            }
        }
    }

    /// Deletes the tables of features that this node does not use. An administrator brings them back by
    /// loading a saved ruleset, and no other step would replace them.
    pub(super) async fn remove_unused_tables(&mut self) -> Result<(), NetError> {
        let tables = table::list().await?;
        // The gate also needs to know which of its own tables exist.
        self.gate.find_tables(&tables);
        for (family, name) in tables {
            // The node's tables are named after its main table, with a suffix for each feature.
            let is_unused = match name.strip_prefix(self.table.name()) {
                // The `ip6` table without a suffix restricts IPv6 forwarding to guests.
                Some("") => family == "ip6" && !self.host.enabled_ipv6_forwarding(),
                Some(".bridged") => self.bridged.taps().is_empty(),
                Some(".overlay") => self.host_networks.desired.overlay.is_none(),
                Some(".edge") => !self.edge.is_used().await,
                _ => false,
            };
            if is_unused {
                table::apply(&format!(
                    "add table {family} {name}\ndelete table {family} {name}\n"
                ))
                .await?;
            }
        }
        Ok(())
    }

    /// Closes the gate, rewrites all tables, and reopens the gate. Guests of an earlier agent process stay
    /// cut off until this one has attached them.
    async fn restore_firewall(&mut self) -> Result<(), NetError> {
        tracing::warn!("the node's nftables tables were changed by another program; restoring them");
        self.host.invalidate_rules();
        self.ipv6.invalidate_rules();
        self.bridged.invalidate_rules();
        self.table.invalidate();
        self.remove_unused_tables().await?;

        let routed = self
            .attached
            .values()
            .map(|port| port.rules.tap.clone())
            .collect();
        self.gate
            .close(Ports {
                routed,
                bridged: self.bridged.taps(),
            })
            .await?;

        // A table that fails to load is retried periodically. Until then, only its own ports are cut off.
        let overlay_result = self.host_networks.endpoint.restore_rules().await;
        self.host_networks.needs_retry |= overlay_result.is_err();
        self.repairs.sync_error = self.sync().await.err().map(|error| chain(&error));
        self.edge.restore_rules().await;

        // Reopen the gate with a new generation. Discard the notification of the writes above, so that they
        // do not advance the generation a second time.
        self.events.take_written();
        let has_agent_changed_tables = true;
        self.gate
            .advance(
                self.filtered_ports(),
                has_agent_changed_tables,
                std::future::pending(),
            )
            .await?;
        self.repairs.is_firewall_lost = false;
        overlay_result
    }

    /// The ports whose firewall rules are in the kernel, and which the gate may therefore admit.
    fn filtered_ports(&self) -> Ports {
        Ports {
            routed: self.table.taps(),
            bridged: self.bridged.filtered_taps(),
        }
    }

    fn guests(&self) -> impl Iterator<Item = &Guest> {
        self.attached
            .values()
            .map(|port| &port.guest)
            .chain(self.bridged.guests())
    }

    /// Compares the desired state with the kernel's. `uplinks_are_stable` is false while an uplink is being
    /// moved with its addresses and routes; the bridges and the cluster link are then skipped.
    async fn differences(&self, uplinks_are_stable: bool) -> Result<Differences, NetError> {
        let mut parts = Vec::new();
        if uplinks_are_stable {
            parts.extend([
                (Part::Bridges, self.bridged.bridge_facts()),
                (Part::Cluster, self.cluster_facts()),
            ]);
        }
        let has_no_facts = parts.iter().all(|(_, facts)| facts.is_empty());
        let has_no_guests = self.guests().next().is_none();
        if has_no_facts && has_no_guests {
            return Ok(Vec::new());
        }

        let snapshot_result = match tokio::task::spawn_blocking(Snapshot::read).await {
            Ok(result) => result,
            Err(join_error) => Err(std::io::Error::other(join_error)),
        };
        let kernel = snapshot_result.map_err(NetError::io("read the host's network"))?;
        for guest in self.guests() {
            let id = &guest.id;
            let tap = tap_name(&guest.id);
            let link = kernel.links.get(&tap);
            // An agent marks its taps with its device group. Skip a tap that another agent on this host has
            // taken over.
            if link.is_some_and(|link| self.gate.is_other_agents_group(link.group)) {
                continue;
            }
            let facts = match self.attached.get(id) {
                Some(port) => self.tap_facts(port),
                None => self.bridged.port_facts(&tap),
            };
            parts.push((Part::Port(id.clone()), facts));
            if link.is_some() {
                let mut facts = self.gate.facts(&tap, bridged::veth(&tap, guest).as_deref());
                facts.extend(shaping::facts(&tap, guest.options.rates()));
                parts.push((Part::Filters(id.clone()), facts));
            }
        }

        // Keep only the facts that do not hold.
        parts.retain_mut(|(_, facts)| {
            facts.retain(|fact| !kernel.satisfies(fact));
            !facts.is_empty()
        });
        Ok(parts)
    }

    async fn repair(&mut self, part: &Part) -> Result<(), NetError> {
        match part {
            Part::Cluster => self.join().await,
            Part::Bridges => {
                // Moving an uplink takes seconds, so it is left to the bridged networks task.
                self.host_networks.changed.notify_one();
                Ok(())
            }
            Part::Port(id) => self.repair_port(id).await,
            Part::Filters(id) => self.repair_filters(id).await,
        }
    }

    async fn repair_port(&mut self, id: &MachineId) -> Result<(), NetError> {
        let Some(mut guest) = self.find_guest(id) else {
            return Ok(());
        };
        let tap = existing_tap(&guest)?;
        if let Some(routed_port) = self.attached.get(id) {
            // A guest that is still migrating here stays on standby, so its address is not routed here yet.
            guest.standby = !routed_port.is_routed;
            self.configure_tap(&tap, &guest, routed_port.mtu).await
        } else {
            self.bridged.connect(&tap, guest).await
        }
    }

    async fn repair_filters(&mut self, id: &MachineId) -> Result<(), NetError> {
        let Some(guest) = self.find_guest(id) else {
            return Ok(());
        };
        let tap = existing_tap(&guest)?;
        let veth = bridged::veth(&tap, &guest);
        self.gate.attach(&tap, veth.as_deref()).await?;
        shaping::apply(&tap, guest.options.rates()).await
    }

    fn find_guest(&self, id: &MachineId) -> Option<Guest> {
        self.guests().find(|guest| guest.id == *id).cloned()
    }

    /// Repairs the parts that differ from the desired state, and records those that could not be repaired.
    async fn repair_parts(&mut self, is_periodic: bool, uplinks_are_stable: bool) -> Result<(), NetError> {
        let found = self.differences(uplinks_are_stable).await?;
        let differs_from_known_failures = found != self.repairs.unresolved;
        // Known failures are retried only in periodic passes.
        let is_retry_due = is_periodic && !found.is_empty();
        if !differs_from_known_failures && !is_retry_due {
            self.repairs.found_in_last_pass = found;
            return Ok(());
        }

        let mut errors = Vec::new();
        for (part, facts) in &found {
            if differs_from_known_failures {
                tracing::info!(
                    difference = facts.first().map(Fact::to_string),
                    "repairing the host's network"
                );
            }
            if let Err(error) = Box::pin(self.repair(part)).await {
                errors.push((part, chain(&error)));
            }
        }

        // A part that still differs may have been repaired and broken again meanwhile. It therefore counts as
        // unresolved only if its repair returned an error, or if the previous pass found the same difference.
        let mut remaining = self.differences(uplinks_are_stable).await?;
        let error_of = |part: &Part| errors.iter().find(|(failed_part, _)| *failed_part == part);
        remaining.retain(|difference| {
            let (part, _) = difference;
            error_of(part).is_some() || self.repairs.found_in_last_pass.contains(difference)
        });

        self.repairs.unresolved_descriptions.clear();
        for (part, facts) in &remaining {
            let Some(fact) = facts.first() else { continue };
            self.repairs.unresolved_descriptions.push(match error_of(part) {
                Some((_, error)) => format!("{fact} ({error})"),
                None => fact.to_string(),
            });
        }
        self.repairs.unresolved = remaining;
        self.repairs.found_in_last_pass = found;
        Ok(())
    }

    /// Runs one pass. Each step runs even if earlier steps have failed.
    pub(super) async fn reconcile(&mut self, is_periodic: bool) {
        let mut results = Vec::new();
        if self.events.take_tampered() {
            self.repairs.is_firewall_lost = true;
        }
        if self.repairs.is_firewall_lost {
            results.push(Box::pin(self.restore_firewall()).await);
        }
        // This routing rule is part of the gate: it discards packets that the firewall has not checked.
        results.push(self.gate.ensure_blackhole_rule());
        results.push(self.host.forward_for_guests().await);

        // The lock is unavailable while an agent is moving an uplink into or out of its bridge.
        let uplink_guard = UplinkLock::try_shared();
        let uplinks_are_stable = uplink_guard.is_some();
        results.push(self.repair_parts(is_periodic, uplinks_are_stable).await);
        if uplinks_are_stable {
            // Taps of an earlier agent process may still need their routes.
            let has_inherited_guests = !self.table.inherited_taps().is_empty();
            results.push(
                self.ipv6
                    .check(&mut self.host, self.tunnels.as_ref(), has_inherited_guests)
                    .await,
            );
        }
        drop(uplink_guard);

        // The rules of bridged guests depend on their DHCP leases.
        let leases_expired = self.bridged.expire_leases();
        if leases_expired || (self.is_out_of_sync && is_periodic) {
            self.repairs.sync_error = Box::pin(self.sync()).await.err().map(|error| chain(&error));
        }
        results.push(self.bridged.reconnect_changed().await);
        self.edge.check().await;
        self.advance_gate().await;

        self.report_problems(results);
    }

    /// Publishes what the pass could not repair, and the errors among the `results` of its steps.
    fn report_problems(&mut self, results: Vec<Result<(), NetError>>) {
        if !self.is_out_of_sync {
            self.repairs.sync_error = None;
        }
        let mut problems = self.repairs.unresolved_descriptions.clone();
        problems.extend(self.repairs.sync_error.clone());
        for error in results.into_iter().filter_map(Result::err) {
            problems.push(chain(&error));
        }
        problems.truncate(MAX_REPORTED_PROBLEMS);
        if !problems.is_empty() && problems != self.host_networks.status.borrow().differences {
            tracing::warn!(?problems, "cannot repair the host's network; retrying");
        }
        self.host_networks.report(|status| status.differences = problems);
    }
}

/// Returns the name of the guest's tap. Fails if the tap was deleted, which the agent cannot repair.
fn existing_tap(guest: &Guest) -> Result<String, NetError> {
    let tap = tap_name(&guest.id);
    if !ip::exists(&tap) {
        let project = &guest.project;
        let name = &guest.hostname;
        return Err(NetError::Host(format!(
            "a tap of the VM {project}/{name} was deleted; stop and start that VM"
        )));
    }
    Ok(tap)
}

/// What started a pass.
#[derive(PartialEq, Eq)]
enum Trigger {
    Timer,
    Event,
}

async fn run(state: &Mutex<State>) -> std::io::Result<()> {
    let events = state.lock().await.events.clone();
    let mut last_periodic = Instant::now();
    loop {
        let trigger = tokio::select! {
            () = next_tick(POLL_INTERVAL) => Trigger::Timer,
            result = events.wait() => {
                result?;
                Trigger::Event
            }
            // The agent itself has changed the firewall. That needs a new generation, but no pass.
            () = events.written() => {
                state.lock().await.advance_gate().await;
                continue;
            }
        };
        let mut state = state.lock().await;
        #[cfg(test)]
        if state.paused || (trigger == Trigger::Timer && state.is_polling_disabled) {
            continue;
        }
        let started = Instant::now();
        // A stream of events must not postpone the periodic work forever.
        let is_periodic = trigger == Trigger::Timer || last_periodic.elapsed() > POLL_INTERVAL;
        if is_periodic {
            last_periodic = started;
        }
        Box::pin(state.reconcile(is_periodic)).await;
        let pause = if state.repairs.is_firewall_lost {
            MAX_PAUSE
        } else {
            started.elapsed() * 2
        };
        drop(state);
        // Skip the pause after a periodic pass, so that an idle node has one timer fewer.
        if trigger == Trigger::Event {
            tokio::time::sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }
}

impl Routed {
    pub(super) fn start_reconciler(&self) {
        let state = self.state.clone();
        let tasks = self.tasks.clone();
        self.tasks
            .spawn("host network reconciler", Kind::Background, async move {
                tokio::select! {
                        result = run(&state) => result?,
                        () = tasks.stopping() => {}
                }
                // The agent is stopping. Leave the gate in a state that an older agent can continue from.
                Ok(state.lock().await.gate.hand_over().await?)
            });
    }
}
