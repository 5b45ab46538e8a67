//! Reads BIND's lists of servers, and the TSIG keys that `server` statements give to peers.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use ipnet::IpNet;

use super::access::MAX_ELEMENTS;
use super::named_conf::Statement;
use super::scope::Scope;
use crate::commands::dns::import::server::source::{normalize_key_name, parse_network};

const DEFAULT_PORT: &str = "53";
/// The options of a list that choose BIND's own address or mark its packets.
const IGNORED_LIST_OPTIONS: [&str; 3] = ["source", "source-v6", "dscp"];

/// A server of a `primaries` or `also-notify` list.
#[derive(PartialEq)]
pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// The name of the TSIG key that signs the messages to it.
    pub(super) key: Option<String>,
}

/// The port and key in effect for an element of a server list.
#[derive(Clone, Copy)]
struct ServerOptions<'a> {
    port: &'a str,
    key: Option<&'a str>,
}

/// Returns the distinct servers of `list` and of the lists that it names, in order.
pub(super) fn read_list(scope: Scope<'_>, list: &Statement, notes: &mut Vec<String>) -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    let defaults = ServerOptions {
        port: DEFAULT_PORT,
        key: None,
    };
    // A stack of the elements to expand, each with the options that it inherits from the enclosing lists.
    let mut pending = vec![(list, defaults)];
    for _ in 0..MAX_ELEMENTS {
        let Some((element, inherited)) = pending.pop() else {
            return Ok(servers);
        };
        ensure!(
            element.word_after("tls").is_none(),
            "transfers over TLS are not supported"
        );
        for option in IGNORED_LIST_OPTIONS {
            if element.word_after(option).is_some_and(|value| !value.is_empty()) {
                notes.push(format!("not imported: `{option}` in {}", list.word(0)));
            }
        }
        let options = ServerOptions {
            port: element.word_after("port").unwrap_or(inherited.port),
            key: element.word_after("key").or(inherited.key),
        };

        let word = element.word(0);
        // The first word of `list` itself is a keyword such as `also-notify`, and never names another list.
        let is_outermost = std::ptr::eq(element, list);
        let names_another_list = element.block.is_empty() && !is_outermost;
        if let Ok(address) = word.parse::<IpAddr>() {
            let server = server_at(scope, address, options)?;
            if !servers.contains(&server) {
                servers.push(server);
            }
        } else if names_another_list {
            let named_list = scope
                .definition("primaries masters remote-servers", word)
                .with_context(|| format!("the list `{word}` is not defined"))?;
            pending.push((named_list, options));
        } else {
            // The stack pops the last element first, so push the block's elements in reverse.
            pending.extend(element.block.iter().rev().map(|child| (child, options)));
        }
    }
    bail!("it has more than {MAX_ELEMENTS} elements")
}

fn server_at(scope: Scope<'_>, address: IpAddr, options: ServerOptions<'_>) -> Result<Server> {
    let key = match options.key {
        Some(name) => Some(normalize_key_name(name)?),
        None => {
            let peers = Vec::from_iter(peer_statements(scope));
            closest(&peers, address)
                .map(|peer| key_of(peer))
                .transpose()?
                .flatten()
        }
    };
    let port = options.port.parse().context("invalid port")?;
    Ok(Server {
        address: SocketAddr::new(address, port),
        key,
    })
}

/// Returns the value of the smallest network that contains `address`. Of equal ones, the first wins.
pub(super) fn closest<T>(entries: &[(IpNet, T)], address: IpAddr) -> Option<&T> {
    let matching = entries.iter().filter(|(network, _)| network.contains(&address));
    let (_, value) = matching.min_by_key(|(network, _)| Reverse(network.prefix_len()))?;
    Some(value)
}

fn peer_statements(scope: Scope<'_>) -> impl Iterator<Item = (IpNet, &Statement)> {
    scope
        .servers()
        .filter_map(|server| Some((parse_network(server.word(1))?, server)))
}

/// Returns the key of a `server` statement.
fn key_of(server: &Statement) -> Result<Option<String>> {
    let Some(keys) = server.get("keys") else {
        return Ok(None);
    };
    server.mark_used();
    // BIND accepts both `keys NAME;` and `keys { NAME; };`.
    let name = keys
        .block
        .first()
        .map_or(keys.word(1), |key_in_braces| key_in_braces.word(0));
    normalize_key_name(name).map(Some)
}

/// Returns the networks that `server` statements give a key, and those in them that have a statement without
/// one.
pub(super) fn peer_keys(scope: Scope<'_>) -> Result<Vec<(IpNet, Option<String>)>> {
    let mut peers = Vec::new();
    for (network, server) in peer_statements(scope) {
        peers.push((network, key_of(server)?));
    }
    let keyed = Vec::from_iter(
        peers
            .iter()
            .filter(|(_, key)| key.is_some())
            .map(|(network, _)| *network),
    );
    peers.retain(|(network, _)| keyed.iter().any(|larger| larger.contains(network)));
    Ok(peers)
}
