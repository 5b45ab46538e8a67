//! Parsing of the URLs in etcd's flags.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use chainfire_member::listen::{Address, Port};

use super::{StandaloneError, options::Options};

/// A validated listen or advertise URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) text: String,
    pub(super) tls: bool,
    /// The host, or a Unix socket's path.
    host: String,
    /// `None` for a Unix socket.
    pub(super) port: Option<u16>,
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Url, String> {
        let malformed = || format!("`{text}` is not of the form http://HOST:PORT or https://HOST:PORT");
        let (scheme, rest) = text.split_once("://").ok_or_else(malformed)?;
        let scheme = scheme.to_ascii_lowercase();
        let tls = matches!(scheme.as_str(), "https" | "unixs");
        match scheme.as_str() {
            "unix" | "unixs" if !rest.is_empty() => Ok(Url {
                text: format!("{scheme}://{rest}"),
                tls,
                host: rest.to_owned(),
                port: None,
            }),
            "http" | "https" => {
                let authority = rest.strip_suffix('/').unwrap_or(rest);
                let (host, port) = parse_authority(authority).ok_or_else(malformed)?;
                Ok(Url {
                    text: format!("{scheme}://{authority}"),
                    tls,
                    host: host.to_owned(),
                    port: Some(port),
                })
            }
            _ => Err(malformed()),
        }
    }

    /// Whether the host is a wildcard address, which cannot be advertised to others.
    pub(super) fn is_wildcard(&self) -> bool {
        self.host.is_empty() || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
    }

    fn address(&self) -> Result<Address, String> {
        let Some(port) = self.port else {
            let path = std::path::absolute(&self.host).map_err(|error| error.to_string())?;
            return Ok(Address::Unix(path));
        };
        let ip = match self.host.as_str() {
            "" => Ok(Ipv4Addr::UNSPECIFIED.into()),
            "localhost" => Ok(Ipv4Addr::LOCALHOST.into()),
            host => host.parse(),
        };
        let ip = ip.map_err(|_| {
            format!(
                "a listen URL needs an IP address or `localhost`, not `{}`",
                self.host
            )
        })?;
        Ok(Address::Tcp(SocketAddr::new(ip, port)))
    }
}

/// Splits `HOST:PORT` or `[IPV6]:PORT` into the host, without brackets, and the port. The host may be empty.
fn parse_authority(authority: &str) -> Option<(&str, u16)> {
    let (host, port) = authority.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    if let Some(ipv6) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return Some((ipv6, port));
    }
    let is_name_or_ipv4 = host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    is_name_or_ipv4.then_some((host, port))
}

/// Parses the URLs of a flag, or `default` if the flag is unset.
pub(super) fn from_flag(
    options: &Options,
    flag: &str,
    default: &[&str],
) -> Result<Vec<Url>, StandaloneError> {
    let mut texts = options.list(flag);
    if texts.is_empty() {
        texts.extend(default.iter().map(|text| (*text).to_owned()));
    }
    let urls: Result<_, _> = texts.iter().map(|text| Url::parse(text)).collect();
    urls.map_err(|reason| options.invalid(flag, reason))
}

/// Adds the sockets of a flag's URLs to `ports`. URLs with the same address share one port, which then
/// accepts the schemes of all of them.
pub(super) fn add_ports(
    ports: &mut Vec<Port>,
    options: &Options,
    flag: &str,
    urls: &[Url],
) -> Result<(), StandaloneError> {
    for url in urls {
        let address = url.address().map_err(|reason| options.invalid(flag, reason))?;
        let plaintext = !url.tls;
        let tls = url.tls;
        match ports.iter_mut().find(|port| port.address == address) {
            Some(port) => {
                port.plaintext = port.plaintext || plaintext;
                port.tls = port.tls || tls;
            }
            None => ports.push(Port {
                address,
                plaintext,
                tls,
            }),
        }
    }
    Ok(())
}

/// Formats URLs as a member address: sorted, deduplicated and joined by commas.
pub(super) fn join(urls: &[Url]) -> String {
    let mut texts: Vec<&str> = urls.iter().map(|url| url.text.as_str()).collect();
    texts.sort_unstable();
    texts.dedup();
    texts.join(",")
}
