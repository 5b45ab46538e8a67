//! Starts the DHCP, DNS and metadata services and the API relay that are bound to a routed guest's tap.

use std::io;
use std::net::SocketAddr;

use hearth_service::tasks::Kind;
use socket2::Type;
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

use super::{AttachedPort, Routed};
use crate::net::api_relay::{self, ApiRedirect};
use crate::net::error::NetError;
use crate::net::guest::Guest;
use crate::net::ipv6;
use crate::net::rules::GuestRules;
use crate::net::{dhcp, dns, identity, metadata};

/// Listen backlog of a guest's DNS and metadata services.
const BACKLOG: i32 = 16;

/// Opens a TCP listener on the gateway's address that receives only from the tap. The kernel picks the port.
fn listen_tcp(tap: &str, guest: &Guest) -> io::Result<TcpListener> {
    let socket = dns::bind(Type::STREAM, tap, guest.gateway)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The UDP counterpart of [`listen_tcp`].
fn bind_udp(tap: &str, guest: &Guest) -> io::Result<UdpSocket> {
    let socket = dns::bind(Type::DGRAM, tap, guest.gateway)?;
    UdpSocket::from_std(socket.into())
}

impl Routed {
    /// Starts the guest's DHCP, DNS and metadata services. They stop when the returned value is dropped.
    pub(super) fn start_services(
        &self,
        tap: &str,
        guest: &Guest,
        mtu: u16,
    ) -> Result<AttachedPort, NetError> {
        let dhcp_socket = dhcp::socket(tap).map_err(NetError::io("serve DHCP"))?;
        let socket_error = |source: io::Error| NetError::Io {
            action: "serve DNS and metadata",
            source,
        };
        let dns_udp = bind_udp(tap, guest).map_err(socket_error)?;
        let dns_tcp = listen_tcp(tap, guest).map_err(socket_error)?;
        let metadata_listener = listen_tcp(tap, guest).map_err(socket_error)?;
        let port_of =
            |address: io::Result<SocketAddr>| address.map(|address| address.port()).map_err(socket_error);

        let relay = dns::Relay::new(self.resolvers.clone(), guest);
        let (ipv6_rules, ipv6_services) = match guest.ipv6 {
            Some(address) => {
                let (rules, services) = ipv6::services(tap, guest, address, mtu, relay.clone())
                    .map_err(NetError::io("serve IPv6"))?;
                (Some(rules), Some(services))
            }
            None => (None, None),
        };

        let stop = CancellationToken::new();
        let mut api = None;
        if let Some(api_address) = self.api_address {
            let listener = listen_tcp(tap, guest).map_err(NetError::io("relay API connections"))?;
            api = Some(ApiRedirect {
                api_port: api_address.port(),
                relay_port: port_of(listener.local_addr())?,
            });
            self.spawn("API relay", &stop, api_relay::serve(listener, api_address));
        }

        // The firewall redirects the guest's requests to the ports that the sockets were given.
        let rules = GuestRules {
            tap: tap.to_owned(),
            macs: [&[guest.mac][..], &guest.options.allowed_macs].concat(),
            allowed: guest.options.allowed.clone(),
            secondary_ranges: guest.options.secondary_ranges.clone(),
            ipv6: ipv6_rules,
            address: guest.address,
            prefix: guest.prefix,
            gateway: guest.gateway,
            network: guest.network,
            metadata_port: port_of(metadata_listener.local_addr())?,
            dns_udp_port: port_of(dns_udp.local_addr())?,
            dns_tcp_port: port_of(dns_tcp.local_addr())?,
            resolver_ports: self.resolvers.ports(),
            api,
        };

        let router = metadata::router(guest.clone()).merge(identity::router(guest, self.hub.clone()));
        if let Some(services) = ipv6_services {
            self.spawn("IPv6 services", &stop, services);
        }
        self.spawn("DHCP", &stop, dhcp::serve(dhcp_socket, guest.clone(), mtu));
        self.spawn("DNS relay (UDP)", &stop, dns::serve_udp(dns_udp, relay.clone()));
        self.spawn("DNS relay (TCP)", &stop, dns::serve_tcp(dns_tcp, relay));
        self.spawn("metadata", &stop, async move {
            axum::serve(metadata_listener, router).await
        });
        Ok(AttachedPort {
            guest: guest.clone(),
            rules,
            groups: Vec::new(),
            stop,
            mtu,
            is_routed: !guest.standby,
        })
    }

    /// Runs `service` until it ends, `stop` is cancelled, or the node stops.
    pub(in crate::net) fn spawn<F>(&self, name: &'static str, stop: &CancellationToken, service: F)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let stop = stop.clone();
        let node_tasks = self.tasks.clone();
        self.tasks.spawn(name, Kind::Background, async move {
            tokio::select! {
                ended = service => Ok(ended?),
                () = stop.cancelled() => Ok(()),
                () = node_tasks.stopping() => Ok(()),
            }
        });
    }
}
