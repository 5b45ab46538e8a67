//! Arguments of `hearth iam client`, `hearth iam provider` and `hearth iam application`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use hearth_types::Name;
use iam_client::wire::{ApplicationResource, GroupMapping, IdTokenAlgorithm, TokenFormat};

use crate::cli::values;

#[derive(Subcommand)]
pub(crate) enum Client {
    /// List OAuth clients
    List,
    /// Show an OAuth client and its settings
    Show {
        #[arg(value_parser = parse_client_name)]
        name: Name,
    },
    /// Create an OAuth client; its secret is shown once
    Create {
        /// Its `client_id`
        name: String,
        /// Redirect URI (repeatable)
        #[arg(long, required_unless_present_any = ["device_flow", "client_credentials", "forward_auth"])]
        redirect_uri: Vec<String>,
        /// Post-logout redirect URI (repeatable)
        #[arg(long)]
        logout_uri: Vec<String>,
        /// A public client, which has no secret
        #[arg(long)]
        public: bool,
        /// Create it in this imported realm, for the realm's users
        #[arg(long)]
        realm: Option<String>,
        #[command(flatten)]
        settings: Box<ClientArgs>,
    },
    /// Change an OAuth client. A repeatable option replaces the whole list
    Update {
        #[arg(value_parser = parse_client_name)]
        name: Name,
        /// Redirect URI (repeatable)
        #[arg(long)]
        redirect_uri: Vec<String>,
        /// Post-logout redirect URI (repeatable)
        #[arg(long)]
        logout_uri: Vec<String>,
        #[command(flatten)]
        settings: Box<ClientArgs>,
        /// Empty a setting (repeatable)
        #[arg(long, value_name = "SETTING")]
        clear: Vec<ClientList>,
        /// Revoke the secret that `secret --keep-old` kept valid
        #[arg(long)]
        revoke_old_secret: bool,
    },
    /// Rotate the client secret; the new one is shown once
    Secret {
        #[arg(value_parser = parse_client_name)]
        name: Name,
        /// Keep the old secret valid until the next rotation, or until `update --revoke-old-secret`
        #[arg(long)]
        keep_old: bool,
    },
    /// Replace the client's public keys (private_key_jwt). Omit the files to remove all
    Keys {
        #[arg(value_parser = parse_client_name)]
        name: Name,
        /// Public keys, as `openssl pkey -pubout` writes them
        files: Vec<PathBuf>,
    },
    /// Delete an OAuth client and end its sessions
    Delete {
        #[arg(value_parser = parse_client_name)]
        name: Name,
    },
}

#[derive(Args)]
pub(crate) struct ClientArgs {
    /// Allow only members of this group to sign in (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub(crate) allowed_group: Vec<String>,
    /// Require two-factor authentication
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) require_mfa: Option<bool>,
    /// Skip the consent page
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) first_party: Option<bool>,
    /// Require PKCE. Public clients always do
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) require_pkce: Option<bool>,
    /// Allow the device flow (default for a new client: true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) device_flow: Option<bool>,
    /// Allow http:// URIs outside private networks
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) allow_http: Option<bool>,
    /// Signature algorithm of ID tokens: RS256 (the default for a new client) or ES256
    #[arg(long, value_name = "ALGORITHM", value_parser = parse_algorithm)]
    pub(crate) id_token_algorithm: Option<IdTokenAlgorithm>,
    /// Add a scope to every request: profile, email, groups or a client scope (repeatable)
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    pub(crate) default_scope: Vec<String>,
    /// Allow an origin for CORS besides those of the redirect URIs (repeatable)
    #[arg(long, value_name = "ORIGIN")]
    pub(crate) allowed_origin: Vec<String>,
    /// Send a logout token to this URI when a session ends
    #[arg(long, value_name = "URI")]
    pub(crate) backchannel_logout_uri: Option<String>,
    /// Issue access tokens for this API, with the user's claims (repeatable)
    #[arg(long)]
    pub(crate) audience: Vec<String>,
    /// Put ROLE into the claim `roles` for the members of GROUP (repeatable)
    #[arg(long, value_name = "ROLE=GROUP", value_parser = parse_key_value)]
    pub(crate) role: Vec<(String, String)>,
    /// Add a claim, such as dept=attribute:department or tenant=text:acme (repeatable)
    #[arg(long, value_name = "NAME=SOURCE", value_parser = parse_key_value)]
    pub(crate) claim: Vec<(String, String)>,
    /// Let the client get access tokens for itself
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) client_credentials: Option<bool>,
    /// Give those tokens the roles of this group (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub(crate) service_group: Vec<String>,
    /// Protect the application at this origin through nginx, Traefik or Caddy
    #[arg(long, value_name = "URL")]
    pub(crate) forward_auth: Option<String>,
    /// Let the client request this client scope (repeatable)
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    pub(crate) optional_scope: Vec<String>,
    /// Layout of tokens: standard (the default) or keycloak
    #[arg(long, value_name = "FORMAT", value_parser = parse_token_format)]
    pub(crate) token_format: Option<TokenFormat>,
    /// Lifetime of its tokens, such as 5m. 0 stands for the cluster's
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u64>)]
    pub(crate) access_token_lifetime: Option<u64>,
    /// Of its realm's roles, give tokens only the client's own, the allowed ones, and those that its scopes require
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) restrict_roles: Option<bool>,
    /// Allow this role despite --restrict-roles (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub(crate) allowed_role: Vec<String>,
    /// Allow a * at the end of the path of redirect and logout URIs
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) allow_wildcard_redirects: Option<bool>,
    /// Allow response_mode=fragment
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) allow_fragment_response: Option<bool>,
    /// Let the application's pages watch the user's session from a frame
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) silent_sign_in: Option<bool>,
}

// A setting of an OAuth client that `--clear` can empty.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ClientList {
    RedirectUris,
    LogoutUris,
    AllowedGroups,
    AllowedOrigins,
    DefaultScopes,
    BackchannelLogoutUri,
    Audiences,
    Roles,
    Claims,
    ServiceGroups,
    ForwardAuth,
    OptionalScopes,
    AllowedRoles,
}

#[derive(Subcommand)]
pub(crate) enum Provider {
    /// List identity providers
    List,
    /// Show an identity provider and its settings
    Show { name: Name },
    /// Add an identity provider, or replace its credentials
    Set {
        name: Name,
        /// Issuer URL, such as `https://accounts.example.org`
        issuer: String,
        /// CA certificates of its servers, in PEM (default: the system's)
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Hearth's client ID at the provider, for user sign-in. The secret is read from standard input
        #[arg(long)]
        client_id: Option<String>,
        /// Create a user, without roles, at first sign-in
        #[arg(long, requires = "client_id")]
        create_users: bool,
        #[command(flatten)]
        settings: Box<ProviderArgs>,
    },
    /// Change an identity provider's settings. A repeatable option replaces the whole list
    Update {
        name: Name,
        #[command(flatten)]
        settings: Box<ProviderArgs>,
        /// Empty a setting (repeatable)
        #[arg(long, value_name = "SETTING")]
        clear: Vec<ProviderList>,
    },
    /// Delete an identity provider and its federated identities
    Delete { name: Name },
}

#[derive(Args)]
pub(crate) struct ProviderArgs {
    /// Make the members of the provider's group members of GROUP, at each sign-in (repeatable)
    #[arg(long, value_name = "EXTERNAL=GROUP", value_parser = parse_group_mapping)]
    pub(crate) map_group: Vec<GroupMapping>,
    /// The claim that lists a user's groups, such as `realm_access.roles` (default: groups)
    #[arg(long, value_name = "CLAIM")]
    pub(crate) groups_claim: Option<String>,
    /// Request this scope too (repeatable)
    #[arg(long, value_name = "SCOPE")]
    pub(crate) extra_scope: Vec<String>,
    /// Accept the provider's multi-factor authentication (default for a new provider: true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) trust_mfa: Option<bool>,
    /// An `acr` value that means multi-factor authentication (repeatable)
    #[arg(long, value_name = "VALUE")]
    pub(crate) mfa_acr: Vec<String>,
    /// Link a new identity to the user who has the same verified email address
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) link_by_email: Option<bool>,
    /// Treat an email address as verified if the provider does not say, as Entra ID
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) trust_email: Option<bool>,
    /// Link a new identity to the user whose SCIM `externalId` is in this claim, such as oid
    #[arg(long, value_name = "CLAIM")]
    pub(crate) external_id_claim: Option<String>,
}

// A setting of an identity provider that `--clear` can empty.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProviderList {
    GroupMappings,
    ExtraScopes,
    MfaAcrValues,
    ExternalIdClaim,
}

#[derive(Subcommand)]
pub(crate) enum Application {
    /// List applications
    List,
    /// Show an application's permissions and resources
    Show { name: Name },
    /// Define an application's permissions, which roles name NAME.TYPE.VERB
    Set {
        name: Name,
        /// All of its actions, such as page.read page.edit
        #[arg(required = true, value_name = "TYPE.VERB")]
        actions: Vec<String>,
        /// The scope that its resources belong to (default: unchanged, or root)
        #[arg(long)]
        on: Option<String>,
        /// A resource that searches can find, with its tags (repeatable; default: unchanged)
        #[arg(long, value_name = "TYPE/ID[,KEY=VALUE]...", value_parser = parse_resource)]
        resource: Vec<ApplicationResource>,
        /// Remove all listed resources
        #[arg(long, conflicts_with = "resource")]
        no_resources: bool,
    },
    /// Delete an application whose permissions no role has
    Delete { name: Name },
}

/// Accepts a client's name or its ID.
pub(crate) fn parse_client_name(text: &str) -> Result<Name, &'static str> {
    iam_client::client_label(text).ok_or("a client ID has 1 to 255 printable ASCII characters")
}

pub(super) fn parse_key_value(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected two values joined by `=`")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_algorithm(text: &str) -> Result<IdTokenAlgorithm, &'static str> {
    let name = serde_json::Value::String(text.to_ascii_uppercase());
    serde_json::from_value(name).map_err(|_| "expected RS256 or ES256")
}

fn parse_token_format(text: &str) -> Result<TokenFormat, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected standard or keycloak")
}

/// Parses `EXTERNAL=GROUP`. Splits at the last `=`, because a provider may name a group by its LDAP DN.
fn parse_group_mapping(text: &str) -> Result<GroupMapping, &'static str> {
    let (external, group) = text
        .rsplit_once('=')
        .ok_or("expected EXTERNAL=GROUP, such as Engineering=developers")?;
    Ok(GroupMapping::new(external.to_owned(), group.to_owned()))
}

fn parse_resource(text: &str) -> Result<ApplicationResource, &'static str> {
    const EXPECTED: &str = "expected TYPE/ID, then any tags: page/home,status=draft";
    let mut parts = text.split(',');
    let (kind, id) = parts
        .next()
        .and_then(|name| name.split_once('/'))
        .ok_or(EXPECTED)?;
    let mut resource = ApplicationResource::default();
    resource.kind = kind.to_owned();
    resource.id = id.to_owned();
    for tag in parts {
        let (key, value) = tag.split_once('=').ok_or(EXPECTED)?;
        resource.tags.insert(key.to_owned(), value.to_owned());
    }
    Ok(resource)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compound_values_are_split_where_users_expect() {
        let ops = parse_group_mapping("cn=ops,dc=corp=Site Admins").unwrap();
        assert_eq!(ops.external.as_str(), "cn=ops,dc=corp");
        assert_eq!(ops.group.as_str(), "Site Admins");
        let page = parse_resource("page/docs/home,status=draft").unwrap();
        assert_eq!(
            [page.kind.as_str(), &page.id, &page.tags["status"]],
            ["page", "docs/home", "draft"]
        );
        assert_eq!(parse_algorithm("es256"), Ok(IdTokenAlgorithm::Es256));
        assert!(parse_group_mapping("ops").is_err());
        assert!(parse_resource("page/a,b").is_err());
        assert!(parse_algorithm("none").is_err());
    }
}
