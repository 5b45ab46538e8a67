//! Converts between the peer URLs that `etcdctl` uses and the addresses that the transport dials.
//!
//! Raft's configuration holds one address per member: its URLs joined by commas. Members added before URLs
//! were supported have a bare `host:port`. [`crate::peer::dialer`] decides whether the scheme matters.

use chainfire_core::OpError;

/// Maximum number of URLs per member.
const MAX_URLS: usize = 16;
const MAX_URL_BYTES: usize = 1024;

/// Validates peer URLs and joins them into an address for Raft's configuration.
pub fn address(urls: &[String]) -> Result<String, OpError> {
    let mut trimmed: Vec<&str> = urls.iter().map(|url| url.trim()).collect();
    let is_valid = (1..=MAX_URLS).contains(&trimmed.len()) && trimmed.iter().all(|url| is_peer_url(url));
    if !is_valid {
        return Err(OpError::MemberBadUrls);
    }
    trimmed.sort_unstable();
    Ok(trimmed.join(","))
}

fn is_peer_url(url: &str) -> bool {
    let Some(rest) = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"))
    else {
        return false;
    };
    let Some((host, port)) = rest.rsplit_once(':') else {
        return false;
    };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_ipv6 = bracketed && host.len() > "[]".len();
    let is_name_or_ipv4 = !host.is_empty() && host.chars().all(is_host_char);
    let is_valid_port = port.parse::<u16>().is_ok_and(|port| port > 0);
    url.len() <= MAX_URL_BYTES && is_valid_port && (is_ipv6 || is_name_or_ipv4)
}

/// Splits an address into URLs for display. A bare `host:port` gets the scheme `https`.
pub fn display_urls(address: &str) -> Vec<String> {
    let url = |part: &str| {
        if part.contains("://") {
            part.to_owned()
        } else {
            format!("https://{part}")
        }
    };
    address
        .split(',')
        .filter(|part| !part.is_empty())
        .map(url)
        .collect()
}

/// Returns the `host:port` of each URL in an address.
pub fn endpoints(address: &str) -> impl Iterator<Item = &str> {
    address
        .split(',')
        .map(|part| part.split_once("://").map_or(part, |(_, rest)| rest))
        .filter(|part| !part.is_empty())
}

/// Whether two addresses share a `host:port`. Schemes are ignored.
pub fn overlap(a: &str, b: &str) -> bool {
    endpoints(a).any(|left| endpoints(b).any(|right| left == right))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_as_etcd_does() {
        let check = |urls: &[&str]| address(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>());
        let good = [
            (&["https://10.0.0.1:2380"][..], "https://10.0.0.1:2380"),
            (&[" http://b:1", "https://a:2"], "http://b:1,https://a:2"),
            (&["https://[::1]:2380"], "https://[::1]:2380"),
        ];
        for (urls, expected) in good {
            assert_eq!(check(urls).as_deref(), Ok(expected), "{urls:?}");
        }
        let bad: [&[&str]; 9] = [
            &[],
            &[""],
            &["10.0.0.1:2380"],
            &["ftp://a:1"],
            &["https://a"],
            &["https://a:0"],
            &["https://a:1/path"],
            &["https://:1"],
            &["https://a:1,https://b:1"],
        ];
        for urls in bad {
            assert_eq!(check(urls), Err(OpError::MemberBadUrls), "{urls:?}");
        }
    }

    #[test]
    fn accepts_urls_and_bare_addresses() {
        assert_eq!(display_urls("127.0.0.1:2380"), ["https://127.0.0.1:2380"]);
        assert_eq!(
            display_urls("http://a:1,https://b:2"),
            ["http://a:1", "https://b:2"]
        );
        assert_eq!(endpoints("http://a:1,b:2").collect::<Vec<_>>(), ["a:1", "b:2"]);
        assert!(overlap("a:1", "https://b:2,http://a:1"));
        assert!(!overlap("a:1", "a:2"));
    }
}
