//! Tests against an SMTP server on loopback.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

/// Answers commands until `STARTTLS` or the end of the session, and appends what it reads to `log`.
fn converse(stream: impl Read + Write, greeting: &str, log: &mut String) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    stream.get_mut().write_all(greeting.as_bytes())?;
    let mut is_in_data = false;
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line)? == 0 {
            return Ok(());
        }
        log.push_str(&line);
        let command = line.trim_end();
        let response = match command {
            "." => "250 queued\r\n",
            _ if is_in_data => continue,
            "DATA" => "354 go on\r\n",
            "STARTTLS" => return stream.get_mut().write_all(b"220 go on\r\n"),
            // Hanging up without a response must not make a delivery fail.
            "QUIT" => return Ok(()),
            "RCPT TO:<left@example.org>" => "550 5.1.1 no such user\r\n",
            "RCPT TO:<full@example.org>" => "452 4.2.2 mailbox full\r\n",
            _ if command.starts_with("EHLO") => "250-relay\r\n250-STARTTLS\r\n250 AUTH PLAIN\r\n",
            _ if command.starts_with("AUTH") => "235 welcome\r\n",
            _ => "250 ok\r\n",
        };
        is_in_data = command == "DATA";
        stream.get_mut().write_all(response.as_bytes())?;
    }
}

/// Makes a certificate as `openssl req -x509` does: self-signed, and marked as a CA.
fn self_signed(name: &str, key: &KeyPair) -> Certificate {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.self_signed(key).unwrap()
}

/// Sends a message through a relay that presents `cert` and signs with `key`. Also returns what the relay has
/// read.
async fn deliver_through_relay(
    security: SmtpSecurity,
    ca: &Certificate,
    cert: &Certificate,
    key: &KeyPair,
    to: &[&str],
) -> (Result<Vec<Refusal>, String>, String) {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let key = provider.key_provider.load_private_key(key).unwrap();
    let certified = SingleCertAndKey::from(CertifiedKey::new(vec![cert.der().clone()], key));
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certified));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = SmtpServer {
        host: "127.0.0.1".to_owned(),
        port: listener.local_addr().unwrap().port(),
        security,
        from: "hearth@example.org".to_owned(),
        login: Some(("hearth".to_owned(), "hunter2".to_owned())),
        ca: Some(ca.pem()),
    };
    let relay = tokio::task::spawn_blocking(move || {
        let mut log = String::new();
        let (socket, _) = listener.accept().unwrap();
        let mut greeting = "220 relay\r\n";
        if security == SmtpSecurity::Starttls {
            converse(&socket, greeting, &mut log).unwrap();
            greeting = "";
        }
        let connection = ServerConnection::new(Arc::new(config)).unwrap();
        // A client that distrusts the relay breaks the session off.
        let _ = converse(StreamOwned::new(connection, socket), greeting, &mut log);
        log
    });
    let to: Vec<_> = to.iter().copied().map(str::to_owned).collect();
    let mail = Mail {
        sender_name: "Hearth",
        client_host: None,
        to: &to,
        subject: "news".to_owned(),
        body: "the body\n".to_owned(),
    };
    let result = server.deliver(mail).await;
    (result, relay.await.unwrap())
}

#[tokio::test]
async fn refused_recipients_are_named_and_the_others_get_the_mail() {
    let key = KeyPair::generate().unwrap();
    let cert = self_signed("127.0.0.1", &key);
    let to = ["left@example.org", "ops@example.org", "full@example.org"];
    let (result, log) = deliver_through_relay(SmtpSecurity::Starttls, &cert, &cert, &key, &to).await;
    assert_eq!(
        Refusal::describe_all(&result.unwrap()),
        "the server refuses left@example.org permanently: 550 5.1.1 no such user; \
         the server refuses full@example.org temporarily: 452 4.2.2 mailbox full"
    );
    assert!(log.contains("RCPT TO:<ops@example.org>"), "{log}");
    assert_eq!(log.matches("the body").count(), 1, "{log}");

    let (result, log) = deliver_through_relay(SmtpSecurity::Starttls, &cert, &cert, &key, &to[..1]).await;
    assert_eq!(result.unwrap().len(), 1);
    assert!(!log.contains("DATA"), "{log}");
}

#[tokio::test]
async fn only_the_relay_with_the_given_certificate_gets_the_password_and_the_mail() {
    let key = KeyPair::generate().unwrap();
    let other_key = KeyPair::generate().unwrap();
    let own = self_signed("127.0.0.1", &key);
    let misnamed = self_signed("other.test", &key);
    let stranger = self_signed("127.0.0.1", &other_key);
    let to = ["ops@example.org"];
    for security in [SmtpSecurity::Tls, SmtpSecurity::Starttls] {
        let (result, log) = deliver_through_relay(security, &own, &own, &key, &to).await;
        assert_eq!(result, Ok(Vec::new()));
        assert!(log.contains("AUTH PLAIN") && log.contains("the body"), "{log}");

        for (ca, presented, presented_key, reason) in [
            (&misnamed, &misnamed, &key, "not valid for name"),
            (&own, &stranger, &other_key, "UnknownIssuer"),
            (&own, &own, &other_key, "BadSignature"),
        ] {
            let (result, log) = deliver_through_relay(security, ca, presented, presented_key, &to).await;
            let error = result.unwrap_err();
            assert!(error.contains(reason), "{reason}: {error}");
            assert!(!log.contains("AUTH") && !log.contains("MAIL FROM"), "{log}");
        }
    }
}
