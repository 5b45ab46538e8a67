//! Limits on the size and cost of packets, names, record sets and zones.

/// Largest UDP reply to a client whose EDNS size allows it, in bytes. This size avoids IP fragmentation (DNS
/// flag day 2020).
pub const MAX_UDP_REPLY: usize = 1232;
/// Largest UDP reply to a client without EDNS, in bytes (RFC 1035, 2.3.4).
pub const PLAIN_UDP_REPLY: usize = 512;
/// Largest reply over TCP, in bytes (its length field has 16 bits).
pub const MAX_TCP_REPLY: usize = 65_535;
/// Maximum number of CNAMEs and DNAMEs that are followed for one query.
pub const MAX_CNAME_CHAIN: usize = 16;
/// Maximum number of a record set's targets whose addresses are looked up for the additional section.
pub const MAX_ADDITIONAL_LOOKUPS: usize = 32;
/// Maximum number of signed record sets in the additional section. Further sets are omitted.
pub const MAX_SIGNED_ADDITIONAL: usize = 8;
/// Maximum number of names in a reply that are remembered as targets for compression pointers.
pub const MAX_COMPRESSION_NAMES: usize = 16;
/// Maximum number of records in a query's additional section. A query with more gets FORMERR.
pub const MAX_QUERY_RECORDS: u16 = 8;
/// Longest name in wire form, in bytes (RFC 1035, 2.3.4).
pub const MAX_NAME: usize = 255;
/// Longest label, in bytes.
pub const MAX_LABEL: usize = 63;
/// Maximum number of labels in a name of 255 bytes, including the root.
pub const MAX_LABELS: usize = 128;
/// Maximum total RDATA size of one record set, in bytes, so that it fits into one TCP reply with room to
/// spare.
pub const MAX_RRSET_BYTES: usize = 60_000;
/// Maximum length of one record's RDATA in presentation format, in bytes.
pub const MAX_RDATA_TEXT: usize = 16_384;
/// Maximum size of a zone file, in bytes. It is enough for more than a million records.
pub const MAX_ZONE_TEXT: usize = 256 << 20;
/// Maximum number of compression pointers that are followed in one name.
pub const MAX_POINTERS: usize = 64;
/// Maximum number of records in the in-memory journal for incremental transfers, across all zones.
pub const MAX_JOURNAL_RECORDS: usize = 100_000;
/// Maximum estimated size of the journal. It is limited separately because one record can have 60 000 bytes.
pub const MAX_JOURNAL_BYTES: usize = 64 << 20;
/// Maximum number of journal entries.
pub const MAX_JOURNAL_STEPS: usize = 10_000;
/// Maximum number of records in an incremental transfer. Above it, the whole zone is sent.
pub const MAX_IXFR_RECORDS: usize = 20_000;
/// Maximum number of records in an inbound zone transfer, full or incremental.
pub const MAX_INBOUND_TRANSFER_RECORDS: usize = 1_000_000;
/// Maximum estimated memory use of an inbound transfer. It is limited separately because one record can have
/// 64 KiB.
pub const MAX_INBOUND_TRANSFER_BYTES: usize = 256 << 20;
/// Maximum time for which an upstream's response is cached, in seconds.
pub const MAX_CACHE_TTL_S: u32 = 86_400;
/// Maximum time for which an upstream's negative response is cached, in seconds. RFC 2308, 5, suggests one to
/// three hours.
pub const MAX_NEGATIVE_CACHE_TTL_S: u32 = 3_600;
/// Maximum number of records in one section of a dynamic update, about as many as fit into a message.
pub const MAX_UPDATE_RECORDS: usize = 4096;
/// Number of queries whose names are prefetched into the CPU cache in one batch.
pub const PREFETCH_BATCH_SIZE: usize = 32;
/// The most records in one set that all secondaries accept. It is the default of BIND's `max-records-per-type`.
pub const MAX_PORTABLE_SET_RECORDS: usize = 100;
