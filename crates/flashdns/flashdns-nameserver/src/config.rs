//! The `flashdns.toml` configuration file and its validation.
//!
//! The *built-in zones* are those that this configuration defines; see [`Zones`]. *Primary zones* are created
//! by projects through the API. *Guests* are VMs, whose queries are relayed by the node that runs them.
//!
//! The doc comments of the keys are copied into `docs/guides/configuration.md`. Details for readers of the
//! code are in plain comments.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use chainfire_client::ClientConfig;
use flashdns_core::{
    DnsName, dnssec::roll::Timing, name::NameError, reverse::NetworkError, reverse::ReverseNetwork,
};
use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

use crate::network::{Network, NetworkTextError, covers};

/// With an identifier of this size, every response still has room for its question.
const MAX_SERVER_ID_BYTES: usize = 128;
const HOSTNAME_FILE: &str = "/proc/sys/kernel/hostname";

/// The configuration file of a FlashDNS process.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The server's certificate, which is also its identity at Chainfire.
    pub tls: TlsConfig,
    /// Chainfire endpoints.
    pub chainfire_client: ClientConfig,
    /// FlashDNS settings.
    pub flashdns: FlashDnsConfig,
}

/// The `[flashdns]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlashDnsConfig {
    /// Addresses that serve DNS over UDP and TCP. To use all addresses of the host, list `0.0.0.0:53` and
    /// `[::]:53`.
    pub listen_dns: Vec<SocketAddr>,
    /// Addresses that serve DNS over TLS (RFC 7858, usually port 853).
    #[serde(default)]
    pub listen_dot: Vec<SocketAddr>,
    /// Addresses that answer DNS over HTTPS (DoH, RFC 8484) at `/dns-query`.
    #[serde(default)]
    pub listen_doh: Vec<SocketAddr>,
    /// Public addresses that serve DNS on port 53, in addition to `listen_dns`. With `tls_certificate`, they
    /// also serve DNS over TLS on port 853 and over HTTPS on port 443, unless `listen_dot` or `listen_doh` is
    /// set.
    #[serde(default)]
    pub public_addresses: Vec<IpAddr>,
    /// Your own certificate chain (PEM) for DNS over TLS and HTTPS, reloaded when it is renewed. Default: the
    /// certificate in `[tls]`.
    #[serde(default)]
    pub tls_certificate: Option<PathBuf>,
    /// Private key (PEM) of `tls_certificate`. Default: the key in that file.
    #[serde(default)]
    pub tls_key: Option<PathBuf>,
    /// Address of the REST API, health and metrics (HTTPS).
    pub listen_api: SocketAddr,
    /// The internal zone: running VMs are `NAME.PROJECT.domain`.
    pub domain: String,
    /// Networks whose reverse zones are served: /8, /16 or /24, for IPv6 a multiple of 4.
    #[serde(default)]
    pub reverse_networks: Vec<String>,
    /// Public URL of Aegis: the issuer that tokens must name.
    pub aegis_url: String,
    /// Addresses of the name server `ns.DOMAIN`, the same on every server. Default: `public_addresses`, or else those of
    /// `listen_dns`, without loopback addresses if there are others.
    // The first list that is not empty applies: this one, `public_addresses`, the addresses in `listen_dns`.
    // Loopback addresses in `listen_dns` count only if that list has no other specific address.
    #[serde(default)]
    pub nameserver_addresses: Vec<IpAddr>,
    /// UDP threads per address. Default (0): one per core; at most two on a server that forwards queries and has no
    /// `public_addresses`.
    #[serde(default)]
    pub udp_threads: usize,
    /// Network interfaces on which UDP queries are answered through AF_XDP, which bypasses the kernel's IP stack and
    /// firewall. Default: none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub xdp_interfaces: BTreeSet<String>,
    /// Whether responses vary the order of a name's A and AAAA records.
    #[serde(default = "enabled")]
    pub rotate_addresses: bool,
    /// The text that identifies this server in responses to NSID (RFC 5001), `id.server` and `hostname.bind`. `hostname` stands
    /// for the host's name. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_id: Option<String>,
    /// File with 32 random bytes that encrypts TSIG and DNSSEC secrets, the same on every server. Without it no keys can be
    /// created.
    #[serde(default)]
    pub seal_key_file: Option<PathBuf>,
    /// Whether creating a TSIG key requires an API key or a token for the audience `hearth-dns-keys`. Turn it
    /// on so that a stolen access token cannot be turned into a permanent key. The CLI of release 2da93797
    /// then cannot create keys.
    // A "credentials token" is a token for that audience; it is issued specifically to create long-lived
    // credentials. Releases are named after their commit. The CLI of that release cannot request such a
    // token.
    #[serde(default)]
    pub keys_need_credentials_token: bool,
    /// Unix socket of a dnstap receiver. Default: no query logging.
    #[serde(default)]
    pub dnstap_socket: Option<PathBuf>,
    /// Networks of proxies, such as dnsdist, that may name their clients with the PROXY protocol, version 2.
    #[serde(default)]
    pub proxy_networks: Vec<Network>,
    /// Response rate limiting for UDP.
    #[serde(default)]
    pub response_rate: ResponseRateConfig,
    /// Zone transfers to secondaries.
    #[serde(default)]
    pub transfers: TransfersConfig,
    /// DNSSEC key rollover.
    #[serde(default)]
    pub dnssec: DnssecConfig,
    /// Forwarding of queries for other zones.
    #[serde(default)]
    pub forward: ForwardConfig,
}

/// The `[flashdns.forward]` table. Without `networks`, queries for names outside the served zones are refused.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardConfig {
    /// Client networks whose queries are forwarded, such as `127.0.0.0/8` (guests query through their node). Do not list
    /// untrusted networks.
    #[serde(default)]
    pub networks: Vec<String>,
    /// Upstream resolvers, such as `192.0.2.1` or `192.0.2.1:53`. Default: those in `/etc/resolv.conf`.
    #[serde(default)]
    pub upstreams: Vec<String>,
    /// Zones with their own upstreams (conditional forwarding).
    #[serde(default)]
    pub zones: Vec<ForwardZoneConfig>,
}

/// A `[[flashdns.forward.zones]]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardZoneConfig {
    /// The zone, such as `office.example`.
    pub name: String,
    /// Upstream servers for this zone.
    pub upstreams: Vec<String>,
}

/// The `[flashdns.dnssec]` table: key rollover timing, the same on every server. Sign zones with `hearth dns sign`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DnssecConfig {
    /// Days between automatic ZSK rollovers. 0: manual rollovers only.
    #[serde(default = "default_zsk_days")]
    pub zsk_lifetime_days: u32,
    /// Longest TTL of the DS records in parent zones, in seconds.
    #[serde(default = "default_ds_ttl_s")]
    pub ds_ttl_s: u32,
}

const fn enabled() -> bool {
    true
}

const fn default_zsk_days() -> u32 {
    90
}

const fn default_ds_ttl_s() -> u32 {
    2 * 86_400
}

impl Default for DnssecConfig {
    fn default() -> Self {
        Self {
            zsk_lifetime_days: default_zsk_days(),
            ds_ttl_s: default_ds_ttl_s(),
        }
    }
}

impl DnssecConfig {
    pub fn timing(&self) -> Timing {
        Timing {
            ds_ttl_s: self.ds_ttl_s.into(),
            zsk_lifetime_s: u64::from(self.zsk_lifetime_days) * 86_400,
            ..Timing::default()
        }
    }
}

/// The `[flashdns.response_rate]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResponseRateConfig {
    /// Responses per second to clients without a cookie, per /24 (IPv6: /56) and kind (answers, NXDOMAIN, errors). 0:
    /// no limit.
    // Clients are grouped by network. Each network has three separate budgets of this size, one for each kind
    // of response. A client that sends a valid DNS cookie has proved its address and is never limited.
    #[serde(default)]
    pub per_second: u32,
    /// Send every Nth limited response truncated, so that legitimate clients retry over TCP. 0: drop all.
    #[serde(default = "default_slip")]
    pub slip: u32,
    /// Networks exempt from rate limiting.
    #[serde(default)]
    pub exempt_networks: Vec<String>,
}

const fn default_slip() -> u32 {
    2
}

impl Default for ResponseRateConfig {
    fn default() -> Self {
        Self {
            per_second: 0,
            slip: default_slip(),
            exempt_networks: Vec::new(),
        }
    }
}

impl ResponseRateConfig {
    pub fn exempt(&self) -> Result<Vec<Network>, NetworkTextError> {
        self.exempt_networks.iter().map(|text| text.parse()).collect()
    }
}

/// The `[flashdns.transfers]` table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransfersConfig {
    /// Networks that may transfer every zone without a key, such as `192.0.2.0/24`. A transfer key needs no entry here.
    #[serde(default)]
    pub allow_networks: Vec<String>,
    /// Secondaries that receive a NOTIFY after every change.
    #[serde(default)]
    pub notify: Vec<SocketAddr>,
    /// Name of a catalog zone (RFC 9432) that lists the other zones, such as `catalog.invalid`. The same on every server.
    /// Default: none.
    #[serde(default)]
    pub catalog_zone: Option<String>,
    /// Whether the servers in a zone's NS records receive a NOTIFY too.
    #[serde(default)]
    pub notify_nameservers: bool,
    /// Whether `catalog_zone`, `notify` and `notify_nameservers` cover the approved and shared primary zones of all projects,
    /// in addition to the built-in zones. The same on every server.
    // These are two kinds of zone: public zones that an administrator has approved, and zones that are shared
    // with the guests of all projects.
    #[serde(default)]
    pub include_primary_zones: bool,
    /// Source addresses of NOTIFY messages and of queries to primaries. Default: `public_addresses` or those of `listen_dns`,
    /// and then the host's own if the other server does not accept them.
    // If this list is empty, a message is first sent from an address at which this server serves DNS. If that
    // fails, it is sent again from the address that the routing table picks.
    #[serde(default)]
    pub source_addresses: Vec<IpAddr>,
}

/// An invalid value in the `[flashdns]` table.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("`listen_dns` is empty; name at least one address, for example \"127.0.0.1:5300\"")]
    NoListener,
    #[error("`public_addresses` has the wildcard address {0}; list the addresses that clients use")]
    Wildcard(IpAddr),
    #[error("`{0}` in `xdp_interfaces` is not the name of an interface; `ip link` lists them")]
    InterfaceName(String),
    #[error("`tls_key` is set without `tls_certificate`")]
    KeyWithoutCertificate,
    #[error("`server_id` must be 1 to {MAX_SERVER_ID_BYTES} bytes of text without control characters")]
    ServerId,
    #[error("cannot read the host's name for `server_id`; set it to a text instead")]
    Hostname(#[source] std::io::Error),
    /// `domain` is not a valid name, or is the root.
    #[error("`domain` `{domain}` is not a domain name")]
    Domain {
        domain: String,
        /// The parse error, or `None` if the name is the root.
        source: Option<NameError>,
    },
    #[error("`{0}` in `forward` is neither an address such as 192.0.2.1:53 nor a zone name")]
    Upstream(String),
    #[error("`catalog_zone` `{0}` is invalid or overlaps another zone; use a name such as `catalog.invalid`")]
    Catalog(String),
    #[error("invalid `allow_networks`, `exempt_networks` or `forward.networks`")]
    AccessList(#[from] NetworkTextError),
    /// A network in `reverse_networks` is malformed or has no reverse zone.
    #[error("invalid `reverse_networks`")]
    ReverseNetwork(#[from] NetworkError),
}

/// The built-in zones that the server generates from its configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zones {
    /// The internal zone.
    pub domain: DnsName,
    /// Reverse zones, without duplicates.
    pub reverse: Vec<DnsName>,
    /// Addresses of `ns.domain`.
    pub servers: Vec<IpAddr>,
    /// The catalog zone that lists the other zones.
    pub catalog: Option<DnsName>,
    /// Whether the catalog also lists projects' primary zones. See
    /// [`TransfersConfig::include_primary_zones`].
    pub includes_primaries: bool,
}

impl TransfersConfig {
    pub fn networks(&self) -> Result<Vec<Network>, NetworkTextError> {
        self.allow_networks.iter().map(|text| text.parse()).collect()
    }
}

/// Returns whether Linux allows this name for a network interface.
fn is_interface_name(name: &str) -> bool {
    const MAX_BYTES: usize = 15;
    let is_forbidden = |character: char| character.is_whitespace() || matches!(character, '/' | ':' | '\0');
    (1..=MAX_BYTES).contains(&name.len()) && !name.contains(is_forbidden)
}

/// Leaves out each address that a wildcard address in the same list covers.
fn without_covered(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_covered = |address: &SocketAddr| addresses.iter().any(|wildcard| covers(*wildcard, *address));
    addresses
        .iter()
        .copied()
        .filter(|address| !is_covered(address))
        .collect()
}

impl FlashDnsConfig {
    /// Returns the listen addresses for plain DNS, DNS over TLS and DNS over HTTPS, in that order. Addresses
    /// that a wildcard listener already covers are omitted.
    pub fn listeners(&self) -> [Vec<SocketAddr>; 3] {
        let public_on = |port| {
            self.public_addresses
                .iter()
                .map(move |address| SocketAddr::new(*address, port))
        };
        let mut plain = self.listen_dns.clone();
        plain.extend(public_on(53).filter(|address| !self.listen_dns.contains(address)));

        let encrypts_on_public_addresses =
            self.tls_certificate.is_some() && self.listen_dot.is_empty() && self.listen_doh.is_empty();
        let listeners = if encrypts_on_public_addresses {
            [plain, public_on(853).collect(), public_on(443).collect()]
        } else {
            [plain, self.listen_dot.clone(), self.listen_doh.clone()]
        };
        listeners.map(|addresses| without_covered(&addresses))
    }

    /// Returns the number of UDP threads per address. A server that only resolves for its node's guests uses
    /// few threads, leaving the cores to the VMs.
    pub fn udp_threads_on(&self, cores: usize) -> usize {
        if self.udp_threads != 0 {
            return self.udp_threads;
        }
        let is_resolver_only = self.public_addresses.is_empty() && !self.forward.networks.is_empty();
        if is_resolver_only { cores.min(2) } else { cores }
    }

    /// Returns `server_id`, with the host's name in place of `hostname`.
    pub fn effective_server_id(&self) -> Result<Option<String>, SettingsError> {
        let id = match self.server_id.as_deref() {
            None => return Ok(None),
            Some("hostname") => {
                let line = std::fs::read_to_string(HOSTNAME_FILE).map_err(SettingsError::Hostname)?;
                line.trim_end().to_owned()
            }
            Some(id) => id.to_owned(),
        };
        if !(1..=MAX_SERVER_ID_BYTES).contains(&id.len()) || id.contains(char::is_control) {
            return Err(SettingsError::ServerId);
        }
        Ok(Some(id))
    }

    /// Returns `nameserver_addresses`, or its default.
    fn effective_nameserver_addresses(&self) -> Vec<IpAddr> {
        let mut servers = self.nameserver_addresses.clone();
        if servers.is_empty() {
            servers.clone_from(&self.public_addresses);
        }
        if servers.is_empty() {
            let listening = self.listen_dns.iter().map(SocketAddr::ip);
            servers = listening.filter(|address| !address.is_unspecified()).collect();
            let has_external_address = servers.iter().any(|address| !address.is_loopback());
            if has_external_address {
                servers.retain(|address| !address.is_loopback());
            }
        }
        servers.sort_unstable();
        servers.dedup();
        servers
    }

    fn check_listeners(&self) -> Result<(), SettingsError> {
        if self.listen_dns.is_empty() {
            return Err(SettingsError::NoListener);
        }
        if let Some(address) = self
            .public_addresses
            .iter()
            .find(|address| address.is_unspecified())
        {
            return Err(SettingsError::Wildcard(*address));
        }
        if let Some(name) = self.xdp_interfaces.iter().find(|name| !is_interface_name(name)) {
            return Err(SettingsError::InterfaceName(name.clone()));
        }
        if self.tls_key.is_some() && self.tls_certificate.is_none() {
            return Err(SettingsError::KeyWithoutCertificate);
        }
        Ok(())
    }

    /// Validates the configuration and returns the built-in zones that it defines.
    pub fn zones(&self) -> Result<Zones, SettingsError> {
        self.check_listeners()?;
        self.effective_server_id()?;

        let bad_domain = |source| SettingsError::Domain {
            domain: self.domain.clone(),
            source,
        };
        let domain: DnsName = self.domain.parse().map_err(|error| bad_domain(Some(error)))?;
        if domain == DnsName::root() {
            return Err(bad_domain(None));
        }

        let mut reverse = BTreeSet::new();
        for text in &self.reverse_networks {
            let network: ReverseNetwork = text.parse()?;
            // `zone` cannot fail for a valid network, so its error has no variant of its own.
            let zone = network.zone().map_err(|source| bad_domain(Some(source)))?;
            reverse.insert(zone);
        }
        let servers = self.effective_nameserver_addresses();
        let mut zones = Zones {
            domain,
            reverse: reverse.into_iter().collect(),
            servers,
            catalog: None,
            includes_primaries: self.transfers.include_primary_zones,
        };

        if let Some(text) = &self.transfers.catalog_zone {
            let invalid = || SettingsError::Catalog(text.clone());
            let name: DnsName = text.parse().map_err(|_| invalid())?;
            if zones.overlap(&name).is_some() {
                return Err(invalid());
            }
            zones.catalog = Some(name);
        }
        Ok(zones)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the body of a `[flashdns]` table, adding the required keys that no test varies.
    fn parse_config(text: &str) -> FlashDnsConfig {
        let required_keys = "listen_api = \"127.0.0.1:0\"\naegis_url = \"https://127.0.0.1:8443\"\n";
        toml::from_str(&format!("{required_keys}{text}")).unwrap()
    }

    #[test]
    fn builtin_zones_are_derived_from_the_configuration() {
        let zones = parse_config(
            "listen_dns = [\"127.0.0.1:5300\", \"0.0.0.0:53\"]\ndomain = \"Hearth.internal\"\n\
             reverse_networks = [\"10.77.0.0/16\", \"127.77.0.0/16\", \"10.77.0.0/16\"]",
        )
        .zones()
        .unwrap();
        assert_eq!(zones.domain.to_string(), "hearth.internal.");
        let reverse: Vec<String> = zones.reverse.iter().map(ToString::to_string).collect();
        assert_eq!(reverse, ["77.10.in-addr.arpa.", "77.127.in-addr.arpa."]);
        assert_eq!(zones.servers, ["127.0.0.1".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn public_addresses_get_the_standard_ports_and_are_the_name_servers() {
        let base = "listen_dns = [\"127.0.0.1:5300\", \"10.0.0.1:5300\"]\ndomain = \"a\"\n";
        let servers = |config: &FlashDnsConfig| format!("{:?}", config.zones().unwrap().servers);
        assert_eq!(servers(&parse_config(base)), "[10.0.0.1]");
        let public = format!("{base}public_addresses = [\"192.0.2.1\"]\n");
        assert_eq!(servers(&parse_config(&public)), "[192.0.2.1]");
        let listeners = |text: &str| format!("{:?}", parse_config(text).listeners());
        assert_eq!(
            listeners(&public),
            "[[127.0.0.1:5300, 10.0.0.1:5300, 192.0.2.1:53], [], []]"
        );
        let encrypted = listeners(&format!("{public}tls_certificate = \"/c.pem\""));
        assert!(
            encrypted.ends_with("[192.0.2.1:853], [192.0.2.1:443]]"),
            "{encrypted}"
        );
    }

    #[test]
    fn an_authoritative_server_uses_all_cores() {
        let threads =
            |extra: &str| parse_config(&format!("listen_dns = []\ndomain = 'a'\n{extra}")).udp_threads_on(16);
        let forward = "forward.networks = ['127.0.0.0/8']";
        assert_eq!(
            [threads(""), threads(forward), threads("udp_threads = 3")],
            [16, 2, 3]
        );
        assert_eq!(
            threads(&format!("{forward}\npublic_addresses = ['192.0.2.1']")),
            16
        );
    }

    #[test]
    fn invalid_values_get_specific_errors() {
        let error = |text: &str| parse_config(text).zones().unwrap_err();
        assert!(matches!(
            error("listen_dns = []\ndomain = \"a\""),
            SettingsError::NoListener
        ));
        let listen = "listen_dns = [\"127.0.0.1:53\"]\n";
        assert!(matches!(
            error(&format!("{listen}domain = \"a..b\"")),
            SettingsError::Domain { .. }
        ));
        assert!(matches!(
            error(&format!("{listen}domain = \".\"")),
            SettingsError::Domain { .. }
        ));
        let network = format!("{listen}domain = \"a\"\nreverse_networks = [\"10.0.0.0/20\"]");
        assert!(matches!(error(&network), SettingsError::ReverseNetwork(_)));
        // The first two names overlap the internal zone `a`, and the third is malformed.
        for name in ["x.a", ".", "b..c"] {
            let catalog = format!("{listen}domain = \"a\"\n[transfers]\ncatalog_zone = \"{name}\"");
            assert!(matches!(error(&catalog), SettingsError::Catalog(_)), "{name}");
        }
    }
}
