//! The IDs of zones and keys in PowerDNS URLs.

use flashdns_server::{from_powerdns_id as from_id, to_powerdns_id as to_id};

#[test]
fn ids_escape_all_but_host_name_characters() {
    for (reference, id) in [
        ("0/25.a.", "0=2F25.a."),
        ("_a.b.@p", "=5Fa.b.=40p"),
        ("a=b.", "a=3Db."),
    ] {
        assert_eq!(to_id(reference), id);
        assert_eq!(from_id(id), reference);
    }
    assert_eq!(from_id("a=é=z="), "a=é=z=");
}
