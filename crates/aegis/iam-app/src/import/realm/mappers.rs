//! Translates Keycloak's protocol mappers into the claims and audiences of a client scope.
//!
//! A mapper that cannot be translated is left out, so tokens say less than Keycloak's and never more. The
//! exception is a mapper that replaces or removes something: without it, the client must not get tokens.

use std::collections::BTreeSet;

use iam_client::wire::{ClaimTarget, ClaimType, ScopeClaim};
use serde_json::Value;

use super::file::{Mapper, is_openid_connect, setting_value};
use crate::openid::claim_sources::{MAX_CLAIMS, convert};
use crate::openid::client_scopes::check_scope_claim;
use crate::openid::client_settings::{MAX_URIS, checked_audience};

/// The members of the claim `address`, each with the usual name of its attribute.
const ADDRESS_PARTS: [(&str, &str); 6] = [
    ("street_address", "street"),
    ("locality", "locality"),
    ("region", "region"),
    ("postal_code", "postal_code"),
    ("country", "country"),
    ("formatted", "formatted"),
];

/// A mapper has no equivalent in Aegis, or exceeds a limit.
struct Untranslatable;

/// What mappers do besides adding claims and audiences. It concerns every client that has them.
#[derive(Clone, Default)]
pub(super) struct MapperEffects {
    /// Access tokens have `sub`. Those of Aegis always do.
    pub(super) adds_subject: bool,
    /// The names of the claims that list roles.
    pub(super) role_claims: BTreeSet<String>,
    /// The mappers that give every token a role.
    pub(super) fixed_roles: Vec<String>,
    /// The mappers that replace the subject or a role.
    pub(super) replacements: Vec<String>,
}

impl MapperEffects {
    pub(super) fn merge(&mut self, other: &Self) {
        self.adds_subject |= other.adds_subject;
        self.role_claims.extend(other.role_claims.iter().cloned());
        self.fixed_roles.extend(other.fixed_roles.iter().cloned());
        self.replacements.extend(other.replacements.iter().cloned());
    }
}

/// The result of translating the mappers of one client scope or client.
#[derive(Default)]
pub(super) struct Translation {
    pub(super) claims: Vec<ScopeClaim>,
    pub(super) audiences: Vec<String>,
    pub(super) effects: MapperEffects,
    /// Keycloak grants such a scope only to the members of an organization.
    pub(super) is_for_organizations: bool,
    pub(super) notes: Vec<String>,
}

impl Mapper {
    fn setting(&self, key: &str) -> String {
        setting_value(&self.config[key])
    }

    fn is_set(&self, key: &str) -> bool {
        self.setting(key) == "true"
    }

    pub(super) fn claim_name(&self) -> String {
        self.setting("claim.name")
    }

    /// Returns the audience that an audience mapper adds.
    pub(super) fn audience(&self) -> String {
        let client = self.setting("included.client.audience");
        if client.is_empty() {
            self.setting("included.custom.audience")
        } else {
            client
        }
    }

    /// Returns the tokens that get the claim. Without a setting of its own, userinfo follows the ID token.
    fn targets(&self) -> Vec<ClaimTarget> {
        let is_in_id_token = self.is_set("id.token.claim");
        let is_in_userinfo = match self.config["userinfo.token.claim"] {
            Value::Null => is_in_id_token,
            _ => self.is_set("userinfo.token.claim"),
        };
        let targets = [
            (ClaimTarget::Id, is_in_id_token),
            (ClaimTarget::Access, self.is_set("access.token.claim")),
            (ClaimTarget::Userinfo, is_in_userinfo),
        ];
        targets
            .into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(target, _)| target)
            .collect()
    }

    /// Like [`Self::targets`], for the mappers that Keycloak does not apply to userinfo.
    fn token_targets(&self) -> Vec<ClaimTarget> {
        let mut targets = self.targets();
        targets.retain(|target| *target != ClaimTarget::Userinfo);
        targets
    }

    /// Like [`Self::targets`], for the mappers that apply only to access tokens, and do so by default.
    fn access_target(&self) -> Vec<ClaimTarget> {
        let is_enabled = self.config["access.token.claim"].is_null() || self.is_set("access.token.claim");
        Vec::from_iter(is_enabled.then_some(ClaimTarget::Access))
    }

    /// Returns the type to convert to, unless the source's values have it anyway.
    fn value_type(&self, source_type: ClaimType) -> Option<ClaimType> {
        let value_type = match self.setting("jsonType.label").as_str() {
            "String" => ClaimType::String,
            "long" | "int" => ClaimType::Integer,
            "boolean" => ClaimType::Boolean,
            "JSON" => ClaimType::Json,
            _ => source_type,
        };
        (value_type != source_type).then_some(value_type)
    }

    /// Returns the mapper's claim, with text from `source`.
    fn claim(&self, source: &str) -> ScopeClaim {
        let mut claim = ScopeClaim::new(self.claim_name(), source.to_owned());
        claim.tokens = self.targets();
        claim.value_type = self.value_type(ClaimType::String);
        claim
    }
}

fn fixed_claim(name: &str, source: &str, tokens: Vec<ClaimTarget>) -> ScopeClaim {
    let mut claim = ScopeClaim::new(name.to_owned(), source.to_owned());
    claim.tokens = tokens;
    claim
}

/// Translates the mappers of one realm.
pub(super) struct Translator<'a> {
    pub(super) realm: &'a str,
    /// The attributes that at least one group of the realm has.
    pub(super) group_attributes: BTreeSet<&'a str>,
}

impl Translator<'_> {
    pub(super) fn translate(&self, mappers: &[Mapper]) -> Translation {
        let mut translation = Translation::default();
        for mapper in mappers
            .iter()
            .filter(|mapper| is_openid_connect(mapper.protocol.as_deref()))
        {
            if self.translate_mapper(mapper, &mut translation).is_err() {
                let claim = match mapper.protocol_mapper.as_str() {
                    "oidc-audience-mapper" => "aud".to_owned(),
                    "oidc-amr-mapper" => "amr".to_owned(),
                    "oidc-nonce-backwards-compatible-mapper" => "nonce".to_owned(),
                    _ => mapper.claim_name(),
                };
                let mut note = format!(
                    "the mapper `{:.60}` ({:.60}) is not imported",
                    mapper.name, mapper.protocol_mapper
                );
                if !claim.is_empty() {
                    note.push_str(&format!(", so tokens lack its `{claim:.100}`"));
                }
                translation.notes.push(note);
            }
        }
        translation
    }

    /// Adds a claim, unless it is for no token. Fails if it is invalid or the limit is reached.
    fn add(&self, translation: &mut Translation, mut claim: ScopeClaim) -> Result<(), Untranslatable> {
        match claim.tokens.len() {
            0 => return Ok(()),
            // An empty list stands for all three.
            3 => claim.tokens.clear(),
            _ => {}
        }
        if check_scope_claim(Some(self.realm), &claim).is_err() || translation.claims.len() >= MAX_CLAIMS {
            return Err(Untranslatable);
        }
        translation.claims.push(claim);
        Ok(())
    }

    fn translate_mapper(&self, mapper: &Mapper, translation: &mut Translation) -> Result<(), Untranslatable> {
        let kind = mapper.protocol_mapper.as_str();
        let claim = match kind.trim_start_matches("oidc-").trim_end_matches("-mapper") {
            "sub" => {
                translation.effects.adds_subject |= mapper.is_set("access.token.claim");
                return Ok(());
            }
            "organization-membership" => {
                translation.is_for_organizations = true;
                return Ok(());
            }
            "hardcoded-role" => {
                translation.effects.fixed_roles.push(mapper.name.clone());
                return Ok(());
            }
            "role-name" | "sha256-pairwise-sub" => {
                translation.effects.replacements.push(mapper.name.clone());
                return Ok(());
            }
            "address" => return self.add_address(mapper, translation),
            "audience" => return self.add_audience(mapper, translation),
            "usermodel-attribute" | "usermodel-property" => return self.add_user_field(mapper, translation),
            "usermodel-realm-role" => {
                let claim = role_claim(mapper, "realm-roles", "usermodel.realmRoleMapping.rolePrefix")?;
                translation.effects.role_claims.insert(claim.name.clone());
                claim
            }
            "usermodel-client-role" => {
                let source = format!(
                    "client-roles:{}",
                    mapper.setting("usermodel.clientRoleMapping.clientId")
                );
                let claim = role_claim(
                    mapper,
                    source.trim_end_matches(':'),
                    "usermodel.clientRoleMapping.rolePrefix",
                )?;
                translation.effects.role_claims.insert(claim.name.clone());
                claim
            }
            "acr" => fixed_claim("acr", "auth-level", mapper.token_targets()),
            "allowed-origins" => fixed_claim("allowed-origins", "web-origins", mapper.access_target()),
            "audience-resolve" => fixed_claim("aud", "role-clients", mapper.access_target()),
            "full-name" => fixed_claim("name", "full-name", mapper.targets()),
            "session-state" => fixed_claim("session_state", "session-id", mapper.targets()),
            "group-membership" if mapper.is_set("full.path") => mapper.claim("group-paths"),
            "group-membership" => mapper.claim("group-names"),
            "hardcoded-claim" => constant_claim(mapper)?,
            "usersessionmodel-note" => session_note_claim(mapper)?,
            _ => return Err(Untranslatable),
        };
        self.add_unless_subject(mapper, translation, claim)
    }

    /// Like [`Self::add`], but notes a claim that would replace `sub` or `azp`.
    fn add_unless_subject(
        &self,
        mapper: &Mapper,
        translation: &mut Translation,
        claim: ScopeClaim,
    ) -> Result<(), Untranslatable> {
        let effects = &mut translation.effects;
        match (claim.name.as_str(), claim.source.as_str()) {
            _ if claim.tokens.is_empty() => {}
            ("sub", "id") => effects.adds_subject |= claim.tokens.contains(&ClaimTarget::Access),
            ("sub" | "azp", _) => effects.replacements.push(mapper.name.clone()),
            ("aud", source) if source != "role-clients" => {
                let note = format!(
                    "the mapper `{:.60}` adds to `aud` instead of replacing it",
                    mapper.name
                );
                translation.notes.push(note);
                return self.add(translation, claim);
            }
            _ => return self.add(translation, claim),
        }
        Ok(())
    }

    fn add_address(&self, mapper: &Mapper, translation: &mut Translation) -> Result<(), Untranslatable> {
        for (member, usual_attribute) in ADDRESS_PARTS {
            let configured = mapper.setting(&format!("user.attribute.{usual_attribute}"));
            let attribute = if configured.is_empty() {
                usual_attribute
            } else {
                &configured
            };
            let claim = fixed_claim(
                &format!("address.{member}"),
                &format!("attribute:{attribute}"),
                mapper.targets(),
            );
            self.add(translation, claim)?;
        }
        Ok(())
    }

    fn add_audience(&self, mapper: &Mapper, translation: &mut Translation) -> Result<(), Untranslatable> {
        let audience = checked_audience(&mapper.audience()).map_err(|_| Untranslatable)?;
        if mapper.is_set("access.token.claim") {
            if translation.audiences.len() >= MAX_URIS {
                return Err(Untranslatable);
            }
            translation.audiences.push(audience.clone());
        }
        let id_target = Vec::from_iter(mapper.is_set("id.token.claim").then_some(ClaimTarget::Id));
        self.add(
            translation,
            fixed_claim("aud", &format!("text:{audience}"), id_target),
        )
    }

    /// Translates a mapper that copies a built-in property or a custom attribute of the user into a claim.
    fn add_user_field(&self, mapper: &Mapper, translation: &mut Translation) -> Result<(), Untranslatable> {
        let field = mapper.setting("user.attribute");
        let is_property = mapper.protocol_mapper == "oidc-usermodel-property-mapper";
        let is_list = mapper.is_set("multivalued") && !is_property;
        let source = match field.as_str() {
            // Aegis has no list of these.
            "username" | "email" | "firstName" | "lastName" if is_list => return Err(Untranslatable),
            "username" => "username".to_owned(),
            "email" => "email-address".to_owned(),
            "firstName" => "given-name".to_owned(),
            "lastName" => "family-name".to_owned(),
            "id" if is_property => "id".to_owned(),
            "emailVerified" if is_property => "email-verified".to_owned(),
            _ if is_property => return Err(Untranslatable),
            _ if is_list => format!("attributes:{field}"),
            _ => format!("attribute:{field}"),
        };
        let mut claim = mapper.claim(&source);
        if source == "email-verified" {
            claim.value_type = mapper.value_type(ClaimType::Boolean);
        }
        if self.group_attributes.contains(field.as_str()) && !claim.tokens.is_empty() {
            let note = format!(
                "the claim `{:.100}` lacks the values of groups' attributes",
                claim.name
            );
            translation.notes.push(note);
        }
        self.add_unless_subject(mapper, translation, claim)
    }
}

fn role_claim(mapper: &Mapper, source: &str, prefix_key: &str) -> Result<ScopeClaim, Untranslatable> {
    let mut claim = mapper.claim(source);
    // Keycloak would pick an arbitrary one of the user's roles.
    if !mapper.is_set("multivalued") && !claim.tokens.is_empty() {
        return Err(Untranslatable);
    }
    claim.prefix = Some(mapper.setting(prefix_key)).filter(|prefix| !prefix.is_empty());
    Ok(claim)
}

fn constant_claim(mapper: &Mapper) -> Result<ScopeClaim, Untranslatable> {
    let mut claim = mapper.claim("");
    let no_prefix = "";
    claim.source = match convert(
        mapper.setting("claim.value").into(),
        no_prefix,
        claim.value_type.take(),
    ) {
        Value::Null => return Err(Untranslatable),
        Value::String(text) if !text.is_empty() => format!("text:{text}"),
        other => format!("json:{other}"),
    };
    Ok(claim)
}

fn session_note_claim(mapper: &Mapper) -> Result<ScopeClaim, Untranslatable> {
    let note = mapper.setting("user.session.note");
    let mut claim = match note.as_str() {
        "AUTH_TIME" => {
            let mut claim = mapper.claim("auth-time");
            claim.value_type = mapper.value_type(ClaimType::Integer);
            claim
        }
        "client_id" | "clientId" => mapper.claim("service-client-id"),
        "clientHost" | "clientAddress" => mapper.claim("service-address"),
        _ => return Err(Untranslatable),
    };
    // Whatever the mapper says, Keycloak's userinfo has neither a service account's notes nor a claim named
    // `auth_time`.
    if note != "AUTH_TIME" || claim.name == "auth_time" {
        claim.tokens = mapper.token_targets();
    }
    Ok(claim)
}
