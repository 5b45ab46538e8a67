//! Sends plain-text mail by SMTP, for Aegis and the monitor.
//!
//! This crate does not know where the settings are stored, who may send, or when to retry.
//!
//! Entry points: [`SmtpServer`], [`is_address`], [`parse_ca`].
//!
//! Invariants: a password is sent only over verified TLS, and is never printed; sending has a time limit;
//! a refused recipient does not keep a message from the others.

mod session;
#[cfg(test)]
mod tests;

use std::fmt;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::external_tls::TrustedCas;
use iam_client::wire::settings::{SmtpSecurity, SmtpSettings};
use lettre::message::Mailbox;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

pub use self::session::Refusal;

const MAX_SENDER_BYTES: usize = 500;

const PLAINTEXT_PORT: u16 = 25;
const TLS_PORT: u16 = 465;
const STARTTLS_PORT: u16 = 587;

/// Validated SMTP settings. They include the password, so callers store them encrypted.
#[derive(Clone, Serialize, Deserialize)]
pub struct SmtpServer {
    /// The host name or IP address.
    pub host: String,
    pub port: u16,
    pub security: SmtpSecurity,
    /// The sender's mailbox, such as `Example <id@example.org>`.
    pub from: String,
    /// The username and password.
    pub login: Option<(String, String)>,
    /// CA certificates in PEM format to trust instead of the default roots.
    pub ca: Option<String>,
}

impl fmt::Debug for SmtpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SmtpServer({}:{})", self.host, self.port)
    }
}

/// A plain-text message to send.
#[derive(Debug)]
pub struct Mail<'a> {
    /// The sender's display name, used if the settings do not include one.
    pub sender_name: &'a str,
    /// The host name for `EHLO`.
    pub client_host: Option<&'a str>,
    /// The recipients' addresses.
    pub to: &'a [String],
    pub subject: String,
    pub body: String,
}

fn invalid(message: &str) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

/// Returns whether `text` is a mail address without a display name.
#[must_use]
pub fn is_address(text: &str) -> bool {
    text.parse::<lettre::Address>().is_ok()
}

/// Parses the CA certificates of a server outside the cluster.
///
/// # Errors
/// Returns `InvalidArgument` unless `pem` holds only valid certificates.
pub fn parse_ca(pem: &str) -> Result<TrustedCas, ApiError> {
    let invalid_ca = || {
        invalid("`ca` must hold only CA certificates in PEM format")
            .hint("convert a DER file with `openssl x509 -inform der -in FILE`")
    };
    let certs: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
    // Reject private keys, because the PEM text is later shown to users who can view the settings.
    if certs.is_empty() || pem.contains("PRIVATE KEY") {
        return Err(invalid_ca());
    }
    TrustedCas::new(certs).map_err(|_| invalid_ca())
}

impl SmtpServer {
    /// Validates the settings and fills in the defaults.
    ///
    /// # Errors
    /// Returns `InvalidArgument` for the first invalid setting.
    pub fn new(settings: &SmtpSettings) -> Result<Self, ApiError> {
        let host = settings.host.trim().to_owned();
        let is_ip_address = host.parse::<std::net::IpAddr>().is_ok();
        let is_host_name = matches!(url::Host::parse(&host), Ok(url::Host::Domain(_)));
        if !is_ip_address && !is_host_name {
            return Err(invalid(
                "the SMTP host must be a host name or an IP address, without a scheme or a port",
            ));
        }

        // If only one of the security mode and the port is given, the other follows from it.
        let security = settings.security.unwrap_or(match settings.port {
            Some(TLS_PORT) => SmtpSecurity::Tls,
            _ => SmtpSecurity::Starttls,
        });
        let port = settings.port.unwrap_or(match security {
            SmtpSecurity::Plaintext => PLAINTEXT_PORT,
            SmtpSecurity::Tls => TLS_PORT,
            _ => STARTTLS_PORT,
        });

        let from = settings.from.trim().to_owned();
        if from.len() > MAX_SENDER_BYTES
            || from.contains(char::is_control)
            || from.parse::<Mailbox>().is_err()
        {
            return Err(invalid(
                "the sender must be an address, such as `Example <id@example.org>`",
            ));
        }

        let username = settings.username.clone().filter(|text| !text.is_empty());
        let password = settings.password.clone().filter(|text| !text.is_empty());
        let login = match (username, password) {
            (None, None) => None,
            (Some(username), Some(password)) => Some((username, password)),
            _ => return Err(invalid("`username` and its password must be given together")),
        };
        let exposes_password = login.is_some() && security == SmtpSecurity::Plaintext;
        if port == 0 || exposes_password {
            return Err(invalid(
                "the port must not be 0, and a password requires `starttls` or `tls`",
            ));
        }
        if let Some(ca) = &settings.ca {
            parse_ca(ca)?;
        }
        Ok(Self {
            host,
            port,
            security,
            from,
            login,
            ca: settings.ca.clone(),
        })
    }

    /// Returns the settings without the password, for API responses.
    #[must_use]
    pub fn into_view(self) -> SmtpSettings {
        let mut view = SmtpSettings::default();
        view.host = self.host;
        view.port = Some(self.port);
        view.security = Some(self.security);
        view.from = self.from;
        view.ca = self.ca;
        view.username = self.login.map(|(username, _)| username);
        view
    }

    /// Sends a message, and returns the recipients that the server has refused. All others have received it.
    ///
    /// # Errors
    /// Returns a single-line description, cut to 300 characters, of a failure that concerns all recipients.
    #[hearth_service::boxed]
    pub async fn deliver(&self, mail: Mail<'_>) -> Result<Vec<Refusal>, String> {
        session::run(self, mail).await
    }

    /// Like [`Self::deliver`], for a caller that does not tell the recipients apart.
    ///
    /// # Errors
    /// Also fails if a recipient is refused.
    pub async fn send(&self, mail: Mail<'_>) -> Result<(), String> {
        let refusals = self.deliver(mail).await?;
        if refusals.is_empty() {
            return Ok(());
        }
        Err(Refusal::describe_all(&refusals))
    }
}
