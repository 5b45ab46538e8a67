//! The settings of an OAuth client: validation, display, and who may sign in to it.
//!
//! With *forward auth*, a reverse proxy lets Aegis sign users in for an application that cannot do so itself.
//! A client's *service groups* decide the claims of the tokens that the client obtains for itself.

use feature_tables::tables::aegis::CLIENT_SCOPES;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::redirect::{self, RedirectError};
use iam_authn::wildcard;
use iam_authz::Subject;
use iam_client::wire::{ClaimMapping, ClientProtocol, ClientSettings, ClientView, OAuthClient, RoleMapping};
use iam_client::{CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE, DNS_KEYS_AUDIENCE, Snapshot};

use super::claim_sources::{ClaimSyntax, MAX_CLAIMS, came_with_client_scopes};
use super::clients::Client;
use super::origins::origin_of;
use crate::errors::{invalid, no_such};
use crate::policy::paths::find_group;
use crate::policy::provision::clean_text;
use crate::store::RESTRICTED_VERSION;
use crate::store::openid_records::AuthenticationEvent;

/// Maximum length of each list of URIs, origins or audiences.
pub(crate) const MAX_URIS: usize = 20;
const MAX_GROUPS: usize = 100;
/// Maximum length of the lists of required and allowed roles. An import expands composite roles into them.
pub(crate) const MAX_ROLES: usize = 1000;

/// Why a user may not sign in to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AccessError {
    #[error("you are not in a group that may use this application")]
    NotInGroup,
    #[error("this application requires two-factor authentication")]
    MfaRequired,
}

pub(super) fn check_count(count: usize, limit: usize, what: &str) -> Result<(), ApiError> {
    if count > limit {
        return Err(invalid(format!("an OAuth client has at most {limit} {what}")));
    }
    Ok(())
}

/// Fails until the cluster can no longer roll back to a release without client scopes and realms.
pub(crate) fn require_client_scopes(snapshot: &Snapshot) -> Result<(), ApiError> {
    CLIENT_SCOPES
        .require(snapshot.feature_level())
        .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))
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

/// Resolves names as [`group_id`] does, and returns the IDs in order and without duplicates.
pub(super) fn group_ids(
    snapshot: &Snapshot,
    names: &[String],
    current: &[PrincipalId],
) -> Result<Vec<PrincipalId>, ApiError> {
    let ids = names.iter().map(|name| group_id(snapshot, name, current));
    let mut ids = ids.collect::<Result<Vec<_>, _>>()?;
    ids.sort();
    ids.dedup();
    Ok(ids)
}

/// Returns a group's name. A deleted group has none, and is shown as its ID.
pub(crate) fn group_name(snapshot: &Snapshot, id: PrincipalId) -> String {
    snapshot.name_of(id).map_or_else(|| id.to_string(), str::to_owned)
}

pub(crate) fn checked_audience(text: &str) -> Result<String, ApiError> {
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
                ClaimSyntax::Standard.check(&claim.name, &claim.source)?;
                if came_with_client_scopes(&claim.source) {
                    require_client_scopes(snapshot)?;
                }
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

    /// Applies the fields that are set in `settings` and `protocol`, then validates the whole client.
    pub(crate) fn apply(
        &mut self,
        snapshot: &Snapshot,
        settings: &ClientSettings,
        protocol: &ClientProtocol,
    ) -> Result<(), ApiError> {
        self.apply_protocol(snapshot, protocol)?;
        if let Some(names) = &settings.default_scopes {
            self.set_default_scopes(names)?;
        }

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
            record.allowed_groups = group_ids(snapshot, names, &record.allowed_groups)?;
        }
        if let Some(origins) = &settings.allowed_origins {
            check_count(origins.len(), MAX_URIS, "allowed origins")?;
            let check =
                |text: &String| check_uri(text, options.allow_http).and_then(|()| checked_origin(text));
            options.allowed_origins = origins.iter().map(check).collect::<Result<_, _>>()?;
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
        for uri in record.redirect_uris.iter().chain(&record.logout_uris) {
            if wildcard::prefix(uri).is_some() && !self.tokens.protocol.browser.allow_wildcard_redirects {
                return Err(invalid(format!("`{uri:.200}` has a wildcard")).hint(
                    "register exact URIs, or set `allow_wildcard_redirects` (--allow-wildcard-redirects)",
                ));
            }
            check_browser_uri(uri, options.allow_http)?;
        }
        if let Some(uri) = &options.backchannel_logout_uri {
            check_uri(uri, options.allow_http)?;
        }
        Ok(())
    }

    /// Returns the client as the API shows it.
    pub(crate) fn view(&self, snapshot: &Snapshot) -> OAuthClient {
        let record = self.record.clone();
        let options = self.options.clone();
        let group_name = |id: &PrincipalId| group_name(snapshot, *id);
        let mut settings = ClientSettings::default();
        settings.id_token_algorithm = Some(options.algorithm);
        settings.require_pkce = Some(options.require_pkce);
        settings.require_mfa = Some(record.require_mfa);
        settings.first_party = Some(options.first_party);
        settings.device_flow = Some(options.device_flow);
        settings.allow_http = Some(options.allow_http);
        settings.allowed_groups = Some(record.allowed_groups.iter().map(group_name).collect());
        settings.allowed_origins = Some(options.allowed_origins);
        settings.default_scopes = Some(self.default_scopes().map(str::to_owned).collect());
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
        view.protocol = self.protocol_view(snapshot);
        view.needs_new_import = self.needs_new_import();
        view
    }

    /// Checks that the user, authenticated as `proof` describes, may currently use the client.
    pub(super) fn check_access(
        &self,
        snapshot: &Snapshot,
        user: PrincipalId,
        proof: &AuthenticationEvent,
    ) -> Result<(), AccessError> {
        // These are the user and all of the user's groups, direct or not.
        let subjects = snapshot
            .world()
            .subjects_of(&Subject::User(user))
            .unwrap_or_default();
        let is_in = |group: &PrincipalId| subjects.contains(&Subject::Group(*group));
        // An empty list allows every user.
        let allowed = &self.record.allowed_groups;
        let is_allowed = allowed.is_empty() || allowed.iter().any(is_in);
        let is_in_realm = match &self.realm {
            Some(realm) => is_in(&realm.record.users),
            None => self.tokens.protocol.realm.is_none(),
        };
        if !is_allowed || !is_in_realm {
            return Err(AccessError::NotInGroup);
        }
        if self.record.require_mfa && !proof.is_mfa() {
            return Err(AccessError::MfaRequired);
        }
        Ok(())
    }
}

pub(crate) fn check_uri(uri: &str, allow_http: bool) -> Result<(), ApiError> {
    uri_result(redirect::check(uri), allow_http)
}

/// Checks a redirect URI or a logout URI, which may end in a wildcard.
pub(crate) fn check_browser_uri(uri: &str, allow_http: bool) -> Result<(), ApiError> {
    match wildcard::prefix(uri) {
        Some(prefix) => uri_result(wildcard::check_prefix(prefix), allow_http),
        None => check_uri(uri, allow_http),
    }
}

fn uri_result(result: Result<(), RedirectError>, allow_http: bool) -> Result<(), ApiError> {
    match result {
        Ok(()) => Ok(()),
        Err(RedirectError::Insecure(_)) if allow_http => Ok(()),
        Err(error @ RedirectError::Insecure(_)) => {
            Err(invalid(error.to_string()).hint("if the network is trusted, set `allow_http` (--allow-http)"))
        }
        Err(error) => Err(invalid(error.to_string())),
    }
}
