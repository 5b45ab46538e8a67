//! A zone's NOTIFY messages are signed only with the key that was configured, not with a later key of the
//! same name.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::ZoneFixture;
use crate::common::wire;

const ZONE: &str = "a.example";
/// The size of the question: the zone's name, two bytes for its first length byte and the root label, and
/// four for the type and class.
const QUESTION_BYTES: usize = ZONE.len() + 2 + 4;
/// Offset of the SOA record's RDLENGTH in a NOTIFY: after the header, the question, and the record's name,
/// type, class and TTL.
const SOA_RDLENGTH_OFFSET: usize = wire::HEADER_BYTES + QUESTION_BYTES + 10;

/// Changes the zone, and returns whether the NOTIFY with the new serial has a TSIG record.
async fn is_next_notify_signed(fixture: &ZoneFixture, secondary: &UdpSocket, record: &str) -> bool {
    fixture.set_records("p-admin", ZONE, &[record], 200).await;
    let serial = fixture.serial(ZONE).to_be_bytes();
    let mut buffer = [0; 512];
    let notify = async {
        loop {
            secondary.recv(&mut buffer).await.unwrap();
            // Skip the NOTIFY messages of earlier serials. The SOA record ends with five 32-bit numbers, of
            // which the serial is the first. Its data is short, so the low byte of RDLENGTH is enough.
            let rdlength = usize::from(buffer[SOA_RDLENGTH_OFFSET + 1]);
            let soa_end = SOA_RDLENGTH_OFFSET + size_of::<u16>() + rdlength;
            let serial_offset = soa_end - 5 * size_of::<u32>();
            if buffer[serial_offset..].starts_with(&serial) {
                // The only additional record that a NOTIFY can have is the TSIG record.
                return wire::additional_count(&buffer) > 0;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), notify)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_owners_key_of_the_same_name_signs_no_notify() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let secondary = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    fixture.create_key("root", json!({"name": "signer"})).await;
    fixture.create_zone("p-admin", json!({"name": ZONE})).await;
    let options = json!({"notify": [secondary.local_addr().unwrap()], "notify_key": "signer"});
    fixture
        .call("root", "PATCH /v1/zones/a.example", options, 200)
        .await;
    assert!(is_next_notify_signed(&fixture, &secondary, "www.a.example A 192.0.2.1").await);

    // Another user creates a key with the name of the deleted key.
    fixture
        .call("root", "DELETE /v1/keys/signer", Value::Null, 204)
        .await;
    fixture.create_key("q-admin", json!({"name": "signer"})).await;
    assert!(!is_next_notify_signed(&fixture, &secondary, "www.a.example A 192.0.2.2").await);
    fixture.server.stop().await;
}
