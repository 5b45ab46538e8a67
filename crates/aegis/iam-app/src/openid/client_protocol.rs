//! The further settings of an OAuth client: its realm, token format and client scopes, and what browser
//! applications expect.

use hearth_service::error::ApiError;
use iam_client::Snapshot;
use iam_client::wire::{ClientProtocol, ScopeAssignment, TokenFormat};

use super::client_settings::{MAX_ROLES, check_count, group_ids, group_name};
use super::scopes::Scopes;
use crate::errors::invalid;
use crate::state::clients::Client;
use crate::store::realm_records::ClientScopeRecord;

/// Maximum number of default scopes, and of optional ones.
pub(crate) const MAX_SCOPES: usize = 100;
pub(crate) const MAX_TOKEN_LIFETIME_S: u64 = 86_400;
/// The built-in scopes that a client can get by default. `openid` and `offline_access` are not among them:
/// they change which tokens are issued, so a client must request them itself.
const CLAIM_SCOPES: [&str; 3] = ["profile", "email", "groups"];

/// Returns the names without duplicates, in their order.
fn distinct<'a>(names: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::new();
    names.filter(|name| seen.insert(*name)).cloned().collect()
}

impl Client {
    /// Makes a new client a member of `realm`.
    pub(crate) fn join_realm(&mut self, realm: &str) {
        self.tokens.protocol.realm = Some(realm.to_owned());
        self.tokens.protocol.token_format = TokenFormat::Keycloak;
    }

    /// Gives a new client those of the `available` scopes that are assigned to new clients.
    pub(super) fn add_assigned_scopes(&mut self, available: &[ClientScopeRecord]) {
        let protocol = &mut self.tokens.protocol;
        for scope in available {
            match scope.assignment {
                ScopeAssignment::Default => protocol.default_scopes.push(scope.name.clone()),
                ScopeAssignment::Optional => protocol.optional_scopes.push(scope.name.clone()),
                _ => {}
            }
        }
    }

    /// Returns the names of the client's default and optional client scopes.
    pub(crate) fn client_scope_names(&self) -> impl Iterator<Item = &String> {
        let protocol = &self.tokens.protocol;
        protocol.default_scopes.iter().chain(&protocol.optional_scopes)
    }

    /// Fails if the client has a scope that is not `available`.
    pub(super) fn check_scopes_exist(&self, available: &[ClientScopeRecord]) -> Result<(), ApiError> {
        let mut names = self.client_scope_names();
        match names.find(|name| !available.iter().any(|scope| scope.name == **name)) {
            None => Ok(()),
            Some(name) => Err(invalid(format!("there is no client scope `{name:.60}` for this client"))
                .hint("`hearth iam client-scope list` shows them; leave out `REALM/`. Outside a realm, profile, email and groups are built in")),
        }
    }

    pub(super) fn set_default_scopes(&mut self, names: &[String]) -> Result<(), ApiError> {
        check_count(names.len(), MAX_SCOPES, "default scopes")?;
        let (built_in, others): (Vec<_>, Vec<_>) =
            names.iter().partition(|name| self.has_built_in_scope(name));
        if let Some(unsupported) = built_in
            .iter()
            .find(|name| !CLAIM_SCOPES.contains(&name.as_str()))
        {
            return Err(invalid(format!("`{unsupported}` cannot be a default scope"))
                .hint("use profile, email, groups or a client scope"));
        }
        self.options.default_scopes = Scopes::from_iter(built_in.into_iter().map(String::as_str)).to_string();
        self.tokens.protocol.default_scopes = distinct(others.into_iter());
        Ok(())
    }

    /// Applies the fields that are set in `settings`. [`Self::apply`] then validates the whole client.
    pub(super) fn apply_protocol(
        &mut self,
        snapshot: &Snapshot,
        settings: &ClientProtocol,
    ) -> Result<(), ApiError> {
        if let Some(names) = &settings.optional_scopes {
            check_count(names.len(), MAX_SCOPES, "optional scopes")?;
            // The built-in scopes are always optional.
            let names = distinct(names.iter().filter(|name| !self.has_built_in_scope(name)));
            self.tokens.protocol.optional_scopes = names;
        }

        let protocol = &mut self.tokens.protocol;
        if settings.realm.is_some() && settings.realm != protocol.realm {
            return Err(
                invalid("a client's realm cannot be changed").hint("create a new client in the realm")
            );
        }
        protocol.token_format = settings.token_format.unwrap_or(protocol.token_format);
        if protocol.realm.is_some() && protocol.token_format != TokenFormat::Keycloak {
            return Err(invalid("the clients of a realm have the token format `keycloak`"));
        }
        if let Some(lifetime_s) = settings.access_token_lifetime_s {
            if lifetime_s > MAX_TOKEN_LIFETIME_S {
                return Err(invalid(format!(
                    "an access token lasts at most {MAX_TOKEN_LIFETIME_S} seconds"
                )));
            }
            protocol.access_token_lifetime_s = lifetime_s;
        }
        protocol.restrict_roles = settings.restrict_roles.unwrap_or(protocol.restrict_roles);
        if let Some(names) = &settings.allowed_roles {
            check_count(names.len(), MAX_ROLES, "allowed roles")?;
            protocol.allowed_roles = group_ids(snapshot, names, &protocol.allowed_roles)?;
        }
        let has_role_settings = protocol.restrict_roles || !protocol.allowed_roles.is_empty();
        if has_role_settings && protocol.realm.is_none() {
            return Err(invalid("only the clients of a realm have roles to restrict"));
        }

        let browser = &mut protocol.browser;
        browser.allow_wildcard_redirects = settings
            .allow_wildcard_redirects
            .unwrap_or(browser.allow_wildcard_redirects);
        browser.allow_fragment_response = settings
            .allow_fragment_response
            .unwrap_or(browser.allow_fragment_response);
        browser.silent_sign_in = settings.silent_sign_in.unwrap_or(browser.silent_sign_in);
        Ok(())
    }

    /// Returns the further settings as the API shows them.
    pub(super) fn protocol_view(&self, snapshot: &Snapshot) -> ClientProtocol {
        let protocol = &self.tokens.protocol;
        let mut view = ClientProtocol::default();
        view.realm.clone_from(&protocol.realm);
        view.token_format = Some(protocol.token_format);
        view.optional_scopes = Some(protocol.optional_scopes.clone());
        view.access_token_lifetime_s = Some(protocol.access_token_lifetime_s);
        view.restrict_roles = Some(protocol.restrict_roles);
        view.allowed_roles = Some(
            protocol
                .allowed_roles
                .iter()
                .map(|id| group_name(snapshot, *id))
                .collect(),
        );
        view.allow_wildcard_redirects = Some(protocol.browser.allow_wildcard_redirects);
        view.allow_fragment_response = Some(protocol.browser.allow_fragment_response);
        view.silent_sign_in = Some(protocol.browser.silent_sign_in);
        view
    }

    /// Returns whether a release without client scopes imported the client. That import gave every user the
    /// claims and audiences of scopes that Keycloak gave only to the holders of a role.
    pub(crate) fn needs_new_import(&self) -> bool {
        self.tokens.realm.is_some() && !self.tokens.protocol.imported_with_scopes
    }
}
