//! Parses BIND's address match lists and server lists.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};

use super::named_conf::Statement;
use super::source::{normalize_key_name, normalize_network};

/// Bounds the expansion of lists that refer to each other.
const MAX_ELEMENTS: usize = 4096;
const ANY_IPV4: &str = "0.0.0.0/0";
const ANY: [&str; 2] = [ANY_IPV4, "::/0"];
const DEFAULT_PORT: &str = "53";

/// An access list that allows a client which matches any of the networks or keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Acl {
    pub(super) networks: Vec<String>,
    pub(super) keys: Vec<String>,
    /// Whether the list also contains `localhost` or `localnets`, which would mean different addresses on
    /// another host.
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
            let keyword = element.word(0).to_lowercase();
            let word_count = element.words.len();
            match (keyword.as_str(), word_count) {
                // An element without words is a nested list.
                (_, 0) => pending.extend(reversed_elements(element)),
                ("!", _) => bail!("it has a negation"),
                ("key", 2) => acl.keys.push(normalize_key_name(element.word(1))?),
                ("any", 1) => acl.networks.extend(ANY.map(str::to_owned)),
                ("localhost" | "localnets", 1) => acl.has_local = true,
                (word, 1) => match normalize_network(word) {
                    Some(network) => acl.networks.push(network),
                    None => {
                        let named_acl = config
                            .find_named("acl", word)
                            .with_context(|| format!("the ACL `{word}` is not defined"))?;
                        pending.extend(reversed_elements(named_acl));
                    }
                },
                (word, _) => bail!("`{word}` is not supported"),
            }
        }
        bail!("it has more than {MAX_ELEMENTS} elements")
    }

    /// Returns whether the list allows every client. Allowing all of IPv4 counts as that.
    pub(super) fn allows_all(&self) -> bool {
        self.networks.iter().any(|network| network == ANY_IPV4)
    }
}

/// Returns the addresses in a `primaries` or `also-notify` list, and the key that they share. Fails if they
/// use different keys.
pub(super) fn read_server_list(
    config: &Statement,
    list: &Statement,
) -> Result<(Vec<String>, Option<String>)> {
    // Each server's address, with the name of its key.
    let mut servers = Vec::<(String, Option<String>)>::new();
    // Each element to expand comes with the port and key that it inherits from the enclosing lists.
    let mut pending = vec![(list, DEFAULT_PORT, None)];
    for _ in 0..MAX_ELEMENTS {
        let Some((element, port, key)) = pending.pop() else {
            // Everything is expanded. All servers must have the same key, or all have none.
            let (addresses, mut keys): (Vec<_>, Vec<_>) = servers.into_iter().unzip();
            keys.dedup();
            ensure!(keys.len() <= 1, "its servers have different keys");
            let shared_key = keys.pop().flatten();
            return Ok((addresses, shared_key));
        };
        ensure!(
            element.word_after("tls").is_none(),
            "transfers over TLS are not supported"
        );
        let port = element.word_after("port").unwrap_or(port);
        let key = element.word_after("key").or(key);
        let word = element.word(0);
        // The first word of `list` itself is a keyword such as `also-notify`, and never names another list.
        let is_outermost = std::ptr::eq(element, list);
        let names_another_list = element.block.is_empty() && !is_outermost;
        if let Ok(address) = word.parse::<IpAddr>() {
            let key = key
                .or_else(|| server_key(config, address))
                .map(normalize_key_name)
                .transpose()?;
            let port = port.parse().context("invalid port")?;
            let server = (SocketAddr::new(address, port).to_string(), key);
            if !servers.contains(&server) {
                servers.push(server);
            }
        } else if names_another_list {
            let named_list = config
                .find_named("primaries masters remote-servers", word)
                .with_context(|| format!("the list `{word}` is not defined"))?;
            pending.push((named_list, port, key));
        } else {
            // The stack pops the last element first, so push the block's elements in reverse.
            pending.extend(element.block.iter().rev().map(|element| (element, port, key)));
        }
    }
    bail!("it has more than {MAX_ELEMENTS} elements")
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
    Some(keys.block.first().map_or(keys.word(1), |key| key.word(0)))
}

#[cfg(test)]
mod tests {
    use super::super::named_conf::tests::parse;
    use super::*;

    /// Definitions that the tests refer to: three ACLs, a server list, and a key for that list's servers.
    const LISTS: &str = "acl lan { 10/8; 2001:db8::1; }; acl loop { loop; }; acl most { !10.0.0.1; any; }; \
        masters up port 5300 { 192.0.2.1; 192.0.2.2 port 54; }; server 192.0.2.0/24 { keys { K; }; };";

    #[test]
    fn access_is_never_widened() {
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
        let (addresses, key) = read("{ up; ::1 key k; }").unwrap();
        assert_eq!(addresses, ["192.0.2.1:5300", "192.0.2.2:54", "[::1]:53"]);
        assert_eq!(key.unwrap(), "k.");
        // The servers in `up` have a key, and `::1` has none.
        assert!(read("{ up; ::1; }").is_err());
    }
}
