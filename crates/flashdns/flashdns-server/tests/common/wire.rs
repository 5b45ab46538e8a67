//! Builds and inspects raw DNS messages (RFC 1035, 4), for tests that `dig` cannot express.

use std::io::{self, Read};

use flashdns_core::{DnsName, Rtype};

pub const HEADER_BYTES: usize = 12;

pub const NOERROR: u8 = 0;
pub const FORMERR: u8 = 1;
pub const SERVFAIL: u8 = 2;
pub const NXDOMAIN: u8 = 3;
pub const REFUSED: u8 = 5;
pub const YXDOMAIN: u8 = 6;
pub const NOTAUTH: u8 = 9;

pub const OPCODE_NOTIFY: u8 = 4;
pub const OPCODE_UPDATE: u8 = 5;

const CLASS_IN: u16 = 1;

/// Flags in the third byte of the header.
const RESPONSE_FLAG: u8 = 0x80;
const TRUNCATED_FLAG: u8 = 0x02;
const RECURSION_DESIRED_FLAG: u8 = 0x01;

/// Builds a query with the RD flag and without EDNS.
pub fn query(id: u16, name: &str, rtype: Rtype) -> Vec<u8> {
    let mut message = id.to_be_bytes().to_vec();
    message.extend([RECURSION_DESIRED_FLAG, 0]);
    // One question, and no records in the other three sections.
    message.extend([0, 1, 0, 0, 0, 0, 0, 0]);
    message.extend(question(name, rtype));
    message
}

/// Builds a question section, which is also the zone section of an update.
pub fn question(name: &str, Rtype(rtype): Rtype) -> Vec<u8> {
    let name: DnsName = name.parse().unwrap();
    [name.wire(), &rtype.to_be_bytes(), &CLASS_IN.to_be_bytes()].concat()
}

pub fn rcode(message: &[u8]) -> u8 {
    message[3] & 0xf
}

pub fn is_truncated(message: &[u8]) -> bool {
    message[2] & TRUNCATED_FLAG != 0
}

pub fn is_response_to(opcode: u8, message: &[u8]) -> bool {
    let actual_opcode = (message[2] >> 3) & 0xf;
    message[2] & RESPONSE_FLAG != 0 && actual_opcode == opcode
}

pub fn answer_count(message: &[u8]) -> u16 {
    u16::from_be_bytes([message[6], message[7]])
}

pub fn additional_count(message: &[u8]) -> u16 {
    u16::from_be_bytes([message[10], message[11]])
}

/// Prefixes a message with its length, as TCP requires.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let length = u16::try_from(message.len()).unwrap();
    [&length.to_be_bytes()[..], message].concat()
}

/// Reads one message from a TCP stream.
pub fn read_framed(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}
