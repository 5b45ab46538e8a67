//! DNSSEC keys through the PowerDNS API, with the requests that PowerDNS-Admin sends.

use flashdns_core::Rtype;
use serde_json::{Value, json};

use super::{ZoneFixture, unbound::Unbound};
use crate::common::{installed, skip};

const ZONE: &str = "keyed.test.";

struct Client {
    fixture: ZoneFixture,
    api_key: String,
}

impl Client {
    async fn new() -> Option<Self> {
        let fixture = ZoneFixture::new().await?;
        fixture.create_zone("p-admin", json!({"name": ZONE})).await;
        let api_key = fixture.create_key("p-admin", json!({"name": "admin"})).await;
        Some(Self { fixture, api_key })
    }

    /// Sends a request whose path starts at the zone.
    async fn call(&self, method: &str, path: &str, body: Value, status: u16) -> Value {
        let request = format!("{method} zones/{ZONE}{path}");
        self.fixture
            .call_powerdns(&self.api_key, &request, body, status)
            .await
    }

    async fn generate(&self, keytype: &str, algorithm: &str, bits: u32, status: u16) -> Value {
        let key = json!({"keytype": keytype, "algorithm": algorithm, "bits": bits, "active": true, "published": true});
        self.call("POST", "/cryptokeys", key, status).await
    }

    async fn keys(&self) -> Vec<Value> {
        serde_json::from_value(self.call("GET", "/cryptokeys", Value::Null, 200).await).unwrap()
    }

    /// Returns `KEYTYPE ALGORITHM` for each key.
    async fn summary(&self) -> Vec<String> {
        let describe = |key: &Value| {
            ["keytype", "algorithm"]
                .map(|field| key[field].as_str().unwrap())
                .join(" ")
        };
        self.keys().await.iter().map(describe).collect()
    }

    async fn delete(&self, key: &Value, status: u16) {
        let path = format!("/cryptokeys/{}", key["id"]);
        self.call("DELETE", &path, Value::Null, status).await;
    }

    /// Does what the button "Disable DNSSEC" does with the listed `keys`.
    async fn disable(&self, keys: &[Value]) {
        for key in keys {
            self.delete(key, 204).await;
        }
        self.call("PUT", "", json!({"api_rectify": false}), 204).await;
        assert!(self.keys().await.is_empty());
        assert_eq!(self.fixture.send_query("keyed.test DNSKEY"), "");
    }

    /// Asserts that Unbound validates an answer and a denial, given the DS of `key`.
    async fn assert_validates(&self, key: &Value) {
        if !installed("unbound") {
            return skip("unbound is not installed (apt install unbound)");
        }
        let anchor = format!("{ZONE} IN DS {}", key["ds"][0].as_str().unwrap());
        let servers = [self.fixture.server.dns];
        let max_ttl_s = 1;
        let resolver = Unbound::start(self.fixture.env.data.path(), ZONE, &anchor, &servers, max_ttl_s).await;
        for name in [ZONE, "missing.keyed.test."] {
            assert!(
                resolver.send_query(name, Rtype::NS).is_validated,
                "{name}: {}",
                resolver.log()
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dnssec_is_disabled_by_deleting_each_key() {
    let Some(client) = Client::new().await else { return };
    let enable = async || {
        let key = json!({"keytype": "ksk", "active": true});
        client.call("POST", "/cryptokeys", key, 201).await
    };
    enable().await;
    client.delete(&json!({"id": 0}), 404).await;
    client.disable(&client.keys().await).await;
    client.delete(&json!({"id": "junk"}), 404).await;

    // Without its ZSK, the zone is signed by the KSK.
    let ksk = enable().await;
    client.delete(&client.keys().await[1], 204).await;
    assert_eq!(client.summary().await, ["csk ECDSAP256SHA256"]);
    client.assert_validates(&ksk).await;

    // Rollovers of both keys are under way.
    for is_reversed in [false, true] {
        client.generate("ksk", "", 0, 201).await;
        client.generate("zsk", "", 0, 201).await;
        let mut keys = client.keys().await;
        if is_reversed {
            keys.reverse();
        }
        client.disable(&keys).await;
        client.generate("csk", "", 0, 201).await;
    }
    client.fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_combined_key_of_each_algorithm_is_generated_and_rolled() {
    let Some(client) = Client::new().await else { return };
    for (algorithm, bits) in [("ed448", 456), ("rsasha1", 2048), ("rsasha256", 1024)] {
        client.generate("csk", algorithm, bits, 422).await;
    }
    for (algorithm, bits, listed) in [
        ("ecdsa384", 384, "csk ECDSAP384SHA384"),
        ("ed25519", 256, "csk ED25519"),
        ("rsasha256", 2048, "csk RSASHA256"),
    ] {
        let key = client.generate("csk", algorithm, bits, 201).await;
        assert_eq!(key["bits"], bits);
        assert_eq!(client.summary().await, [listed]);
        client.assert_validates(&key).await;
        client.disable(&[key]).await;
    }
    client.generate("ksk", "15", 256, 201).await;
    assert_eq!(client.summary().await, ["ksk ED25519", "zsk ED25519"]);
    client.disable(&client.keys().await).await;

    // A rollover is cancelled by deleting the new key, and completed by deleting the old one.
    let old = client.generate("csk", "ecdsa256", 256, 201).await;
    let cancelled = client.generate("csk", "ecdsa256", 256, 201).await;
    client.delete(&cancelled, 204).await;
    assert_eq!(client.keys().await, std::slice::from_ref(&old));
    let new = client.generate("csk", "ecdsa256", 256, 201).await;
    client.delete(&old, 204).await;
    client.assert_validates(&new).await;

    // A key of another algorithm starts an algorithm rollover, from which no key can be deleted.
    client.generate("csk", "ed25519", 256, 201).await;
    assert_eq!(client.summary().await, ["csk ECDSAP256SHA256", "csk ED25519"]);
    client.assert_validates(&new).await;
    client.delete(&new, 422).await;
    client.fixture.server.stop().await;
}
