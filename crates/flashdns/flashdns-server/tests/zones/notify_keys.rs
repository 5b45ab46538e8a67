//! A zone's NOTIFY messages are signed only with the key that was configured, not with a later key of the
//! same name.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::World;

const ZONE: &str = "a.example";
/// Offset of the SOA record's RDLENGTH in a NOTIFY: after the header, the question, and the record's name,
/// type, class and TTL.
const SOA_LENGTH_AT: usize = 12 + (ZONE.len() + 2 + 4) + 10;

/// Changes the zone, and returns whether the NOTIFY with the new serial has a TSIG record.
async fn is_signed(world: &World, secondary: &UdpSocket, record: &str) -> bool {
    world.set("p-admin", ZONE, &[record], 200).await;
    let serial = world.serial(ZONE).to_be_bytes();
    let mut buffer = [0; 512];
    let notify = async {
        loop {
            secondary.recv(&mut buffer).await.unwrap();
            // The SOA record ends with five numbers, the serial first. Only a signature follows it.
            let soa_end = SOA_LENGTH_AT + 2 + usize::from(buffer[SOA_LENGTH_AT + 1]);
            if buffer[soa_end - 20..][..4] == serial {
                return buffer[10..12] != [0, 0];
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), notify)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_owners_key_of_the_same_name_signs_no_notify() {
    let Some(world) = World::new().await else {
        return;
    };
    let secondary = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    world.key("root", json!({"name": "signer"})).await;
    world.create("p-admin", json!({"name": ZONE})).await;
    let options = json!({"notify": [secondary.local_addr().unwrap()], "notify_key": "signer"});
    world
        .call("root", "PATCH /v1/zones/a.example", options, 200)
        .await;
    assert!(is_signed(&world, &secondary, "www.a.example A 192.0.2.1").await);

    world
        .call("root", "DELETE /v1/keys/signer", Value::Null, 204)
        .await;
    world.key("q-admin", json!({"name": "signer"})).await;
    assert!(!is_signed(&world, &secondary, "www.a.example A 192.0.2.2").await);
    world.server.stop().await;
}
