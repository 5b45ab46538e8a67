//! The endpoints under test and their connection options.

use anyhow::{Result, ensure};
use etcd_client::{Certificate, Client, ConnectOptions, Identity, TlsOptions};

pub(crate) struct Servers {
    pub(crate) endpoints: Vec<String>,
    tls: Option<TlsOptions>,
    /// The name and password to authenticate with.
    pub(crate) user: Option<(String, String)>,
}

impl Servers {
    /// `files` holds the paths of the CA certificate, client certificate and key, or is empty for plaintext.
    pub(crate) fn new(endpoints: &str, files: &[String]) -> Result<Servers> {
        let texts = files.iter().map(std::fs::read_to_string);
        let texts = texts.collect::<std::io::Result<Vec<String>>>()?;
        let (tls, scheme) = match texts.as_slice() {
            [] => (None, ""),
            [ca, cert, key] => {
                let tls = TlsOptions::new()
                    .ca_certificate(Certificate::from_pem(ca))
                    .identity(Identity::from_pem(cert, key));
                (Some(tls), "https://")
            }
            _ => anyhow::bail!("give three files: CA CERT KEY"),
        };
        let endpoints: Vec<String> = endpoints
            .split(',')
            .map(|endpoint| format!("{scheme}{endpoint}"))
            .collect();
        ensure!(!endpoints.is_empty(), "no endpoints");
        Ok(Servers {
            endpoints,
            tls,
            user: None,
        })
    }

    /// Returns the connection options without credentials.
    pub(crate) fn options(&self) -> ConnectOptions {
        match &self.tls {
            Some(tls) => ConnectOptions::new().with_tls(tls.clone()),
            None => ConnectOptions::new(),
        }
    }

    /// Connects to all endpoints.
    pub(crate) async fn connect(&self) -> Result<Client> {
        self.connect_to(&self.endpoints).await
    }

    pub(crate) async fn connect_to(&self, endpoints: &[String]) -> Result<Client> {
        let options = match &self.user {
            // Refresh tokens automatically, because they can expire during a slow step.
            Some((name, password)) => self
                .options()
                .with_user(name, password)
                .with_auto_token_refresh(true),
            None => self.options(),
        };
        Ok(Client::connect(endpoints, Some(options)).await?)
    }
}
