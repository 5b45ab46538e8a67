//! Connections to members of Chainfire, the etcd-compatible store. Chainfire runs either as part of a Hearth
//! cluster or standalone, and the two are accessed with different credentials.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use chainfire_client::{Client, ClientConfig};
use hearth_node::roles::CHAINFIRE_CLIENT;
use hearth_service::external_tls::{ExternalTls, KeyPairFiles, TlsSettings};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;

use crate::cli::chainfire::Connection;
use crate::cluster::layout::Layout;
use crate::commands::input::text_file;
use crate::failure::fail;

/// Timeout of an ordinary request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a request that reads a member's whole state.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_secs(600);

enum Credentials {
    /// For a Hearth cluster: the operator certificate from the node's data directory.
    Operator(Identity),
    /// For a standalone Chainfire: whatever the command line gives, which may be nothing.
    Standalone {
        tls: Option<ExternalTls>,
        /// The user name and password.
        user: Option<(String, String)>,
    },
}

/// The members' endpoints and the credentials for them.
pub(super) struct ClusterAccess {
    endpoints: Vec<String>,
    /// This node's own client address, if `endpoints` are its member and the peers of its spec.
    own_address: Option<SocketAddr>,
    credentials: Credentials,
}

fn invalid(message: &str, hint: &str) -> anyhow::Error {
    fail(ErrorKind::InvalidArgument, message, hint)
}

impl ClusterAccess {
    pub(super) fn new(data: &Path, connection: &Connection) -> Result<ClusterAccess> {
        let endpoints = &connection.endpoint;
        let is_standalone = connection.cacert.is_some()
            || connection.user.is_some()
            || endpoints.iter().any(|endpoint| endpoint.contains("://"))
            || (!endpoints.is_empty() && !Layout::exists(data));
        if is_standalone {
            return ClusterAccess::standalone(connection);
        }
        let layout = Layout::load(data)?;
        let identity = Identity::load(&layout.tls(&layout.operator()))?;
        let address = layout.spec.address.filter(|_| endpoints.is_empty());
        Ok(ClusterAccess {
            own_address: address.map(|address| SocketAddr::new(address, layout.port(CHAINFIRE_CLIENT))),
            endpoints: if endpoints.is_empty() {
                layout.chainfire_endpoints()
            } else {
                endpoints.clone()
            },
            credentials: Credentials::Operator(identity),
        })
    }

    fn standalone(connection: &Connection) -> Result<ClusterAccess> {
        let mut endpoints = Vec::new();
        for endpoint in &connection.endpoint {
            let address = strip_scheme(endpoint, connection.cacert.is_some())?;
            endpoints.push(address.trim_end_matches('/').to_owned());
        }
        if endpoints.is_empty() {
            return Err(invalid(
                "--cacert and --user need an endpoint",
                "add --endpoint URL",
            ));
        }

        let key_pair = connection.cert.clone().zip(connection.key.clone());
        let settings = connection.cacert.clone().map(|ca| TlsSettings {
            ca: Some(ca),
            key_pair: key_pair.map(|(cert, key)| KeyPairFiles { cert, key }),
            ..TlsSettings::default()
        });
        let password = connection
            .password_file
            .as_deref()
            .map(read_password)
            .transpose()?;
        let credentials = Credentials::Standalone {
            tls: settings.map(ExternalTls::load).transpose()?,
            user: connection.user.clone().zip(password),
        };
        Ok(ClusterAccess {
            endpoints,
            own_address: None,
            credentials,
        })
    }

    /// Returns the endpoint of every member, or those that the user has chosen.
    ///
    /// A spec's peers are not the members: a NixOS inventory lists machines before they join and after they are
    /// removed, and other specs lack those that joined later. They stand in only while there is no quorum.
    pub(super) async fn member_endpoints(&self) -> Result<Vec<String>> {
        let Some(own_address) = self.own_address.map(|address| address.to_string()) else {
            return Ok(self.endpoints.clone());
        };
        let Ok(members) = self.any_member()?.member_list().await else {
            return Ok(self.endpoints.clone());
        };
        let addresses = members.iter().filter_map(|member| member.client_address());
        let others = addresses
            .filter(|address| *address != own_address)
            .map(str::to_owned);
        // This node's member comes first, on loopback.
        Ok(self
            .endpoints
            .first()
            .cloned()
            .into_iter()
            .chain(others)
            .collect())
    }

    /// Returns a client whose `status` queries [`Self::member_endpoints`].
    pub(super) async fn all_members(&self) -> Result<Client> {
        self.client(self.member_endpoints().await?)
    }

    /// Returns a client that uses any member that responds.
    pub(super) fn any_member(&self) -> Result<Client> {
        self.client(self.endpoints.clone())
    }

    /// Returns a client for one member.
    pub(super) fn single_member(&self, endpoint: &str) -> Result<Client> {
        self.client(vec![endpoint.to_owned()])
    }

    /// Returns a client for one member with a long timeout, for requests that read its whole state.
    pub(super) fn single_member_with_long_timeout(&self, endpoint: &str) -> Result<Client> {
        Ok(self
            .single_member(endpoint)?
            .with_deadline(FULL_SCAN_TIMEOUT)
            .with_attempt_timeout(FULL_SCAN_TIMEOUT))
    }

    fn client(&self, endpoints: Vec<String>) -> Result<Client> {
        let config = ClientConfig::new(endpoints);
        let client = match &self.credentials {
            Credentials::Operator(identity) => Client::connect(&config, Some(identity.clone())),
            Credentials::Standalone { tls, user } => {
                Client::connect_standalone(&config, tls.as_ref(), user.clone())
            }
        };
        Ok(client?.with_deadline(REQUEST_TIMEOUT))
    }

    /// Fetches a member's metrics. Returns `None` on any failure.
    pub(super) async fn metrics(&self, endpoint: &str) -> Option<String> {
        let (scheme, config) = match &self.credentials {
            Credentials::Operator(identity) => ("https", identity.client_config()),
            Credentials::Standalone { tls: Some(tls), .. } => ("https", tls.client_config()),
            // reqwest needs a TLS configuration even for plain text.
            Credentials::Standalone { tls: None, .. } => (
                "http",
                ExternalTls::load(TlsSettings::default()).ok()?.client_config(),
            ),
        };
        let http = hearth_service::http_client::direct_with_tls(&config).timeout(REQUEST_TIMEOUT);
        let request = http.build().ok()?.get(format!("{scheme}://{endpoint}/metrics"));
        request.send().await.ok()?.text().await.ok()
    }
}

/// Returns the endpoint without its scheme, if it has one. TLS is used exactly if there is a CA certificate,
/// so the scheme must agree with that.
fn strip_scheme(endpoint: &str, has_ca: bool) -> Result<&str> {
    let Some((scheme, address)) = endpoint.split_once("://") else {
        return Ok(endpoint);
    };
    let expected_scheme = if has_ca { "https" } else { "http" };
    if scheme == expected_scheme {
        return Ok(address);
    }
    if scheme == "https" {
        let hint = "add --cacert FILE; for a member of this Hearth cluster, give HOST:PORT";
        return Err(invalid(&format!("`{endpoint}` needs a CA certificate"), hint));
    }
    let hint = "use https://HOST:PORT with --cacert, or http://HOST:PORT without it";
    Err(invalid(&format!("cannot use the endpoint `{endpoint}`"), hint))
}

fn read_password(path: &Path) -> Result<String> {
    let text = text_file::read("password file", path)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}
