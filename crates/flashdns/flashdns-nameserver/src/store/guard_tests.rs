//! Tests of the checks that decide what a stored TSIG key or transfer option grants.
//!
//! A key's *source* records the credential that created it. If that was another TSIG key, it is the *parent*. A
//! key whose source is unreadable or whose parent is gone is *orphaned*, and grants nothing. The *seal key*
//! encrypts the stored secrets.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use flashdns_core::{DnsName, Rtype, tsig::Algorithm};
use hearth_seal::Sealer;
use hearth_types::ProjectId;
use iam_client::{Delegation, Subject};

use super::{
    entries::{Entries, Entry},
    key_scope::KeyScope,
    key_source::{self, KeySource},
    keys::{self, Keyring, KnownKey},
    policy::TransferPolicy,
    secondary::{self, OutboundTransferConfig, Settings},
    state::{Change, State},
};
use crate::{config::Zones, metrics::Metrics, model::ZoneOptions};

const SECRET: [u8; 32] = [1; 32];
/// A stored value that is not valid JSON.
const UNREADABLE: &[u8] = b"{";

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn subject(owner: &str) -> Subject {
    Subject::Workload(format!("service/{owner}"))
}

fn sealer() -> Sealer {
    Sealer::new([7; 32])
}

/// Returns the Chainfire value of a new TSIG key named `key`.
fn stored_key(key: &str, owner: &str) -> Vec<u8> {
    let may_transfer = false;
    keys::value(
        &sealer(),
        &name(key),
        Algorithm::Sha256,
        &SECRET,
        keys::KeyOwner {
            subject: &subject(owner),
            name: owner,
        },
        may_transfer,
        KeyScope::default(),
    )
    .unwrap()
}

fn known_key(key: &str, owner: &str) -> KnownKey {
    keys::parse(Some(&sealer()), &name(key), &stored_key(key, owner)).unwrap()
}

#[test]
fn secret_decrypts_only_with_its_own_name_and_seal_key() {
    let value = stored_key("a.", "ada");
    let parsed = keys::parse(Some(&sealer()), &name("a."), &value).unwrap();
    assert!(keys::parse(Some(&sealer()), &name("b."), &value).is_err());
    assert!(keys::parse(Some(&Sealer::new([8; 32])), &name("a."), &value).is_err());
    assert!(keys::parse(None, &name("a."), &value).is_err());

    assert!(parsed.matches_secret(&STANDARD.encode(SECRET)));
    assert!(!parsed.matches_secret(&STANDARD.encode([2_u8; 32])));
    assert!(!parsed.matches_secret("not base64"));
    assert!(!parsed.matches_secret(""));
}

#[test]
fn a_key_with_an_unknown_limit_is_not_used() {
    let mut key: serde_json::Value = serde_json::from_slice(&stored_key("a.", "ada")).unwrap();
    key["scope"] = serde_json::to_value(KeyScope::only_zones_listing_key()).unwrap();
    let is_accepted = |key: &serde_json::Value| {
        keys::parse(Some(&sealer()), &name("a."), key.to_string().as_bytes()).is_ok()
    };
    assert!(is_accepted(&key));

    // `expires_s` stands for a limit that a later release adds, either to the key or to its scope.
    let mut expiring = key.clone();
    expiring["expires_s"] = 1.into();
    assert!(!is_accepted(&expiring));
    key["scope"]["expires_s"] = 1.into();
    assert!(!is_accepted(&key));
}

#[test]
fn only_the_canonical_key_name_is_accepted() {
    let parse = |suffix: &str| keys::parse_key(format!("{}{suffix}", keys::PREFIX).as_bytes()).ok();
    assert_eq!(parse("a."), Some(name("a.")));
    assert_eq!(parse("A."), None);
    assert_eq!(parse("a"), None);
}

#[test]
fn key_is_orphaned_without_a_readable_source_or_its_original_parent() {
    let child = known_key("child.", "ada");
    let parent = known_key("parent.", "ada");
    // Each call creates a key with a new ID, so these stand for deleted keys of the same names.
    let earlier_child = known_key("child.", "ada");
    let earlier_parent = known_key("parent.", "ada");
    let keyring = Keyring::from([(name("child."), child.clone()), (name("parent."), parent.clone())]);
    let source = |key: &KnownKey, parent: Option<&KnownKey>| {
        let source = KeySource {
            key: key.id.clone(),
            delegation: Delegation::default(),
            parent: parent.map(|parent| parent.id.clone()),
        };
        Bytes::from(serde_json::to_vec(&source).unwrap())
    };
    // Returns the child key as it is when `stored_source` is stored as its source.
    let child_with_source = |stored_source: Bytes| {
        let source_key = key_source::key(&name("child."));
        let lookup = |key: &str| (key == source_key).then(|| stored_source.clone());
        let mut attached = key_source::attach(&keyring, lookup);
        attached.remove(&name("child.")).unwrap()
    };

    let no_parent = None;
    assert!(!child_with_source(source(&child, no_parent)).is_orphaned);
    assert!(!child_with_source(source(&child, Some(&parent))).is_orphaned);
    assert!(child_with_source(source(&child, Some(&earlier_parent))).is_orphaned);
    assert!(child_with_source(Bytes::from_static(UNREADABLE)).is_orphaned);

    // The key inherits the delegation in its own source. A source that was left behind by an earlier key of
    // the same name is ignored.
    assert!(child_with_source(source(&child, no_parent)).delegation.is_some());
    assert!(
        child_with_source(source(&earlier_child, no_parent))
            .delegation
            .is_none()
    );
}

#[test]
fn each_scope_limit_is_enforced_independently() {
    let own_project: ProjectId = "0190d0c0-0000-7000-8000-000000000001".parse().unwrap();
    let other_project: ProjectId = "0190d0c0-0000-7000-8000-000000000002".parse().unwrap();
    let scope = KeyScope {
        project: Some(own_project),
        project_name: None,
        zones: vec!["a.example.".to_owned()],
        names: vec![name("_acme-challenge.*.a.example.")],
        types: vec![Rtype::TXT.0],
    };
    assert!(scope.allows_owner(Some(own_project)));
    assert!(!scope.allows_owner(Some(other_project)));
    // `None` stands for the cluster's own resources.
    assert!(!scope.allows_owner(None));
    assert!(scope.allows_zone("a.example."));
    // `NAME@PROJECT` refers to a project's private zone, which is distinct from the public zone of that name.
    assert!(!scope.allows_zone("a.example.@p"));
    assert!(!scope.allows_zone("sub.a.example."));
    assert!(scope.allows_type(Rtype::TXT));
    assert!(!scope.allows_type(Rtype::A));
    for (zone, expected) in [
        ("a.example.", true),
        ("sub.a.example.", true),
        ("b.example.", false),
    ] {
        assert_eq!(scope.may_match_in_zone(&name(zone)), expected, "{zone}");
    }

    // A key for "the zones that list it" matches no zone by name, and may only change records.
    assert!(!KeyScope::only_zones_listing_key().allows_zone("a.example."));
    assert!(KeyScope::only_zones_listing_key().limits_records());
}

#[test]
fn a_zone_lists_a_key_by_name_and_owner() {
    let options = ZoneOptions {
        transfer_keys: vec![name("listed.")],
        ..ZoneOptions::default()
    };
    let policy = TransferPolicy {
        options: &options,
        key_owners: &[subject("ada")],
    };
    let client = "192.0.2.1".parse().unwrap();
    assert!(policy.lists_key(&known_key("listed.", "ada"), client));
    assert!(!policy.lists_key(&known_key("listed.", "eve"), client));
    assert!(!policy.lists_key(&known_key("other.", "ada"), client));
    assert!(!policy.lists_address("192.0.2.1".parse().unwrap()));

    let without_owners = TransferPolicy {
        key_owners: &[],
        ..policy
    };
    assert!(!without_owners.lists_key(&known_key("listed.", "ada"), client));
}

#[test]
fn unreadable_transfer_options_do_not_leave_the_earlier_ones_in_force() {
    let zone = name("example.");
    // The "onward" settings of a secondary zone say who may transfer it from this server.
    let key = secondary::onward_key(&zone);
    let value = serde_json::to_vec(&OutboundTransferConfig::default()).unwrap();
    let mut settings = Settings::default();
    let mod_revision = 1;
    settings
        .set(key.as_bytes(), Some((value.as_slice(), mod_revision)))
        .unwrap();
    assert!(settings.onward.contains_key(&zone));

    assert!(
        settings
            .set(key.as_bytes(), Some((UNREADABLE, mod_revision + 1)))
            .is_err()
    );
    assert!(!settings.onward.contains_key(&zone));
}

#[test]
fn keyring_disables_a_key_whose_record_or_source_becomes_unreadable() {
    let zones = Zones {
        domain: name("hearth.internal."),
        reverse: Vec::new(),
        servers: Vec::new(),
        catalog: None,
        includes_primaries: false,
    };
    let mut state = State::new(Arc::new(zones), Metrics::default(), Some(Arc::new(sealer()))).unwrap();
    let cluster_id = 0;
    let revision = 10;
    let initial_state = state.rebuild_at(cluster_id, revision, Entries::default());
    state.replace(initial_state);
    let key = name("a.");
    // Applies a Chainfire put, and returns the resulting keyring.
    let mut put = |storage_key: String, value: Vec<u8>, mod_revision: i64| {
        let entry = Entry {
            key: storage_key.into(),
            value: value.into(),
            mod_revision,
        };
        state.apply_changes(mod_revision, vec![Change::Put(entry)]);
        state.take_keys().unwrap()
    };

    let keyring = put(keys::key(&key), stored_key("a.", "ada"), revision + 1);
    assert!(!keyring[&key].is_orphaned);
    let keyring = put(key_source::key(&key), UNREADABLE.to_vec(), revision + 2);
    assert!(keyring[&key].is_orphaned);
    let keyring = put(keys::key(&key), UNREADABLE.to_vec(), revision + 3);
    assert!(keyring.is_empty());
}
