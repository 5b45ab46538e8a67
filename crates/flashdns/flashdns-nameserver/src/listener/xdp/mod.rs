//! DNS over UDP through AF_XDP, for the interfaces that the configuration names.
//!
//! The sockets stay open. They get what the filter does not take, and everything while an interface is not attached.
//! Responses that are sent later, such as forwarded ones, also leave through them.
//!
//! ```text
//!   Missing ──the interface appears──> Attached ──a thread fails──> Failed
//!      ^                          └──> Failed                          │
//!      └──────────────────── the interface is removed ─────────────────┘
//! ```
//! A failed interface is not tried again, because some drivers reset their link for each attachment.

mod addresses;
pub mod status;
mod worker;

use std::{io, net::UdpSocket, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use flashdns_xdp::{Filter, Queue, XdpMode};
use hearth_service::{
    SyncArc,
    tasks::{TaskError, Tasks},
};
use nix::net::if_::if_nametoindex;
use tokio::time::Instant;

use crate::context::ServerContext;
use addresses::{HostAddresses, Listener};
use status::InterfaceStatus;
use worker::Worker;

/// How often the interface and the host's addresses are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the queues of a previous process may take to become free.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Dropping this detaches the filter first, so that no datagram goes to a queue without a thread.
struct Attachment {
    filter: Filter,
    workers: Vec<Worker>,
    addresses: Arc<ArcSwap<HostAddresses>>,
}

enum State {
    Missing,
    Attached { index: u32, attachment: Attachment },
    Failed { index: u32, problem: String },
}

struct Interface {
    name: String,
    listeners: Vec<Listener>,
    shared: SyncArc<ServerContext>,
}

/// Keeps AF_XDP attached to an interface until shutdown. `sockets` has the UDP sockets of all listeners.
#[hearth_service::boxed]
pub async fn run(
    name: String,
    sockets: Vec<Arc<UdpSocket>>,
    shared: SyncArc<ServerContext>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let listeners: io::Result<Vec<Listener>> = sockets.into_iter().map(Listener::new).collect();
    let interface = Interface {
        name,
        listeners: listeners?,
        shared,
    };
    tokio::select! {
        () = tasks.stopping() => {}
        () = interface.supervise() => {}
    }
    Ok(())
}

impl Interface {
    async fn supervise(&self) {
        let mut state = State::Missing;
        loop {
            state = self.reconcile(state).await;
            self.shared.xdp.set(self.status(&state));
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn reconcile(&self, state: State) -> State {
        let Ok(index) = if_nametoindex(self.name.as_str()) else {
            return State::Missing;
        };
        let attached = match state {
            State::Failed { index: failed, .. } if failed == index => return state,
            State::Attached {
                index: attached,
                attachment,
            } if attached == index => Ok(attachment),
            _ => self.attach(index).await,
        };
        match attached.and_then(|attachment| self.refresh(attachment)) {
            Ok(attachment) => State::Attached { index, attachment },
            Err(error) => State::Failed {
                index,
                problem: explain(&error),
            },
        }
    }

    async fn attach(&self, index: u32) -> io::Result<Attachment> {
        let filter = tokio::task::spawn_blocking(move || Filter::attach(index)).await??;
        let addresses: Arc<ArcSwap<HostAddresses>> = Arc::default();
        let mut workers = Vec::new();
        for queue in open_queues(&filter).await? {
            workers.push(Worker::start(
                queue,
                index,
                addresses.clone(),
                self.shared.clone(),
            )?);
        }
        Ok(Attachment {
            filter,
            workers,
            addresses,
        })
    }

    /// Follows the host's addresses. Fails if a thread has ended.
    fn refresh(&self, mut attachment: Attachment) -> io::Result<Attachment> {
        for worker in &mut attachment.workers {
            worker.check()?;
        }
        // Reading can fail for lack of file descriptors. The last addresses then stay.
        let Ok(addresses) = HostAddresses::read(&self.name, &self.listeners) else {
            return Ok(attachment);
        };
        let destinations = addresses.destinations();
        let mac = addresses.mac;
        // The threads must know an address before its datagrams reach them.
        attachment.addresses.store(Arc::new(addresses));
        attachment.filter.set_destinations(mac, &destinations)?;
        Ok(attachment)
    }

    fn status(&self, state: &State) -> InterfaceStatus {
        let mut status = InterfaceStatus {
            interface: self.name.clone(),
            ..InterfaceStatus::default()
        };
        match state {
            State::Missing => status.problem = Some("this host has no such interface".to_owned()),
            State::Failed { problem, .. } => status.problem = Some(problem.clone()),
            State::Attached { attachment, .. } => {
                status.mode = match attachment.filter.mode() {
                    XdpMode::Native => "native",
                    XdpMode::Generic => "generic",
                };
                status.queues = attachment.workers.len();
            }
        }
        status
    }
}

async fn open_queues(filter: &Filter) -> io::Result<Vec<Queue>> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match filter.open_queues() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn explain(error: &io::Error) -> String {
    use nix::errno::Errno;
    let cause = match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EPERM | Errno::EACCES) => "the process needs CAP_BPF, CAP_NET_ADMIN and CAP_NET_RAW",
        Some(Errno::EAFNOSUPPORT) => "the kernel or the systemd unit does not allow AF_XDP",
        Some(Errno::ENOBUFS | Errno::ENOMEM) => {
            "the process must lock 8 MiB for each queue, and needs CAP_IPC_LOCK"
        }
        Some(Errno::EBUSY | Errno::EEXIST) => "another program uses XDP on the interface",
        Some(Errno::E2BIG) => "the listeners have more than 1024 addresses on the interface",
        _ => "AF_XDP has failed",
    };
    format!("{cause}: {error}")
}
