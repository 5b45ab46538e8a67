//! Checks that a record that is unreadable, deleted or from another project never allows traffic.

use serde_json::json;

use super::*;

const SHOP_PROJECT: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
const OTHER_PROJECT: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e";
const VM: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2f";

fn key_value(key: String, value: String) -> KeyValue {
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
    format!("{}{SHOP_PROJECT}/{name}", keys::SECURITY_GROUPS)
}

/// The group `web`, which admits the members of `db`.
fn web_group() -> KeyValue {
    let rule = SecurityRule {
        direction: Direction::Ingress,
        traffic: Traffic::Icmp,
        peer: Peer::Group("db".parse().unwrap()),
    };
    let record = json!({"version": 1, "name": "web", "rules": [rule], "created_at_ms": 0});
    key_value(group_key("web"), record.to_string())
}

/// The record that reserves `address` for a VM in `group`, and so makes the address a member of that group.
fn address_claim(address: &str, project: &str, group: &str) -> KeyValue {
    let record = json!({"version": 1, "project_id": project, "vm": VM, "security_groups": [group]});
    key_value(format!("{}{address}", keys::ADDRESSES), record.to_string())
}

fn loaded_cache(kvs: Vec<KeyValue>) -> FirewallCache {
    let routed = "10.77.0.0/16".parse().unwrap();
    let user = "127.77.0.0/16".parse().unwrap();
    let mut cache = FirewallCache::new(routed, None, user);
    cache.load(&[Listing { revision: 1, kvs }]).unwrap();
    cache
}

/// Returns a group of the shop project as it is sent to agents.
fn agent_group(cache: &FirewallCache, name: &str) -> agent::SecurityGroup {
    cache.group_message(&cache.lock(), &format!("{SHOP_PROJECT}/{name}"))
}

fn allows_anything(cache: &FirewallCache, name: &str) -> bool {
    let group = agent_group(cache, name);
    !group.ingress.is_empty() || !group.egress.is_empty()
}

#[test]
fn an_unreadable_or_missing_group_allows_nothing() {
    let cache = loaded_cache(vec![web_group()]);
    assert!(!allows_anything(&cache, "missing"));
    // The default group has no record here, so it begins with its built-in rules.
    for name in ["web", DEFAULT_GROUP] {
        assert!(allows_anything(&cache, name), "{name}");
        cache
            .lock()
            .put(&key_value(group_key(name), "damaged".to_owned()));
        assert!(!allows_anything(&cache, name), "{name}");
    }
}

#[test]
fn a_deleted_group_allows_nothing_although_it_has_members() {
    let cache = loaded_cache(vec![web_group(), address_claim("10.77.0.2", SHOP_PROJECT, "web")]);
    cache.lock().delete(group_key("web").as_bytes());
    assert!(!allows_anything(&cache, "web"));
}

#[test]
fn rule_admits_only_current_members_of_a_group_in_the_same_project() {
    let member = address_claim("10.77.0.2", SHOP_PROJECT, "db");
    // The two other claims do not count: the first is in another project, and the second has a user-mode
    // address.
    let mut cache = loaded_cache(vec![
        web_group(),
        member.clone(),
        address_claim("10.77.0.3", OTHER_PROJECT, "db"),
        address_claim("127.77.0.4", SHOP_PROJECT, "db"),
    ]);
    assert_eq!(
        agent_group(&cache, "web").ingress[0].group,
        format!("{SHOP_PROJECT}/db")
    );
    assert_eq!(agent_group(&cache, "db").members, ["10.77.0.2"]);

    // The member leaves `db` when its claim changes group or project, or becomes unreadable.
    for replacement in [
        address_claim("10.77.0.2", SHOP_PROJECT, "web"),
        address_claim("10.77.0.2", OTHER_PROJECT, "db"),
        key_value(member.key_text().into_owned(), "damaged".to_owned()),
    ] {
        cache.lock().put(&replacement);
        assert!(agent_group(&cache, "db").members.is_empty(), "{replacement:?}");
        cache.lock().put(&member);
        assert_eq!(agent_group(&cache, "db").members, ["10.77.0.2"]);
    }

    // The member also leaves when its claim is deleted.
    cache.lock().delete(&member.key);
    assert!(agent_group(&cache, "db").members.is_empty());

    check_reload_drops_member(&mut cache, &member);
}

/// A deletion that the watch missed takes effect when the cache reloads.
fn check_reload_drops_member(cache: &mut FirewallCache, member: &KeyValue) {
    cache.lock().put(member);
    let groups_in_use = BTreeSet::from([format!("{SHOP_PROJECT}/web")]);
    let mut sent_groups = GroupVersions::new();
    // The node needs `web`, and `db`, which the rule of `web` names.
    let needed_groups = 2;
    let update = cache.update_for_node(&groups_in_use, &mut sent_groups).unwrap();
    assert_eq!(update.groups.len(), needed_groups);
    assert!(cache.update_for_node(&groups_in_use, &mut sent_groups).is_none());

    // The new listing lacks the member's claim. Both groups are sent again, without members.
    let listing = Listing {
        revision: 2,
        kvs: vec![web_group()],
    };
    cache.load(&[listing]).unwrap();
    let groups = cache
        .update_for_node(&groups_in_use, &mut sent_groups)
        .unwrap()
        .groups;
    assert_eq!(groups.len(), needed_groups);
    assert!(groups.iter().all(|group| group.members.is_empty()));
}
