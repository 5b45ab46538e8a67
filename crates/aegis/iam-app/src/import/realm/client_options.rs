//! Translates the secret, the URIs and the flows of a Keycloak client.
//!
//! *Notes* tell the administrator what was not imported.

use iam_authn::wildcard;
use iam_client::wire::{ClientProtocol, ClientSettings, IdTokenAlgorithm};

use super::file::{self, Realm, is_placeholder, setting_value};
use crate::openid::client_protocol::MAX_TOKEN_LIFETIME_S;
use crate::openid::client_settings::{MAX_URIS, check_browser_uri, check_uri};
use crate::openid::clients::{Client, imported_secret};
use crate::openid::origins::origin_of;

/// Keycloak's default lifetime of access tokens.
const DEFAULT_TOKEN_LIFETIME_S: i64 = 300;

/// Returns whether `uri` is an HTTP or HTTPS origin: `SCHEME://HOST`, without a path.
fn is_bare_origin(uri: &str) -> bool {
    // The only slashes are the two after the scheme.
    uri.starts_with("http") && uri.trim_end_matches('/').matches('/').count() == 2
}

/// Returns whether the URI needs the setting `allow_http`.
fn needs_http(uri: &str) -> bool {
    let allow_http = false;
    check_browser_uri(uri, allow_http).is_err()
}

fn push_unless_full(uris: &mut Vec<String>, uri: String) -> bool {
    if !uris.contains(&uri) {
        if uris.len() >= MAX_URIS {
            return false;
        }
        uris.push(uri);
    }
    true
}

impl file::Client {
    /// Returns the value of an attribute, or an empty string if it is not set.
    fn attribute(&self, key: &str) -> String {
        setting_value(&self.attributes[key])
    }

    /// Returns a URI that is only a path relative to the client's root URL.
    fn absolute_uri(&self, uri: &str) -> String {
        if uri.starts_with('/') {
            format!("{}{uri}", self.root_url.trim_end_matches('/'))
        } else {
            uri.to_owned()
        }
    }

    /// Returns the redirect or logout URIs that can be imported, and adds a note for each of the others.
    fn browser_uris(&self, what: &str, candidates: &[String], notes: &mut Vec<String>) -> Vec<String> {
        let mut usable = Vec::new();
        // In Keycloak, `+` stands for the redirect URIs, and `-` for none.
        for uri in candidates
            .iter()
            .filter(|uri| !matches!(uri.as_str(), "" | "+" | "-"))
        {
            let mut absolute = self.absolute_uri(uri);
            // `https://app*` would also match other hosts and ports.
            if let Some(origin) = wildcard::prefix(&absolute)
                .filter(|prefix| is_bare_origin(prefix) && !prefix.ends_with(['/', ':']))
            {
                absolute = format!("{origin}/*");
                notes.push(format!(
                    "the {what} `{uri:.200}` becomes `{absolute:.200}`, on that origin only"
                ));
            }
            let allow_http = true;
            if check_browser_uri(&absolute, allow_http).is_err() {
                let advice = if uri.contains('*') {
                    "; a wildcard must end the path of an exact origin"
                } else {
                    ""
                };
                notes.push(format!("the {what} `{uri:.200}` is not imported{advice}"));
            } else if !push_unless_full(&mut usable, absolute) {
                notes.push(format!(
                    "the {what} `{uri:.200}` is not imported; the limit is {MAX_URIS}"
                ));
            }
        }
        usable
    }

    /// Sets the redirect URIs and the logout URIs.
    pub(super) fn set_browser_uris(&self, client: &mut Client, notes: &mut Vec<String>) {
        if self.standard_flow_enabled != Some(false) && !self.bearer_only {
            client.record.redirect_uris = self.browser_uris("redirect URI", &self.redirect_uris, notes);
        }
        let listed = self.attribute("post.logout.redirect.uris");
        let mut logout_uris = Vec::from_iter(listed.split("##").map(str::to_owned));
        // In Keycloak, no value or `+` means that the redirect URIs are logout URIs too.
        if logout_uris.iter().any(|uri| matches!(uri.as_str(), "" | "+")) {
            logout_uris.extend(client.record.redirect_uris.clone());
        }
        client.record.logout_uris = self.browser_uris("logout URI", &logout_uris, notes);
    }

    /// Returns the web origins. `+` stands for those of the redirect URIs, and is the default.
    fn origins(&self, notes: &mut Vec<String>) -> Vec<String> {
        let mut origins = Vec::new();
        for listed in self.web_origins.clone().unwrap_or_else(|| vec!["+".to_owned()]) {
            let candidates = match listed.as_str() {
                "" => Vec::new(),
                "+" => {
                    let uris = self.redirect_uris.iter().map(|uri| self.absolute_uri(uri));
                    uris.filter_map(|uri| origin_of(uri.trim_end_matches('*')))
                        .collect()
                }
                _ => vec![listed],
            };
            for origin in candidates {
                let allow_http = true;
                let is_valid = is_bare_origin(&origin) && check_uri(&origin, allow_http).is_ok();
                if !is_valid || !push_unless_full(&mut origins, origin.clone()) {
                    notes.push(format!("the web origin `{origin:.200}` is not imported, and is missing from `allowed-origins`"));
                }
            }
        }
        origins
    }

    fn backchannel_logout_uri(&self, notes: &mut Vec<String>) -> String {
        let uri = self.absolute_uri(&self.attribute("backchannel.logout.url"));
        let allow_http = true;
        if uri.is_empty() || (uri.starts_with("http") && check_uri(&uri, allow_http).is_ok()) {
            return uri;
        }
        notes.push(format!(
            "the back-channel logout URI `{uri:.200}` is not imported"
        ));
        String::new()
    }

    /// Returns the client's secret, if the client authenticates with one and the file has its real value.
    fn usable_secret(&self) -> Option<&str> {
        let authenticates_by_secret = self
            .client_authenticator_type
            .as_ref()
            .is_none_or(|kind| kind == "client-secret");
        if self.public_client || !authenticates_by_secret {
            return None;
        }
        self.secret.as_deref().filter(|secret| !is_placeholder(secret))
    }

    /// Returns whether Keycloak leaves most claims out of the client's access tokens.
    pub(super) fn has_lightweight_tokens(&self) -> bool {
        self.attribute("client.use.lightweight.access.token.enabled") == "true"
    }

    pub(super) fn has_custom_browser_flow(&self) -> bool {
        self.authentication_flow_binding_overrides
            .get("browser")
            .is_some_and(|flow| !setting_value(flow).is_empty())
    }

    fn has_pkce(&self) -> bool {
        !self.attribute("pkce.code.challenge.method").is_empty()
    }

    fn id_token_algorithm(&self) -> String {
        self.attribute("id.token.signed.response.alg")
    }

    /// Gives `client` its secret, and returns its settings. The client must have its browser URIs.
    pub(super) fn settings(&self, client: &mut Client, notes: &mut Vec<String>) -> ClientSettings {
        client
            .record
            .secrets
            .extend(self.usable_secret().map(imported_secret));
        let origins = self.origins(notes);
        let backchannel_uri = self.backchannel_logout_uri(notes);
        let browser_uris = client
            .record
            .redirect_uris
            .iter()
            .chain(&client.record.logout_uris);
        let uses_http = browser_uris
            .chain(&origins)
            .chain([&backchannel_uri])
            .any(|uri| !uri.is_empty() && needs_http(uri));

        let mut settings = ClientSettings::default();
        settings.allow_http = Some(uses_http);
        settings.allowed_origins = Some(origins);
        settings.backchannel_logout_uri = Some(backchannel_uri);
        settings.require_pkce = Some(self.public_client || self.has_pkce());
        settings.first_party = Some(!self.consent_required);
        settings.device_flow = Some(self.attribute("oauth2.device.authorization.grant.enabled") == "true");
        settings.client_credentials =
            Some(self.service_accounts_enabled && !self.public_client && !self.bearer_only);
        settings.id_token_algorithm =
            (self.id_token_algorithm() == "ES256").then_some(IdTokenAlgorithm::Es256);
        self.note_unsupported_features(notes);
        settings
    }

    /// Returns the further settings, without scopes and roles. Keycloak allows every client what browser
    /// applications expect.
    pub(super) fn protocol_settings(
        &self,
        realm: &Realm,
        client: &Client,
        notes: &mut Vec<String>,
    ) -> ClientProtocol {
        let own_lifetime_s = self.attribute("access.token.lifespan").parse::<i64>().ok();
        let realm_lifetime_s = setting_value(&realm.access_token_lifespan).parse().ok();
        let lifetime_s = own_lifetime_s
            .or(realm_lifetime_s)
            .unwrap_or(DEFAULT_TOKEN_LIFETIME_S);
        let valid_lifetime_s = u64::try_from(lifetime_s)
            .ok()
            .filter(|seconds| (1..=MAX_TOKEN_LIFETIME_S).contains(seconds));
        if valid_lifetime_s.is_none() {
            notes.push(format!("its tokens last as long as the cluster's; `exp` is at most {MAX_TOKEN_LIFETIME_S} seconds away"));
        }
        let mut browser_uris = client
            .record
            .redirect_uris
            .iter()
            .chain(&client.record.logout_uris);

        let mut protocol = ClientProtocol::default();
        protocol.access_token_lifetime_s = valid_lifetime_s;
        protocol.allow_wildcard_redirects = Some(browser_uris.any(|uri| wildcard::prefix(uri).is_some()));
        protocol.allow_fragment_response = Some(true);
        protocol.silent_sign_in = Some(true);
        protocol
    }

    fn note_unsupported_features(&self, notes: &mut Vec<String>) {
        notes.extend(self.unkept_settings());
        let mut note = |text: &str| notes.push(text.to_owned());
        if self.usable_secret().is_none() && !self.public_client {
            note("the file has no usable secret; run `hearth iam client rotate-secret` or `set-keys`");
        }
        if self.public_client && !self.has_pkce() {
            note("must use PKCE");
        }
        if self.implicit_flow_enabled {
            note("the implicit flow is not supported");
        }
        if self.direct_access_grants_enabled {
            note("the password grant is not supported");
        }
        if self.authorization_services_enabled {
            note("authorization services are not imported");
        }
        if !matches!(self.id_token_algorithm().as_str(), "" | "RS256") {
            note("at the realm's paths, its tokens have the `alg` RS256");
        }
    }
}
