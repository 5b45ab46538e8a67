//! Tests of decoding responses from newer releases and writing their unknown parts back.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Ready,
    Down,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Protocol {
    Tcp,
    Udp,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    protocol: Protocol,
    port: u16,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    limit: Option<u32>,
    default: Protocol,
    rules: Vec<Rule>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Basic {
    name: String,
    state: State,
    config: Config,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Details {
    #[serde(flatten)]
    basic: Basic,
    counts: BTreeMap<State, u32>,
    ports: BTreeMap<u16, Option<Protocol>>,
}

const TOLERANCE: Tolerance = Tolerance {
    fallback_values: &["down"],
    write_backs: &[WriteBack::body("/things/{thing}", "/config")],
};

/// A response from a newer release, with the string `later` as an unknown field, enum value and map key, and
/// as ordinary text.
fn newer_response() -> Value {
    json!({
        "name": "later",
        "state": "later",
        "later": 1,
        "config": {
            "limit": 5,
            "later": {"a": [1]},
            "default": "later",
            "rules": [{"protocol": "udp", "port": 1, "later": true}, {"protocol": "later", "port": 2}],
        },
        "counts": {"ready": 1, "later": 2},
        "ports": {"80": "later", "81": null},
    })
}

fn bytes(json: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(json).unwrap()
}

#[test]
fn unknown_fields_are_dropped_and_unknown_values_get_fallbacks() {
    assert!(serde_json::from_value::<Details>(newer_response()).is_err());
    let details: Details = TOLERANCE.decode(&bytes(&newer_response())).unwrap();
    // `State` has the preferred fallback `down`. `Protocol` has none, and falls back to its first variant.
    let expected = json!({
        "name": "later",
        "state": "down",
        "config": {
            "limit": 5,
            "default": "tcp",
            "rules": [{"protocol": "udp", "port": 1}, {"protocol": "tcp", "port": 2}],
        },
        "counts": {"ready": 1},
        "ports": {"80": "tcp", "81": null},
    });
    assert_eq!(json!(details), expected);

    // If the caller changes nothing, restoring yields the whole response again.
    let mut restored = expected.clone();
    restore(&mut restored, &expected, &newer_response());
    assert_eq!(restored, newer_response());
}

#[test]
fn each_unknown_part_is_repaired_once_for_all_list_items() {
    // The list has more items than the decoder has passes, so one pass per item would fail.
    let mut document = Document::new(json!(vec![newer_response(); 2000]), &[]);
    assert_eq!(document.decode::<Vec<Details>>().unwrap().len(), 2000);
    let fields = document.unknown_values.iter().map(|value| value.field.as_str());
    let mut fields = Vec::from_iter(fields);
    fields.sort_unstable();
    assert_eq!(fields, ["80", "default", "protocol", "state"]);
}

#[test]
fn a_map_entry_of_another_type_is_left_out() {
    #[derive(Serialize, Deserialize)]
    struct Resource {
        labels: BTreeMap<String, String>,
        attributes: BTreeMap<String, Vec<String>>,
    }
    let response = json!([
        {"labels": {"env": "test", "later": true}, "attributes": {"team": ["a"], "later": "b"}},
        {"labels": {"later": ["a"]}, "attributes": {"later": {"a": 1}}},
    ]);
    let resources: Vec<Resource> = TOLERANCE.decode(&bytes(&response)).unwrap();
    let expected = json!([
        {"labels": {"env": "test"}, "attributes": {"team": ["a"]}},
        {"labels": {}, "attributes": {}},
    ]);
    assert_eq!(json!(resources), expected);
}

#[test]
fn a_response_of_another_shape_is_an_error() {
    for response in [
        json!({"protocol": "tcp"}),
        json!({"protocol": "tcp", "port": "1"}),
        json!({"protocol": "tcp", "port": 65536}),
        json!({"protocol": 1, "port": 1}),
        json!({"protocol": "", "port": 1}),
        json!("tcp"),
    ] {
        assert!(TOLERANCE.decode::<Rule>(&bytes(&response)).is_err(), "{response}");
    }
}

#[test]
fn a_write_keeps_the_unknown_parts_of_its_own_resource() {
    let decoder = Decoder::new(TOLERANCE);
    let read = |json: &Value| {
        decoder
            .decode::<Details>(Some("/things/a"), &bytes(json))
            .unwrap()
    };
    let request_body = |config: &Config| {
        let restored = decoder.restore_unknown_parts("PUT", "/things/a", &bytes(config));
        parse(&restored.unwrap()).unwrap()
    };

    // An unchanged configuration is sent back as the server sent it.
    let mut config = read(&newer_response()).basic.config;
    assert_eq!(request_body(&config), newer_response()["config"]);

    // The caller's changes win. The moved rule gets its unknown protocol back. The edited rule counts as new,
    // so it loses its unknown field.
    config.limit = None;
    config.default = Protocol::Udp;
    config.rules[0].port = 3;
    config.rules.reverse();
    let expected = json!({
        "later": {"a": [1]},
        "default": "udp",
        "rules": [{"protocol": "later", "port": 2}, {"protocol": "udp", "port": 3}],
    });
    assert_eq!(request_body(&config), expected);

    // Nothing is restored in a resource that was never read.
    assert_eq!(
        decoder.restore_unknown_parts("PUT", "/things/b", &bytes(&config)),
        None
    );

    // Another client removes the unknown parts. After the next read, there is nothing left to restore.
    let known_parts_only = json!(read(&newer_response()));
    read(&known_parts_only);
    assert_eq!(
        decoder.restore_unknown_parts("PUT", "/things/a", &bytes(&config)),
        None
    );
}

#[test]
fn an_object_with_another_protocol_gets_no_unknown_fields_back() {
    let decoded = json!({"protocol": "http", "port": 80});
    let original = json!({"protocol": "http", "port": 80, "later": 1});
    let mut changed = json!({"protocol": "http", "port": 81});
    restore(&mut changed, &decoded, &original);
    assert_eq!(changed["later"], 1);
    let mut replaced = json!({"protocol": "tcp", "port": 80});
    restore(&mut replaced, &decoded, &original);
    assert_eq!(replaced, json!({"protocol": "tcp", "port": 80}));
}
