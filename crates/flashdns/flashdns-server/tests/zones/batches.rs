//! Concurrent updates of one zone share transactions, and still behave as if they ran one after the other.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flashdns_core::{DnsName, Rtype, tsig};
use hearth_service::clock::now_s;
use serde_json::{Value, json};

use super::{ZoneFixture, secret_of};
use crate::common::{
    WAIT_TIMEOUT, dig_until,
    wire::{self, NOERROR, YXDOMAIN},
};

/// The number of updates that succeed in the test: 80 for `pool`, and one for `lock`.
const CHANGES: usize = 81;

/// Sends dynamic updates without waiting for their responses.
pub(super) struct Updater {
    socket: UdpSocket,
    key: Arc<tsig::Key>,
    zone: DnsName,
}

impl Updater {
    /// Creates a TSIG key for the administrator of the project `p`, which signs all updates.
    pub(super) async fn new(fixture: &ZoneFixture, zone: &str) -> Self {
        let credentials = fixture.create_key("p-admin", json!({"name": "updater"})).await;
        let secret = STANDARD.decode(secret_of(&credentials)).unwrap();
        let key = tsig::Key::new(
            "updater".parse().unwrap(),
            tsig::Algorithm::from_name("hmac-sha256").unwrap(),
            &secret,
        );
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Self {
            socket,
            key: key.into(),
            zone: zone.parse().unwrap(),
        }
    }

    /// Sends an update that adds an A record to `label`. The last two bytes of the address are `id`. With
    /// `if_unused`, the update has the prerequisite that the name does not exist.
    pub(super) fn send(&self, server: SocketAddr, id: u16, label: &str, if_unused: bool) {
        let [high, low] = id.to_be_bytes();
        let name = self.zone.child(label).unwrap();
        // The header: the ID, the opcode, and the number of entries in each section.
        let mut message = vec![high, low, wire::OPCODE_UPDATE << 3, 0];
        let prerequisites = u16::from(if_unused);
        let zones = 1;
        let updates = 1;
        let additional_records = 0;
        for count in [zones, prerequisites, updates, additional_records] {
            message.extend(count.to_be_bytes());
        }
        message.extend(wire::question(&self.zone.to_string(), Rtype::SOA));
        if if_unused {
            // Type ANY, class NONE, TTL 0 and no data (RFC 2136, 2.4.5).
            message.extend(name.wire());
            message.extend([0, 255, 0, 254, 0, 0, 0, 0, 0, 0]);
        }
        // Type A, class IN, TTL 60 and four bytes of data.
        message.extend(name.wire());
        message.extend([0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        message.extend([10, 0, high, low]);
        tsig::Signer::request(self.key.clone()).sign(&mut message, now_s());
        self.socket.send_to(&message, server).unwrap();
    }

    /// Waits for the next response and returns its response code.
    pub(super) fn receive(&self) -> u8 {
        let mut reply = [0; 512];
        self.socket.recv(&mut reply).unwrap();
        wire::rcode(&reply)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_share_serials_and_lose_nothing() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let updater = Updater::new(&fixture, "busy.example").await;
    fixture
        .create_zone("p-admin", json!({"name": "busy.example", "project": "p"}))
        .await;
    let second = fixture.start_second_server().await;
    dig_until(second.dns, &["busy.example", "SOA", "+norecurse"], |response| {
        response.answer.len() == 1
    })
    .await;
    let initial_serial = fixture.serial("busy.example");

    // Send 100 updates, a third of them to the second server. 80 add an address to `pool`. The other 20 each
    // create `lock` if it does not exist yet, so exactly one of them wins and 19 get YXDOMAIN.
    for id in 0..100 {
        let server = if id % 3 == 0 {
            second.dns
        } else {
            fixture.server.dns
        };
        let if_unused = id % 5 == 0;
        let label = if if_unused { "lock" } else { "pool" };
        updater.send(server, id, label, if_unused);
    }
    let mut codes = Vec::from_iter((0..100).map(|_| updater.receive()));
    codes.sort_unstable();
    assert_eq!(codes, [&[NOERROR; CHANGES][..], &[YXDOMAIN; 19]].concat());
    for (name, count) in [("pool.busy.example", 80), ("lock.busy.example", 1)] {
        dig_until(fixture.server.dns, &[name, "+norecurse", "+tcp"], |response| {
            response.answer.len() == count
        })
        .await;
    }

    // Each transaction raises the serial by one. Fewer transactions than changes prove that updates shared
    // them.
    let transactions = fixture.serial("busy.example") - initial_serial;
    println!("{CHANGES} changes in {transactions} transactions");
    assert!((transactions as usize) < CHANGES);
    check_history_and_audit(&fixture).await;
    second.stop().await;
    fixture.server.stop().await;
}

/// Every change still has its own history entry and audit record.
async fn check_history_and_audit(fixture: &ZoneFixture) {
    let history = fixture
        .call(
            "p-admin",
            "GET /v1/zones/busy.example/history?limit=100",
            Value::Null,
            200,
        )
        .await;
    assert_eq!(history.to_string().matches("updated by message").count(), CHANGES);

    // Audit events wait in an outbox in the store. One entry of the outbox can hold several events.
    let store = &fixture.env.store;
    let outbox = store.list("/flashdns/requests/v1/audit/").await.unwrap();
    let mut audited_updates = 0;
    for kv in &outbox.kvs {
        let entry: Value = serde_json::from_slice(&kv.value).unwrap();
        for event in entry["events"].as_array().unwrap() {
            if event["operation"] == "dynamic_update" && event["status"] == 200 {
                audited_updates += 1;
            }
        }
    }
    assert_eq!(audited_updates, CHANGES);
}
