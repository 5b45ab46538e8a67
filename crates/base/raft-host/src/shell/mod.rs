//! Runs a [`Host`] on a dedicated thread, whose one `epoll` loop serves the sockets to the peers, the requests
//! of other threads, and the timer.
//!
//! The thread feeds the host a tick at a fixed interval. To save CPU time, it stops the ticks while every
//! group is idle and has no other member. Any input or new group starts the ticks again.

mod dispatch;
mod handle;
mod inbox;
mod timer;
mod workers;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use dispatch::OutputDispatcher;
pub use handle::HostHandle;
use handle::{GroupWatch, HandleState, PublishedState, Watches};
use inbox::{Inbox, Request, Waiter};
use timer::TickTimer;
use workers::Workers;

use crate::barriers::Barriers;
use crate::error::panic_text;
use crate::host::Host;
use crate::net::{Sockets, Urgency};
use crate::round::{Input, Output};
use crate::{Fatal, FileSystem, GroupConfig, GroupId, HostConfig, LeaderInfo, OpenError, Transport};

/// Opens the log, starts the host thread, and waits until the entries that the log holds as committed are
/// applied. The host runs until [`HostHandle::shutdown`] is called, every handle is dropped, or a fatal error
/// occurs.
pub fn start<F, T>(
    config: HostConfig,
    file_system: Arc<F>,
    transport: T,
    groups: Vec<GroupConfig>,
) -> Result<HostHandle, OpenError>
where
    F: FileSystem + 'static,
    T: Transport + 'static,
{
    let tick = config.tick;
    let queue_capacity = config.queue_capacity;
    let barriers = Arc::new(Barriers::new(queue_capacity));
    let next_request_id = Arc::new(AtomicU64::new(1));
    let uses_leases = config.lease_ticks > 0;
    let ids: Vec<GroupId> = groups.iter().map(|g| g.id).collect();
    let host = Host::open(config, file_system, groups)?;
    let sync_latency = host.sync_latency();

    let no_thread = |e: std::io::Error| OpenError::Config(format!("no thread for the host: {e}"));
    let (sockets, waker) = Sockets::new().map_err(no_thread)?;
    let inbox = Arc::new(Inbox::new(queue_capacity, waker));
    let (replaying, replayed) = mpsc::channel();
    let (failed_sender, failed_receiver) = watch::channel(None);
    let watches = Arc::new(RwLock::new(HashMap::new()));
    let published = Arc::new(PublishedState::default());
    let mut host_thread = HostThread {
        host,
        inbox: inbox.clone(),
        requests: Vec::new(),
        inputs: Vec::new(),
        timer: TickTimer::start(tick),
        replaying: Some(replaying),
        dispatcher: OutputDispatcher {
            sockets,
            transport,
            workers: Workers::start(&inbox).map_err(no_thread)?,
            leaders: BTreeMap::new(),
            memberships: BTreeMap::new(),
            waiters: HashMap::new(),
            published: published.clone(),
            barriers: barriers.clone(),
        },
        next_request_id: next_request_id.clone(),
        watches: watches.clone(),
        failed: failed_sender,
        trim_waiters: VecDeque::new(),
        clock_origin: uses_leases.then(Instant::now),
    };
    for id in ids {
        host_thread.create_watches(id);
    }
    std::thread::Builder::new()
        .name("raft-host".to_owned())
        .spawn(move || host_thread.run())
        .map_err(no_thread)?;
    // The thread signals the end of the replay by dropping the sender.
    let _ = replayed.recv();

    let inner = HandleState {
        inbox,
        next_request_id,
        barriers,
        watches,
        published,
        sync_latency,
        failed: failed_receiver,
    };
    Ok(HostHandle {
        inner: Arc::new(inner),
    })
}

/// The state owned by the host thread.
struct HostThread<F: FileSystem, T> {
    // The fields are dropped in this order: the workers end before the log closes, and `failed` closes last.
    dispatcher: OutputDispatcher<T>,
    host: Host<F>,
    inbox: Arc<Inbox>,
    /// Buffers that are reused in each round.
    requests: Vec<Request>,
    inputs: Vec<Input>,
    timer: TickTimer,
    next_request_id: Arc<AtomicU64>,
    watches: Watches,
    /// The callers of [`HostHandle::trim_log`], oldest first. Dropping a sender wakes its caller.
    trim_waiters: VecDeque<oneshot::Sender<()>>,
    /// The zero point of the clock by which leader leases expire, or `None` if leases are disabled.
    clock_origin: Option<Instant>,
    /// Dropped once the log has been replayed, which lets [`start`] return.
    replaying: Option<mpsc::Sender<()>>,
    failed: watch::Sender<Option<Fatal>>,
}

impl<F: FileSystem + 'static, T: Transport> HostThread<F, T> {
    fn run(mut self) {
        // The underlying libraries can panic. That must stop the host like any other fatal error, so that
        // callers are not left waiting.
        let result = catch_unwind(AssertUnwindSafe(|| self.serve())).unwrap_or_else(|panic| {
            Err(Fatal {
                reason: panic_text(&*panic),
            })
        });
        if let Err(fatal) = result {
            tracing::error!(what = %fatal.reason, "the raft host stops");
            self.failed.send_replace(Some(fatal));
        }
        // Dropping the queued requests fails their callers.
        self.inbox.close();
        self.inbox.receive(&mut Vec::new());
    }

    fn serve(&mut self) -> Result<(), Fatal> {
        for (node, address) in self.host.addresses() {
            self.dispatcher.transport.peer_changed(node, Some(&address));
        }
        let mut has_work = true;
        let mut is_open = true;
        while is_open {
            self.wait_for_events(has_work)?;
            is_open = self.receive_requests();
            has_work = self.run_round()?;
        }
        self.dispatcher.sockets.flush_all();
        self.dispatcher.workers.stop();
        self.host.close()
    }

    /// Waits until something happens, unless there is work already, and reads the peers' messages.
    fn wait_for_events(&mut self, has_work: bool) -> Result<(), Fatal> {
        let can_wait = !has_work
            && !self.dispatcher.barriers.any_due()
            && self.inbox.begin_wait(self.host.batching_groups());
        let timeout = if can_wait {
            self.timer.time_until_due()
        } else {
            Some(Duration::ZERO)
        };
        let polled = self.dispatcher.sockets.poll(timeout, &mut self.inputs);
        polled.map_err(|e| Fatal {
            reason: format!("waiting for the peers' sockets failed: {e}"),
        })
    }

    /// Handles the queued requests. Returns false if the host has been told to stop.
    fn receive_requests(&mut self) -> bool {
        let mut requests = std::mem::take(&mut self.requests);
        let is_open = self.inbox.receive(&mut requests);
        for request in requests.drain(..) {
            self.handle_request(request);
        }
        self.requests = requests;
        is_open
    }

    /// Runs one round and delivers its output. Returns whether the host has work left.
    fn run_round(&mut self) -> Result<bool, Fatal> {
        let has_tick = self.timer.is_due();
        self.add_barrier_requests(has_tick);
        self.add_time_inputs(has_tick);
        let output = self.host.round(self.inputs.drain(..))?;
        let is_unfinished = output.is_unfinished;
        for _ in 0..output.finished_trims {
            self.trim_waiters.pop_front();
        }
        self.dispatcher.deliver(output);

        if self.replaying.is_some() && !self.host.is_replaying() {
            self.replaying = None;
        }
        if has_tick && !self.host.needs_ticks() {
            self.timer.stop();
        }
        let published = &self.dispatcher.published;
        published
            .ticks_stopped
            .store(self.timer.is_stopped(), Ordering::Relaxed);
        published
            .sleeping_groups
            .store(self.host.sleeping_groups(), Ordering::Relaxed);
        Ok(is_unfinished)
    }

    /// Adds the clock reading and the tick to the round's inputs.
    fn add_time_inputs(&mut self, has_tick: bool) {
        // The clock is read only now, after all requests have arrived. With an earlier reading, a request
        // could be served under a leader lease that had already expired when the request arrived.
        let now = Instant::now();
        if !self.inputs.is_empty() {
            self.timer.resume(now);
        }
        if let Some(origin) = self.clock_origin {
            self.inputs.push(Input::Clock(now - origin));
        }
        if has_tick {
            self.inputs.push(Input::Tick);
            let published = &self.dispatcher.published;
            if self.timer.is_late(now) && published.leads_any_group() {
                published.late_ticks.fetch_add(1, Ordering::Relaxed);
            }
            self.timer.advance(now);
        }
    }

    /// Creates the watch channels through which handles observe a group.
    fn create_watches(&mut self, id: GroupId) {
        let (tx, leader) = watch::channel(self.host.leader(id).unwrap_or_default());
        self.dispatcher.leaders.insert(id, tx);
        let members = self.host.membership(id).cloned().unwrap_or_default();
        let (tx, membership) = watch::channel(members);
        self.dispatcher.memberships.insert(id, tx);
        let mut watches = self.watches.write().unwrap_or_else(PoisonError::into_inner);
        watches.insert(id, GroupWatch { leader, membership });
    }

    fn add_group(&mut self, group: GroupConfig) -> Result<(), OpenError> {
        let id = group.id;
        self.host.add_group(group)?;
        self.create_watches(id);
        let members = self.host.membership(id).cloned().unwrap_or_default();
        for member in members.members {
            self.dispatcher
                .transport
                .peer_changed(member.id, Some(&member.address));
        }
        Ok(())
    }

    /// Returns whether the group was removed. A group that still has a leader is not removed. A fatal error
    /// during removal is reported by the next round.
    fn remove_group(&mut self, id: GroupId) -> bool {
        let Ok(Some(replies)) = self.host.remove_group(id) else {
            return false;
        };
        self.dispatcher.barriers.clear_single_member(std::iter::once(id));
        self.dispatcher.leaders.remove(&id);
        self.dispatcher.published.update_leader(id, LeaderInfo::default());
        self.dispatcher.memberships.remove(&id);
        self.watches
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&id);
        self.dispatcher.deliver(Output {
            replies,
            ..Output::default()
        });
        true
    }

    /// Answers a request at once, or adds it to the round. A failure to send a reply is ignored, because it
    /// means that the caller has stopped waiting.
    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Input(input, waiter) => {
                if let (Some(id), Some(waiter)) = (input.request_id(), waiter) {
                    self.dispatcher.waiters.insert(id, waiter);
                }
                self.inputs.push(input);
            }
            Request::Status(group, reply) => drop(reply.send(self.host.status(group))),
            Request::AddGroup(group, reply) => {
                self.timer.resume(Instant::now());
                drop(reply.send(self.add_group(*group)));
            }
            Request::RemoveGroup(group, reply) => drop(reply.send(self.remove_group(group))),
            Request::TrimLog(done) => {
                self.trim_waiters.push_back(done);
                self.inputs.push(Input::TrimLog);
            }
            Request::Attach(link) => self.dispatcher.sockets.attach(*link),
            Request::Send(message) => self.dispatcher.send(*message, Urgency::Now),
        }
    }

    /// Requests one read index for each group's waiting readers. Readers normally wait until the group's
    /// previous request has completed, but not beyond the next tick.
    fn add_barrier_requests(&mut self, is_tick_due: bool) {
        for (group, readers) in self.dispatcher.barriers.take_due(is_tick_due) {
            let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
            self.dispatcher
                .waiters
                .insert(id, Waiter::Barrier(group, readers));
            self.inputs.push(Input::ReadIndex { group, id });
        }
    }
}
