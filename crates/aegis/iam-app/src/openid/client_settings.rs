//! The settings of an OAuth client: validation, display, and who may sign in to it.
//!
//! With *forward auth*, a reverse proxy lets Aegis sign users in for an application that cannot do so itself.
//! A client's *service groups* decide the claims of the tokens that the client obtains for itself.

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::redirect::{self, RedirectError};
use iam_authz::Subject;
use iam_client::wire::{ClaimMapping, ClientSettings, ClientView, OAuthClient, RoleMapping};
use iam_client::{CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE, DNS_KEYS_AUDIENCE, Snapshot};

use super::clients::Client;
use super::custom_claims::{MAX_CLAIMS, check_claim};
use super::origins::origin_of;
use super::scopes::Scopes;
use crate::errors::{invalid, no_such};
use crate::policy::paths::find_group;
use crate::policy::provision::clean_text;
use crate::store::RESTRICTED_VERSION;
use crate::store::openid_records::AuthenticationEvent;

/// Maximum length of each list of URIs, origins or audiences.
pub(crate) const MAX_URIS: usize = 20;
const MAX_GROUPS: usize = 100;
/// The scopes that a client can get by default. `openid` and `offline_access` are not among them: they change
/// which tokens are issued, so a client must request them itself.
const CLAIM_SCOPES: [&str; 3] = ["profile", "email", "groups"];

/// Why a user may not sign in to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AccessError {
    #[error("you are not in a group that may use this application")]
    NotInGroup,
    #[error("this application requires two-factor authentication")]
    MfaRequired,
}

fn check_count(count: usize, limit: usize, what: &str) -> Result<(), ApiError> {
    if count > limit {
        return Err(invalid(format!("an OAuth client has at most {limit} {what}")));
    }
    Ok(())
}

fn checked_origin(text: &str) -> Result<String, ApiError> {
    // The only slashes of a bare origin are the two after its scheme.
    let is_bare = text.trim_end_matches('/').matches('/').count() == 2 && !text.contains('?');
    match origin_of(text) {
        Some(origin) if is_bare => Ok(origin),
        _ => Err(invalid(format!("`{text:.100}` is not an origin"))
            .hint("use https://HOST or https://HOST:PORT, without a path")),
    }
}

/// Resolves a group name for a setting that currently holds the groups `current`.
///
/// A client's view shows a deleted group as its ID. A caller may send that view back unchanged, so the ID of
/// a group in `current` is accepted as well.
fn group_id(snapshot: &Snapshot, name: &str, current: &[PrincipalId]) -> Result<PrincipalId, ApiError> {
    let current_id = || name.parse().ok().filter(|id| current.contains(id));
    find_group(snapshot, name)
        .map(|(id, _)| id)
        .or_else(current_id)
        .ok_or_else(|| no_such("group", name))
}

fn checked_audience(text: &str) -> Result<String, ApiError> {
    if [DEFAULT_AUDIENCE, CREDENTIALS_AUDIENCE, DNS_KEYS_AUDIENCE].contains(&text.trim()) {
        return Err(invalid(format!("the audience `{text}` is the cluster's own"))
            .hint("use a service account to call the cluster's API"));
    }
    clean_text("audience", Some(text))?.ok_or_else(|| invalid("an audience cannot be empty"))
}

fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

impl Client {
    /// Applies the settings that decide which tokens the client gets and what they contain.
    fn apply_token_settings(
        &mut self,
        snapshot: &Snapshot,
        settings: &ClientSettings,
    ) -> Result<(), ApiError> {
        let tokens = &mut self.tokens;
        tokens.client_credentials = settings.client_credentials.unwrap_or(tokens.client_credentials);
        if let Some(audiences) = &settings.audiences {
            check_count(audiences.len(), MAX_URIS, "audiences")?;
            tokens.audiences = audiences
                .iter()
                .map(|text| checked_audience(text))
                .collect::<Result<_, _>>()?;
        }
        if let Some(names) = &settings.service_groups {
            check_count(names.len(), MAX_GROUPS, "service groups")?;
            let find = |name: &String| group_id(snapshot, name, &tokens.service_groups);
            tokens.service_groups = names.iter().map(find).collect::<Result<_, _>>()?;
        }
        if let Some(roles) = &settings.roles {
            check_count(roles.len(), MAX_GROUPS, "roles")?;
            let current_groups: Vec<_> = tokens.roles.iter().map(|(_, group)| *group).collect();
            tokens.roles.clear();
            for mapping in roles {
                let role = clean_text("role", Some(&mapping.role))?
                    .ok_or_else(|| invalid("a role cannot be empty"))?;
                let group = group_id(snapshot, &mapping.group, &current_groups)?;
                tokens.roles.push((role, group));
            }
        }
        if let Some(claims) = &settings.claims {
            check_count(claims.len(), MAX_CLAIMS, "custom claims")?;
            for claim in claims {
                check_claim(&claim.name, &claim.source)?;
            }
            tokens.claims = claims
                .iter()
                .map(|claim| (claim.name.clone(), claim.source.clone()))
                .collect();
        }
        Ok(())
    }

    /// Applies the forward auth URL; an empty one turns forward auth off. An unchanged URL is validated
    /// again, because `allow_http` may have changed.
    fn apply_forward_auth(&mut self, settings: &ClientSettings) -> Result<(), ApiError> {
        let current_url = self.tokens.forward_auth_url.as_deref();
        self.tokens.forward_auth_url = match settings.forward_auth_url.as_deref().or(current_url) {
            None | Some("") => None,
            Some(url) => {
                check_uri(url, self.options.allow_http)?;
                Some(checked_origin(url)?)
            }
        };
        Ok(())
    }

    /// Refuses the flows that depend on a client secret if the client is public.
    fn check_confidential_flows(&self) -> Result<(), ApiError> {
        let tokens = &self.tokens;
        if self.record.public && (tokens.client_credentials || tokens.forward_auth_url.is_some()) {
            return Err(invalid(
                "a public client can use neither client credentials nor forward auth",
            ));
        }
        Ok(())
    }

    /// Applies the fields that are set in `settings`, then validates the whole client.
    pub(crate) fn apply(&mut self, snapshot: &Snapshot, settings: &ClientSettings) -> Result<(), ApiError> {
        let record = &mut self.record;
        let options = &mut self.options;
        options.algorithm = settings.id_token_algorithm.unwrap_or(options.algorithm);
        options.require_pkce = settings.require_pkce.unwrap_or(options.require_pkce);
        options.first_party = settings.first_party.unwrap_or(options.first_party);
        options.device_flow = settings.device_flow.unwrap_or(options.device_flow);
        options.allow_http = settings.allow_http.unwrap_or(options.allow_http);
        record.require_mfa = settings.require_mfa.unwrap_or(record.require_mfa);
        if record.public && !options.require_pkce {
            return Err(invalid(
                "a public client always requires PKCE, because it has no secret",
            ));
        }

        if let Some(names) = &settings.allowed_groups {
            check_count(names.len(), MAX_GROUPS, "allowed groups")?;
            let find = |name: &String| group_id(snapshot, name, &record.allowed_groups);
            let mut groups = names.iter().map(find).collect::<Result<Vec<PrincipalId>, _>>()?;
            groups.sort();
            groups.dedup();
            record.allowed_groups = groups;
        }
        if let Some(origins) = &settings.allowed_origins {
            check_count(origins.len(), MAX_URIS, "allowed origins")?;
            let check =
                |text: &String| check_uri(text, options.allow_http).and_then(|()| checked_origin(text));
            options.allowed_origins = origins.iter().map(check).collect::<Result<_, _>>()?;
        }
        if let Some(scopes) = &settings.default_scopes {
            if let Some(unsupported) = scopes
                .iter()
                .find(|scope| !CLAIM_SCOPES.contains(&scope.as_str()))
            {
                return Err(invalid(format!("`{unsupported:.60}` cannot be a default scope"))
                    .hint("use profile, email or groups"));
            }
            options.default_scopes = Scopes::parse(&scopes.join(" ")).to_string();
        }
        if let Some(uri) = &settings.backchannel_logout_uri {
            // An empty URI turns back-channel logout off.
            if !uri.is_empty() && origin_of(uri).is_none() {
                return Err(invalid(
                    "the back-channel logout URI must be an https:// or http:// URL",
                ));
            }
            options.backchannel_logout_uri = if uri.is_empty() { None } else { Some(uri.clone()) };
        }

        // An older build would ignore `allowed_groups` and `require_mfa`, and let every user in. This format
        // version makes such a build reject the record instead.
        record.v = RESTRICTED_VERSION;

        self.check_uris()?;
        self.apply_token_settings(snapshot, settings)?;
        self.apply_forward_auth(settings)?;
        self.check_confidential_flows()
    }

    fn check_uris(&self) -> Result<(), ApiError> {
        let Self { record, options, .. } = self;
        check_count(record.redirect_uris.len(), MAX_URIS, "redirect URIs")?;
        check_count(record.logout_uris.len(), MAX_URIS, "logout URIs")?;
        let browser_uris = record.redirect_uris.iter().chain(&record.logout_uris);
        for uri in browser_uris.chain(&options.backchannel_logout_uri) {
            check_uri(uri, options.allow_http)?;
        }
        Ok(())
    }

    /// Returns the client as the API shows it.
    pub(crate) fn view(&self, snapshot: &Snapshot) -> OAuthClient {
        let record = self.record.clone();
        let options = self.options.clone();
        // A deleted group has no name, and is shown as its ID.
        let group_name = |id: &PrincipalId| {
            snapshot
                .name_of(*id)
                .map_or_else(|| id.to_string(), str::to_owned)
        };
        let mut settings = ClientSettings::default();
        settings.id_token_algorithm = Some(options.algorithm);
        settings.require_pkce = Some(options.require_pkce);
        settings.require_mfa = Some(record.require_mfa);
        settings.first_party = Some(options.first_party);
        settings.device_flow = Some(options.device_flow);
        settings.allow_http = Some(options.allow_http);
        settings.allowed_groups = Some(record.allowed_groups.iter().map(group_name).collect());
        settings.allowed_origins = Some(options.allowed_origins);
        settings.default_scopes = Some(
            Scopes::parse(&options.default_scopes)
                .iter()
                .map(str::to_owned)
                .collect(),
        );
        settings.backchannel_logout_uri = Some(options.backchannel_logout_uri.unwrap_or_default());

        // The CLI of an earlier release (commit 2da93797) rejects settings that it does not know. The
        // following settings are newer, so each is omitted unless it is used.
        let tokens = self.tokens.clone();
        settings.audiences = non_empty(tokens.audiences);
        settings.client_credentials = tokens.client_credentials.then_some(true);
        settings.service_groups = non_empty(tokens.service_groups.iter().map(group_name).collect());
        let roles = tokens
            .roles
            .into_iter()
            .map(|(role, group)| RoleMapping::new(role, group_name(&group)));
        settings.roles = non_empty(roles.collect());
        let claims = tokens
            .claims
            .into_iter()
            .map(|(name, source)| ClaimMapping::new(name, source));
        settings.claims = non_empty(claims.collect());
        settings.forward_auth_url = tokens.forward_auth_url;

        let client = ClientView {
            name: record.name,
            public: record.public,
            redirect_uris: record.redirect_uris,
            logout_uris: record.logout_uris,
            created_ms: record.created_ms,
        };
        let mut view = OAuthClient::new(client, settings);
        self.id().clone_into(&mut view.client_id);
        view.has_old_secret = record.secrets.len() > 1;
        view
    }

    /// Returns the scopes to grant for a request. A request without any known scope gets a default set (RFC
    /// 6749 section 3.3).
    pub(super) fn scopes(&self, requested: &str) -> Scopes {
        let has_no_known_scope = Scopes::parse(requested) == Scopes::default();
        let requested = if has_no_known_scope {
            "profile email"
        } else {
            requested
        };
        Scopes::parse(requested).union(Scopes::parse(&self.options.default_scopes))
    }

    /// Checks that the user, authenticated as `proof` describes, may currently use the client.
    pub(super) fn check_access(
        &self,
        snapshot: &Snapshot,
        user: PrincipalId,
        proof: &AuthenticationEvent,
    ) -> Result<(), AccessError> {
        // An empty list allows every user.
        let allowed = &self.record.allowed_groups;
        if !allowed.is_empty() {
            // These are the user and all of the user's groups, direct or not.
            let subjects = snapshot
                .world()
                .subjects_of(&Subject::User(user))
                .unwrap_or_default();
            if !allowed
                .iter()
                .any(|group| subjects.contains(&Subject::Group(*group)))
            {
                return Err(AccessError::NotInGroup);
            }
        }
        if self.record.require_mfa && !proof.is_mfa() {
            return Err(AccessError::MfaRequired);
        }
        Ok(())
    }
}

pub(crate) fn check_uri(uri: &str, allow_http: bool) -> Result<(), ApiError> {
    match redirect::check(uri) {
        Ok(()) => Ok(()),
        Err(RedirectError::Insecure(_)) if allow_http => Ok(()),
        Err(error @ RedirectError::Insecure(_)) => {
            Err(invalid(error.to_string()).hint("if the network is trusted, set `allow_http` (--allow-http)"))
        }
        Err(error) => Err(invalid(error.to_string())),
    }
}
