//! A provider's claims about a user, from its ID token and its userinfo endpoint.

use std::collections::BTreeMap;

use hearth_types::PrincipalId;
use serde_json::{Map, Value};

use crate::policy::provision::ExternalUser;
use crate::store::trust_records::ClaimRules;

pub(super) const DEFAULT_GROUPS_CLAIM: &str = "groups";
/// Values of `amr` (RFC 8176) by the kind of factor: knowledge, possession, inherence.
const FACTORS: [&[&str]; 3] = [
    &["pwd", "pin", "kba"],
    &["otp", "sms", "tel", "hwk", "swk", "sc", "pop"],
    &["fpt", "face", "iris", "retina", "vbm"],
];

#[derive(Clone, Debug, Default)]
pub(super) struct Claims {
    pub(super) id_token: Map<String, Value>,
    pub(super) userinfo: Map<String, Value>,
}

fn string_claim<'a>(claims: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    claims.get(name)?.as_str().filter(|text| !text.trim().is_empty())
}

/// Returns the strings of a list claim. Some providers send a single-element list as a bare string.
fn string_values(value: Option<&Value>) -> Vec<&str> {
    match value {
        Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
        other => other.and_then(Value::as_str).into_iter().collect(),
    }
}

/// Looks up `path` first as a literal claim name (which may be a URL containing dots), then as a dotted path
/// into nested objects.
fn nested_claim<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        let (first, rest) = path.split_once('.')?;
        nested_claim(claims.get(first)?.as_object()?, rest)
    })
}

impl Claims {
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        string_claim(&self.userinfo, name).or_else(|| string_claim(&self.id_token, name))
    }

    /// Candidates for a new user's name, best first.
    pub(super) fn usernames(&self) -> impl Iterator<Item = &str> {
        ["preferred_username", "email", "sub"]
            .into_iter()
            .filter_map(|name| self.text(name))
    }

    /// Returns the user's profile, with an empty `name`.
    pub(super) fn user(&self, rules: &ClaimRules) -> ExternalUser {
        let owned = |name| self.text(name).map(str::to_owned);
        // The address and `email_verified` must come from the same claim set. Amazon Cognito sends the flag
        // as a string.
        let contact = [&self.userinfo, &self.id_token]
            .into_iter()
            .find(|claims| string_claim(claims, "email").is_some());
        let verified = contact.and_then(|claims| claims.get("email_verified"));
        let is_true = |flag: &Value| flag == true || flag == "true" || flag == "1" || flag == 1;
        let email_verified = match verified {
            Some(flag) => is_true(flag),
            // Entra ID never sends `email_verified`. Its `xms_edov` claim says whether the tenant owns the
            // address's domain.
            None => rules.trust_email && self.id_token.get("xms_edov").is_none_or(is_true),
        };
        ExternalUser {
            name: String::new(),
            display_name: owned("name"),
            given_name: owned("given_name"),
            family_name: owned("family_name"),
            email: owned("email"),
            email_verified,
        }
    }

    /// Returns whether the user passed multi-factor authentication. Userinfo is ignored, because only the ID
    /// token describes this authentication.
    pub(super) fn is_mfa(&self, rules: &ClaimRules) -> bool {
        let methods = string_values(self.id_token.get("amr"));
        let kinds = FACTORS
            .iter()
            .filter(|kind| kind.iter().any(|method| methods.contains(method)));
        let acr = string_claim(&self.id_token, "acr");
        methods.contains(&"mfa")
            || kinds.count() > 1
            || rules
                .mfa_acr_values
                .iter()
                .any(|value| Some(value.as_str()) == acr)
    }

    /// For each mapped group, whether the user belongs in it. Providers omit the claim for a user without groups.
    pub(super) fn memberships(&self, rules: &ClaimRules) -> BTreeMap<PrincipalId, bool> {
        let path = rules.groups_claim.as_deref().unwrap_or(DEFAULT_GROUPS_CLAIM);
        let groups =
            string_values(nested_claim(&self.userinfo, path).or_else(|| nested_claim(&self.id_token, path)));
        let mut memberships = BTreeMap::new();
        for (external, group) in &rules.group_mappings {
            *memberships.entry(*group).or_insert(false) |= groups.contains(&external.as_str());
        }
        memberships
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claims(id_token: &Value, userinfo: &Value) -> Claims {
        let object = |value: &Value| value.as_object().unwrap().clone();
        Claims {
            id_token: object(id_token),
            userinfo: object(userinfo),
        }
    }

    #[test]
    fn mfa_requires_two_kinds_of_factor_in_the_id_token() {
        let rules = ClaimRules {
            mfa_acr_values: vec!["gold".to_owned()],
            ..ClaimRules::default()
        };
        for (id_token, expected) in [
            (json!({"amr": ["mfa"]}), true),
            (json!({"amr": "mfa"}), true),
            (json!({"amr": ["pwd", "otp"]}), true),
            (json!({"acr": "gold"}), true),
            (json!({"amr": ["pwd", "pin"]}), false),
            (json!({"amr": ["otp"], "acr": "2"}), false),
            (json!({}), false),
        ] {
            assert_eq!(
                claims(&id_token, &json!({"amr": ["mfa"]})).is_mfa(&rules),
                expected,
                "{id_token}"
            );
        }
    }

    #[test]
    fn groups_are_found_under_plain_nested_and_url_names() {
        let group = PrincipalId::from_uuid(uuid::Uuid::nil());
        for (path, id_token, expected) in [
            ("groups", json!({"groups": ["ops", 7]}), true),
            ("groups", json!({"groups": "ops"}), true),
            (
                "realm_access.roles",
                json!({"realm_access": {"roles": ["ops"]}}),
                true,
            ),
            (
                "https://corp.example/groups",
                json!({"https://corp.example/groups": ["ops"]}),
                true,
            ),
            ("groups", json!({"groups": ["Ops", "devops"]}), false),
            ("groups", json!({}), false),
        ] {
            let rules = ClaimRules {
                groups_claim: Some(path.to_owned()),
                group_mappings: vec![("ops".to_owned(), group), ("sre".to_owned(), group)],
                ..ClaimRules::default()
            };
            let memberships = claims(&id_token, &json!({})).memberships(&rules);
            assert_eq!(memberships, BTreeMap::from([(group, expected)]), "{id_token}");
        }
    }

    #[test]
    fn email_verified_applies_only_to_the_address_in_the_same_claim_set() {
        let verified = json!({"email": "eve@corp.example", "email_verified": true});
        let user = claims(&verified, &json!({"email": "ada@corp.example"})).user(&ClaimRules::default());
        assert_eq!(user.email.as_deref(), Some("ada@corp.example"));
        assert!(!user.email_verified);
        assert!(
            claims(&verified, &json!({}))
                .user(&ClaimRules::default())
                .email_verified
        );
    }
}
