//! A guest on its way to another node, or from one.
//!
//! ```text
//!   source:  RUNNING ──migrate_out──> sends, and runs on ──all is there──> HANDED OVER ──deleted──> (it runs there)
//!               ^                          │ anything else                      │ given up
//!               └──────────────────────────┴────────────────────────────────────┘
//!   target:  migrate_in ──> listens ──> takes it in ──> ARRIVED ──assignment without migrate_in──> RUNNING
//!                                             └─────────────┴── deleted ──> (it stays there)
//! ```
//!
//! Neither node decides where the guest is. Handed over and arrived are in the journal before they are said, and a guest in
//! either state stands still, its disks closed for writing, until the control plane has said which node it is on. An
//! assignment from before that may still be on its way: a migration has been given up only when `spent_epoch` says so.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, MigrateIn, MigrateOut, Observed, Passage, Power, VmState};
use plasmavmc_hypervisor::{
    DiskSpec, Hypervisor, ImageFormat, Machine, MachineId, MachineSpec, RunState, VolumeDisk,
};
use tokio::sync::watch;

use super::{Actor, Held, Next, Trouble, machine_spec};
use crate::acts::{Acts, Came};
use crate::gate;
use crate::link::{self, Broken, Greeting, Source, Waiting};
use crate::net::{Attachment, Guest};
use crate::node::Node;

/// Returns when something else is wanted than `same` describes.
async fn otherwise(desired: &mut watch::Receiver<Assignment>, same: impl Fn(&Assignment) -> bool) {
    while desired.changed().await.is_ok() {
        if !same(&desired.borrow_and_update()) {
            desired.mark_changed();
            return;
        }
    }
}

/// Returns when the guest is not to go any more. Its security groups change at once, however long it takes to send it.
async fn taken_back(desired: &mut watch::Receiver<Assignment>, epoch: u64, node: &Node, port: &MachineId) {
    while desired.changed().await.is_ok() {
        let wanted = desired.borrow_and_update().clone();
        if !goes(&wanted, epoch) {
            desired.mark_changed();
            return;
        }
        let Some(spec) = &wanted.spec else { continue };
        if let Err(error) = node.network.regroup(port, &spec.security_groups).await {
            tracing::warn!(%port, error = %chain(&error), "the guest's security groups are not changed yet; trying again");
        }
    }
}

fn goes(wanted: &Assignment, epoch: u64) -> bool {
    let out = wanted.migrate_out.as_ref();
    wanted.power() == Power::On && !wanted.delete && out.is_some_and(|out| out.epoch == epoch)
}

fn comes(wanted: &Assignment, epoch: u64) -> bool {
    wanted.migrate_in.is_some() && !wanted.delete && wanted.epoch == epoch
}

impl Actor {
    pub(super) fn port(&self) -> MachineId {
        self.acts.port(&self.id)
    }

    pub(super) fn guest(&self, wanted: &Assignment) -> Result<Guest, Trouble> {
        let spec = wanted
            .spec
            .as_ref()
            .ok_or_else(|| Trouble::Spec("the assignment has no specification".into()))?;
        Ok(Guest {
            id: self.port(),
            standby: wanted.migrate_in.is_some(),
            ..Guest::from_spec(&self.id, spec)?
        })
    }

    /// What is said of a migration.
    pub(super) fn passage(&self, wanted: &Assignment) -> Option<Passage> {
        if let Some((epoch, sent)) = self.acts.handed {
            return Some(Passage {
                epoch,
                handed_over: true,
                stood_ms: sent.stood_ms,
                sent_bytes: sent.sent_bytes,
                ..Passage::default()
            });
        }
        if let Some((epoch, why)) = &self.broken
            && (goes(wanted, *epoch) || comes(wanted, *epoch))
        {
            return Some(Passage {
                epoch: *epoch,
                arriving: wanted.migrate_in.is_some(),
                trouble: why.clone(),
                ..Passage::default()
            });
        }
        let came = self.acts.came.filter(|came| came.epoch == wanted.epoch)?;
        Some(Passage {
            epoch: came.epoch,
            arriving: wanted.migrate_in.is_some(),
            stood_ms: came.stood_ms.unwrap_or(0),
            ..Passage::default()
        })
    }

    /// Everything that comes before a look at the machine. `None`: the VM is on this node.
    pub(super) async fn between_nodes(
        &mut self,
        wanted: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Option<Next>, Trouble> {
        if let Some((epoch, _)) = self.acts.handed {
            if wanted.epoch < epoch && wanted.spent_epoch < epoch {
                return self.handed_over(wanted).await.map(Some);
            }
            // It stays `held`, and goes on by that.
            tracing::info!(vm = %self.id, epoch, "the migration was given up; the guest is here");
            self.note_acts(Acts {
                handed: None,
                ..self.acts.clone()
            })?;
        }
        if let Some(from) = &wanted.migrate_in {
            return self.await_guest(wanted, from, hypervisor).await.map(Some);
        }
        let arrived =
            |came: &Came| came.epoch == wanted.epoch && came.at_ms.is_some() && came.stood_ms.is_none();
        if let Some(came) = self.acts.came.filter(arrived)
            && self.machine.is_some()
        {
            self.go_on_here(wanted, came).await?;
        }
        Ok(None)
    }

    async fn handed_over(&mut self, wanted: &Assignment) -> Result<Next, Trouble> {
        if self.hold.is_some() {
            // The node goes down, and this machine with it.
            if let Some(mut machine) = self.machine.take() {
                machine.end().await?;
                self.how = Held::Forced;
            }
            self.tell_holders();
        }
        self.report(wanted, VmState::Running, String::new());
        Ok(self.idle())
    }

    /// The migration that a running guest has to go on now.
    pub(super) fn way_out(&self, wanted: &Assignment) -> Option<MigrateOut> {
        let out = wanted.migrate_out.as_ref()?;
        let broken = self.broken.as_ref().is_some_and(|(epoch, _)| *epoch == out.epoch);
        (!out.address.is_empty() && !broken).then(|| out.clone())
    }

    /// Sends the guest to another node. Whatever comes between: it stays.
    pub(super) async fn depart(&mut self, wanted: &Assignment, out: MigrateOut) -> Result<Next, Trouble> {
        let underway = self.observed(wanted, VmState::Running, false, String::new());
        let Some(mut machine) = self.machine.take() else {
            return Ok(Next::Again);
        };
        tracing::info!(vm = %self.id, epoch = out.epoch, to = out.node, "the guest goes to another node");
        let (node, id, resets, port) = (self.node.clone(), self.id.clone(), self.acts.resets, self.port());
        let greeting = |portrait| Greeting {
            vm_id: id.to_string(),
            epoch: out.epoch,
            portrait,
            resets,
            gateway_mac: node.network.gateway_mac(&port),
        };
        let tell = |sent_bytes, left_bytes| {
            let mut seen = underway.clone();
            seen.passage = Some(Passage {
                epoch: out.epoch,
                sent_bytes,
                left_bytes,
                ..Passage::default()
            });
            node.observations.put(&id, seen);
        };
        let tasks = node.tasks.clone();
        let mut command = None;
        let sent = tokio::select! {
            sent = link::send(&node, &mut *machine, &out, greeting, tell) => sent,
            () = taken_back(&mut self.desired, out.epoch, &node, &port) => Err(Broken::TakenBack),
            Some(asked) = self.commands.recv() => {
                command = Some(asked);
                Err(Broken::TakenBack)
            }
            () = tasks.stopping() => Err(Broken::TakenBack),
        };
        let sent = match sent {
            Ok(sent) => {
                self.node.fail_points.reach("agent.migrate.sent").await;
                // Only what is in the journal is said.
                let handed = Acts {
                    handed: Some((out.epoch, sent)),
                    held: true,
                    ..self.acts.clone()
                };
                self.note_acts(handed).map_err(|error| chain(&error))
            }
            Err(broken) => Err(chain(&broken)),
        };
        match sent {
            Ok(()) => self.node.fail_points.reach("agent.migrate.handed").await,
            Err(why) => {
                tracing::warn!(vm = %self.id, epoch = out.epoch, why, "the guest stays: it did not get over");
                self.broken = Some((out.epoch, why));
                if let Err(error) = machine.stay().await {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "after a migration that failed");
                }
            }
        }
        self.machine = Some(machine);
        if let Some(command) = command {
            self.obey(command).await;
        }
        Ok(Next::Again)
    }

    /// Waits for the guest, and then for the word that it is here.
    async fn await_guest(
        &mut self,
        wanted: &Assignment,
        from: &MigrateIn,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, Trouble> {
        let epoch = wanted.epoch;
        let came = self.acts.came;
        if came.is_some_and(|came| came.epoch == epoch && came.at_ms.is_some()) {
            let state = match self.machine.as_mut() {
                Some(machine) => machine.status().await?,
                None => RunState::Gone,
            };
            // One that has switched itself off on the way has come, too.
            if matches!(state, RunState::Paused(_) | RunState::PoweredOff) {
                self.report_arrival(wanted);
                return Ok(self.idle());
            }
            self.broken = Some((epoch, Broken::Lost.to_string()));
            // Its disk stays: the VM may have been given to this node already, and then there is no other copy.
            if let Some(mut machine) = self.machine.take() {
                machine.end().await?;
            }
            self.node.network.detach(&self.port()).await?;
            self.report_arrival(wanted);
            self.tell_holders();
            return Ok(self.idle());
        }
        // Remains of an earlier incarnation, or of an attempt that was cut off.
        self.clear(hypervisor).await?;
        if self.broken.as_ref().is_some_and(|(broken, _)| *broken == epoch) || self.hold.is_some() {
            self.report_arrival(wanted);
            self.tell_holders();
            return Ok(self.idle());
        }
        self.note_acts(Acts {
            came: Some(Came {
                epoch,
                at_ms: None,
                stood_ms: None,
            }),
            ..Acts::default()
        })?;
        let waiting = Waiting::open(&self.node.config).await;
        let address = waiting.as_ref().ok().and_then(|waiting| waiting.address().ok());
        let listening = self.arrival(wanted, address.unwrap_or_default());
        let guest = self.guest(wanted)?;
        let node = self.node.clone();
        let mut command = None;
        let coming = async {
            let overlay = match wanted.spec.as_ref().filter(|spec| spec.boot_volume.is_none()) {
                Some(spec) => Some(node.root_disk(spec).await?.0),
                None => None,
            };
            // Not before the image is here: the source does not wait long.
            node.observations.put(&self.id, listening);
            let taking = Taking {
                overlay,
                node: &node,
                id: &self.id,
                wanted,
                hypervisor,
            };
            taking
                .take_in(waiting.map_err(Broken::from)?, &from.node, guest)
                .await
        };
        let taken = tokio::select! {
            taken = coming => taken,
            () = otherwise(&mut self.desired, |wanted| comes(wanted, epoch)) => Err(Broken::TakenBack.into()),
            Some(asked) = self.commands.recv() => {
                command = Some(asked);
                Err(Broken::TakenBack.into())
            }
            () = node.tasks.stopping() => Err(Broken::TakenBack.into()),
        };
        match taken {
            Ok(taken) => self.arrived(epoch, taken).await?,
            Err(why) => {
                let why = chain(&why);
                tracing::warn!(vm = %self.id, epoch, why, "the guest has not come");
                self.broken = Some((epoch, why));
                self.clear(hypervisor).await?;
            }
        }
        if let Some(command) = command {
            self.obey(command).await;
        }
        Ok(Next::Again)
    }

    async fn arrived(&mut self, epoch: u64, taken: Taken) -> Result<(), Trouble> {
        let Taken {
            machine,
            mut source,
            resets,
        } = taken;
        self.open_console(&*machine).await;
        self.machine = Some(machine);
        self.node.fail_points.reach("agent.migrate.loaded").await;
        self.note_acts(Acts {
            resets,
            held: true,
            came: Some(Came {
                epoch,
                at_ms: Some(gate::boot_ms()),
                stood_ms: None,
            }),
            ..Acts::default()
        })?;
        self.node.fail_points.reach("agent.migrate.arrived").await;
        // If it is not heard, the guest stays where it was, and this one is taken away.
        if let Err(error) = source.answer(None).await {
            tracing::warn!(vm = %self.id, epoch, error = %chain(&error), "the other node was not told of the arrival");
        }
        Ok(())
    }

    /// The control plane has given the VM to this node: its disks are claimed, and its guest goes on.
    async fn go_on_here(&mut self, wanted: &Assignment, came: Came) -> Result<(), Trouble> {
        let Some(spec) = &wanted.spec else { return Ok(()) };
        if spec.movable {
            self.node.may_start_movable(&self.id)?;
        }
        // Their locks are held until the guest has them.
        let mut claimed = Vec::new();
        for volume in spec.boot_volume.iter().chain(&spec.volumes) {
            claimed.push(self.node.volumes.claim(volume).await?);
        }
        self.node.fail_points.reach("agent.migrate.claimed").await;
        let guest = self.guest(wanted)?;
        self.node.network.route(&guest).await?;
        if let Some(machine) = self.machine.as_mut().filter(|_| !wanted.paused)
            && machine.status().await? != RunState::PoweredOff
        {
            machine.resume().await?;
        }
        let stood_ms = came.at_ms.map(|at_ms| gate::boot_ms().saturating_sub(at_ms));
        drop(claimed);
        self.node.fail_points.reach("agent.migrate.resumed").await;
        tracing::info!(vm = %self.id, epoch = came.epoch, stood_ms, "the guest has come from another node and goes on");
        self.note_acts(Acts {
            held: wanted.paused,
            came: Some(Came { stood_ms, ..came }),
            ..self.acts.clone()
        })
    }

    /// Ends and removes what is here of a VM that is not on this node. Its volumes are not touched.
    async fn clear(&mut self, hypervisor: &dyn Hypervisor) -> Result<(), Trouble> {
        if let Some(mut machine) = self.machine.take() {
            machine.end().await?;
        }
        hypervisor.delete(&self.id).await?;
        self.node.network.detach(&self.port()).await?;
        Ok(())
    }

    fn report_arrival(&self, wanted: &Assignment) {
        self.node
            .observations
            .put(&self.id, self.arrival(wanted, String::new()));
    }

    fn arrival(&self, wanted: &Assignment, address: String) -> Observed {
        let mut seen = self.observed(wanted, VmState::Preparing, false, String::new());
        seen.passage = Some(Passage {
            arriving: true,
            epoch: wanted.epoch,
            address,
            ..seen.passage.unwrap_or_default()
        });
        seen
    }
}

/// A node that takes a guest in.
struct Taking<'a> {
    node: &'a Node,
    id: &'a MachineId,
    wanted: &'a Assignment,
    hypervisor: &'a dyn Hypervisor,
    /// Of a guest that brings its disk along.
    overlay: Option<DiskSpec>,
}

/// A guest that has come and stands still, and who waits for the word that it has.
struct Taken {
    machine: Box<dyn Machine>,
    source: Source,
    resets: u64,
}

impl Taking<'_> {
    async fn take_in(&self, waiting: Waiting, from: &str, guest: Guest) -> Result<Taken, Trouble> {
        let (mut source, greeting) = waiting.accept(self.node.identity.as_ref(), from).await?;
        match self.load((waiting, from), &mut source, &greeting, guest).await {
            Ok(machine) => Ok(Taken {
                machine,
                source,
                resets: greeting.resets,
            }),
            Err(error) => {
                // The source tells people why; if it does not hear it, it sees the end of the connection.
                let _ = source.answer(Some(chain(&error))).await;
                Err(error)
            }
        }
    }

    fn is_awaited(&self, greeting: &Greeting) -> Result<(), Trouble> {
        if greeting.vm_id != self.id.as_str() || greeting.epoch != self.wanted.epoch {
            return Err(Trouble::Spec(format!(
                "VM {} was sent in epoch {}, which is not awaited",
                greeting.vm_id, greeting.epoch
            )));
        }
        Ok(())
    }

    async fn load(
        &self,
        (waiting, from): (Waiting, &str),
        source: &mut Source,
        greeting: &Greeting,
        guest: Guest,
    ) -> Result<Box<dyn Machine>, Trouble> {
        self.is_awaited(greeting)?;
        let guest = Guest {
            gateway_mac: greeting.gateway_mac,
            ..guest
        };
        let groups = self
            .wanted
            .spec
            .as_ref()
            .map(|spec| spec.security_groups.as_slice());
        let groups = groups.unwrap_or_default();
        let attachment = self.node.network.attach(&guest, groups, false).await?;
        let spec = self.spec(attachment)?;
        let (mut machine, mut stream) = self.hypervisor.receive(&spec, &greeting.portrait).await?;
        self.node.fail_points.reach("agent.migrate.waiting").await;
        if self.overlay.is_none() {
            // There is one way in, and it is taken.
            drop(waiting);
            source.answer(None).await?;
            source.pour(&mut stream).await?;
            link::loaded(&mut *machine).await?;
            return Ok(machine);
        }
        let inlet = machine.disk_inlet().await?;
        source.answer(None).await?;
        let (second, again) = waiting.accept(self.node.identity.as_ref(), from).await?;
        drop(waiting);
        self.is_awaited(&again)?;
        second.pour_disk(inlet, source.pour(&mut stream)).await?;
        link::loaded(&mut *machine).await?;
        machine.close_disk_inlet().await?;
        Ok(machine)
    }

    /// The machine that it comes into. Its disks are not claimed: they are still the other one's.
    fn spec(&self, attachment: Attachment) -> Result<MachineSpec, Trouble> {
        let spec = self.wanted.spec.as_ref();
        let spec = spec.ok_or_else(|| Trouble::Spec("the assignment has no specification".into()))?;
        let volumes = &self.node.volumes;
        let boot = spec
            .boot_volume
            .as_ref()
            .map(|boot| volumes.disk(boot))
            .transpose()?;
        let of_volume = |boot: &VolumeDisk| DiskSpec {
            image: boot.path.clone(),
            format: ImageFormat::Qcow2,
            size_bytes: 0,
        };
        let disk = self.overlay.clone().or_else(|| boot.as_ref().map(of_volume));
        let disk = disk.ok_or_else(|| Trouble::Spec("the guest has no disk".into()))?;
        let others = spec.volumes.iter().map(|volume| volumes.disk(volume));
        let others = others.collect::<Result<_, _>>()?;
        Ok(machine_spec(
            (self.id, self.wanted, spec),
            (disk, boot, others),
            attachment,
        ))
    }
}
