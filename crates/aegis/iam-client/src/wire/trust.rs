//! Whom the cluster trusts: its certificate authorities, and other issuers of tokens.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The type of another issuer's token, or a VM's, in an exchange (RFC 8693 section 3).
pub const JWT_TOKEN_TYPE: &str = "urn:ietf:params:oauth:token-type:jwt";
/// The provider that is always there: the cluster's VMs, each known by its id.
pub const VM_PROVIDER: &str = "vm";

/// The certificate authorities that count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrustBundle {
    /// Their certificates, PEM: what belongs into `ca.crt`.
    pub certificates: String,
    /// The name of the one that signs.
    pub signing: String,
    /// The name of one that is prepared: it is trusted, and does not sign yet.
    pub next: Option<String>,
    /// The name of the one that signed before, until it is retired.
    pub previous: Option<String>,
}

/// How far the replacement of the authority is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Authorities {
    /// Which count.
    pub bundle: TrustBundle,
    /// The processes that the next step would shut out.
    pub behind: Vec<String>,
}

/// A step in the replacement of the authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuthorityStep {
    /// Makes the next one; everybody comes to trust it.
    Prepare,
    /// It signs; every process renews its certificate.
    Activate,
    /// What the one before has signed is void.
    Retire,
}

/// Asks for a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorityChange {
    /// Which.
    pub step: AuthorityStep,
    /// Also when processes are behind, which are shut out then.
    #[serde(default)]
    pub force: bool,
}

/// What a process says of its certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Standing {
    /// Its name on its machine, 1 to 128 bytes.
    pub process: String,
    /// The name of the authority that has signed its certificate.
    pub issuer: String,
    /// The names of those that it trusts, at most 8.
    pub trusted: Vec<String>,
}

/// Another issuer of OpenID Connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewProvider {
    /// As its tokens say it: an `https` address below which its discovery document lies.
    pub issuer: String,
    /// The authorities that vouch for its servers, PEM; those of the machine when absent.
    pub ca: Option<String>,
    /// With it people sign in there; without, its tokens are for workloads only.
    pub client: Option<ProviderClient>,
}

/// What Aegis is registered as at another issuer.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProviderClient {
    /// Its `client_id`.
    pub id: String,
    /// Its secret, sent by `client_secret_basic`.
    pub secret: String,
    /// Whoever signs in there and is linked to nobody becomes a user, without any role.
    #[serde(default)]
    pub creates_users: bool,
}

impl std::fmt::Debug for ProviderClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProviderClient")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Another issuer that is known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProviderView {
    /// Its name here.
    #[schema(value_type = String)]
    pub name: Name,
    /// As its tokens say it.
    pub issuer: String,
    /// What has to be registered there, when people sign in with it.
    pub redirect_uri: Option<String>,
    /// Whether people become users by signing in.
    pub creates_users: bool,
}

/// Whom another issuer knows by `sub` acts as a user or a service account here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// `user/NAME` or `service-account/PROJECT/NAME`.
    pub subject: String,
    /// The provider's name, or `vm`.
    pub provider: String,
    /// The `sub` of its tokens, exactly: 1 to 255 bytes.
    pub sub: String,
}

/// Whose links.
#[derive(Clone, Debug, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct LinkQuery {
    /// `user/NAME` or `service-account/PROJECT/NAME`.
    pub subject: String,
}

/// PlasmaVMC asks for a token for one of its guests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVmToken {
    /// The VM's id.
    pub vm: String,
    /// Its name.
    pub name: String,
    /// The name of its project.
    pub project: String,
    /// For whom it is meant, at most 255 bytes; Aegis itself when absent.
    pub audience: Option<String>,
}

/// Says which VM its holder is.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct VmToken {
    /// A JWT.
    pub token: String,
}
