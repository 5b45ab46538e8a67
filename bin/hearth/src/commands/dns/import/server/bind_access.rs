//! Parses BIND's address match lists and server lists.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};

use super::named_conf::Statement;
use super::source::{normalize_key_name, normalize_network};

/// Bounds the expansion of lists that refer to each other.
const MAX_ELEMENTS: usize = 4096;
const ANY_IPV4: &str = "0.0.0.0/0";
const ANY_IPV6: &str = "::/0";
const DEFAULT_PORT: &str = "53";

/// An access list. It allows a client that matches any of the networks or keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Acl {
    pub(super) networks: Vec<String>,
    pub(super) keys: Vec<String>,
    /// Whether the list also contains `localhost` or `localnets`. These stand for the addresses of BIND's
    /// host, so they cannot be imported.
    pub(super) has_local: bool,
}

/// Returns the elements of a list in reverse order, to be popped from a stack. Elements from `none` onwards
/// are dropped, because BIND reads `none` as `!any` and never reaches them.
fn reversed_elements(list: &Statement) -> Vec<&Statement> {
    let mut reachable: Vec<_> = list
        .block
        .iter()
        .take_while(|element| !element.has_keyword("none"))
        .collect();
    reachable.reverse();
    reachable
}

impl Acl {
    /// Expands an address match list. Fails if the list is not a plain union of networks and keys.
    pub(super) fn read(config: &Statement, list: &Statement) -> Result<Self> {
        // Words between the list's keyword and its block are options such as `port 853 transport tls`.
        ensure!(list.words.len() == 1, "it is limited to a port or transport");
        let mut acl = Self::default();
        let mut pending = reversed_elements(list);
        for _ in 0..MAX_ELEMENTS {
            let Some(element) = pending.pop() else {
                return Ok(acl);
            };
            let is_nested_list = element.words.is_empty();
            if is_nested_list {
                pending.extend(reversed_elements(element));
                continue;
            }

            let is_single_word = element.words.len() == 1;
            match element.word(0).to_lowercase().as_str() {
                "!" => bail!("it has a negation"),
                "key" if element.words.len() == 2 => acl.keys.push(normalize_key_name(element.word(1))?),
                word if !is_single_word => bail!("`{word}` is not supported"),
                "any" => acl.networks.extend([ANY_IPV4.to_owned(), ANY_IPV6.to_owned()]),
                "localhost" | "localnets" => acl.has_local = true,
                // Any other word is a network, or else the name of another list.
                word => match normalize_network(word) {
                    Some(network) => acl.networks.push(network),
                    None => {
                        let named_acl = config
                            .find_named("acl", word)
                            .with_context(|| format!("the ACL `{word}` is not defined"))?;
                        pending.extend(reversed_elements(named_acl));
                    }
                },
            }
        }
        bail!("it has more than {MAX_ELEMENTS} elements")
    }

    /// Returns whether the list allows every client. A list that allows all of IPv4 is taken to do so.
    pub(super) fn allows_all(&self) -> bool {
        self.networks.iter().any(|network| network == ANY_IPV4)
    }
}

/// The servers of a `primaries` or `also-notify` list.
pub(super) struct ServerList {
    pub(super) addresses: Vec<String>,
    /// The name of the TSIG key that all the servers use, if they use one.
    pub(super) key: Option<String>,
}

#[derive(PartialEq)]
struct Server {
    address: String,
    key: Option<String>,
}

/// The port and key in effect for an element of a server list.
#[derive(Clone, Copy)]
struct ServerOptions<'a> {
    port: &'a str,
    key: Option<&'a str>,
}

/// Reads a `primaries` or `also-notify` list. Fails unless all servers have the same key, or all have none.
pub(super) fn read_server_list(config: &Statement, list: &Statement) -> Result<ServerList> {
    let servers = expand_server_list(config, list)?;
    let key = servers.first().and_then(|server| server.key.clone());
    ensure!(
        servers.iter().all(|server| server.key == key),
        "its servers have different keys"
    );
    let addresses = servers.into_iter().map(|server| server.address).collect();
    Ok(ServerList { addresses, key })
}

/// Returns the distinct servers of `list` and of the lists that it names, in order.
fn expand_server_list(config: &Statement, list: &Statement) -> Result<Vec<Server>> {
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
        let options = ServerOptions {
            port: element.word_after("port").unwrap_or(inherited.port),
            key: element.word_after("key").or(inherited.key),
        };

        let word = element.word(0);
        // The first word of `list` itself is a keyword such as `also-notify`, and never names another list.
        let is_outermost = std::ptr::eq(element, list);
        let names_another_list = element.block.is_empty() && !is_outermost;
        if let Ok(address) = word.parse::<IpAddr>() {
            let server = server_at(config, address, options)?;
            if !servers.contains(&server) {
                servers.push(server);
            }
        } else if names_another_list {
            let named_list = config
                .find_named("primaries masters remote-servers", word)
                .with_context(|| format!("the list `{word}` is not defined"))?;
            pending.push((named_list, options));
        } else {
            // The stack pops the last element first, so push the block's elements in reverse.
            pending.extend(element.block.iter().rev().map(|child| (child, options)));
        }
    }
    bail!("it has more than {MAX_ELEMENTS} elements")
}

fn server_at(config: &Statement, address: IpAddr, options: ServerOptions<'_>) -> Result<Server> {
    let key_name = options.key.or_else(|| server_key(config, address));
    let key = key_name.map(normalize_key_name).transpose()?;
    let port = options.port.parse().context("invalid port")?;
    Ok(Server {
        address: SocketAddr::new(address, port).to_string(),
        key,
    })
}

/// Returns the key of the most specific `server` statement that matches `address`.
fn server_key(config: &Statement, address: IpAddr) -> Option<&str> {
    let mut matching_servers = Vec::new();
    for server in config.find_all("server") {
        if let Some(cidr) = normalize_network(server.word(1))
            && let Ok(network) = cidr.parse::<ipnet::IpNet>()
            && network.contains(&address)
        {
            matching_servers.push((network.prefix_len(), server));
        }
    }
    // The longest prefix wins. Of equally long ones, the first wins.
    let (_, most_specific) = matching_servers
        .into_iter()
        .min_by_key(|(prefix_len, _)| Reverse(*prefix_len))?;
    let keys = most_specific.get("keys")?;
    // BIND accepts both `keys NAME;` and `keys { NAME; };`.
    match keys.block.first() {
        Some(key_in_braces) => Some(key_in_braces.word(0)),
        None => Some(keys.word(1)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::named_conf::tests::parse;
    use super::*;

    /// Definitions that the tests refer to: three ACLs, a server list, and a key for that list's servers.
    const LISTS: &str = "
        acl lan { 10/8; 2001:db8::1; };
        acl loop { loop; };
        acl most { !10.0.0.1; any; };
        masters up port 5300 { 192.0.2.1; 192.0.2.2 port 54; };
        server 192.0.2.0/24 { keys { K; }; };";

    #[test]
    fn access_is_never_widened() {
        // Returns the networks that the list allows, followed by its keys.
        let read = |list: &str| {
            let config = parse(&format!("allow-transfer {list}; {LISTS}")).unwrap();
            Acl::read(&config, &config.block[0]).map(|acl| [acl.networks, acl.keys].concat())
        };
        // `localnets` is left out, and the final `any` is never reached because `none` precedes it.
        assert_eq!(
            read("{ LAN; { none; }; { key k; }; localnets; none; any; }").unwrap(),
            ["10.0.0.0/8", "2001:db8::1/128", "k."]
        );
        for list in [
            // Negations, in a named list and inline.
            "{ most; }",
            "{ !{ !lan; any; }; key k; }",
            // A list that contains itself, and one that is not defined.
            "{ loop; }",
            "{ typo; }",
            // A limit to one port and transport.
            "port 853 transport tls { any; }",
        ] {
            assert!(read(list).is_err(), "{list}");
        }
    }

    #[test]
    fn servers_inherit_ports_and_keys() {
        let read = |list: &str| {
            let config = parse(&format!("also-notify {list}; {LISTS}")).unwrap();
            read_server_list(&config, &config.block[0])
        };
        let ServerList { addresses, key } = read("{ up; ::1 key k; }").unwrap();
        assert_eq!(addresses, ["192.0.2.1:5300", "192.0.2.2:54", "[::1]:53"]);
        assert_eq!(key.unwrap(), "k.");
        // The servers in `up` have a key, and `::1` has none.
        assert!(read("{ up; ::1; }").is_err());
    }
}
