//! Reads single fields of a DNS header (RFC 1035, 4.1.1), for decisions that need no parsed message.
//!
//! Each function returns `None` if the message ends before the field.

pub(crate) const HEADER_LEN: usize = 12;

pub(crate) const OPCODE_NOTIFY: u8 = 4;
pub(crate) const OPCODE_UPDATE: u8 = 5;

/// Returns the QR bit, which is the top bit of the third byte.
pub(crate) fn is_response(message: &[u8]) -> Option<bool> {
    message.get(2).map(|flags| flags & 0x80 != 0)
}

/// Returns the four bits that follow the QR bit.
pub(crate) fn opcode(message: &[u8]) -> Option<u8> {
    message.get(2).map(|flags| (flags >> 3) & 0x0f)
}

/// Returns the response code, without the extended bits of EDNS.
pub(crate) fn rcode(message: &[u8]) -> Option<u16> {
    message.get(3).map(|flags| u16::from(flags & 0x0f))
}
