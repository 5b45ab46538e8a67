//! Sets the host name, the addresses and the routes, and writes the resolver's files.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use plasmavmc_init::{InitConfig, InitNetwork};

use crate::cannot;

const INTERFACE: &std::ffi::CStr = c"eth0";

pub(crate) fn write_files(config: &InitConfig) -> io::Result<()> {
    let name = &config.hostname;
    let address = config
        .network
        .as_ref()
        .map_or(Ipv4Addr::LOCALHOST, |network| network.address);
    let mut resolver = String::new();
    if let Some(network) = &config.network {
        resolver = format!("nameserver {}\n", network.resolver);
        if !network.search_domain.is_empty() {
            resolver += &format!("search {}\n", network.search_domain);
        }
    }
    fs::create_dir_all("/etc").map_err(cannot("create /etc"))?;
    for (path, text) in [
        ("/etc/hostname", format!("{name}\n")),
        (
            "/etc/hosts",
            format!("127.0.0.1 localhost\n::1 localhost\n{address} {name}\n"),
        ),
        ("/etc/resolv.conf", resolver),
    ] {
        if fs::read_to_string(path).is_ok_and(|current| current == text) {
            continue;
        }
        // The file may be a link to one that a service of the image would create.
        let _ = fs::remove_file(path);
        fs::write(path, text).map_err(cannot(format!("write {path}")))?;
    }
    Ok(())
}

pub(crate) fn configure(config: &InitConfig) -> io::Result<()> {
    nix::unistd::sethostname(&config.hostname)?;
    // As under Docker, any user may listen on low ports and use `ping`.
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
    fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647")?;
    let socket = OwnedFd::from(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?);
    set_up(&socket, c"lo")?;
    match &config.network {
        Some(network) => configure_interface(&socket, network).map_err(cannot("configure eth0")),
        None => Ok(()),
    }
}

fn configure_interface(ipv4_socket: &OwnedFd, network: &InitNetwork) -> io::Result<()> {
    let host_bits = 32 - u32::from(network.prefix_length.min(32));
    let mask = Ipv4Addr::from(u32::MAX.checked_shl(host_bits).unwrap_or(0));
    let mut request = interface_request(INTERFACE);
    for (code, address) in [(libc::SIOCSIFADDR, network.address), (libc::SIOCSIFNETMASK, mask)] {
        request.ifr_ifru.ifru_addr = socket_address(address);
        ioctl(ipv4_socket, code, &mut request)?;
    }
    request.ifr_ifru.ifru_mtu = network.mtu.into();
    ioctl(ipv4_socket, libc::SIOCSIFMTU, &mut request)?;
    set_up(ipv4_socket, INTERFACE)?;

    // The gateway is on the link even if it is outside the subnet, as with a /32 address.
    let any = Ipv4Addr::UNSPECIFIED;
    for (destination, mask, gateway, flag) in [
        (network.gateway, Ipv4Addr::BROADCAST, any, libc::RTF_HOST),
        (any, any, network.gateway, libc::RTF_GATEWAY),
    ] {
        // SAFETY: the struct has only numbers and a pointer, for which zero is valid.
        let mut route: libc::rtentry = unsafe { std::mem::zeroed() };
        route.rt_dst = socket_address(destination);
        route.rt_genmask = socket_address(mask);
        route.rt_gateway = socket_address(gateway);
        route.rt_flags = libc::RTF_UP | flag;
        route.rt_dev = INTERFACE.as_ptr().cast_mut();
        ioctl(ipv4_socket, libc::SIOCADDRT, &mut route)?;
    }

    if let Some(address) = network.ipv6_address {
        let ipv6_socket = socket(
            AddressFamily::Inet6,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?;
        let mut request = libc::in6_ifreq {
            ifr6_addr: libc::in6_addr {
                s6_addr: address.octets(),
            },
            ifr6_prefixlen: 128,
            ifr6_ifindex: if_nametoindex(INTERFACE)?.cast_signed(),
        };
        ioctl(&ipv6_socket, libc::SIOCSIFADDR, &mut request)?;
    }
    Ok(())
}

fn set_up(socket: &OwnedFd, interface: &std::ffi::CStr) -> io::Result<()> {
    let mut request = interface_request(interface);
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_MULTICAST) as libc::c_short;
    ioctl(socket, libc::SIOCSIFFLAGS, &mut request)
}

fn interface_request(name: &std::ffi::CStr) -> libc::ifreq {
    // SAFETY: the struct has only numbers and a pointer, for which zero is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (target, byte) in request.ifr_name.iter_mut().zip(name.to_bytes()) {
        *target = *byte as libc::c_char;
    }
    request
}

fn socket_address(address: Ipv4Addr) -> libc::sockaddr {
    const PORT_BYTES: usize = 2;
    let mut sa_data = [0; 14];
    for (target, byte) in sa_data[PORT_BYTES..].iter_mut().zip(address.octets()) {
        *target = byte as libc::c_char;
    }
    libc::sockaddr {
        sa_family: libc::AF_INET as libc::sa_family_t,
        sa_data,
    }
}

fn ioctl<T>(socket: &OwnedFd, code: libc::c_ulong, argument: &mut T) -> io::Result<()> {
    // SAFETY: the descriptor is open, and each caller in this file passes the struct that its code expects.
    let result = unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            code as libc::Ioctl,
            std::ptr::from_mut(argument),
        )
    };
    Errno::result(result)?;
    Ok(())
}
