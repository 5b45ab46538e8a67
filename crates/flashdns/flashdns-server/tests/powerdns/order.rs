//! PowerDNS-Admin pairs the records of an RRset with its comments by position, so both keep their order.

use serde_json::{Value, json};

use super::{PowerDnsFixture, SERVER_PATH, ZONE};

const PRIMARY_ZONE: &str = "keyed.test.";

/// Returns an RRset whose records each have the comment `about CONTENT`. Records that end in `.81` are disabled.
fn commented_rrset(name: &str, rtype: &str, contents: &[&str]) -> Value {
    let record = |content: &&str| json!({"content": content, "disabled": content.ends_with(".81")});
    let comment = |content: &&str| json!({"content": format!("about {content}"), "account": ""});
    json!({
        "name": name, "type": rtype, "ttl": 60, "changetype": "REPLACE",
        "records": contents.iter().map(record).collect::<Vec<_>>(),
        "comments": contents.iter().map(comment).collect::<Vec<_>>(),
    })
}

impl PowerDnsFixture {
    async fn replace_rrset(&self, zone: &str, rrset: Value) {
        let path = format!("{SERVER_PATH}/zones/{zone}");
        let patch = json!({"rrsets": [rrset]});
        let response = self
            .call(&self.project_admin_key, "PATCH", &path, Some(patch))
            .await;
        assert_eq!(response.status, 204, "{response:?}");
    }

    /// Returns the contents of the records at `name`, and those of its comments.
    async fn records_and_comments(&self, zone: &str, name: &str, rtype: &str) -> [Vec<String>; 2] {
        let path = format!("{SERVER_PATH}/zones/{zone}?rrset_name={name}&rrset_type={rtype}");
        let zone = self.call(&self.project_admin_key, "GET", &path, None).await.body;
        ["records", "comments"].map(|field| {
            let items = zone["rrsets"][0][field].as_array().unwrap().iter();
            items
                .map(|item| item["content"].as_str().unwrap().to_owned())
                .collect()
        })
    }

    async fn assert_pairs(&self, zone: &str, name: &str, rtype: &str, contents: &[&str]) {
        let [records, comments] = self.records_and_comments(zone, name, rtype).await;
        assert_eq!(records, contents);
        let expected: Vec<String> = contents
            .iter()
            .map(|content| format!("about {content}"))
            .collect();
        assert_eq!(comments[..contents.len()], expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn comments_stay_with_their_records() {
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    let addresses = ["192.0.2.100", "192.0.2.81", "192.0.2.9"];

    // A new zone may have one entry for each record.
    let entries = addresses.map(|address| commented_rrset("new.keyed.test.", "A", &[address]));
    let zone = json!({"name": PRIMARY_ZONE, "kind": "Native", "rrsets": entries});
    let zones_path = format!("{SERVER_PATH}/zones");
    let created = fixture
        .call(&fixture.project_admin_key, "POST", &zones_path, Some(zone))
        .await;
    assert_eq!(created.status, 201, "{created:?}");
    fixture
        .assert_pairs(PRIMARY_ZONE, "new.keyed.test.", "A", &addresses)
        .await;

    for zone in [PRIMARY_ZONE, ZONE] {
        let name = format!("pool.{zone}");
        for (rtype, contents) in [
            ("A", addresses),
            ("MX", ["10 b.example.", "20 a.example.", "5 c.example."]),
            ("TXT", ["\"long text\"", "\"\\097\"", "\"b\""]),
            ("AAAA", ["2001:db8::1", "2001:db8::2", "2001:db8::3"]),
        ] {
            fixture
                .replace_rrset(zone, commented_rrset(&name, rtype, &contents))
                .await;
            fixture.assert_pairs(zone, &name, rtype, &contents).await;
        }

        // Another API deletes the first record.
        let path = format!("/v1/zones/{zone}/records/{name}/AAAA?data=2001:db8::1");
        let token = Some(fixture.project_admin_token.as_str());
        let deleted = fixture
            .server
            .call(&fixture.cluster.pki, "DELETE", &path, token, None)
            .await;
        assert_eq!(deleted.status, 204, "{deleted:?}");
        fixture
            .assert_pairs(zone, &name, "AAAA", &["2001:db8::2", "2001:db8::3"])
            .await;

        // The order is also kept without comments.
        let reordered = ["192.0.2.7", "192.0.2.5", "192.0.2.6"];
        let mut rrset = commented_rrset(&name, "A", &reordered);
        rrset["comments"] = json!([]);
        fixture.replace_rrset(zone, rrset).await;
        let [records, comments] = fixture.records_and_comments(zone, &name, "A").await;
        assert_eq!(records, reordered);
        assert!(comments.is_empty());
    }
    fixture.server.stop().await;
}
