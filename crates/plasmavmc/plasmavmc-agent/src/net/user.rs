//! QEMU user-mode networking: each VM has its own loopback address, whose TCP ports are forwarded to the
//! guest.

use std::net::{SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};

use plasmavmc_hypervisor::{Forward, MachineId, NetBackend, NicSpec};

use super::error::NetError;
use super::guest::{Attachment, Guest, Syntax};
use super::seed;

/// Offset added to a host port that cannot be bound: for example 22, if the host's SSH server listens on
/// every address or ports below 1024 need a privilege.
const FALLBACK_PORT_OFFSET: u16 = 10_000;

/// The settings of user-mode networking. Its only state is the seed drives, which hold the guests' cloud-init
/// data.
#[derive(Debug)]
pub(crate) struct UserNetwork {
    /// The directory of the seed drives.
    seeds: PathBuf,
    /// The guest ports to forward.
    ports: Vec<u16>,
    /// Whether guests may open connections to the outside.
    pub(super) outbound: bool,
    /// Whether this node is part of a restore drill, an isolated trial restore of a cluster. Guests of routed
    /// networks then run here too, with only NIC 0 and no forwarded ports.
    pub(super) is_drill: bool,
}

impl UserNetwork {
    pub(crate) fn new(data_dir: &Path, ports: &[u16], outbound: bool) -> Self {
        Self {
            seeds: seed::directory(data_dir),
            ports: ports.to_vec(),
            outbound,
            is_drill: false,
        }
    }

    /// Prepares a guest's NIC and seed drive. `running` is true if the guest already runs, as after an agent
    /// restart.
    pub(crate) async fn attach(&self, guest: &Guest, running: bool) -> Result<Attachment, NetError> {
        let is_routed = !guest.address.is_loopback();
        if is_routed && !self.is_drill {
            let text = format!(
                "`{}` is not a loopback address, but this node uses user-mode networking",
                guest.address
            );
            return Err(NetError::Invalid(text));
        }
        // A running guest already has its port forwards and seed drive, so probing its ports would find them
        // in use.
        let forwards = if running || is_routed {
            Vec::new()
        } else {
            self.forwards(guest)
        };
        let seed = if guest.is_container {
            None
        } else {
            Some(seed::create(&self.seeds, guest, Syntax::Yaml).await?)
        };
        let backend = NetBackend::User {
            forwards,
            outbound: self.outbound,
        };
        Ok(Attachment {
            nic: NicSpec {
                mac: guest.mac_text(),
                backend,
            },
            seed,
            seed_url: None,
        })
    }

    pub(crate) fn detach(&self, id: &MachineId) -> Result<(), NetError> {
        seed::remove(&self.seeds, id).map_err(NetError::io("remove the seed drive"))
    }

    /// Chooses a free host port for each forwarded guest port. A guest port is left out if there is none.
    fn forwards(&self, guest: &Guest) -> Vec<Forward> {
        let mut forwards = Vec::new();
        for &port in &self.ports {
            let preferred = SocketAddrV4::new(guest.address, port);
            let Some(host) = free_host_address(preferred) else {
                tracing::warn!(vm = %guest.id, wanted = %preferred, "the port is in use; it is not forwarded to the guest");
                continue;
            };
            if host != preferred {
                tracing::warn!(vm = %guest.id, wanted = %preferred, %host, "the port is in use; forwarding another one to the guest");
            }
            forwards.push(Forward {
                host,
                guest_port: port,
            });
        }
        forwards
    }
}

/// Returns `preferred` if it can be bound, and otherwise its fallback if that can be bound.
fn free_host_address(preferred: SocketAddrV4) -> Option<SocketAddrV4> {
    if TcpListener::bind(preferred).is_ok() {
        return Some(preferred);
    }
    let fallback_port = preferred.port().checked_add(FALLBACK_PORT_OFFSET)?;
    let fallback = SocketAddrV4::new(*preferred.ip(), fallback_port);
    if TcpListener::bind(fallback).is_ok() {
        return Some(fallback);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::guest::tests::guest;
    use std::net::Ipv4Addr;

    #[test]
    fn port_in_use_falls_back_to_offset_port() {
        // An address derived from the process ID keeps parallel test runs apart.
        let pid_bytes = std::process::id().to_be_bytes();
        let mut guest = guest("vm");
        guest.address = Ipv4Addr::new(127, 79, pid_bytes[2], pid_bytes[3]);
        let listener = TcpListener::bind((guest.address, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        if port.checked_add(FALLBACK_PORT_OFFSET).is_none() {
            return test_env::unsupported(format_args!("the free port {port} cannot be shifted"));
        }
        let network = UserNetwork::new(Path::new("/nowhere"), &[port], false);
        let forwards = network.forwards(&guest);
        assert_eq!(
            forwards,
            [Forward {
                host: SocketAddrV4::new(guest.address, port + FALLBACK_PORT_OFFSET),
                guest_port: port
            }]
        );
        drop(listener);
        assert_eq!(network.forwards(&guest)[0].host.port(), port);
    }
}
