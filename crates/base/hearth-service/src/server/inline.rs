//! Runs an HTTP/2 connection and all its requests in one task.
//!
//! With one task per request, most of a short request's CPU time is spent on waking threads, on h2's
//! connection lock and on one write per response. Here the requests are polled between two polls of the
//! connection, and all their output is sent in a single write.
//!
//! The [`Driver`] polls two *parts*: hyper's connection future, and the set of request futures. Each part has
//! its own waker, so that only a part with work is polled.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use hyper_util::rt::TokioExecutor;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::socket::Stream;

/// Maximum amount of output that is buffered before it is written to the socket.
const MAX_BUFFERED_BYTES: usize = 128 << 10;
/// A buffer with a larger capacity is freed once it is empty.
const MAX_IDLE_CAPACITY_BYTES: usize = 16 << 10;
/// Maximum number of polling rounds before the task yields to other tasks.
const MAX_ROUNDS: usize = 16;

// The bits of `Wakeups::state`.
/// The connection needs to be polled.
const CONNECTION_WOKEN: u8 = 1;
/// The requests need to be polled.
const REQUESTS_WOKEN: u8 = 2;
/// The task is inside [`Driver::poll`].
const RUNNING: u8 = 4;

/// Decides where the future that hyper creates for each HTTP/2 request runs.
#[derive(Clone)]
pub(super) enum Executor {
    /// In a task of its own.
    Spawn,
    /// In the connection's task, polled by the [`Driver`].
    Inline(Arc<Shared>),
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        match self {
            Self::Spawn => TokioExecutor::new().execute(request),
            Self::Inline(shared) => {
                // hyper calls the executor only for HTTP/2, so this call reveals the protocol.
                shared.is_http2.store(true, Ordering::Relaxed);
                lock(&shared.new_requests).push(Box::pin(request));
            }
        }
    }
}

/// The state that a connection's [`Driver`], [`Executor`] and [`BufferedSocket`] share.
pub(super) struct Shared {
    /// The requests that the executor has received and the driver has not picked up yet.
    new_requests: Mutex<Vec<BoxFuture<'static, ()>>>,
    /// Output is buffered only for HTTP/2. An HTTP/1 connection may be upgraded and then outlives the driver,
    /// so nothing would flush its buffer.
    is_http2: AtomicBool,
    socket: Mutex<Socket>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The client's byte stream, with the output that waits to be written to it.
struct Socket {
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that were already written to `stream`.
    written: usize,
}

impl Socket {
    /// Writes all buffered output to the stream.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let unwritten = &self.buffer[self.written..];
            let count = ready!(Pin::new(&mut self.stream).poll_write(context, unwritten))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += count;
        }
        self.buffer.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        if self.buffer.capacity() > MAX_IDLE_CAPACITY_BYTES {
            self.buffer = Vec::new();
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

/// The socket that hyper uses. Writes are buffered until the [`Driver`] flushes them.
struct BufferedSocket(Arc<Shared>);

impl AsyncRead for BufferedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0.socket).stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut socket = lock(&self.0.socket);
        if !self.0.is_http2.load(Ordering::Relaxed) {
            return Pin::new(&mut socket.stream).poll_write_vectored(context, slices);
        }
        if socket.buffer.len() == MAX_BUFFERED_BYTES {
            ready!(socket.poll_drain(context))?;
        }
        let buffer = &mut socket.buffer;
        let mut bytes_buffered = 0;
        for slice in slices {
            let count = slice.len().min(MAX_BUFFERED_BYTES - buffer.len());
            // `Vec` grows by doubling, which could allocate more than the limit. So once the buffer is no
            // longer small, it is grown to exactly the limit.
            if buffer.len() + count > MAX_IDLE_CAPACITY_BYTES {
                buffer.reserve_exact(MAX_BUFFERED_BYTES - buffer.len());
            }
            buffer.extend_from_slice(&slice[..count]);
            bytes_buffered += count;
        }
        Poll::Ready(Ok(bytes_buffered))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.is_http2.load(Ordering::Relaxed) {
            // The driver flushes once, after all rounds.
            return Poll::Ready(Ok(()));
        }
        lock(&self.0.socket).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = lock(&self.0.socket);
        ready!(socket.poll_drain(context))?;
        Pin::new(&mut socket.stream).poll_shutdown(context)
    }
}

/// Tracks whether the connection or the requests need to be polled.
///
/// If a task is woken while it is running, tokio moves it to another thread. To avoid that, a wake-up that
/// arrives during [`Driver::poll`] only sets a bit.
#[derive(Default)]
struct Wakeups {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wakeups {
    /// Sets `bits` without waking the task.
    fn set(&self, bits: u8) {
        self.state.fetch_or(bits, Ordering::AcqRel);
    }

    /// Clears the wake-up bit `part` and returns whether it was set.
    fn take(&self, part: u8) -> bool {
        let previous = self.state.fetch_and(!part, Ordering::AcqRel);
        previous & part != 0
    }

    /// Returns whether any part needs to be polled. Only the running task calls this.
    fn has_work(&self) -> bool {
        let state = self.state.load(Ordering::Acquire);
        state & (CONNECTION_WOKEN | REQUESTS_WOKEN) != 0
    }

    /// Clears [`RUNNING`], and returns whether any part still needs to be polled.
    fn stop_running(&self) -> bool {
        let previous = self.state.fetch_and(!RUNNING, Ordering::AcqRel);
        previous & (CONNECTION_WOKEN | REQUESTS_WOKEN) != 0
    }
}

/// A waker that sets one bit of [`Wakeups::state`], and wakes the task if it was idle.
struct PartWaker {
    wakeups: Arc<Wakeups>,
    /// [`CONNECTION_WOKEN`] or [`REQUESTS_WOKEN`].
    part: u8,
}

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // If any bit was already set, the task is running or has been woken.
        let was_idle = self.wakeups.state.fetch_or(self.part, Ordering::AcqRel) == 0;
        if was_idle {
            self.wakeups.task.wake();
        }
    }
}

/// Polls a connection and its requests.
pub(super) struct Driver {
    shared: Arc<Shared>,
    requests: FuturesUnordered<BoxFuture<'static, ()>>,
    wakeups: Arc<Wakeups>,
    connection_waker: Waker,
    requests_waker: Waker,
}

impl Driver {
    /// Creates a driver, and the socket and executor to pass to hyper.
    pub(super) fn new(stream: Box<dyn Stream>) -> (Self, Box<dyn Stream>, Executor) {
        let shared = Arc::new(Shared {
            new_requests: Mutex::default(),
            is_http2: AtomicBool::new(false),
            socket: Mutex::new(Socket {
                stream,
                buffer: Vec::new(),
                written: 0,
            }),
        });
        let wakeups = Arc::new(Wakeups::default());
        let waker = |part| {
            Waker::from(Arc::new(PartWaker {
                wakeups: wakeups.clone(),
                part,
            }))
        };
        let driver = Self {
            shared: shared.clone(),
            requests: FuturesUnordered::new(),
            connection_waker: waker(CONNECTION_WOKEN),
            requests_waker: waker(REQUESTS_WOKEN),
            wakeups,
        };
        (
            driver,
            Box::new(BufferedSocket(shared.clone())),
            Executor::Inline(shared),
        )
    }

    /// Polls until nothing is left to do or the connection has ended.
    pub(super) fn poll<E: From<io::Error>>(
        &mut self,
        context: &mut Context<'_>,
        mut connection: Pin<&mut (dyn Future<Output = Result<(), E>> + Send + '_)>,
    ) -> Poll<Result<(), E>> {
        let wakeups = &self.wakeups;
        wakeups.task.register(context.waker());
        // Always poll the connection, because the caller may have changed it without a wake-up, as a graceful
        // shutdown does.
        wakeups.set(RUNNING | CONNECTION_WOKEN);
        let mut connection_context = Context::from_waker(&self.connection_waker);
        let mut requests_context = Context::from_waker(&self.requests_waker);

        // The requests and the connection wake each other, so alternate until neither has work.
        for _ in 0..MAX_ROUNDS {
            if wakeups.take(REQUESTS_WOKEN) {
                // Each `Ready(Some(()))` is a finished request. Continue until all remaining ones are
                // pending.
                while self.requests.poll_next_unpin(&mut requests_context) == Poll::Ready(Some(())) {}
            }
            if wakeups.take(CONNECTION_WOKEN) {
                if let Poll::Ready(result) = connection.as_mut().poll(&mut connection_context) {
                    return Poll::Ready(result);
                }
                // Polling the connection may have handed new requests to the executor.
                let mut new_requests = lock(&self.shared.new_requests);
                if !new_requests.is_empty() {
                    self.requests.extend(new_requests.drain(..));
                    wakeups.set(REQUESTS_WOKEN);
                }
            }
            if !wakeups.has_work() {
                break;
            }
        }

        // Send the output of all rounds at once.
        if self.shared.is_http2.load(Ordering::Relaxed) {
            let mut socket = lock(&self.shared.socket);
            let was_full = socket.buffer.len() == MAX_BUFFERED_BYTES;
            let is_flushed = socket.poll_flush(&mut connection_context)?.is_ready();
            // h2 may be waiting for space in the full buffer. Nothing else tells it that there is space now.
            if was_full && is_flushed {
                wakeups.set(CONNECTION_WOKEN);
            }
        }

        // A wake-up that arrived while `RUNNING` was set has not woken the task, so do that now.
        let has_work_left = wakeups.stop_running();
        if has_work_left {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}
