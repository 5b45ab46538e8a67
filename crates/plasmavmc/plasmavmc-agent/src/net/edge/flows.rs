//! Decides which tracked connections become stale when the NAT rules of external addresses (floating IPs,
//! port forwards and load balancers) change. The kernel keeps translating a connection as it translated its
//! first packet, regardless of the current rules.
//!
//! Connections are deleted after the new rules are in place, because otherwise the old rules would track them
//! again. By then the new rules may already have translated new connections, which must be preserved.
//!
//! The *hairpin* is the veth pair through which the node and its guests reach its own external addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::conntrack::{Connection, TCP, UDP};
use super::plan::Ports;
use super::setup::{Destination, Setup, Translation};
use crate::net::layout;

/// Matches the connections to an address, and those whose source was translated to that address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Filter {
    address: IpAddr,
    /// `None`: all ports and protocols.
    ports: Option<Ports>,
    /// If set, only connections that were forwarded to this endpoint match.
    endpoint: Option<SocketAddr>,
}

impl Filter {
    const fn whole_address(address: IpAddr) -> Self {
        Self {
            address,
            ports: None,
            endpoint: None,
        }
    }

    const fn port_range(address: IpAddr, ports: Ports) -> Self {
        Self {
            address,
            ports: Some(ports),
            endpoint: None,
        }
    }

    fn covers(&self, protocol: u8, socket: SocketAddr) -> bool {
        let is_in_range = |ports: Ports| {
            let expected_protocol = if ports.udp { UDP } else { TCP };
            protocol == expected_protocol && (ports.first..=ports.last).contains(&socket.port())
        };
        socket.ip() == self.address && self.ports.is_none_or(is_in_range)
    }

    fn is_inbound(&self, connection: &Connection) -> bool {
        let original = &connection.original;
        self.covers(original.protocol, original.destination)
    }

    fn is_outbound(&self, connection: &Connection) -> bool {
        connection
            .translated_source()
            .is_some_and(|source| self.covers(connection.original.protocol, source))
    }

    fn matches(&self, connection: &Connection) -> bool {
        (self.is_inbound(connection) || self.is_outbound(connection))
            && self
                .endpoint
                .is_none_or(|endpoint| endpoint == connection.reply.source)
    }
}

/// The destination to which the rules translate the connections that match `filter`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    filter: Filter,
    address: IpAddr,
    /// `None`: the port is not translated.
    port: Option<u16>,
    /// The guest's network, which is needed because private networks may use the same addresses. `None` for a
    /// load balancer's endpoint.
    network: Option<u16>,
    /// The translation that leads to a guest; `None` for a load balancer's endpoint. It makes the targets of
    /// two guests differ even if the guests have the same address.
    translation: Option<Translation>,
}

impl Target {
    /// Returns a guest as a target that keeps port numbers.
    fn guest(translation: &Translation, filter: Filter, to: &Destination) -> Self {
        Self {
            filter,
            address: to.address.addr(),
            port: None,
            network: Some(to.network),
            translation: Some(translation.clone()),
        }
    }

    /// Whether the connection is translated as this target's rule would translate it.
    fn has_translated(&self, connection: &Connection) -> bool {
        let is_this_target = |socket: SocketAddr| {
            socket.ip() == self.address
                && self.port.is_none_or(|port| port == socket.port())
                && self
                    .network
                    .is_none_or(|network| network == layout::network_of(connection.mark))
        };
        if !self.filter.is_inbound(connection) {
            // An outbound connection belongs to the target from which it originates.
            return self.filter.is_outbound(connection) && is_this_target(connection.original.source);
        }
        match connection.translated_destination() {
            Some(destination) => is_this_target(destination),
            None => {
                // A connection that enters the hairpin keeps its destination, and gets the external address
                // as its source.
                let new_source = connection.translated_source();
                new_source.is_some_and(|source| source.ip() == self.filter.address)
            }
        }
    }
}

/// The properties of a rule whose change can make connections stale.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RuleKey {
    /// The connections that may be stale when this key appears or disappears.
    filter: Filter,
    /// If set, any change of this translation also changes the key.
    translation: Option<Translation>,
}

/// A summary of the connections that a set of rules translates.
#[derive(Debug, Clone, Default)]
pub(super) struct Flows {
    /// One key for each address, translation and UDP backend.
    rule_keys: BTreeSet<RuleKey>,
    targets: BTreeSet<Target>,
}

impl Flows {
    pub(super) fn of(setup: &Setup) -> Self {
        let mut flows = Self::default();
        for address in &setup.addresses {
            flows.watch_existence(Filter::whole_address(*address));
        }
        for translation in &setup.translations {
            flows.add(translation);
        }
        flows
    }

    /// Makes the filter's connections candidates for deletion when the filter is added or removed.
    fn watch_existence(&mut self, filter: Filter) {
        self.rule_keys.insert(RuleKey {
            filter,
            translation: None,
        });
    }

    /// Like [`Self::watch_existence`], and also when `translation` changes in any way.
    fn watch_translation(&mut self, filter: Filter, translation: &Translation) {
        self.rule_keys.insert(RuleKey {
            filter,
            translation: Some(translation.clone()),
        });
    }

    fn add(&mut self, translation: &Translation) {
        match translation {
            Translation::OneToOne { address, to } => {
                let filter = Filter::whole_address(*address);
                self.targets.insert(Target::guest(translation, filter, to));
                self.watch_translation(filter, translation);
            }
            Translation::Forward {
                address,
                ports,
                to,
                target_port,
            }
            | Translation::Relay {
                address,
                ports,
                to,
                target_port,
                ..
            } => {
                let filter = Filter::port_range(*address, *ports);
                let mut target = Target::guest(translation, filter, to);
                // A range keeps its port numbers. Only a single port is translated.
                if ports.first == ports.last {
                    target.port = Some(*target_port);
                }
                self.targets.insert(target);
                self.watch_translation(filter, translation);
            }
            // Another node translates these packets, so there is no target here.
            Translation::Handoff { address, ports, .. } => {
                self.watch_translation(Filter::port_range(*address, *ports), translation);
            }
            Translation::Listener {
                address,
                ports,
                endpoints,
                ..
            } => {
                let filter = Filter::port_range(*address, *ports);
                self.add_listener(filter, ports.udp, endpoints);
            }
        }
    }

    /// Adds a load balancer's port. Its translation is not watched, so that a change of the backends does not
    /// affect every connection.
    fn add_listener(&mut self, filter: Filter, is_udp: bool, endpoints: &[SocketAddr]) {
        self.watch_existence(filter);
        for endpoint in endpoints {
            self.targets.insert(Target {
                filter,
                address: endpoint.ip(),
                port: Some(endpoint.port()),
                network: None,
                translation: None,
            });
            // TCP connections to an unhealthy backend are allowed to finish. UDP flows never finish, so they
            // are deleted, which moves them to another backend.
            if is_udp {
                let endpoint = Some(*endpoint);
                self.watch_existence(Filter { endpoint, ..filter });
            }
        }
    }

    /// Returns a predicate for the connections that are stale once `new` has replaced these rules, or `None`
    /// if there can be none.
    pub(super) fn stale_after(&self, new: &Self) -> Option<impl Fn(&Connection) -> bool + use<>> {
        let changed: Vec<Filter> = self
            .rule_keys
            .symmetric_difference(&new.rule_keys)
            .map(|key| key.filter)
            .collect();
        if changed.is_empty() {
            return None;
        }
        let removed: BTreeSet<Target> = &self.targets - &new.targets;
        let current = new.targets.clone();
        Some(move |connection: &Connection| {
            let is_translated_by =
                |targets: &BTreeSet<Target>| targets.iter().any(|target| target.has_translated(connection));
            let is_affected = changed.iter().any(|filter| filter.matches(connection));
            // An affected connection is stale if it leads to a removed target, or to none of the current
            // ones.
            is_affected && (is_translated_by(&removed) || !is_translated_by(&current))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::conntrack::Tuple;
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 100));
    const HTTP: Ports = Ports {
        udp: false,
        first: 80,
        last: 80,
    };

    fn guest(tap: &str, address: &str) -> Destination {
        Destination {
            tap: tap.to_owned(),
            address: format!("{address}/24").parse().unwrap(),
            network: 1,
        }
    }

    fn one_to_one(tap: &str, address: &str) -> Translation {
        Translation::OneToOne {
            address: ADDRESS,
            to: guest(tap, address),
        }
    }

    fn forward(target_port: u16) -> Translation {
        Translation::Forward {
            address: ADDRESS,
            ports: HTTP,
            to: guest("a", "10.0.0.5"),
            target_port,
        }
    }

    /// A TCP connection of network 1, before and after NAT.
    #[derive(Debug, Clone, Copy)]
    struct Tracked {
        source: &'static str,
        destination: &'static str,
        translated_source: &'static str,
        translated_destination: &'static str,
    }

    /// Whether replacing `old` with `new` makes the connection stale.
    fn is_stale(old: &[Translation], new: &[Translation], connection: Tracked) -> bool {
        let [old, new] = [old, new].map(|translations| {
            Flows::of(&Setup {
                addresses: if translations.is_empty() {
                    BTreeSet::new()
                } else {
                    BTreeSet::from([ADDRESS])
                },
                translations: translations.iter().cloned().collect(),
                ..Setup::default()
            })
        });
        let tuple = |source: &str, destination: &str| Tuple {
            protocol: TCP,
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
        };
        let connection = Connection {
            original: tuple(connection.source, connection.destination),
            reply: tuple(connection.translated_destination, connection.translated_source),
            mark: layout::mark(1),
        };
        old.stale_after(&new)
            .is_some_and(|is_stale| is_stale(&connection))
    }

    /// Port 80 of `ADDRESS`, and of the guest behind it.
    const EXTERNAL: &str = "192.0.2.100:80";
    const GUEST: &str = "10.0.0.5:80";
    const CLIENT: &str = "192.0.2.9:4000";
    const OTHER_GUEST: &str = "10.0.0.9:4000";

    const UNTRANSLATED: Tracked = Tracked {
        source: CLIENT,
        destination: EXTERNAL,
        translated_source: CLIENT,
        translated_destination: EXTERNAL,
    };
    /// The source becomes the node's address.
    const MASQUERADED: Tracked = Tracked {
        source: OTHER_GUEST,
        translated_source: "192.0.2.1:4000",
        ..UNTRANSLATED
    };
    /// The source becomes `ADDRESS`.
    const HAIRPIN: Tracked = Tracked {
        source: OTHER_GUEST,
        translated_source: "192.0.2.100:4000",
        ..UNTRANSLATED
    };
    const INBOUND: Tracked = Tracked {
        translated_destination: GUEST,
        ..UNTRANSLATED
    };
    const OUTBOUND: Tracked = Tracked {
        source: GUEST,
        destination: CLIENT,
        translated_source: EXTERNAL,
        translated_destination: CLIENT,
    };

    #[test]
    fn new_rules_delete_only_connections_they_did_not_translate() {
        let listener = Translation::Listener {
            address: ADDRESS,
            ports: HTTP,
            endpoints: vec!["10.0.0.5:80".parse().unwrap()],
            allowed_sources: vec![],
        };
        for new in [[one_to_one("a", "10.0.0.5")], [forward(80)], [listener]] {
            for (connection, expected) in [
                (UNTRANSLATED, true),
                (MASQUERADED, true),
                (HAIRPIN, false),
                (INBOUND, false),
                (OUTBOUND, false),
            ] {
                assert_eq!(
                    is_stale(&[], &new, connection),
                    expected,
                    "{new:?}: {connection:?}"
                );
                // Removing the rules makes every one of these connections stale.
                assert!(is_stale(&new, &[], connection), "{new:?}: {connection:?}");
            }
        }
    }

    #[test]
    fn changing_a_target_deletes_only_connections_to_the_old_target() {
        for other in [one_to_one("b", "10.0.0.6"), forward(8080)] {
            let original = [one_to_one("a", "10.0.0.5")];
            let other = [other];
            assert!(is_stale(&original, &other, INBOUND), "{other:?}");
            assert!(!is_stale(&other, &original, INBOUND), "{other:?}");
        }
    }

    #[test]
    fn a_guest_with_the_same_address_inherits_no_connection() {
        let old = [one_to_one("c", "10.0.0.5")];
        for connection in [INBOUND, OUTBOUND] {
            for new in [one_to_one("b", "10.0.0.5"), forward(80)] {
                assert!(is_stale(&old, &[new], connection), "{connection:?}");
            }
            // After a repair or a failed change, the old rules are unknown. The connection's mark still shows
            // that it belongs to network 1, and not to the new guest's network.
            for network in [0, 2] {
                let to = Destination {
                    network,
                    ..guest("b", "10.0.0.5")
                };
                let new = Translation::OneToOne { address: ADDRESS, to };
                assert!(is_stale(&[], &[new], connection), "{network}: {connection:?}");
            }
        }
    }
}
