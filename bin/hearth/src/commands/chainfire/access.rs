//! Connections to Chainfire members: as the operator of a Hearth cluster, or with credentials from the
//! command line, which may be none.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use chainfire_client::{Client, ClientConfig};
use hearth_service::external_tls::{ExternalTls, KeyPairFiles, TlsSettings};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;

use crate::cli::chainfire::Connection;
use crate::cluster::layout::Layout;
use crate::failure::fail;

/// Timeout of an ordinary request.
const LIMIT: Duration = Duration::from_secs(5);

/// Timeout of a request that reads a member's whole state.
const LONG: Duration = Duration::from_secs(600);

enum Credentials {
    Operator(Identity),
    Own {
        tls: Option<ExternalTls>,
        /// The user name and password.
        user: Option<(String, String)>,
    },
}

/// The members' endpoints and the credentials for them.
pub(super) struct Access {
    pub(super) endpoints: Vec<String>,
    credentials: Credentials,
}

fn invalid(message: &str, hint: &str) -> anyhow::Error {
    fail(ErrorKind::InvalidArgument, message, hint)
}

impl Access {
    pub(super) fn new(data: &Path, connection: &Connection) -> Result<Access> {
        let endpoints = &connection.endpoint;
        let is_own = connection.cacert.is_some()
            || connection.user.is_some()
            || endpoints.iter().any(|endpoint| endpoint.contains("://"))
            || (!endpoints.is_empty() && !Layout::exists(data));
        if is_own {
            return Access::own(connection);
        }
        let layout = Layout::load(data)?;
        let identity = Identity::load(&layout.tls(&layout.operator()))?;
        Ok(Access {
            endpoints: if endpoints.is_empty() {
                layout.chainfire_endpoints()
            } else {
                endpoints.clone()
            },
            credentials: Credentials::Operator(identity),
        })
    }

    fn own(connection: &Connection) -> Result<Access> {
        let mut endpoints = Vec::new();
        for endpoint in &connection.endpoint {
            let address = match (endpoint.split_once("://"), &connection.cacert) {
                (None, _) => endpoint.as_str(),
                (Some(("https", address)), Some(_)) | (Some(("http", address)), None) => address,
                (Some(("https", _)), None) => {
                    let hint = "add --cacert FILE; for a member of this Hearth cluster, give HOST:PORT";
                    return Err(invalid(&format!("`{endpoint}` needs a CA certificate"), hint));
                }
                (Some(_), _) => {
                    let hint = "use https://HOST:PORT with --cacert, or http://HOST:PORT without it";
                    return Err(invalid(&format!("cannot use the endpoint `{endpoint}`"), hint));
                }
            };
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
        let credentials = Credentials::Own {
            tls: settings.map(ExternalTls::load).transpose()?,
            user: connection.user.clone().zip(password),
        };
        Ok(Access {
            endpoints,
            credentials,
        })
    }

    /// Returns a client that uses any member that responds.
    pub(super) fn all(&self) -> Result<Client> {
        self.client(self.endpoints.clone())
    }

    /// Returns a client for one member.
    pub(super) fn one(&self, endpoint: &str) -> Result<Client> {
        self.client(vec![endpoint.to_owned()])
    }

    /// Returns a client for one member with a long timeout, for requests that read its whole state.
    pub(super) fn patient(&self, endpoint: &str) -> Result<Client> {
        Ok(self.one(endpoint)?.with_deadline(LONG).with_attempt_timeout(LONG))
    }

    fn client(&self, endpoints: Vec<String>) -> Result<Client> {
        let config = ClientConfig::new(endpoints);
        let client = match &self.credentials {
            Credentials::Operator(identity) => Client::connect(&config, Some(identity.clone())),
            Credentials::Own { tls, user } => Client::connect_standalone(&config, tls.as_ref(), user.clone()),
        };
        Ok(client?.with_deadline(LIMIT))
    }

    /// Fetches a member's metrics. Returns `None` on any failure.
    pub(super) async fn metrics(&self, endpoint: &str) -> Option<String> {
        let (scheme, config) = match &self.credentials {
            Credentials::Operator(identity) => ("https", identity.client_config()),
            Credentials::Own { tls: Some(tls), .. } => ("https", tls.client_config()),
            // reqwest needs a TLS configuration even for plain text.
            Credentials::Own { tls: None, .. } => (
                "http",
                ExternalTls::load(TlsSettings::default()).ok()?.client_config(),
            ),
        };
        let mut config = rustls::ClientConfig::clone(&config);
        config.alpn_protocols.clear();
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(config)
            .no_proxy()
            .timeout(LIMIT);
        let request = http.build().ok()?.get(format!("{scheme}://{endpoint}/metrics"));
        request.send().await.ok()?.text().await.ok()
    }
}

fn read_password(path: &Path) -> Result<String> {
    let text = crate::commands::text_file::read("password file", path)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}
