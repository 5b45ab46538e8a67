//! Arguments of `hearth iam client-scope` and `hearth iam realm`.

use clap::{Args, Subcommand, ValueEnum};
use iam_client::wire::ScopeClaim;

use super::sso::parse_key_value;

#[derive(Subcommand)]
pub(crate) enum ClientScope {
    /// List client scopes
    List,
    /// Show a client scope and its claims
    Show {
        /// NAME, or REALM/NAME for a realm's scope
        name: String,
    },
    /// Create a client scope
    Create {
        /// The name that clients request, such as orders:read
        name: String,
        /// Offer it only to the clients of this realm
        #[arg(long)]
        realm: Option<String>,
        #[command(flatten)]
        settings: ScopeArgs,
    },
    /// Change a client scope. A repeatable option replaces the whole list
    Update {
        /// NAME, or REALM/NAME for a realm's scope
        name: String,
        #[command(flatten)]
        settings: ScopeArgs,
        /// Empty a setting (repeatable)
        #[arg(long, value_name = "SETTING")]
        clear: Vec<ScopeList>,
    },
    /// Delete a client scope that no client has
    Delete {
        /// NAME, or REALM/NAME for a realm's scope
        name: String,
    },
}

#[derive(Args)]
pub(crate) struct ScopeArgs {
    /// What the scope is for
    #[arg(long)]
    pub(crate) description: Option<String>,
    /// Add a claim, such as dept=attribute:department, or a JSON object that also names its tokens, type or prefix (repeatable)
    #[arg(long, value_name = "NAME=SOURCE", value_parser = parse_claim)]
    pub(crate) claim: Vec<ScopeClaim>,
    /// Add this API to the audiences of access tokens (repeatable)
    #[arg(long)]
    pub(crate) audience: Vec<String>,
    /// Apply the scope only to those who hold this role, or are in this group (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub(crate) required_role: Vec<String>,
    /// Give the scope to clients when they are created (default for a new scope: none)
    #[arg(long)]
    pub(crate) assignment: Option<Assignment>,
    /// Name the scope in the claim `scope` (default for a new scope: true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) include_in_token_scope: Option<bool>,
}

// How new clients get a scope.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Assignment {
    None,
    Default,
    Optional,
}

// A setting of a client scope that `--clear` can empty.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScopeList {
    Claims,
    Audiences,
    RequiredRoles,
}

#[derive(Subcommand)]
pub(crate) enum Realm {
    /// List realms
    List,
    /// Show a realm and its issuer
    Show { name: String },
    /// Change a realm's issuer or keys
    Update {
        name: String,
        /// The issuer that it had in Keycloak, such as `https://sso.example.org/realms/NAME`. Empty for the cluster's
        #[arg(long, value_name = "URL", required_unless_present = "delete_imported_keys")]
        issuer: Option<String>,
        /// Delete Keycloak's signing keys; a key of the realm's own signs from then on
        #[arg(long)]
        delete_imported_keys: bool,
    },
    /// Delete a realm that has no clients, with its client scopes and keys. Its users and groups stay
    Delete { name: String },
}

fn parse_claim(text: &str) -> Result<ScopeClaim, String> {
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text).map_err(|error| error.to_string());
    }
    let (name, source) = parse_key_value(text)?;
    Ok(ScopeClaim::new(name, source))
}
