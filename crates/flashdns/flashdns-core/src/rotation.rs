//! Round-robin order of address records (RFC 1794). Signatures stay valid, since validators sort a set first.

use crate::{
    message,
    rr::{RDATA_LENGTH_OFFSET, RECORD_FIELDS_LEN, Rtype},
    wire::{Reader, u16_at},
};

/// Rotates the A or AAAA set in a response's answer section by `offset()` records. Call this before signing
/// with TSIG.
pub fn rotate_addresses(response: &mut [u8], offset: impl FnOnce() -> usize) {
    if let Some(run) = find_addresses(response) {
        let end = run.start + run.record_len * run.count;
        let records = &mut response[run.start..end];
        let moved_records = offset() % run.count;
        records.rotate_left(moved_records * run.record_len);
    }
}

/// Consecutive address records in a response that differ only in their RDATA.
struct AddressRun {
    start: usize,
    record_len: usize,
    count: usize,
}

/// Finds the first address records in the answer section. Returns `None` unless there are at least two.
fn find_addresses(response: &[u8]) -> Option<AddressRun> {
    let answers = usize::from(Reader::new(response).answer_count());
    if answers < 2 {
        return None;
    }
    let (_, mut start) = message::question(response)?;
    // Skip leading records, such as CNAMEs, while at least two records remain.
    for remaining in (2..=answers).rev() {
        let fields_offset = message::skip_name(response, start)?;
        let rtype = Rtype(u16_at(response, fields_offset)?);
        let rdata_len = u16_at(response, fields_offset + RDATA_LENGTH_OFFSET)?;
        // The header is everything before the RDATA: owner, type, class, TTL and length.
        let header = response.get(start..fields_offset + RECORD_FIELDS_LEN)?;
        let record_len = header.len() + usize::from(rdata_len);
        if matches!(rtype, Rtype::A | Rtype::AAAA) {
            // The other records of the set have the same header, and therefore the same length.
            let records = response[start..].chunks_exact(record_len).take(remaining);
            let count = records.take_while(|record| record.starts_with(header)).count();
            return (count > 1).then_some(AddressRun {
                start,
                record_len,
                count,
            });
        }
        start += record_len;
    }
    None
}
