//! NXDOMAIN proofs that are generated per query: minimally covering NSEC records (RFC 4470) and their NSEC3
//! counterpart (RFC 7129, appendix B). They need no ordered index of the zone, and they reveal no other name.
//!
//! A `ChainStep` is the lookup of one name: the query name, or a later name in its CNAME chain. Its `apex`
//! and `walk.encloser` are byte offsets into that name, which is in wire format.

use super::{Denial, Zone, denial, nsec3};
use crate::{
    answer::{AnswerError, ChainStep, Responder},
    limits::{MAX_LABEL, MAX_NAME},
    message::Section,
    name::{next_closer, parent},
    proof::{ZonePosition, nsec_types},
    rr::Rtype,
};

/// Returns the label of at most `max_len` bytes that immediately precedes `label` in canonical order, or an
/// empty label if there is none.
fn previous_label(label: &[u8], max_len: usize) -> Vec<u8> {
    let mut previous = label.to_vec();
    match previous.pop() {
        // A label that ends in a zero byte directly follows the same label without that byte.
        None | Some(0) => {}
        Some(last) => {
            // Decrement the last byte, skipping the upper-case letters, which sort as their lower-case forms.
            previous.push(if last == b'[' { b'@' } else { last - 1 });
            // The greatest label with this start continues with as many 0xff bytes as fit.
            previous.resize(max_len.min(MAX_LABEL), u8::MAX);
        }
    }
    previous
}

/// Returns a label in wire format, or no bytes for an empty label.
fn with_length(label: &[u8]) -> Vec<u8> {
    match u8::try_from(label.len()) {
        Ok(0) | Err(_) => Vec::new(),
        Ok(length) => [&[length], label].concat(),
    }
}

impl<'a> Responder<'_, 'a> {
    /// Proves that neither the name of `step` nor a wildcard for it exists.
    pub(crate) fn put_covering_proof(
        &mut self,
        step: &ChainStep<'a>,
        zone: &Zone,
    ) -> Result<(), AnswerError> {
        // The closest encloser is the longest ancestor that exists. The next closer name is one label longer.
        let encloser = step.lower().get(step.walk.encloser..).unwrap_or(&[0]);
        let closer = next_closer(step.lower(), step.walk.encloser);
        let wildcard = [b"\x01*", encloser].concat();
        let missing_names: &[&[u8]] = if wildcard == closer {
            &[closer]
        } else {
            &[closer, &wildcard]
        };
        let Denial::Nsec3(params) = zone.denial() else {
            for name in missing_names {
                self.put_covering_nsec(step, name, zone)?;
            }
            return Ok(());
        };

        // NSEC3 needs a record that matches the closest encloser, and one around the hash of each missing
        // name.
        let types = self.types_of(step, encloser);
        self.put_matching_nsec3(step, encloser, types, params, zone)?;
        for name in missing_names {
            let hash = params.hash(name);
            let no_types = &mut Vec::new();
            let data = params.record(&nsec3::successor(hash), no_types);
            let label = nsec3::label(&nsec3::predecessor(hash));
            self.put_signed_denial_record(step, &label, step.apex, Rtype::NSEC3, &data, zone)?;
        }
        Ok(())
    }

    /// Writes the NSEC3 record of a name that exists. `types` are those of its NSEC record.
    pub(crate) fn put_matching_nsec3(
        &mut self,
        step: &ChainStep<'a>,
        name: &[u8],
        mut types: Vec<u16>,
        params: &nsec3::Params,
        zone: &Zone,
    ) -> Result<(), AnswerError> {
        denial::convert_to_nsec3_types(&mut types);
        let hash = params.hash(name);
        let data = params.record(&nsec3::successor(hash), &mut types);
        self.put_signed_denial_record(step, &nsec3::label(&hash), step.apex, Rtype::NSEC3, &data, zone)
    }

    /// Returns the types for the NSEC record of a lower-case name in the zone, which need not exist.
    fn types_of(&self, step: &ChainStep<'a>, name: &[u8]) -> Vec<u16> {
        let Some(node) = self.snapshot.walk_as(self.guest, name).exact else {
            return vec![Rtype::RRSIG.0, Rtype::NSEC.0];
        };
        let position = if node.ptr_eq(step.zone) {
            ZonePosition::Apex
        } else if node.has_ns() {
            ZonePosition::Cut
        } else {
            ZonePosition::Inside
        };
        // An ALIAS counts as A and AAAA, except for the type whose absence is being proved. No type is denied
        // here, so NSEC serves as a placeholder that excludes neither.
        let denied_type = Rtype::NSEC;
        nsec_types(node, position, denied_type)
    }

    /// Writes an NSEC record that covers a missing child of the closest encloser, and everything below that
    /// child.
    fn put_covering_nsec(
        &mut self,
        step: &ChainStep<'a>,
        name: &[u8],
        zone: &Zone,
    ) -> Result<(), AnswerError> {
        let encloser = parent(name).unwrap_or(&[0]);
        let label = name.get(1..name.len() - encloser.len()).unwrap_or(&[]);

        // The record starts at the preceding sibling of `name`, or at the encloser if there can be no such
        // sibling. `prefix` holds the labels that the record's owner has in front of the encloser.
        let max_label_len = MAX_NAME - encloser.len() - 1;
        let mut prefix = with_length(&previous_label(label, max_label_len));
        let mut owner = [&prefix[..], encloser].concat();

        // If the preceding sibling has descendants, the record must start after them, or it would deny their
        // existence.
        let sibling = self.snapshot.walk_as(self.guest, &owner).exact;
        let has_descendants_in_zone =
            sibling.is_some_and(|node| node.children() > 0 && !node.has_ns() && !node.has_dname());
        if !prefix.is_empty() && has_descendants_in_zone {
            // Start at the sibling's last possible child, whose label is all 0xff.
            let max_len = (MAX_NAME - owner.len()).saturating_sub(1);
            let last_child_label = vec![u8::MAX; max_len.min(MAX_LABEL)];
            prefix = [with_length(&last_child_label), prefix].concat();
            owner = [&prefix[..], encloser].concat();
        }

        let next = denial::successor_of_subtree(name, zone.apex().wire());
        let data = denial::nsec_rdata(&next, &mut self.types_of(step, &owner));
        self.put_signed_denial_record(step, &prefix, step.walk.encloser, Rtype::NSEC, &data, zone)
    }

    /// Writes and signs a denial record. Its owner is `prefix` followed by the part of the step's name from
    /// `suffix_offset`.
    fn put_signed_denial_record(
        &mut self,
        step: &ChainStep<'a>,
        prefix: &[u8],
        suffix_offset: usize,
        rtype: Rtype,
        data: &[u8],
        zone: &Zone,
    ) -> Result<(), AnswerError> {
        let suffix = step.suffix(suffix_offset);
        let ttl_s = self.denial_ttl(step);
        let owner = [prefix, suffix].concat();
        let signatures = self.online_signatures(zone, &owner, rtype, ttl_s, std::iter::once(data))?;
        let record = std::iter::once((rtype, data));
        let rrsigs = signatures.iter().map(|data| (Rtype::RRSIG, &data[..]));
        for (rtype, data) in record.chain(rrsigs) {
            self.writer
                .put_prefixed(Section::Authority, prefix, suffix, rtype, ttl_s, data)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_label_fits_between_a_label_and_the_previous_one() {
        assert_eq!(previous_label(b"ab", 4), b"aa\xff\xff");
        assert_eq!(previous_label(b"[", 2), b"@\xff");
        assert_eq!(previous_label(b"a\0", 63), b"a");
        assert_eq!(previous_label(b"\0", 63), b"");
        assert_eq!(previous_label(b"*", 200).len(), MAX_LABEL);
    }
}
