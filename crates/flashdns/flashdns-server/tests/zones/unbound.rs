//! Unbound as a validating resolver for one zone, on loopback.

use std::{
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flashdns_core::{Rtype, forward::ForwardQuery};

use crate::{
    common::{WAIT_TIMEOUT, dig_until, wire},
    secondaries,
};

pub(super) struct Unbound {
    address: SocketAddr,
    child: Child,
    log: PathBuf,
}

/// A summary of the resolver's response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolution {
    pub(super) rcode: u8,
    pub(super) answers: u16,
    pub(super) is_validated: bool,
}

impl Drop for Unbound {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Unbound {
    /// Starts a resolver that resolves `zone` through `servers` and trusts the DS record `anchor`. It refuses
    /// all other names, so no query leaves loopback.
    pub(super) async fn start(
        dir: &Path,
        zone: &str,
        anchor: &str,
        servers: &[SocketAddr],
        max_ttl_s: u32,
    ) -> Self {
        let address = secondaries::free_address();
        let port = address.port();
        let stubs: String = servers
            .iter()
            .map(|server| format!(" stub-addr: {}@{}\n", server.ip(), server.port()))
            .collect();
        let config = format!(
            "server:\n interface: 127.0.0.1\n port: {port}\n outgoing-interface: 127.0.0.1\n do-ip6: no\n username: \"\"\n \
             chroot: \"\"\n pidfile: \"\"\n directory: {dir:?}\n use-syslog: no\n val-log-level: 2\n log-servfail: yes\n \
             do-not-query-localhost: no\n module-config: \"validator iterator\"\n trust-anchor: \"{anchor}\"\n \
             trust-anchor-signaling: no\n cache-max-ttl: {max_ttl_s}\n infra-cache-min-rtt: 3000\n \
             local-zone: \".\" refuse\n local-zone: \"{zone}\" transparent\n\
             stub-zone:\n name: \"{zone}\"\n{stubs}"
        );
        let file = dir.join(format!("unbound-{port}.conf"));
        let log = dir.join(format!("unbound-{port}.log"));
        std::fs::write(&file, config).unwrap();
        let child = Command::new("/usr/sbin/unbound")
            .args(["-d", "-c"])
            .arg(&file)
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let unbound = Self { address, child, log };
        dig_until(address, &["outside.example"], |response| {
            response.status == "REFUSED"
        })
        .await;
        unbound
    }

    /// Sends a query. The AD flag in the query asks the resolver to report whether it validated the response.
    pub(super) fn send_query(&self, name: &str, rtype: Rtype) -> Resolution {
        const AD_FLAG: u8 = 0x20;
        let mut query = ForwardQuery::new(name.parse().unwrap(), rtype).to_message([1, 2]);
        query[3] |= AD_FLAG;
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket.send_to(&query, self.address).unwrap();
        let mut reply = [0; 4096];
        socket.recv(&mut reply).unwrap();
        Resolution {
            rcode: wire::rcode(&reply),
            answers: wire::answer_count(&reply),
            is_validated: reply[3] & AD_FLAG != 0,
        }
    }

    pub(super) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}
