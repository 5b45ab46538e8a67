//! Round-robin order of address records (RFC 1794). Signatures stay valid, since validators sort a set first.

use crate::{message, rr::Rtype, wire::u16_at};

/// Rotates the A or AAAA set in a response's answer section by `offset()` records. Call it before signing with TSIG.
pub fn rotate_addresses(response: &mut [u8], offset: impl FnOnce() -> usize) {
    if let Some((start, size, count)) = find_addresses(response) {
        response[start..][..size * count].rotate_left(offset() % count * size);
    }
}

/// Finds the first run of address records that differ only in their RDATA. Returns its offset, the size of
/// one record, and the number of records.
fn find_addresses(response: &[u8]) -> Option<(usize, usize, usize)> {
    let answers = usize::from(u16_at(response, 6).filter(|count| *count > 1)?);
    let (_, mut start) = message::question(response)?;
    for remaining in (2..=answers).rev() {
        let fields_offset = message::skip_name(response, start)?;
        let header = response.get(start..fields_offset + 10)?;
        let size = header.len() + usize::from(u16_at(response, fields_offset + 8)?);
        if matches!(Rtype(u16_at(response, fields_offset)?), Rtype::A | Rtype::AAAA) {
            let records = response[start..].chunks_exact(size).take(remaining);
            let count = records.take_while(|record| record.starts_with(header)).count();
            return (count > 1).then_some((start, size, count));
        }
        start += size;
    }
    None
}
