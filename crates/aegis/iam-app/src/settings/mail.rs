//! SMTP settings and outgoing email.

use hearth_mail::{Mail, SmtpServer};
use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::ResourceRef;
use iam_client::OpContext;
use iam_client::wire::settings::SmtpSettings;

use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::mutate::WithRevision;
use crate::policy::checks::require_administrator;
use crate::policy::provision::{clean_email, clean_text};
use crate::store::Commit;
use crate::store::records::VERSION;
use crate::store::user_records::{SMTP_KEY, ServicePassword, SmtpRecord};

/// Sends messages in the organisation's name.
pub(crate) struct Mailer {
    server: SmtpServer,
    organisation: String,
    /// This cluster's host name, for `EHLO`.
    host: Option<String>,
}

fn not_configured(kind: ErrorKind) -> ApiError {
    ApiError::new(kind, "no SMTP server is configured")
        .hint("an administrator sets one with `hearth iam smtp set`")
}

impl Mailer {
    pub(crate) async fn send(&self, to: &str, subject: &str, body: String) -> Result<(), ApiError> {
        let mail = Mail {
            sender_name: &self.organisation,
            client_host: self.host.as_deref(),
            to: &[to.to_owned()],
            subject: format!("{}: {subject}", self.organisation),
            body,
        };
        self.server.send(mail).await.map_err(|error| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("cannot send email: {error}"),
            )
            .hint("an administrator checks the settings with `hearth iam smtp test`")
        })
    }
}

fn to_smtp_record(settings: &SmtpSettings) -> Result<SmtpRecord, ApiError> {
    // Called only to validate the sender.
    clean_text("sender", Some(&settings.from))?;
    let server = SmtpServer::new(settings)?;
    Ok(SmtpRecord {
        v: VERSION,
        host: server.host,
        port: server.port,
        security: server.security,
        from: server.from,
        login: server
            .login
            .map(|(username, password)| (username, ServicePassword(password))),
        ca: server.ca,
    })
}

fn to_smtp_server(record: SmtpRecord) -> SmtpServer {
    SmtpServer {
        host: record.host,
        port: record.port,
        security: record.security,
        from: record.from,
        login: record.login.map(|(username, password)| (username, password.0)),
        ca: record.ca,
    }
}

fn view(record: SmtpRecord) -> SmtpSettings {
    to_smtp_server(record).into_view()
}

impl Aegis {
    /// Reads the SMTP settings. If there are none, fails with an error of the kind `missing_kind`.
    async fn smtp_record(&self, missing_kind: ErrorKind) -> Result<SmtpRecord, ApiError> {
        let stored = self.store().get(SMTP_KEY).await?;
        Ok(stored.ok_or_else(|| not_configured(missing_kind))?.read()?)
    }

    pub(crate) async fn mailer(&self) -> Result<Mailer, ApiError> {
        // A restore drill is a test copy of a cluster, which must not affect the outside world.
        if self.settings().is_drill() {
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, "a restore drill sends no mail")
                    .hint("use the original cluster"),
            );
        }
        Ok(Mailer {
            server: to_smtp_server(self.smtp_record(ErrorKind::FailedPrecondition).await?),
            organisation: self.branding().name,
            // Passkeys are bound to the cluster's public host name, which is the name that `EHLO` needs.
            host: self.passkey_host(),
        })
    }

    /// Gets the SMTP settings, without the password.
    pub async fn smtp(&self, context: &OpContext) -> Result<SmtpSettings, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        self.smtp_record(ErrorKind::NotFound).await.map(view)
    }

    /// Replaces the SMTP settings. The stored password is not kept, because changing only the host would then
    /// send that password to another server.
    pub async fn set_smtp(
        &self,
        context: &OpContext,
        settings: &SmtpSettings,
    ) -> Result<WithRevision<SmtpSettings>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let record = to_smtp_record(settings)?;
        let commit = Commit::default().put(SMTP_KEY, &record);
        let detail = format!("{}:{}", record.host, record.port);
        let changed = self
            .change_settings(context, commit, "smtp.set", &detail, &|_snapshot, settings| {
                settings.sends_email = true;
                Ok(())
            })
            .await?;
        Ok(WithRevision {
            value: view(record),
            revision: changed.revision,
        })
    }

    /// Deletes the SMTP settings.
    pub async fn delete_smtp(&self, context: &OpContext) -> Result<WithRevision<()>, ApiError> {
        let commit = Commit::default().delete(SMTP_KEY);
        self.change_settings(context, commit, "smtp.delete", "", &|_snapshot, settings| {
            settings.sends_email = false;
            Ok(())
        })
        .await
    }

    /// Sends a test message.
    ///
    /// # Errors
    /// 412 with the SMTP server's response if sending fails.
    pub async fn send_test_email(&self, context: &OpContext, to: &str) -> Result<(), ApiError> {
        context.check("iam.provider.set", &ResourceRef::Root)?;
        let to = clean_email(Some(to))?.ok_or_else(|| invalid("the recipient is missing"))?;
        let body = format!("{} can send email.\n", self.settings().public_url);
        self.mailer().await?.send(&to, "Test message", body).await
    }
}
