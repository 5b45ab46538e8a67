//! Registers packet sockets with tokio's reactor.

use socket2::Socket;
use tokio::io::unix::AsyncFd;

/// Registers a non-blocking socket.
#[expect(
    deprecated,
    reason = "the replacement is unsafe; a `Socket` owns its descriptor, which is all that it requires"
)]
pub(super) fn register(socket: Socket) -> std::io::Result<AsyncFd<Socket>> {
    AsyncFd::new(socket)
}
