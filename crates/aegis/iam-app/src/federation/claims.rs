//! A provider's claims about a user, from its ID token and its userinfo endpoint.

use std::collections::BTreeMap;

use hearth_types::PrincipalId;
use serde_json::{Map, Value};

use crate::policy::provision::ExternalUser;
use crate::store::trust_records::ClaimRules;

pub(super) const DEFAULT_GROUPS_CLAIM: &str = "groups";
/// Values of the `amr` claim (authentication methods, RFC 8176), grouped by the kind of factor: knowledge,
/// possession, inherence.
const METHODS_BY_FACTOR: [&[&str]; 3] = [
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
    /// Returns a non-empty string claim. Userinfo takes precedence over the ID token.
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
        ExternalUser {
            name: String::new(),
            display_name: owned("name"),
            given_name: owned("given_name"),
            family_name: owned("family_name"),
            email: owned("email"),
            email_verified: self.is_email_verified(rules),
        }
    }

    fn is_email_verified(&self, rules: &ClaimRules) -> bool {
        // Some providers, such as Amazon Cognito, do not send flags as booleans.
        let is_true = |flag: &Value| flag == true || flag == "true" || flag == "1" || flag == 1;

        // The address and `email_verified` must come from the same claim set.
        let claims_with_email = [&self.userinfo, &self.id_token]
            .into_iter()
            .find(|claims| string_claim(claims, "email").is_some());
        if let Some(claims) = claims_with_email
            && let Some(flag) = claims.get("email_verified")
        {
            return is_true(flag);
        }

        // Without the flag, the address counts only if the provider is configured as trusted. Entra ID never
        // sends the flag, but its `xms_edov` claim can say that the tenant does not own the address's domain.
        rules.trust_email && self.id_token.get("xms_edov").is_none_or(is_true)
    }

    /// Returns whether the user passed multi-factor authentication. Userinfo is ignored, because only the ID
    /// token describes this authentication.
    pub(super) fn is_mfa(&self, rules: &ClaimRules) -> bool {
        let methods = string_values(self.id_token.get("amr"));
        let factor_count = METHODS_BY_FACTOR
            .iter()
            .filter(|factor| factor.iter().any(|method| methods.contains(method)))
            .count();
        // `acr` names the level of the authentication. Its values are specific to the provider.
        let acr = string_claim(&self.id_token, "acr");
        let has_mfa_level = acr.is_some_and(|acr| rules.mfa_acr_values.iter().any(|value| value == acr));
        methods.contains(&"mfa") || factor_count > 1 || has_mfa_level
    }

    /// Returns, for each mapped local group, whether the user belongs in it. A missing claim means no groups,
    /// because providers omit the claim for a user who has none.
    pub(super) fn memberships(&self, rules: &ClaimRules) -> BTreeMap<PrincipalId, bool> {
        let path = rules.groups_claim.as_deref().unwrap_or(DEFAULT_GROUPS_CLAIM);
        let claim = nested_claim(&self.userinfo, path).or_else(|| nested_claim(&self.id_token, path));
        let external_groups = string_values(claim);
        let mut memberships = BTreeMap::new();
        for (external_group, local_group) in &rules.group_mappings {
            // Several external groups can map to one local group. Membership in any of them suffices.
            let is_member = memberships.entry(*local_group).or_insert(false);
            *is_member |= external_groups.contains(&external_group.as_str());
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
            // Userinfo always claims MFA, and must be ignored.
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
