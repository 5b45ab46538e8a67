//! Generates random zones and queries, deterministically from a seed. The tests of flashdns-server include this file.

use std::{collections::BTreeMap, fmt::Write};

use super::common::{
    Edns,
    codes::{A, AAAA, ANY, CAA, CNAME, DNAME, DS, MX, NS, PRIVATE_TYPE, SOA, SRV, TXT},
    query,
};

/// A seeded pseudo-random number generator (SplitMix64).
pub struct Random(pub u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(limit).unwrap()).unwrap()
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Returns a relative name of one to three labels. There are few labels, so that names often coincide.
    fn name(&mut self) -> String {
        let mut labels = Vec::new();
        for _ in 0..=self.below(3) {
            labels.push(self.pick(&["a", "b", "c", "d", "www", "mail"]));
        }
        labels.join(".")
    }

    /// Like [`Self::name`], but one name in five starts with a wildcard label.
    fn name_or_wildcard(&mut self) -> String {
        let name = self.name();
        if self.below(5) == 0 {
            format!("*.{name}")
        } else {
            name
        }
    }
}

/// Returns nine long TXT records. The caller writes the owner, TTL and class of the first line.
fn large_txt_set(owner: &str) -> String {
    let records: Vec<String> = (0..9)
        .map(|n| format!("TXT \"{n}{}\"", "x".repeat(200)))
        .collect();
    records.join(&format!("\n{owner} 300 IN "))
}

/// Generates a zone file. It omits what the reference servers refuse to load: a CNAME or DNAME next to
/// conflicting records, and data below a DNAME. It also omits wildcard NS and DNAME records, whose behaviour
/// the RFCs leave undefined.
pub fn zone_text(random: &mut Random, origin: &str) -> String {
    // The records of each owner, each as its type and data.
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for _ in 0..random.below(25) + 3 {
        let owner = random.name_or_wildcard();
        let target = match random.below(5) {
            0 => "host.elsewhere.test.".to_owned(),
            1 => format!("{}.{origin}", random.name_or_wildcard()),
            _ => format!("{}.{origin}", random.name()),
        };
        let octet = random.below(250) + 1;
        let record = match random.below(16) {
            0..=2 => format!("A 192.0.2.{octet}"),
            3 => format!("AAAA 2001:db8::{octet:x}"),
            4 => format!("TXT \"text {octet}\""),
            5 => format!("MX {octet} {target}"),
            6 => format!("SRV 0 1 {octet} {target}"),
            7 => "TYPE65280 \\# 2 0a0b".to_owned(),
            8 | 9 => format!("CNAME {target}"),
            // A wildcard gets an address in place of the remaining kinds, which include DNAME and NS.
            _ if owner.starts_with('*') => format!("A 192.0.2.{octet}"),
            10 => format!("DNAME {target}"),
            // Rarely, an RRset too large for a UDP reply.
            11 if octet < 40 => large_txt_set(&owner),
            _ => format!("NS {target}"),
        };

        let records = names.entry(owner.clone()).or_default();
        if !conflicts(&record, records) && !records.contains(&record) {
            // One delegation in three gets a DS record.
            let adds_ds = is_cut(&record) && random.below(3) == 0;
            records.push(record);
            if adds_ds {
                records.push(format!("DS {octet} 8 2 {}", "0a".repeat(32)));
            }
        }
    }

    // NSD refuses to load a zone that has data below a DNAME (RFC 6672, 2.4).
    let dname_suffixes: Vec<String> = names
        .iter()
        .filter(|(_, records)| records.iter().any(|record| record.starts_with("DNAME")))
        .map(|(owner, _)| format!(".{owner}"))
        .collect();
    names.retain(|owner, _| {
        !dname_suffixes
            .iter()
            .any(|suffix| owner.ends_with(suffix.as_str()))
    });

    let mut text = format!("$ORIGIN {origin}\n@ 600 IN SOA ns hostmaster 11 3600 600 86400 120\n");
    if random.below(25) == 0 {
        // A DNAME at the apex redirects the whole zone.
        text += "@ 600 IN NS ns.elsewhere.test.\n@ 600 IN DNAME other.elsewhere.test.\n";
        return text;
    }
    text += "@ 600 IN NS ns\n@ 600 IN MX 1 mail\nns 600 IN A 192.0.2.53\n";
    for (owner, records) in names {
        for record in records {
            writeln!(text, "{owner} 300 IN {record}").unwrap();
        }
    }
    text
}

/// Returns whether a record belongs to a zone cut.
fn is_cut(record: &str) -> bool {
    record.starts_with("NS") || record.starts_with("DS")
}

/// Returns whether `record` cannot be at the same name as one of the `existing` records.
fn conflicts(record: &str, existing: &[String]) -> bool {
    let is_cname = |record: &str| record.starts_with("CNAME");
    let is_dname = |record: &str| record.starts_with("DNAME");
    existing.iter().any(|other| {
        if is_cname(record) || is_cname(other) {
            true
        } else if is_dname(record) {
            is_cut(other) || is_dname(other)
        } else {
            is_cut(record) && is_dname(other)
        }
    })
}

/// The types to query. A is listed four times to make it more likely.
const TYPES: [u16; 16] = [
    A,
    A,
    A,
    A,
    NS,
    CNAME,
    SOA,
    MX,
    TXT,
    AAAA,
    SRV,
    DNAME,
    DS,
    ANY,
    CAA,
    PRIVATE_TYPE,
];

/// Generates a query with the given ID. Returns its name, type and packet.
pub fn random_query(random: &mut Random, zone: &str, id: usize) -> (String, u16, Vec<u8>) {
    let mut name = match random.below(40) {
        0..=2 => zone.to_owned(),
        // A name at or near the maximum length, so that a DNAME with a longer target overflows.
        3 | 4 => {
            let long_label = "n".repeat(60);
            let suffix = format!("{long_label}.{long_label}.{long_label}.{}.{zone}", random.name());
            // The new label and its dot fill the name up to 254 characters, but a label has at most 63.
            let first_label_len = (253 - suffix.len()).min(63);
            format!("{}.{suffix}", "m".repeat(first_label_len))
        }
        _ => format!("{}.{zone}", random.name_or_wildcard()),
    };
    if random.below(4) == 0 {
        name.make_ascii_uppercase();
    }
    let rtype = random.pick(&TYPES);
    let edns_size = match random.below(6) {
        0 => None,
        1 => Some(512),
        2 => Some(4096),
        _ => Some(1232),
    };
    let mut packet = query(&name, rtype, edns_size.map(|size| Edns { size, version: 0 }));
    packet[..2].copy_from_slice(&u16::try_from(id).unwrap().to_be_bytes());
    (name, rtype, packet)
}
