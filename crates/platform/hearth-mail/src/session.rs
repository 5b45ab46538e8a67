//! One SMTP session: connects, verifies the server, signs in and submits a message.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use hearth_service::http_client::install_tls_provider;
use hearth_text::format::truncate;
use iam_client::wire::settings::SmtpSecurity;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, CertificateStore, TlsParameters};
use lettre::transport::smtp::commands;
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use lettre::{Address, Message};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::time::timeout;
use uuid::Uuid;

use crate::{Mail, SmtpServer, parse_ca};

/// Time limit for sending one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_ERROR_CHARS: usize = 300;

type Failure = Box<dyn Error + Send + Sync>;

/// A recipient that the server has not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The address, as in [`Mail::to`].
    pub address: String,
    /// Whether another attempt is expected to fail as well (a 5xx response).
    pub is_permanent: bool,
    /// The server's code and text, on one line.
    pub reason: String,
}

impl Refusal {
    /// Describes several refusals on one line.
    #[must_use]
    pub fn describe_all(refusals: &[Self]) -> String {
        let descriptions: Vec<_> = refusals.iter().map(Self::to_string).collect();
        descriptions.join("; ")
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let duration = if self.is_permanent {
            "permanently"
        } else {
            "temporarily"
        };
        write!(
            f,
            "the server refuses {} {duration}: {}",
            self.address, self.reason
        )
    }
}

fn one_line(text: &str) -> String {
    truncate(text, MAX_ERROR_CHARS).replace(char::is_control, "")
}

pub(crate) async fn run(server: &SmtpServer, mail: Mail<'_>) -> Result<Vec<Refusal>, String> {
    let session = async {
        let mut connection = connect(server, mail.client_host).await?;
        let refusals = submit(&mut connection, server, mail).await?;
        Ok::<_, Failure>((connection, refusals))
    };
    let (mut connection, refusals) = timeout(SEND_TIMEOUT, session)
        .await
        .map_err(|_| "the SMTP server did not respond in time".to_owned())?
        .map_err(|error| one_line(&error.to_string()))?;
    // The message is delivered, so a failure of `QUIT` must not cause a retry.
    let _ = timeout(QUIT_TIMEOUT, connection.abort()).await;
    Ok(refusals)
}

async fn connect(server: &SmtpServer, client_host: Option<&str>) -> Result<AsyncSmtpConnection, Failure> {
    let hello = client_host.map_or_else(ClientId::default, |host| ClientId::Domain(host.to_owned()));
    let address = (server.host.as_str(), server.port);
    if server.security == SmtpSecurity::Plaintext {
        return Ok(AsyncSmtpConnection::connect_tokio1(address, None, &hello, None, None).await?);
    }

    let tls = tls_parameters(server)?;
    let mut connection = if server.security == SmtpSecurity::Tls {
        AsyncSmtpConnection::connect_tokio1(address, None, &hello, Some(tls), None).await?
    } else {
        // STARTTLS, without a fallback to plain text.
        let mut plain = AsyncSmtpConnection::connect_tokio1(address, None, &hello, None, None).await?;
        plain.starttls(tls, &hello).await?;
        plain
    };
    if let Some(ca) = &server.ca {
        verify_certificate(&connection, &server.host, ca)?;
    }
    if let Some((username, password)) = &server.login {
        let credentials = Credentials::new(username.clone(), password.clone());
        connection.auth(DEFAULT_MECHANISMS, &credentials).await?;
    }
    Ok(connection)
}

/// lettre takes no custom verifier. With a user's CA, it therefore checks only the certificate's name and that
/// the server has its key. [`verify_certificate`] checks the rest before anything but `EHLO` is sent.
fn tls_parameters(server: &SmtpServer) -> Result<TlsParameters, Failure> {
    install_tls_provider();
    let mut builder = TlsParameters::builder(server.host.clone());
    if server.ca.is_some() {
        builder = builder
            .certificate_store(CertificateStore::None)
            .dangerous_accept_invalid_certs(true);
    }
    Ok(builder.build_rustls()?)
}

fn verify_certificate(connection: &AsyncSmtpConnection, host: &str, ca: &str) -> Result<(), Failure> {
    let presented = connection.certificate_chain()?;
    let chain: Vec<_> = presented.into_iter().map(CertificateDer::from).collect();
    let (leaf, intermediates) = chain.split_first().ok_or("the server has sent no certificate")?;
    let cas = parse_ca(ca).map_err(|error| error.to_string())?;
    Ok(cas.verify(leaf, intermediates, &ServerName::try_from(host)?, UnixTime::now())?)
}

async fn submit(
    connection: &mut AsyncSmtpConnection,
    server: &SmtpServer,
    mail: Mail<'_>,
) -> Result<Vec<Refusal>, Failure> {
    let supports_utf8 = connection.server_info().supports_feature(Extension::SmtpUtfEight);
    let (recipients, unsupported): (Vec<&String>, Vec<&String>) = mail
        .to
        .iter()
        .partition(|address| supports_utf8 || address.is_ascii());
    let mut refusals = Vec::new();
    for address in unsupported {
        refusals.push(Refusal {
            address: address.clone(),
            is_permanent: true,
            reason: "it accepts only ASCII addresses".to_owned(),
        });
    }
    if recipients.is_empty() {
        return Ok(refusals);
    }

    let mut from: Mailbox = server.from.parse()?;
    from.name.get_or_insert_with(|| mail.sender_name.to_owned());
    let sender = from.email.clone();
    let content = compose(from, &recipients, mail.subject, mail.body)?;
    let mut parameters = Vec::new();
    if !sender.to_string().is_ascii() || recipients.iter().any(|address| !address.is_ascii()) {
        parameters.push(MailParameter::SmtpUtfEight);
    }
    if !content.is_ascii() {
        parameters.push(MailParameter::Body(MailBodyParameter::EightBitMime));
    }
    connection
        .command(commands::Mail::new(Some(sender), parameters))
        .await?;

    for address in recipients {
        refusals.extend(add_recipient(connection, address).await?);
    }
    if refusals.len() < mail.to.len() {
        connection.command(commands::Data).await?;
        connection.message(&content).await?;
    }
    Ok(refusals)
}

fn compose(from: Mailbox, recipients: &[&String], subject: String, body: String) -> Result<Vec<u8>, Failure> {
    let mut message = Message::builder()
        .message_id(Some(format!("<{}@{}>", Uuid::now_v7(), from.email.domain())))
        .from(from)
        .subject(subject)
        .header(ContentType::TEXT_PLAIN);
    for address in recipients {
        message = message.to(Mailbox::new(None, address.parse()?));
    }
    Ok(message.body(body)?.formatted())
}

/// Sends `RCPT TO`, and returns the server's refusal if there is one.
async fn add_recipient(
    connection: &mut AsyncSmtpConnection,
    address: &str,
) -> Result<Option<Refusal>, Failure> {
    let recipient: Address = address.parse()?;
    let Err(error) = connection
        .command(commands::Rcpt::new(recipient, Vec::new()))
        .await
    else {
        return Ok(None);
    };
    let Some(code) = error.status() else {
        return Err(error.into());
    };
    let text = error.source().map(ToString::to_string).unwrap_or_default();
    Ok(Some(Refusal {
        address: address.to_owned(),
        is_permanent: error.is_permanent(),
        reason: one_line(&format!("{code} {text}")),
    }))
}
