//! The WireGuard device through which the tunnels between nodes (the overlay) run when they are encrypted.
//!
//! The private key is created on the node, and is only ever passed to `wg`. Inside WireGuard, each node has
//! an IPv6 address derived from its name, so no route of the host is affected.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;

use hearth_disk::durable;
use plasmavmc_client::agent::OverlayPeer;

use super::error::NetError;
use super::ip;
use super::layout::{WIREGUARD_DEVICE as DEVICE, WIREGUARD_PORT};
use super::sysctl::write_sysctl;

const KEY_FILE: &str = "wireguard.key";
/// A unique local /64 (RFC 4193).
const PREFIX: u128 = 0xfd48_4848_4848_4848 << 64;

/// Returns a node's address inside WireGuard.
pub(super) fn address(node: &str) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX | u128::from(u64::from_be_bytes(ip::digest(node))))
}

/// Returns the bytes that WireGuard adds to a packet, which depend on the address family of the underlay.
pub(super) const fn overhead(underlay: IpAddr) -> u32 {
    if underlay.is_ipv4() { 60 } else { 80 }
}

/// Checks that the kernel has WireGuard, and IPv6 for use inside it.
pub(super) async fn require_kernel() -> Result<(), NetError> {
    if !Path::new("/proc/sys/net/ipv6").exists() {
        return Err(NetError::Host("the kernel has no IPv6".to_owned()));
    }
    if ip::exists(DEVICE) {
        return Ok(());
    }
    // Probe for support by creating the device and deleting it again.
    let created = ip::batch(&format!("link add name {DEVICE} type wireguard\n")).await;
    created.map_err(|error| error.explain_refusal(|_| "the kernel has no WireGuard".to_owned()))?;
    ip::delete(&[DEVICE]).await
}

/// Returns the node's public key, first creating the private key if there is none.
pub(super) async fn public_key(data_dir: &Path) -> Result<String, NetError> {
    let path = data_dir.join(KEY_FILE);
    if !path.exists() {
        let key = ip::run("wg genkey", "").await;
        let key =
            key.map_err(|error| error.explain_refusal(|error| format!("{error}; install wireguard-tools")))?;
        durable::write(&path, key.as_bytes(), 0o600).map_err(NetError::io("store the WireGuard key"))?;
    }
    let public_key = ip::run("wg pubkey", &private_key(data_dir)?).await?;
    Ok(public_key.trim().to_owned())
}

fn private_key(data_dir: &Path) -> Result<String, NetError> {
    std::fs::read_to_string(data_dir.join(KEY_FILE)).map_err(NetError::io("read the WireGuard key"))
}

/// Whether `text` is a key of 32 bytes in base64: 43 characters and a `=`.
fn is_valid_key(text: &str) -> bool {
    let Some(digits) = text.strip_suffix('=') else {
        return false;
    };
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || c == '+' || c == '/';
    // The last character carries only four bits of the key, so its two lowest bits must be zero.
    let is_last_digit = |c: char| "AEIMQUYcgkosw048".contains(c);
    digits.len() == 43 && digits.chars().all(is_base64) && digits.ends_with(is_last_digit)
}

/// Returns a peer's section of the `wg` configuration, or `None` if its key or address is invalid. Such a
/// peer must be left out, because `wg` would reject the whole configuration.
fn peer_section(peer: &OverlayPeer) -> Option<String> {
    let key = &peer.public_key;
    if !is_valid_key(key) {
        return None;
    }
    let endpoint = SocketAddr::new(peer.address.parse().ok()?, WIREGUARD_PORT);
    let inner_address = address(&peer.node);
    Some(format!(
        "[Peer]\nPublicKey = {key}\nEndpoint = {endpoint}\nAllowedIPs = {inner_address}/128\n"
    ))
}

/// Configures the device with exactly these peers, without interrupting the sessions of existing ones.
pub(super) async fn configure(
    node: &str,
    data_dir: &Path,
    mtu: u32,
    peers: &[OverlayPeer],
) -> Result<(), NetError> {
    if !ip::exists(DEVICE) {
        ip::batch(&format!("link add name {DEVICE} type wireguard\n")).await?;
    }
    let key = private_key(data_dir)?;
    let local_address = address(node);
    let peer_sections: String = peers.iter().filter_map(peer_section).collect();
    let config = format!(
        "[Interface]\nPrivateKey = {}\nListenPort = {WIREGUARD_PORT}\n{peer_sections}",
        key.trim()
    );
    // Redact the private key: `wg` quotes input that it cannot parse, and errors are reported to the control
    // plane.
    let synced = ip::run(&format!("wg syncconf {DEVICE} /dev/stdin"), &config).await;
    synced.map_err(|error| NetError::Host(error.to_string().replace(key.trim(), "KEY")))?;
    write_sysctl(&format!("net/ipv6/conf/{DEVICE}/disable_ipv6"), "0")?;
    ip::batch(&format!(
        "link set dev {DEVICE} mtu {mtu} up\naddress replace {local_address}/64 dev {DEVICE} nodad\n"
    ))
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_with_malformed_key_is_omitted() {
        let peer = |key: &str| OverlayPeer {
            node: "node02".to_owned(),
            address: "2001:db8::2".to_owned(),
            public_key: key.to_owned(),
        };
        let key = "A".repeat(43) + "=";
        assert!(
            peer_section(&peer(&key))
                .unwrap()
                .contains("Endpoint = [2001:db8::2]:14790\n")
        );
        for invalid in ["", "A=", &key.replacen('A', "\n", 1), &key.replace("A=", "B=")] {
            assert_eq!(peer_section(&peer(invalid)), None, "{invalid:?}");
        }
    }
}
