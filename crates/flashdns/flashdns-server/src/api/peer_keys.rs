//! Parses and shows the zone options that tie a TSIG key to the addresses of a peer.

use flashdns_client::zones::{MAX_PEER_KEYS, ZoneUpdate};
use flashdns_nameserver::{
    model::ZoneOptions,
    transfer::peer_keys::{PeerKey, PeerKeyList},
};
use hearth_service::error::ApiError;

use super::app::invalid;

fn parse_list(field: &str, texts: &[String]) -> Result<Vec<PeerKey>, ApiError> {
    if texts.len() > MAX_PEER_KEYS {
        return Err(invalid(format!("`{field}` has at most {MAX_PEER_KEYS} entries")));
    }
    let peers = texts.iter().map(|text| text.parse::<PeerKey>());
    peers
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(format!("invalid `{field}`: {error}")))
}

pub(super) fn apply(update: &ZoneUpdate, options: &mut ZoneOptions) -> Result<(), ApiError> {
    if let Some(texts) = &update.notify_peer_keys {
        options.set_peer_keys(PeerKeyList::Notify, &parse_list("notify_peer_keys", texts)?);
    }
    if let Some(texts) = &update.transfer_peer_keys {
        let peers = parse_list("transfer_peer_keys", texts)?;
        if let Some(peer) = peers.iter().find(|peer| peer.key.is_none()) {
            return Err(invalid(format!("`{peer}` in `transfer_peer_keys` names no key"))
                .hint("`allow_transfer` admits a network without a key"));
        }
        options.set_peer_keys(PeerKeyList::Transfer, &peers);
    }
    Ok(())
}

pub(super) fn to_strings(options: &ZoneOptions, list: PeerKeyList) -> Vec<String> {
    options.peer_keys(list).iter().map(ToString::to_string).collect()
}
