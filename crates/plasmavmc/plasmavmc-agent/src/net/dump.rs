//! Lists the kernel's links, addresses, routes, rules or neighbors.

use futures::{Stream, TryStreamExt};
use rtnetlink::{Error, Handle};

/// Runs a netlink dump on a socket of its own, and returns all its messages.
///
/// The kernel runs one dump per socket at a time and refuses a second with `EBUSY`, so a [`Handle`] that
/// several tasks share must not be used for dumps.
pub(super) async fn dump<Message, Messages>(
    request: impl FnOnce(Handle) -> Messages,
) -> Result<Vec<Message>, Error>
where
    Messages: Stream<Item = Result<Message, Error>>,
{
    let (connection, netlink, _) = rtnetlink::new_connection().map_err(|error| {
        tracing::warn!(%error, "cannot open a netlink socket");
        Error::RequestFailed
    })?;
    // The connection ends with its last handle, so one is kept here.
    let messages = request(netlink.clone());
    tokio::select! {
        messages = messages.try_collect() => messages,
        () = connection => Err(Error::RequestFailed),
    }
}
