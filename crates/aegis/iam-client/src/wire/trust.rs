//! API types for certificate authorities, external identity providers, federated identities and issuer URLs.
//!
//! The cluster's CA is rotated in the steps of [`AuthorityStep`]. Every process reports which CAs it uses,
//! and is "behind" if the next step would lock it out.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The token type of a JWT from an identity provider or a VM in a token exchange (RFC 8693 section 3).
pub const JWT_TOKEN_TYPE: &str = "urn:ietf:params:oauth:token-type:jwt";
/// The built-in identity provider for the cluster's VMs. A VM's `sub` is its ID.
pub const VM_PROVIDER: &str = "vm";

/// The trusted CAs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrustBundle {
    /// Their certificates in PEM format: the content of `ca.crt`.
    pub certificates: String,
    /// Name of the CA that signs certificates.
    pub signing: String,
    /// Name of the prepared CA, which is trusted but does not sign yet.
    pub next: Option<String>,
    /// Name of the previous CA, until it is retired.
    pub previous: Option<String>,
}

/// The state of CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Authorities {
    /// The trusted CAs.
    pub bundle: TrustBundle,
    /// The processes that the next step would lock out.
    pub behind: Vec<String>,
}

/// A step of CA rotation: `prepare` creates and distributes the next CA, `activate` makes it sign, `retire`
/// revokes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuthorityStep {
    /// Create the next CA and distribute it to all processes.
    Prepare,
    /// Start signing with the new CA. Every process renews its certificate.
    Activate,
    /// Stop trusting the previous CA, which invalidates the certificates that it signed.
    Retire,
}

/// A request for a CA rotation step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorityChange {
    /// The step.
    pub step: AuthorityStep,
    /// Proceed even if that locks out processes that are behind.
    #[serde(default)]
    pub force: bool,
}

/// A process's report of its certificate status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Standing)]
#[serde(deny_unknown_fields)]
pub struct CertificateStatus {
    /// The process's name on its node.
    #[schema(min_length = 1, max_length = 128)]
    pub process: String,
    /// Name of the CA that signed its certificate.
    #[schema(min_length = 1, max_length = 128)]
    pub issuer: String,
    /// Names of the CAs that it trusts, and the feature level of its build as `feature-level/N`.
    #[schema(max_items = 8)]
    pub trusted: Vec<String>,
}

/// The settings of an OpenID Connect identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewProvider {
    /// The issuer URL, exactly as in its tokens.
    #[schema(pattern = "^https://[^?#@]+$")]
    pub issuer: String,
    /// CA certificates for its TLS, in PEM format. Default: the system's.
    pub ca: Option<String>,
    /// Client credentials for user sign-in. Without them the provider is for workloads only.
    pub client: Option<ProviderClient>,
}

/// Aegis's client registration at an identity provider.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProviderClient {
    /// The `client_id`.
    pub id: String,
    /// The client secret, sent with `client_secret_basic`.
    pub secret: String,
    /// Create a user without roles when an unlinked identity signs in.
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

/// An identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProviderView {
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The issuer URL.
    pub issuer: String,
    /// The redirect URI to register at the provider, if users sign in with it.
    pub redirect_uri: Option<String>,
    /// Whether users are created at their first sign-in.
    pub creates_users: bool,
}

/// A federated identity: a provider's `sub` that is linked to a user or service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// `user/NAME` or `service-account/PROJECT/NAME`.
    pub subject: String,
    /// The provider's name, or `vm`.
    pub provider: String,
    /// The exact `sub` claim, 1 to 255 bytes.
    #[schema(min_length = 1, max_length = 255)]
    pub sub: String,
}

/// Filter for federated identities.
#[derive(Clone, Debug, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct LinkQuery {
    /// `user/NAME` or `service-account/PROJECT/NAME`.
    pub subject: String,
}

/// PlasmaVMC's request for a VM identity token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVmToken {
    /// The VM's ID.
    pub vm: String,
    /// The VM's name.
    pub name: String,
    /// The name of the VM's project.
    pub project: String,
    /// The audience, a URI. Default: the issuer.
    #[schema(max_length = 255)]
    pub audience: Option<String>,
}

/// A VM identity token.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "it contains a secret that must not be logged"
)]
pub struct VmToken {
    /// A JWT.
    pub token: String,
}

/// An issuer URL whose tokens the cluster accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IssuerView {
    /// The `iss` claim of its tokens.
    pub url: String,
    /// Whether this is the `public_url` of the server that responded.
    pub current: bool,
    /// When it stops being accepted, in Unix seconds. A server that uses it extends this daily.
    pub expires_s: u64,
}

/// An issuer URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct IssuerUrl {
    /// `https://HOST` or `https://HOST:PORT`.
    #[schema(pattern = r"^https://[A-Za-z0-9._:\[\]-]+/*$", max_length = 300)]
    pub url: String,
}
