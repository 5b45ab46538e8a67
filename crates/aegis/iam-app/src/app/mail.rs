//! The SMTP server, and sending through it.

use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::ResourceRef;
use iam_client::OpContext;
use iam_client::wire::settings::{SmtpSecurity, SmtpSettings};
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor};
use uuid::Uuid;

use super::outbound::{install_tls_provider, parse_ca, service_login};
use super::provision::{clean_email, clean_text};
use super::sign_in_settings::require_administrator;
use super::{Aegis, Revised, invalid};
use crate::store::Commit;
use crate::store::records::VERSION;
use crate::store::user_records::{SMTP_KEY, SmtpRecord};

/// The longest that sending one message may take.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Sends messages in the organisation's name.
pub(super) struct Mailer {
    server: SmtpRecord,
    organisation: String,
    /// This cluster's host name, for `EHLO`.
    host: Option<String>,
}

fn not_configured(kind: ErrorKind) -> ApiError {
    ApiError::new(kind, "no SMTP server is configured")
        .hint("an administrator sets one with `hearth iam smtp set`")
}

fn failed(why: impl std::fmt::Display) -> ApiError {
    let why: String = why
        .to_string()
        .chars()
        .take(300)
        .filter(|c| !c.is_control())
        .collect();
    ApiError::new(ErrorKind::FailedPrecondition, format!("cannot send email: {why}"))
        .hint("an administrator checks the settings with `hearth iam smtp test`")
}

impl Mailer {
    fn transport(&self) -> Result<AsyncSmtpTransport<Tokio1Executor>, lettre::transport::smtp::Error> {
        let server = &self.server;
        let parameters = || {
            install_tls_provider();
            let mut builder = TlsParameters::builder(server.host.clone());
            if let Some(ca) = &server.ca {
                builder = builder
                    .certificate_store(CertificateStore::None)
                    .add_root_certificate(Certificate::from_pem(ca.as_bytes())?);
            }
            builder.build_rustls()
        };
        let tls = match server.security {
            SmtpSecurity::Plaintext => Tls::None,
            SmtpSecurity::Tls => Tls::Wrapper(parameters()?),
            _ => Tls::Required(parameters()?),
        };
        let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&server.host)
            .port(server.port)
            .tls(tls);
        if let Some(host) = &self.host {
            builder = builder.hello_name(ClientId::Domain(host.clone()));
        }
        if let Some((username, password)) = &server.login {
            builder = builder.credentials(Credentials::new(username.clone(), password.0.clone()));
        }
        Ok(builder.build())
    }

    pub(super) async fn send(&self, to: &str, subject: &str, body: String) -> Result<(), ApiError> {
        let mut from: Mailbox = self.server.from.parse().map_err(failed)?;
        from.name.get_or_insert_with(|| self.organisation.clone());
        let message = Message::builder()
            .message_id(Some(format!("<{}@{}>", Uuid::now_v7(), from.email.domain())))
            .from(from)
            .to(Mailbox::new(None, to.parse().map_err(failed)?))
            .subject(format!("{}: {subject}", self.organisation))
            .header(ContentType::TEXT_PLAIN)
            .body(body)
            .map_err(failed)?;
        let transport = self.transport().map_err(failed)?;
        let sent = tokio::time::timeout(TIMEOUT, transport.send(message)).await;
        sent.map_err(|_| failed("the SMTP server did not respond in time"))?
            .map(drop)
            .map_err(failed)
    }
}

fn record(settings: &SmtpSettings) -> Result<SmtpRecord, ApiError> {
    let host = settings.host.trim().to_owned();
    if host.parse::<std::net::IpAddr>().is_err()
        && !matches!(url::Host::parse(&host), Ok(url::Host::Domain(_)))
    {
        return Err(invalid(
            "the SMTP host must be a host name or an IP address, without a scheme or a port",
        ));
    }
    let security = settings.security.unwrap_or(match settings.port {
        Some(465) => SmtpSecurity::Tls,
        _ => SmtpSecurity::Starttls,
    });
    let port = settings.port.unwrap_or(match security {
        SmtpSecurity::Plaintext => 25,
        SmtpSecurity::Tls => 465,
        _ => 587,
    });
    let from = clean_text("sender", Some(&settings.from))?.filter(|from| from.parse::<Mailbox>().is_ok());
    let from =
        from.ok_or_else(|| invalid("the sender must be an address, such as `Example <id@example.org>`"))?;
    let login = service_login(
        "username",
        settings.username.as_deref(),
        settings.password.as_deref(),
    )?;
    if port == 0 || login.is_some() && security == SmtpSecurity::Plaintext {
        return Err(invalid(
            "the port must not be 0, and a password requires `starttls` or `tls`",
        ));
    }
    settings.ca.as_deref().map(parse_ca).transpose()?;
    Ok(SmtpRecord {
        v: VERSION,
        host,
        port,
        security,
        from,
        login,
        ca: settings.ca.clone(),
    })
}

fn view(record: SmtpRecord) -> SmtpSettings {
    let mut view = SmtpSettings::default();
    (view.host, view.port, view.security) = (record.host, Some(record.port), Some(record.security));
    (view.from, view.ca) = (record.from, record.ca);
    view.username = record.login.map(|(username, _)| username);
    view
}

impl Aegis {
    async fn smtp_record(&self, missing: ErrorKind) -> Result<SmtpRecord, ApiError> {
        let stored = self.store().get(SMTP_KEY).await?;
        Ok(stored.ok_or_else(|| not_configured(missing))?.read()?)
    }

    pub(super) async fn mailer(&self) -> Result<Mailer, ApiError> {
        if self
            .settings()
            .incarnation
            .as_ref()
            .is_some_and(|own| own.is_drill())
        {
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, "a restore drill sends no mail")
                    .hint("use the original cluster"),
            );
        }
        Ok(Mailer {
            server: self.smtp_record(ErrorKind::FailedPrecondition).await?,
            organisation: self.branding().name,
            host: self.passkey_host(),
        })
    }

    /// Gets the SMTP settings, without the password.
    ///
    /// # Errors
    /// 403, 404.
    pub async fn smtp(&self, context: &OpContext) -> Result<SmtpSettings, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        self.smtp_record(ErrorKind::NotFound).await.map(view)
    }

    /// Replaces the SMTP settings. The password is never carried over, so it cannot be diverted to another host.
    ///
    /// # Errors
    /// As every change; 400.
    pub async fn set_smtp(
        &self,
        context: &OpContext,
        settings: &SmtpSettings,
    ) -> Result<Revised<SmtpSettings>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let record = record(settings)?;
        let (commit, detail) = (
            Commit::default().put(SMTP_KEY, &record),
            format!("{}:{}", record.host, record.port),
        );
        let changed = self
            .change_settings(context, commit, ("smtp.set", &detail), &|settings| {
                settings.sends_email = true
            })
            .await?;
        Ok(Revised {
            value: view(record),
            revision: changed.revision,
        })
    }

    /// Deletes the SMTP settings.
    ///
    /// # Errors
    /// As every change.
    pub async fn delete_smtp(&self, context: &OpContext) -> Result<Revised<()>, ApiError> {
        let commit = Commit::default().delete(SMTP_KEY);
        self.change_settings(context, commit, ("smtp.delete", ""), &|settings| {
            settings.sends_email = false
        })
        .await
    }

    /// Sends a test message.
    ///
    /// # Errors
    /// 403; 412 with the SMTP server's response.
    pub async fn send_test_email(&self, context: &OpContext, to: &str) -> Result<(), ApiError> {
        context.check("iam.provider.set", &ResourceRef::Root)?;
        let to = clean_email(Some(to))?.ok_or_else(|| invalid("the recipient is missing"))?;
        let body = format!("{} can send email.\n", self.settings().public_url);
        self.mailer().await?.send(&to, "Test message", body).await
    }
}
