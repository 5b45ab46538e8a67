//! The settings that DHCP would give a guest, for a container, which has no DHCP client.

use std::net::Ipv4Addr;

use plasmavmc_init::InitNetwork;

use super::Network;
use super::error::NetError;
use super::guest::Guest;

// QEMU's user-mode network is the same for every guest.
const USER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
const USER_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const USER_RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);
const USER_PREFIX_LENGTH: u8 = 24;
const USER_MTU: u16 = 1500;

impl Network {
    pub(crate) async fn static_config(&self, guest: &Guest) -> Result<InitNetwork, NetError> {
        let search_domain = guest.search_domain.clone();
        match self {
            Self::Routed(_) if guest.bridged => Err(NetError::Invalid(
                "a container cannot use a bridged network".to_owned(),
            )),
            Self::Routed(routed) => Ok(InitNetwork {
                address: guest.address,
                prefix_length: guest.prefix,
                gateway: guest.gateway,
                // The agent relays queries to the node's resolver.
                resolver: guest.gateway,
                search_domain,
                mtu: routed.guest_mtu(guest).await,
                ipv6_address: guest.ipv6,
            }),
            Self::User(_) => Ok(InitNetwork {
                address: USER_ADDRESS,
                prefix_length: USER_PREFIX_LENGTH,
                gateway: USER_GATEWAY,
                resolver: USER_RESOLVER,
                search_domain,
                mtu: USER_MTU,
                ipv6_address: None,
            }),
        }
    }
}
