//! Measures the memory and load time of a large zone. The target for a million names is 250 MiB and, in an
//! optimised build, less than one CPU-second. `./test --full` loads a million names, and other runs load a
//! tenth of that. Memory is asserted; time is only printed.

use std::time::Instant;

use crate::common::{load, query_text};
use flashdns_core::{Catalog, DnsName, RrSet, Rtype};

/// The memory budget: 250 MiB for a million names.
const BYTES_PER_NAME: usize = 262;

fn resident_bytes() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    // The second field is the number of resident pages.
    let pages: usize = text.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}

/// Returns a name such as `host00000007.example`. Builds the wire format directly, so that text parsing is
/// not part of the measurement.
fn host_name(n: u32) -> DnsName {
    let wire = [&b"\x0chost"[..], format!("{n:08}").as_bytes(), b"\x07example\0"].concat();
    DnsName::from_wire(&wire).unwrap()
}

#[test]
fn memory_of_a_large_zone_and_of_its_edits() {
    let name_count: u32 = test_env::size(100_000, 1_000_000);
    let mut catalog = Catalog::new();
    let serial = load(
        &mut catalog,
        "example.",
        "@ 60 SOA ns h 1 2 3 4 5\n@ 60 NS ns\nns 60 A 192.0.2.1\n",
    );
    let before = resident_bytes();
    let start = Instant::now();
    for n in 0..name_count {
        // The address of host 7 is 0.0.0.7, and so on.
        let set = RrSet::new(Rtype::A, 300, vec![n.to_be_bytes().into()]).unwrap();
        catalog.set_records(&host_name(n), vec![set]);
    }
    let load_time = start.elapsed();
    let resident_growth = resident_bytes().saturating_sub(before);
    let published = catalog.snapshot(serial);
    let reported_bytes = published.bytes();
    println!(
        "{name_count} names: {load_time:?}, {resident_growth} bytes resident, {reported_bytes} bytes counted"
    );
    // The tree's own count must stay within half of the budget, and the growth of the process within all of
    // it.
    let half_budget = BYTES_PER_NAME * usize::try_from(name_count).unwrap() / 2;
    let budget = half_budget * 2;
    assert!(
        reported_bytes < half_budget,
        "half of the budget is {half_budget}"
    );
    assert!(resident_growth < budget, "the budget is {budget}");

    // The tree is split into 1024 copy-on-write shards. An edit after a snapshot copies only its shard, so
    // the published snapshot keeps the old address and the tree grows little.
    let start = Instant::now();
    const EDITS: u32 = 1000;
    for n in 0..EDITS {
        let set = RrSet::new(Rtype::A, 300, vec![[10, 0, 0, 1].into()]).unwrap();
        catalog.set_records(&host_name(n), vec![set]);
        drop(catalog.snapshot(serial));
    }
    println!("{EDITS} edits: {:?}", start.elapsed());
    assert!(query_text(&published, "host00000007.example", Rtype::A).contains("A 0.0.0.7"));
    let edited = catalog.snapshot(serial);
    assert!(query_text(&edited, "host00000007.example", Rtype::A).contains("A 10.0.0.1"));
    assert!(
        edited.bytes() < reported_bytes + reported_bytes / 2,
        "edits leave {} bytes",
        edited.bytes()
    );

    // Deleting the names frees their memory. The root, the apex and `ns` remain.
    for n in 0..name_count {
        catalog.set_records(&host_name(n), vec![]);
    }
    let emptied = catalog.snapshot(serial);
    assert_eq!(emptied.names(), 3);
    assert!(
        emptied.bytes() < reported_bytes,
        "{} bytes are left of {reported_bytes}",
        emptied.bytes()
    );
}
