//! The header with which a node identifies the guest whose DNS query it relays to the name server. It is a
//! version 2 PROXY protocol header (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>), sent
//! before each datagram and at the start of each connection.
//!
//! ```text
//!   signature | version and command | family | length | addresses and ports | 0xE0, length, network u16, project's name
//! ```
//! The guest's own bytes always follow the node's header, so a guest cannot impersonate another guest.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use hearth_types::Name;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, command PROXY: the connection is relayed on behalf of a client.
const COMMAND_PROXY: u8 = 0x21;
/// Version 2, command LOCAL: the proxy's own message, such as a health check.
const COMMAND_LOCAL: u8 = 0x20;
const TCP_OVER_IPV6: u8 = 0x21;
const UDP_OVER_IPV6: u8 = 0x22;
const TCP_OVER_IPV4: u8 = 0x11;
const UDP_OVER_IPV4: u8 = 0x12;
/// Type of the TLV that carries the guest's network and project. It is in the range reserved for custom use.
const GUEST_TLV_TYPE: u8 = 0xe0;
/// Size of the signature, version and command, family and length fields.
const FIXED_HEADER_BYTES: usize = 16;
/// Maximum size of the variable part of a header: addresses, ports and TLVs.
const MAX_PAYLOAD_BYTES: usize = 512;
/// Size of the source and destination addresses and ports.
const IPV4_BLOCK_BYTES: usize = 12;
const IPV6_BLOCK_BYTES: usize = 36;
/// Size of a TLV's type and length fields.
const TLV_HEADER_BYTES: usize = 3;
/// Size of the network number in the guest TLV.
const NETWORK_BYTES: usize = 2;
const DNS_PORT: u16 = 53;

/// The guest that sent a relayed query, as identified by its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The guest's project, or `None` if the node does not know it.
    pub project: Option<Name>,
    /// Number of the guest's private network, or 0 for the network that all projects share.
    pub network: u16,
    /// The guest's source address in that network, and its source port.
    pub guest: SocketAddrV4,
    /// The address that the guest sent the query to.
    pub gateway: Ipv4Addr,
}

/// Errors from parsing a PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The header is incomplete; more bytes are needed.
    #[error("the PROXY header is cut short")]
    Short,
    /// The header is malformed or of an unexpected kind. [`read_proxied`] also returns this for a missing
    /// header.
    #[error("the PROXY header is not that of a node")]
    Foreign,
}

impl Origin {
    /// Encodes the header for a TCP connection if `is_connection` is true, otherwise for a UDP datagram.
    #[must_use]
    pub fn header(&self, is_connection: bool) -> Vec<u8> {
        let name = self.project.as_ref().map_or("", Name::as_str);
        let tlv_length = NETWORK_BYTES + name.len();
        let mut payload = Vec::with_capacity(IPV4_BLOCK_BYTES + TLV_HEADER_BYTES + tlv_length);
        payload.extend(self.guest.ip().octets());
        payload.extend(self.gateway.octets());
        payload.extend(self.guest.port().to_be_bytes());
        payload.extend(DNS_PORT.to_be_bytes());
        payload.push(GUEST_TLV_TYPE);
        // A name is at most 63 bytes long, so the length always fits.
        payload.extend(u16::try_from(tlv_length).unwrap_or(u16::MAX).to_be_bytes());
        payload.extend(self.network.to_be_bytes());
        payload.extend(name.as_bytes());

        let family = if is_connection {
            TCP_OVER_IPV4
        } else {
            UDP_OVER_IPV4
        };
        let mut header = SIGNATURE.to_vec();
        header.extend([COMMAND_PROXY, family]);
        header.extend(u16::try_from(payload.len()).unwrap_or(u16::MAX).to_be_bytes());
        header.extend(payload);
        header
    }

    /// Parses the header at the start of `bytes` and returns the origin and the header's length. Returns
    /// `None` if `bytes` does not start with the PROXY signature.
    ///
    /// # Errors
    /// Fails if the header is incomplete or is not a node's guest header.
    pub fn read(bytes: &[u8]) -> Result<Option<(Self, usize)>, HeaderError> {
        let Some(HeaderParts {
            command,
            family,
            payload,
        }) = split_header(bytes)?
        else {
            return Ok(None);
        };
        if command != COMMAND_PROXY || !matches!(family, TCP_OVER_IPV4 | UDP_OVER_IPV4) {
            return Err(HeaderError::Foreign);
        }
        let origin = Self::parse_payload(payload).ok_or(HeaderError::Foreign)?;
        Ok(Some((origin, FIXED_HEADER_BYTES + payload.len())))
    }

    /// Parses the IPv4 address block and the guest TLV, which must be the only TLV.
    fn parse_payload(payload: &[u8]) -> Option<Self> {
        let (guest_address, rest) = payload.split_first_chunk::<4>()?;
        let (gateway, rest) = rest.split_first_chunk::<4>()?;
        let (guest_port, rest) = rest.split_first_chunk::<2>()?;
        let (_gateway_port, tlv) = rest.split_first_chunk::<2>()?;

        let (tlv_header, tlv_value) = tlv.split_first_chunk::<TLV_HEADER_BYTES>()?;
        // A name has at most 63 bytes, so only the low byte of the TLV's length is read.
        let [tlv_type, _length_high, length_low] = *tlv_header;
        if tlv_type != GUEST_TLV_TYPE || usize::from(length_low) != tlv_value.len() {
            return None;
        }

        let (network, name) = tlv_value.split_first_chunk::<NETWORK_BYTES>()?;
        let name = std::str::from_utf8(name).ok()?;
        // An empty name means that the node does not know the project.
        let project = if name.is_empty() {
            None
        } else {
            Some(name.parse().ok()?)
        };
        Some(Self {
            project,
            network: u16::from_be_bytes(*network),
            guest: SocketAddrV4::new((*guest_address).into(), u16::from_be_bytes(*guest_port)),
            gateway: (*gateway).into(),
        })
    }
}

struct HeaderParts<'a> {
    command: u8,
    family: u8,
    payload: &'a [u8],
}

/// Splits the header at the start of `bytes` into its fields. Returns `None` if `bytes` differs from the
/// signature. A prefix of the signature is an incomplete header.
fn split_header(bytes: &[u8]) -> Result<Option<HeaderParts<'_>>, HeaderError> {
    let matches_signature = bytes
        .iter()
        .zip(&SIGNATURE)
        .all(|(byte, expected)| byte == expected);
    if !matches_signature {
        return Ok(None);
    }
    let (fixed, remainder) = bytes
        .split_first_chunk::<FIXED_HEADER_BYTES>()
        .ok_or(HeaderError::Short)?;
    let [.., command, family, length_high, length_low] = *fixed;
    let length = usize::from(u16::from_be_bytes([length_high, length_low]));
    if length > MAX_PAYLOAD_BYTES {
        return Err(HeaderError::Foreign);
    }
    let payload = remainder.get(..length).ok_or(HeaderError::Short)?;
    Ok(Some(HeaderParts {
        command,
        family,
        payload,
    }))
}

/// Parses a standard proxy's header and returns the client's address and the header's length. For the proxy's
/// own messages (command LOCAL), the address is the unspecified address.
///
/// # Errors
/// Fails if the header is missing, incomplete or malformed.
pub fn read_proxied(bytes: &[u8]) -> Result<(IpAddr, usize), HeaderError> {
    let HeaderParts {
        command,
        family,
        payload,
    } = split_header(bytes)?.ok_or(HeaderError::Foreign)?;
    // The payload must hold a whole address block, which begins with the client's address.
    let client = match (command, family, payload.len()) {
        (COMMAND_LOCAL, ..) => Some(Ipv4Addr::UNSPECIFIED.into()),
        (COMMAND_PROXY, TCP_OVER_IPV4 | UDP_OVER_IPV4, IPV4_BLOCK_BYTES..) => {
            payload.first_chunk::<4>().map(|octets| IpAddr::from(*octets))
        }
        (COMMAND_PROXY, TCP_OVER_IPV6 | UDP_OVER_IPV6, IPV6_BLOCK_BYTES..) => {
            payload.first_chunk::<16>().map(|octets| IpAddr::from(*octets))
        }
        _ => None,
    };
    let client = client.ok_or(HeaderError::Foreign)?;
    Ok((client.to_canonical(), FIXED_HEADER_BYTES + payload.len()))
}

/// Sends `message`, a header followed by a query, to the name server at a loopback address and returns the
/// response. Over TCP, the query and the response include their length prefix. The caller must apply a
/// timeout.
///
/// # Errors
/// Fails if the server is not listening or closes the connection.
pub async fn exchange(server: SocketAddr, message: &[u8], tcp: bool) -> io::Result<Vec<u8>> {
    if tcp {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(message).await?;
        return read_frame(&mut stream).await;
    }
    // Use a new socket for each query, because its random port makes responses hard to forge.
    let socket = UdpSocket::bind((server.ip(), 0)).await?;
    socket.connect(server).await?;
    socket.send(message).await?;
    let mut response = vec![0; u16::MAX.into()];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

/// Reads one DNS message from a TCP stream, including its length prefix.
///
/// # Errors
/// Fails if the stream ends before the message is complete.
pub async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await?;
    Ok([&length.to_be_bytes()[..], &message].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        for project in [None, Some("default"), Some(&*"a".repeat(63))] {
            for is_connection in [false, true] {
                let origin = Origin {
                    project: project.map(|name| name.parse().unwrap()),
                    network: 777,
                    guest: "10.77.0.9:5353".parse().unwrap(),
                    gateway: [10, 77, 0, 1].into(),
                };
                let mut message = origin.header(is_connection);
                let length = message.len();
                for cut in 0..length {
                    assert_eq!(Origin::read(&message[..cut]), Err(HeaderError::Short), "{cut}");
                }
                message.extend(b"a question");
                assert_eq!(Origin::read(&message), Ok(Some((origin, length))));
                let family_offset = 13;
                message[family_offset] = TCP_OVER_IPV6;
                assert_eq!(Origin::read(&message), Err(HeaderError::Foreign));
            }
        }
        // This message starts like the signature, but then differs from it.
        assert_eq!(Origin::read(b"\r\n\x01\0\0\x01"), Ok(None));
    }

    #[test]
    fn rejects_guest_header_with_any_invalid_field() {
        let origin = Origin {
            project: Some("shop".parse().unwrap()),
            network: 1,
            guest: "10.77.0.9:5353".parse().unwrap(),
            gateway: [10, 77, 0, 1].into(),
        };
        let header = origin.header(false);
        assert_eq!(Origin::read(&header), Ok(Some((origin, header.len()))));

        let command_offset = SIGNATURE.len();
        let length_high_offset = command_offset + 2;
        let tlv_offset = FIXED_HEADER_BYTES + IPV4_BLOCK_BYTES;
        let tlv_length_low_offset = tlv_offset + 2;
        let name_offset = tlv_offset + TLV_HEADER_BYTES + NETWORK_BYTES;
        // Each case overwrites one byte. The correct TLV length is 6: the network number and `shop`.
        for (field, offset, value) in [
            ("command", command_offset, COMMAND_LOCAL),
            ("length above the limit", length_high_offset, 2),
            ("type of the value", tlv_offset, GUEST_TLV_TYPE + 1),
            ("shorter value", tlv_length_low_offset, 5),
            ("longer value", tlv_length_low_offset, 7),
            ("invalid name", name_offset, b'.'),
            ("name that is not UTF-8", name_offset, 0xff),
        ] {
            let mut changed = header.clone();
            changed[offset] = value;
            assert_eq!(Origin::read(&changed), Err(HeaderError::Foreign), "{field}");
        }
    }

    #[test]
    fn read_proxied_requires_complete_valid_header() {
        // Parses a header whose payload is `length` bytes of 7.
        let client = |command: u8, family: u8, length: u8| {
            let mut header = SIGNATURE.to_vec();
            header.extend([command, family, 0, length]);
            header.resize(FIXED_HEADER_BYTES + usize::from(length), 7);
            read_proxied(&header).ok().map(|(client, _)| client)
        };
        assert_eq!(
            client(COMMAND_PROXY, UDP_OVER_IPV4, 12),
            Some(IpAddr::from([7_u8; 4]))
        );
        assert_eq!(
            client(COMMAND_PROXY, TCP_OVER_IPV6, 36),
            Some(IpAddr::from([7_u8; 16]))
        );
        assert_eq!(
            client(COMMAND_LOCAL, UDP_OVER_IPV4, 12),
            Some(IpAddr::from([0_u8; 4]))
        );
        // The address blocks are one byte too short.
        assert_eq!(client(COMMAND_PROXY, UDP_OVER_IPV4, 11), None);
        assert_eq!(client(COMMAND_PROXY, TCP_OVER_IPV6, 35), None);
        // An unspecified family, an unknown command, and no header at all.
        assert_eq!(client(COMMAND_PROXY, 0, 36), None);
        assert_eq!(client(COMMAND_PROXY + 1, UDP_OVER_IPV4, 12), None);
        assert_eq!(read_proxied(b"a question"), Err(HeaderError::Foreign));
    }
}
