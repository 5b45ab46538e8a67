//! Tests that a policy record that cannot be read grants nothing and lifts no restriction.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::SystemTime;

use iam_client::records::{
    PUBLIC_PREFIX, SIGN_IN_SETTINGS_KEY, api_key_key, binding_key, profile_key, signing_key_key,
};
use iam_client::testing::TestWorld;
use iam_client::{Node, ResourceRef, Role, Snapshot};
use uuid::Uuid;

/// Unreadable, because this build knows only version 1.
const NEWER_VERSION: &[u8] = br#"{"v":2}"#;
const JUNK: &[u8] = b"junk";
/// Readable: all settings have their defaults.
const EMPTY_RECORD: &[u8] = br#"{"v":1}"#;

#[test]
fn unreadable_settings_and_profiles_require_mfa() {
    let ada = TestWorld::new().unwrap().user("ada").unwrap();
    for (value, requires_mfa) in [(NEWER_VERSION, true), (JUNK, true), (EMPTY_RECORD, false)] {
        let mut snapshot = Snapshot::empty();
        snapshot.apply(SIGN_IN_SETTINGS_KEY, Some(value));
        snapshot.apply(&profile_key(ada), Some(value));
        assert_eq!(snapshot.sign_in_settings().require_mfa, requires_mfa);
        assert_eq!(snapshot.profile(ada).unwrap().require_mfa, requires_mfa);
    }
}

#[test]
fn group_folder_or_organisation_of_a_newer_version_denies_all_until_deleted() {
    for kind in ["groups", "folders", "organisations"] {
        let key = format!("{PUBLIC_PREFIX}{kind}/{}", Uuid::now_v7());
        let mut snapshot = Snapshot::empty();
        snapshot.apply(&key, Some(NEWER_VERSION));
        let denies_all = snapshot
            .world()
            .denies()
            .any(|deny| deny.node == Node::Root && deny.covers("vmc.vm.get"));
        assert!(denies_all, "{kind}");

        // Applying no value deletes the record.
        snapshot.apply(&key, None);
        assert_eq!(snapshot.world().denies().count(), 0, "{kind}");
    }
}

#[test]
fn an_unreadable_key_or_binding_does_not_keep_its_earlier_value() {
    for value in [NEWER_VERSION, JUNK] {
        let world = TestWorld::new().unwrap();
        let authorizer = world.authorizer();
        let ada = world.user("ada").unwrap();
        let binding = world.bind(ada, Role::Admin, Node::Root);
        let (key_id, api_key) = world.api_key(ada, None, u64::MAX).unwrap();
        let token = world.token(ada).unwrap();
        let damage = |key: String| authorizer.apply(authorizer.revision() + 1, [(key.as_str(), Some(value))]);
        let is_accepted = |bearer: &str| authorizer.authenticate(bearer, SystemTime::now()).is_ok();
        let actor = authorizer.authenticate(&token, SystemTime::now()).unwrap();
        let is_allowed = || {
            authorizer
                .check(&actor, "vmc.node.update", &ResourceRef::Root)
                .is_ok()
        };

        assert!(is_allowed());
        damage(binding_key(binding));
        assert!(!is_allowed());

        assert!(is_accepted(&api_key));
        damage(api_key_key(key_id));
        assert!(!is_accepted(&api_key));

        assert!(is_accepted(&token));
        // `TestWorld` signs its tokens with the key `test`.
        damage(signing_key_key("test"));
        assert!(!is_accepted(&token));
    }
}
