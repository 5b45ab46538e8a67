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
        let (rest, host, port) = match scheme.as_str() {
            "unix" | "unixs" if !rest.is_empty() => (rest, rest, None),
            "http" | "https" => {
                let rest = rest.strip_suffix('/').unwrap_or(rest);
                let (host, port) = rest.rsplit_once(':').ok_or_else(malformed)?;
                let is_name = host
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
                let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
                let host = match ipv6 {
                    Some(address) => address,
                    None if is_name => host,
                    None => return Err(malformed()),
                };
                (rest, host, Some(port.parse().map_err(|_| malformed())?))
            }
            _ => return Err(malformed()),
        };
        Ok(Url {
            text: format!("{scheme}://{rest}"),
            tls: scheme.ends_with('s'),
            host: host.to_owned(),
            port,
        })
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

/// Adds the sockets of a flag's URLs to `ports`.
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
