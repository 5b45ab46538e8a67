//! AXFR client for zone imports. The transfer runs on the user's machine, because the old primary is more
//! likely to allow transfers from there than from the cluster.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use flashdns_core::incoming::{self, InboundTransfer, Query};
use flashdns_core::tsig::{Key, ReplyError, ReplyVerifier, Signer};
use flashdns_core::zonefile::ZoneFile;
use flashdns_core::{Catalog, DnsName};
use hearth_service::clock::now_s;
use hearth_types::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::failure::{fail, invalid_argument};

const DNS_PORT: u16 = 53;
/// Timeout for connecting, and for receiving each message.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Transfers `zone` from `server` and returns it as the text of a zone file.
pub(super) async fn transfer(zone: &str, server: &str, key: Option<Key>) -> Result<String> {
    // A private zone is addressed as `NAME@PROJECT`.
    let name = zone.split_once('@').map_or(zone, |(name, _)| name);
    let apex = flashdns_core::user_input::parse_zone(name)
        .map_err(|error| invalid_argument(format!("invalid zone name `{zone}`: {error}"), ""))?;
    receive(apex, server, key).await.map_err(|error| {
        fail(
            ErrorKind::FailedPrecondition,
            format!("cannot transfer `{name}` from `{server}`: {error:#}"),
            "the server must allow transfers from this machine's address, or with the key in --key-file",
        )
    })
}

/// Connects to `HOST` or `HOST:PORT`. An IPv6 address has colons even without a port, so it is tried first.
async fn connect(server: &str) -> std::io::Result<TcpStream> {
    if let Ok(address) = server.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        TcpStream::connect((IpAddr::from(address), DNS_PORT)).await
    } else if server.contains(':') {
        TcpStream::connect(server).await
    } else {
        TcpStream::connect((server, DNS_PORT)).await
    }
}

async fn read_message(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Sends the AXFR query, signed with `key` if there is one, and returns the reply as the text of a zone file.
pub(super) async fn receive(apex: DnsName, server: &str, key: Option<Key>) -> Result<String> {
    let mut stream = timeout(TIMEOUT, connect(server))
        .await
        .context("the connection timed out")??;
    let id = rand::random();
    let mut query = incoming::encode_query(&apex, id, Query::Axfr);
    let mut reply_verifier = None;
    if let Some(key) = key {
        let mut signer = Signer::request(Arc::new(key));
        signer.sign(&mut query, now_s());
        reply_verifier = Some(ReplyVerifier::new(&signer));
    }

    // DNS over TCP prefixes each message with its length.
    let length = u16::try_from(query.len())?.to_be_bytes();
    stream.write_all(&[&length[..], &query].concat()).await?;

    let mut inbound = InboundTransfer::new(apex.clone(), id, Query::Axfr);
    let mut is_complete = false;
    while !is_complete {
        let message = timeout(TIMEOUT, read_message(&mut stream))
            .await
            .context("the transfer timed out")?;
        let message = message.context("the connection ended before the zone did")?;
        let verified = match &mut reply_verifier {
            Some(verifier) => verifier.check(&message, now_s()),
            None => Ok(()),
        };
        let parsed = inbound.push_message(&message);
        // A refusal is often unsigned. Its response code tells the user more than the missing signature, so
        // the signature error is not reported in that case.
        let is_unsigned_refusal = parsed.is_err() && matches!(verified, Err(ReplyError::Unsigned));
        if let Err(error) = verified
            && !is_unsigned_refusal
        {
            bail!(error);
        }
        is_complete = parsed?;
    }
    // TSIG allows unsigned messages within a transfer, but the last one must be signed.
    if reply_verifier.is_some_and(|reply_verifier| !reply_verifier.is_covered()) {
        bail!(ReplyError::Unsigned);
    }

    // The transfer yields its differences from what is already stored. If nothing is stored, these
    // differences are the whole zone.
    let empty_snapshot = Catalog::new().snapshot(0);
    let zone = inbound
        .changes(&empty_snapshot)?
        .context("the server sent no zone")?;
    Ok(ZoneFile::new(apex, zone.soa, zone.names.iter().collect()).write())
}
