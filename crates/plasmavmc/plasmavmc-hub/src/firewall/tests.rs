//! Checks that a record that is unreadable, deleted or from another project never allows traffic.

use serde_json::json;

use super::*;

const SHOP: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
const OTHER: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e";
const VM: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2f";

fn stored(key: String, value: String) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision: 1,
        mod_revision: 1,
        version: 1,
        lease: 0,
    }
}

fn group_key(name: &str) -> String {
    format!("{}{SHOP}/{name}", keys::SECURITY_GROUPS)
}

/// The group `web`, which admits the members of `db`.
fn web_group() -> KeyValue {
    let rule = SecurityRule {
        direction: Direction::Ingress,
        traffic: Traffic::Icmp,
        peer: Peer::Group("db".parse().unwrap()),
    };
    let record = json!({"version": 1, "name": "web", "rules": [rule], "created_at_ms": 0});
    stored(group_key("web"), record.to_string())
}

fn claim(address: &str, project: &str, group: &str) -> KeyValue {
    let record = json!({"version": 1, "project_id": project, "vm": VM, "security_groups": [group]});
    stored(format!("{}{address}", keys::ADDRESSES), record.to_string())
}

fn loaded(kvs: Vec<KeyValue>) -> FirewallCache {
    let routed = "10.77.0.0/16".parse().unwrap();
    let user = "127.77.0.0/16".parse().unwrap();
    let mut cache = FirewallCache::new(routed, None, user);
    cache.load(&[Listing { revision: 1, kvs }]).unwrap();
    cache
}

fn shown(cache: &FirewallCache, name: &str) -> agent::SecurityGroup {
    cache.shown(&cache.lock(), &format!("{SHOP}/{name}"))
}

fn allows_anything(cache: &FirewallCache, name: &str) -> bool {
    let group = shown(cache, name);
    !group.ingress.is_empty() || !group.egress.is_empty()
}

#[test]
fn an_unreadable_or_missing_group_allows_nothing() {
    let cache = loaded(vec![web_group()]);
    assert!(!allows_anything(&cache, "missing"));
    for name in ["web", DEFAULT_GROUP] {
        assert!(allows_anything(&cache, name), "{name}");
        cache.lock().put(&stored(group_key(name), "damaged".to_owned()));
        assert!(!allows_anything(&cache, name), "{name}");
    }

    let cache = loaded(vec![web_group(), claim("10.77.0.2", SHOP, "web")]);
    cache.lock().deleted(group_key("web").as_bytes());
    assert!(!allows_anything(&cache, "web"));
}

#[test]
fn a_rule_admits_only_the_present_members_of_a_group_of_its_own_project() {
    let member = claim("10.77.0.2", SHOP, "db");
    let mut cache = loaded(vec![
        web_group(),
        member.clone(),
        claim("10.77.0.3", OTHER, "db"),
        claim("127.77.0.4", SHOP, "db"),
    ]);
    assert_eq!(shown(&cache, "web").ingress[0].group, format!("{SHOP}/db"));
    assert_eq!(shown(&cache, "db").members, ["10.77.0.2"]);

    for successor in [
        claim("10.77.0.2", SHOP, "web"),
        claim("10.77.0.2", OTHER, "db"),
        stored(member.key_text().into_owned(), "damaged".to_owned()),
    ] {
        cache.lock().put(&successor);
        assert!(shown(&cache, "db").members.is_empty(), "{successor:?}");
        cache.lock().put(&member);
        assert_eq!(shown(&cache, "db").members, ["10.77.0.2"]);
    }
    cache.lock().deleted(&member.key);
    assert!(shown(&cache, "db").members.is_empty());

    // A deletion that the watch missed takes effect when the cache reloads.
    cache.lock().put(&member);
    let used = BTreeSet::from([format!("{SHOP}/web")]);
    let mut told = Told::new();
    assert_eq!(cache.news(&used, &mut told).unwrap().groups.len(), 2);
    assert!(cache.news(&used, &mut told).is_none());
    let listing = Listing {
        revision: 2,
        kvs: vec![web_group()],
    };
    cache.load(&[listing]).unwrap();
    let groups = cache.news(&used, &mut told).unwrap().groups;
    assert_eq!(groups.len(), 2);
    assert!(groups.iter().all(|group| group.members.is_empty()));
}
