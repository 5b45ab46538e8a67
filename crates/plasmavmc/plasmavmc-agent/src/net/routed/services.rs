//! Starts the DHCP, DNS and metadata services that are bound to a routed guest's tap.

use std::io;
use std::net::SocketAddr;

use hearth_service::tasks::Kind;
use socket2::Type;
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

use super::{AttachedPort, Routed};
use crate::net::error::NetError;
use crate::net::guest::Guest;
use crate::net::ipv6;
use crate::net::rules::GuestRules;
use crate::net::{dhcp, dns, identity, metadata};

/// Listen backlog of a guest's DNS and metadata services.
const BACKLOG: i32 = 16;

impl Routed {
    /// Starts the guest's DHCP, DNS and metadata services. They stop when the returned value is dropped.
    pub(super) fn start_services(
        &self,
        tap: &str,
        guest: &Guest,
        mtu: u16,
    ) -> Result<AttachedPort, NetError> {
        let io = |action| move |source| NetError::Io { action, source };
        let dhcp_socket = dhcp::socket(tap).map_err(io("serve DHCP"))?;
        let open_sockets = || -> io::Result<(UdpSocket, TcpListener, TcpListener)> {
            let udp = UdpSocket::from_std(dns::bind(Type::DGRAM, tap, guest.gateway)?.into())?;
            let listen = |socket: socket2::Socket| -> io::Result<TcpListener> {
                socket.listen(BACKLOG)?;
                TcpListener::from_std(socket.into())
            };
            let tcp = listen(dns::bind(Type::STREAM, tap, guest.gateway)?)?;
            let metadata_listener = listen(dns::bind(Type::STREAM, tap, guest.gateway)?)?;
            Ok((udp, tcp, metadata_listener))
        };
        let (udp, tcp, metadata_listener) = open_sockets().map_err(io("serve DNS and metadata"))?;
        let port =
            |address: io::Result<SocketAddr>| address.map(|a| a.port()).map_err(io("serve DNS and metadata"));
        let relay = dns::Relay::new(self.resolvers.clone(), guest);
        let services6 = guest
            .ipv6
            .map(|address| ipv6::services(tap, guest, address, mtu, relay.clone()));
        let (rules6, serving6) = services6.transpose().map_err(io("serve IPv6"))?.unzip();

        // The firewall redirects the guest's requests to the ports that the sockets were given.
        let rules = GuestRules {
            tap: tap.to_owned(),
            macs: [&[guest.mac][..], &guest.options.allowed_macs].concat(),
            allowed: guest.options.allowed.clone(),
            secondary_ranges: guest.options.secondary_ranges.clone(),
            ipv6: rules6,
            address: guest.address,
            prefix: guest.prefix,
            gateway: guest.gateway,
            network: guest.network,
            metadata_port: port(metadata_listener.local_addr())?,
            dns_udp_port: port(udp.local_addr())?,
            dns_tcp_port: port(tcp.local_addr())?,
            resolver_ports: self.resolvers.ports(),
        };

        let stop = CancellationToken::new();
        let router = metadata::router(guest.clone()).merge(identity::router(guest, self.hub.clone()));
        if let Some(serving) = serving6 {
            self.spawn("IPv6 services", &stop, serving);
        }
        self.spawn("DHCP", &stop, dhcp::serve(dhcp_socket, guest.clone(), mtu));
        self.spawn("DNS relay (UDP)", &stop, dns::serve_udp(udp, relay.clone()));
        self.spawn("DNS relay (TCP)", &stop, dns::serve_tcp(tcp, relay));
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
