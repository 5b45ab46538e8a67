//! Reports the settings of a realm, a client or a client scope that differ from Keycloak's defaults and that
//! the import does not keep.
//!
//! The types in `file` have a field for each setting that is kept, and collect all others. Such a setting is at
//! its default if `keycloak_defaults.json` lists its value, or if it is not listed and is empty, false or zero.
//! A setting of a later version of Keycloak is therefore reported too. Values are never reported, because
//! some are secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::file::{Client, Realm, Scope, setting_value, setting_values};

/// Maximum number of settings that are reported for one object.
const MAX_REPORTED_SETTINGS: usize = 200;

#[derive(Default, Deserialize)]
struct Defaults {
    /// Settings that have no effect of their own, or that other code keeps or reports.
    ignored: BTreeSet<String>,
    /// The values that mean the default, as text. The items of a list are separated by spaces.
    defaults: BTreeMap<String, Vec<String>>,
}

#[derive(Default, Deserialize)]
struct AllDefaults {
    realm: Defaults,
    realm_attributes: Defaults,
    client: Defaults,
    client_attributes: Defaults,
    scope_attributes: Defaults,
}

/// A test checks that the file parses.
static DEFAULTS: LazyLock<AllDefaults> =
    LazyLock::new(|| serde_json::from_str(include_str!("keycloak_defaults.json")).unwrap_or_default());

impl Defaults {
    fn is_default(&self, key: &str, value: &Value) -> bool {
        if let Value::Object(members) = value {
            return members
                .iter()
                .all(|(name, value)| self.is_default(&format!("{key}.{name}"), value));
        }
        let text = setting_values(value).join(" ");
        match self.defaults.get(key) {
            _ if text.is_empty() => true,
            Some(defaults) => defaults.contains(&text),
            None => matches!(text.as_str(), "false" | "0" | "{}" | "[]"),
        }
    }

    /// Returns a note for each of the `settings` that differs from its default.
    fn notes(&self, settings: Option<&Map<String, Value>>) -> impl Iterator<Item = String> {
        let changed = settings.into_iter().flatten().filter(|(key, value)| {
            !self.ignored.contains(*key) && !key.starts_with("hearth.") && !self.is_default(key, value)
        });
        changed
            .take(MAX_REPORTED_SETTINGS)
            .map(|(key, _)| match replacement(key) {
                Some(command) => format!(
                    "the setting `{key}` is not kept; for the whole cluster, use `hearth iam {command}`"
                ),
                None => format!("the setting `{key:.100}` is not kept"),
            })
    }
}

/// Returns the command that does for the whole cluster what a realm's setting does.
fn replacement(key: &str) -> Option<&'static str> {
    Some(match key {
        "registrationAllowed" => "sign-in update --self-registration",
        "rememberMe" => "sign-in update --remember-me",
        "ssoSessionIdleTimeout" => "sign-in update --session-idle-timeout",
        "ssoSessionMaxLifespan" => "sign-in update --session-lifetime",
        "ssoSessionMaxLifespanRememberMe" => "sign-in update --remember-me-lifetime",
        "resetPasswordAllowed" | "smtpServer" => "smtp set",
        _ => return None,
    })
}

impl Client {
    pub(super) fn unkept_settings(&self) -> impl Iterator<Item = String> {
        let fields = DEFAULTS.client.notes(Some(&self.other_settings));
        fields.chain(DEFAULTS.client_attributes.notes(self.attributes.as_object()))
    }
}

impl Scope {
    pub(super) fn unkept_settings(&self) -> impl Iterator<Item = String> {
        DEFAULTS.scope_attributes.notes(self.attributes.as_object())
    }
}

impl Realm {
    /// Returns a warning for each setting and feature of the realm that the import does not carry over. The
    /// report puts the realm's name before each warning, so "it" is the realm.
    pub(super) fn unkept_settings(&self) -> Vec<String> {
        let mut warnings = self.unsupported_features();
        warnings.extend(DEFAULTS.realm.notes(Some(&self.other_settings)));
        warnings.extend(DEFAULTS.realm_attributes.notes(self.attributes.as_object()));
        let actions = self
            .other_settings
            .get("requiredActions")
            .and_then(Value::as_array);
        for action in actions.into_iter().flatten() {
            if action["defaultAction"] == true && action["enabled"] == true {
                let alias = setting_value(&action["alias"]);
                warnings.push(format!("new users do not get the required action `{alias:.100}`"));
            }
        }
        if self.components["org.keycloak.userprofile.UserProfileProvider"].is_array() {
            warnings.push("the rules of its user profile are not kept".to_owned());
        }
        warnings
    }

    fn unsupported_features(&self) -> Vec<String> {
        // The federations' mappers as JSON text, which is only searched for the names of two mapper types.
        let mappers = self
            .user_federations()
            .map(|provider| provider["subComponents"].to_string())
            .collect::<String>();
        let mut warnings = Vec::new();
        let mut warn = |text: &str| warnings.push(text.to_owned());
        if mappers.contains("group-ldap-mapper") || mappers.contains("role-ldap-mapper") {
            warn(
                "groups and roles from LDAP arrive as copies, which the directory does not update; see the guide",
            );
        }
        if self.enabled == Some(false) {
            warn("it is disabled, so its users and clients are too");
        }
        let has_only_service_accounts = self
            .users
            .iter()
            .all(|user| user.service_account_client_id.is_some());
        if has_only_service_accounts {
            warn("the file has no users; only `kc.sh export` writes them");
        }
        if !self.federated_users.is_empty() {
            warn("users that only a user federation stores are not imported");
        }
        if !self.default_groups.is_empty() {
            warn(
                "its default groups are not kept; for the whole cluster, use `hearth iam sign-in update --default-group`",
            );
        }
        if !self.organizations.is_empty() {
            warn("organizations are not imported, so tokens lack the claim and the scope `organization`");
        }
        if self.browser_flow.as_ref().is_some_and(|flow| flow != "browser") {
            warn("of its sign-in flow, only a second factor for everybody is imported");
        }
        if self
            .password_policy
            .as_ref()
            .is_some_and(|policy| !policy.is_empty())
        {
            warn("the password policy is not imported");
        }

        for provider in &self.identity_providers {
            let name = setting_value(&provider["alias"]);
            warnings.push(format!(
                "add the identity provider `{name}` with `hearth iam provider set`"
            ));
        }

        for federation in self.user_federations() {
            let name = setting_value(&federation["name"]);
            warnings.push(format!(
                "add the user federation `{name}` with `hearth iam directory set`"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn notes(realm: Value) -> Vec<String> {
        let mut notes = serde_json::from_value::<Realm>(realm).unwrap().unkept_settings();
        notes.retain(|note| note.starts_with("the setting"));
        notes
    }

    #[test]
    fn defaults_are_not_reported() {
        let realm = json!({
            "id": "x", "ssoSessionMaxLifespan": 36000, "rememberMe": false, "smtpServer": {}, "loginTheme": "",
            "clientPolicies": {"policies": []}, "browserSecurityHeaders": {"xFrameOptions": "SAMEORIGIN"},
            "webAuthnPolicySignatureAlgorithms": ["ES256", "RS256"], "attributes": {"cibaInterval": "5"},
        });
        assert_eq!(notes(realm), Vec::<String>::new());
    }

    #[test]
    fn every_other_setting_is_reported_without_its_value() {
        for (key, value) in [
            ("permanentLockout", json!(true)),
            ("ssoSessionMaxLifespan", json!(0)),
            ("smtpServer", json!({"password": "canary"})),
            ("clientPolicies", json!({"policies": [{"name": "canary"}]})),
            ("browserSecurityHeaders", json!({"xFrameOptions": "canary"})),
            ("settingOfALaterVersion", json!("canary")),
        ] {
            let notes = notes(json!({ key: value })).join("\n");
            assert!(
                notes.starts_with(&format!("the setting `{key}` is not kept")),
                "{key}: {notes}"
            );
            assert!(!notes.contains("canary"), "{notes}");
        }
    }
}
