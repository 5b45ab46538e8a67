//! Sends plain-text mail by SMTP, for Aegis and the monitor.
//!
//! This crate does not know where the settings are stored, who may send, or when to retry.
//!
//! Entry points: [`SmtpServer`], [`is_address`], [`parse_ca`].
//!
//! Invariants: a password is sent only over verified TLS, and is never printed; sending has a time limit.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::http_client::install_tls_provider;
use hearth_text::format::truncate;
use iam_client::wire::settings::{SmtpSecurity, SmtpSettings};
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Time limit for sending one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_SENDER_BYTES: usize = 500;
const MAX_ERROR_CHARS: usize = 300;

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
pub fn parse_ca(pem: &str) -> Result<RootCertStore, ApiError> {
    let mut roots = RootCertStore::empty();
    let (added, rejected) =
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    // Reject private keys, because the PEM text is later shown to users who can view the settings.
    if added == 0 || rejected > 0 || pem.contains("PRIVATE KEY") {
        return Err(invalid("`ca` must hold only CA certificates in PEM format")
            .hint("convert a DER file with `openssl x509 -inform der -in FILE`"));
    }
    Ok(roots)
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

    fn transport(
        &self,
        client_host: Option<&str>,
    ) -> Result<AsyncSmtpTransport<Tokio1Executor>, lettre::transport::smtp::Error> {
        let tls_parameters = || {
            install_tls_provider();
            let mut builder = TlsParameters::builder(self.host.clone());
            if let Some(ca) = &self.ca {
                builder = builder
                    .certificate_store(CertificateStore::None)
                    .add_root_certificate(Certificate::from_pem(ca.as_bytes())?);
            }
            builder.build_rustls()
        };
        let tls = match self.security {
            SmtpSecurity::Plaintext => Tls::None,
            SmtpSecurity::Tls => Tls::Wrapper(tls_parameters()?),
            // STARTTLS, without a fallback to plain text.
            _ => Tls::Required(tls_parameters()?),
        };
        // The builder is called "dangerous" only because it starts without TLS. `.tls` sets the mode.
        let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&self.host)
            .port(self.port)
            .tls(tls);
        if let Some(host) = client_host {
            builder = builder.hello_name(ClientId::Domain(host.to_owned()));
        }
        if let Some((username, password)) = &self.login {
            builder = builder.credentials(Credentials::new(username.clone(), password.clone()));
        }
        Ok(builder.build())
    }

    /// Sends a message.
    ///
    /// # Errors
    /// Returns a single-line description of the failure, cut to 300 characters.
    #[hearth_service::boxed]
    pub async fn send(&self, mail: Mail<'_>) -> Result<(), String> {
        match tokio::time::timeout(SEND_TIMEOUT, self.submit(mail)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                Err(truncate(&error.to_string(), MAX_ERROR_CHARS).replace(char::is_control, ""))
            }
            Err(_) => Err("the SMTP server did not respond in time".to_owned()),
        }
    }

    async fn submit(&self, mail: Mail<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut from: Mailbox = self.from.parse()?;
        from.name.get_or_insert_with(|| mail.sender_name.to_owned());
        let mut message = Message::builder()
            .message_id(Some(format!("<{}@{}>", Uuid::now_v7(), from.email.domain())))
            .from(from)
            .subject(mail.subject)
            .header(ContentType::TEXT_PLAIN);
        for address in mail.to {
            message = message.to(Mailbox::new(None, address.parse()?));
        }
        self.transport(mail.client_host)?
            .send(message.body(mail.body)?)
            .await?;
        Ok(())
    }
}
