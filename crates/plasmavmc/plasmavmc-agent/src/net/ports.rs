//! Manages all ports of a VM. A port is the host's side of one NIC. Each port is attached separately, and
//! then gets its rate limits and the routes to its allowed addresses, which the guest may use besides its
//! own.
//!
//! A [`Guest`] holds the settings of one port. `primary` is the id of the port of NIC 0, which stands for the
//! VM.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use plasmavmc_core::nic::MAX_NICS;
use plasmavmc_hypervisor::{MachineId, NetBackend, NicId, NicSpec, SecondaryNic};
use tokio_util::sync::CancellationToken;

use super::port::port_id;
use super::port_state::{AppliedPort, TrafficCounters};
use super::routed::{self, Routed, tap_name};
use super::{Attachment, Guest, NetError, Network, allowed, shaping};

/// A port with the ids of its security groups.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    pub(crate) guest: Guest,
    pub(crate) groups: Vec<String>,
}

impl Port {
    pub(crate) const fn nic_id(&self) -> NicId {
        NicId {
            index: self.guest.options.index,
            serial: self.guest.options.serial,
        }
    }

    fn secondary_nic(&self, nic: &NicSpec) -> Result<SecondaryNic, NetError> {
        let NetBackend::Tap { ifname } = &nic.backend else {
            return Err(NetError::Invalid(
                "several NICs need routed networking".to_owned(),
            ));
        };
        Ok(SecondaryNic {
            id: self.nic_id(),
            mac: nic.mac.clone(),
            tap: ifname.clone(),
            device: Default::default(),
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn has_tap(port: &MachineId) -> bool {
    nix::net::if_::if_nametoindex(tap_name(port).as_str()).is_ok()
}

/// The ports of a VM's secondary NICs that exist on this host.
fn secondary_ports(routed: &Routed, primary: &MachineId) -> Vec<MachineId> {
    let all = (1..MAX_NICS).map(|index| port_id(primary, index));
    all.filter(|port| lock(&routed.ports.applied).contains_key(port) || has_tap(port))
        .collect()
}

impl Routed {
    /// Attaches a port and applies its options. A repeated call applies only the differences.
    pub(super) async fn attach_port(&self, guest: &Guest, groups: &[String]) -> Result<Attachment, NetError> {
        let tap = tap_name(&guest.id);
        let tap_existed = has_tap(&guest.id);
        let attachment = self.attach(guest, groups).await?;
        let options = &guest.options;
        let mut previous = lock(&self.ports.applied).remove(&guest.id);
        if !tap_existed {
            // The previous options were lost with their tap.
            previous = None;
        }
        let previous_options = match previous {
            // The options are unchanged, so the port keeps its limits and its routing task.
            Some(mut applied) if applied.guest.options == *options => {
                applied.guest = guest.clone();
                lock(&self.ports.applied).insert(guest.id.clone(), applied);
                return Ok(attachment);
            }
            // Dropping the record stops the old routing task.
            other => other.map(|applied| applied.guest.options),
        };

        // Replace the limits and remove the old routes. The reconciler must not repair them meanwhile.
        let reconciler_guard = self.exclude_reconciler().await;
        // A tap that this process did not set up may have limits and routes from an earlier agent.
        let has_stale_limits = match &previous_options {
            Some(previous) => previous.rates() != options.rates(),
            None => tap_existed,
        };
        let has_stale_routes = match &previous_options {
            Some(previous) => previous.has_routes(),
            None => tap_existed,
        };
        if has_stale_limits {
            shaping::clear(&tap).await;
        }
        if has_stale_routes && !guest.bridged {
            allowed::flush(&tap, guest.network).await;
        }
        shaping::apply(&tap, options.rates()).await?;
        drop(reconciler_guard);

        // Start the task that routes the allowed addresses. It runs as long as the port's record exists.
        let stop = CancellationToken::new();
        if options.has_routes() && !guest.bridged {
            let tracker = allowed::AllowedAddressTracker::open(
                self.netlink.clone(),
                &tap,
                guest,
                self.cluster_link.clone(),
            );
            let tracker = tracker.map_err(NetError::io("watch the guest's allowed addresses"))?;
            self.spawn("allowed addresses", &stop, tracker.run());
        }
        let applied = AppliedPort {
            guest: guest.clone(),
            _routes: stop.drop_guard(),
        };
        lock(&self.ports.applied).insert(guest.id.clone(), applied);
        Ok(attachment)
    }

    async fn detach_port(&self, port: &MachineId) -> Result<(), NetError> {
        lock(&self.ports.applied).remove(port);
        self.detach(port).await?;
        if has_tap(port) {
            // The tap still exists, so it belongs to another agent on this host.
            return Ok(());
        }
        // Delete the IFB device, which the port has for rate limiting.
        self.delete_tap(&shaping::ifb_name(&tap_name(port))).await
    }

    /// Removes a secondary port, and keeps its traffic in the VM's total.
    async fn detach_secondary(&self, primary: &MachineId, port: &MachineId) -> Result<(), NetError> {
        let traffic = routed::traffic(port);
        self.detach_port(port).await?;
        let mut removed = lock(&self.ports.removed_traffic);
        *removed.entry(primary.clone()).or_default() += traffic;
        Ok(())
    }

    /// Removes all ports of a VM.
    pub(super) async fn detach_all(&self, primary: &MachineId) -> Result<(), NetError> {
        for port in secondary_ports(self, primary) {
            self.detach_port(&port).await?;
        }
        lock(&self.ports.removed_traffic).remove(primary);
        self.detach_port(primary).await
    }

    /// Bytes that a guest has received and sent through all its NICs.
    pub(super) fn total_traffic(&self, primary: &MachineId) -> TrafficCounters {
        let removed = lock(&self.ports.removed_traffic).get(primary).copied();
        let secondary = secondary_ports(self, primary);
        let mut total = removed.unwrap_or_default();
        for port in secondary.iter().chain([primary]) {
            total += routed::traffic(port);
        }
        total
    }

    /// Dropped packets of all NICs of a guest, by reason.
    pub(super) fn total_drops(&self, primary: &MachineId) -> BTreeMap<&'static str, u64> {
        let mut totals = self.drops(primary);
        for port in secondary_ports(self, primary) {
            for (reason, count) in self.drops(&port) {
                *totals.entry(reason).or_default() += count;
            }
        }
        totals
    }

    /// Whether the port's applied settings equal `guest`, ignoring those that matter only when a guest starts
    /// or migrates here.
    fn is_current(&self, guest: &Guest) -> bool {
        lock(&self.ports.applied).get(&guest.id).is_some_and(|applied| {
            let normalized = Guest {
                standby: guest.standby,
                gateway_mac: guest.gateway_mac,
                multiqueue: guest.multiqueue,
                ..applied.guest.clone()
            };
            normalized == *guest
        })
    }
}

impl Network {
    /// Attaches the ports of a VM, NIC 0 first. `running` is true if the guest is already running.
    pub(crate) async fn attach_all(
        &self,
        ports: &[Port],
        running: bool,
    ) -> Result<(Attachment, Vec<SecondaryNic>), NetError> {
        let (primary, others) = ports
            .split_first()
            .ok_or_else(|| NetError::Invalid("it has no network interface".to_owned()))?;
        let attachment = self.attach(&primary.guest, &primary.groups, running).await?;
        let mut secondary = Vec::new();
        // A drill (a trial restore of the cluster) runs in user mode, which supports one NIC. Leave the
        // others out instead of failing.
        if matches!(self, Self::User(user) if user.is_drill) {
            return Ok((attachment, secondary));
        }
        for port in others {
            let attached = self.attach(&port.guest, &port.groups, running).await?;
            secondary.push(port.secondary_nic(&attached.nic)?);
        }
        Ok((attachment, secondary))
    }

    /// Updates a running guest's ports to match `ports`, and returns its secondary NICs. Its NoCloud drive is
    /// not rewritten until its next start.
    pub(crate) async fn update_all(
        &self,
        primary: &MachineId,
        ports: &[Port],
    ) -> Result<Vec<SecondaryNic>, NetError> {
        let Self::Routed(routed) = self else {
            return Ok(Vec::new());
        };

        // Remove the ports of NICs that are gone.
        for port in secondary_ports(routed, primary) {
            let applied_serial = lock(&routed.ports.applied)
                .get(&port)
                .map(|applied| applied.guest.options.serial);
            // A different serial means that the NIC was replaced by another with the same index. The serial
            // is unknown if an earlier agent process attached the port.
            let is_desired = |desired: &Port| {
                desired.guest.id == port
                    && applied_serial.is_none_or(|serial| serial == desired.guest.options.serial)
            };
            if !ports.iter().any(is_desired) {
                routed.detach_secondary(primary, &port).await?;
            }
        }

        // Attach new ports and update the others.
        let mut secondary = Vec::new();
        for port in ports {
            let guest = &port.guest;
            if routed.is_current(guest) {
                routed.set_security_groups(&guest.id, &port.groups).await?;
            } else {
                // A new NIC is attached as if its guest were not running, so that its addresses are checked.
                let is_new = guest.options.index > 0 && !has_tap(&guest.id);
                let running = !is_new;
                self.attach(guest, &port.groups, running).await?;
            }
            if guest.options.index > 0 {
                secondary.push(SecondaryNic {
                    id: port.nic_id(),
                    mac: guest.mac_text(),
                    tap: tap_name(&guest.id),
                    device: Default::default(),
                });
            }
        }
        Ok(secondary)
    }

    /// Removes the port of one secondary NIC. Its traffic still counts for its VM.
    pub(crate) async fn detach_nic(&self, primary: &MachineId, index: u8) -> Result<(), NetError> {
        match self {
            Self::Routed(routed) => routed.detach_secondary(primary, &port_id(primary, index)).await,
            Self::User(_) => Ok(()),
        }
    }
}
