//! Relays the NBD connection of a disk mirror to the target of a migration.
//!
//! The guest's writes wait for the mirror. If the target stops responding, the relay therefore closes the
//! connection soon. That fails the mirror, and the writes complete on the source.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::watch;
use tokio::time::timeout;

/// Less than the 30 s after which guests give up on a disk request.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const BUFFER_BYTES: usize = 64 << 10;

/// Copies in both directions until both sides close. Fails if `target` sends nothing for `limit` after a request,
/// or accepts nothing for that long.
pub(crate) async fn relay(
    qemu: impl AsyncRead + AsyncWrite,
    target: impl AsyncRead + AsyncWrite,
    limit: Duration,
) -> io::Result<()> {
    let (from_qemu, to_qemu) = split(qemu);
    let (from_target, to_target) = split(target);
    let (awaits_response, mut changes) = watch::channel(false);
    let set_waiting = |is_waiting: bool| {
        awaits_response.send_if_modified(|state| std::mem::replace(state, is_waiting) != is_waiting);
    };
    let both_directions = async {
        tokio::try_join!(
            forward(from_qemu, to_target, limit, || set_waiting(true)),
            forward(from_target, to_qemu, Duration::MAX, || set_waiting(false)),
        )
    };
    let silence = async {
        loop {
            let is_waiting = *changes.borrow_and_update();
            let is_unchanged = timeout(limit, changes.changed()).await.is_err();
            if is_waiting && is_unchanged {
                return io::Error::new(io::ErrorKind::TimedOut, "the target does not respond");
            }
        }
    };
    tokio::select! {
        result = both_directions => result.map(drop),
        error = silence => Err(error),
    }
}

async fn forward(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    write_limit: Duration,
    on_data: impl Fn(),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = reader.read(&mut buffer).await?;
        if length == 0 {
            return writer.shutdown().await;
        }
        on_data();
        let write = async {
            writer.write_all(buffer.get(..length).unwrap_or_default()).await?;
            writer.flush().await
        };
        timeout(write_limit, write).await??;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn only_a_request_without_a_response_ends_the_relay() {
        const LIMIT: Duration = Duration::from_millis(500);
        let (mut qemu, qemu_side) = duplex(64);
        let (mut target, target_side) = duplex(64);
        let exchange = async {
            qemu.write_u8(1).await.unwrap();
            assert_eq!(target.read_u8().await.unwrap(), 1);
            target.write_u8(2).await.unwrap();
            assert_eq!(qemu.read_u8().await.unwrap(), 2);

            // An idle connection stays open.
            tokio::time::sleep(2 * LIMIT).await;
            qemu.write_u8(3).await.unwrap();
            assert_eq!(target.read_u8().await.unwrap(), 3);
            qemu.read_u8().await.unwrap_err();
        };
        let (result, ()) = tokio::join!(relay(qemu_side, target_side, LIMIT), exchange);
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_target_that_hangs_after_a_response_ends_the_relay() {
        const LIMIT: Duration = Duration::from_millis(100);
        let (mut qemu, qemu_side) = duplex(256);
        let (mut target, target_side) = duplex(64);
        qemu.write_all(&[1; 256]).await.unwrap();
        let respond_once = async {
            target.read_u8().await.unwrap();
            target.write_u8(2).await.unwrap();
        };
        let relay = timeout(Duration::from_secs(20), relay(qemu_side, target_side, LIMIT));
        let (result, ()) = tokio::join!(relay, respond_once);
        assert_eq!(result.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
