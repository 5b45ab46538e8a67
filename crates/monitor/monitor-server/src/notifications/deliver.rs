//! Sends one message to one target.

use std::time::Duration;

use hearth_mail::{Mail, Refusal};
use hearth_service::external_tls::client_config_trusting;
use hearth_service::http_client;
use hearth_service::tasks::chain;
use monitor_client::notifications::{NotificationEndpoint, NotificationKind};
use monitor_core::Severity;
use monitor_core::alerts::{Message, Status};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Proxy, RequestBuilder};
use serde_json::json;

use super::target::Target;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a chat message. ntfy turns more than 4096 bytes into an attachment, and Slack splits such
/// a message.
const MAX_CHAT_BYTES: usize = 3500;

/// Sends `message` to `target`, and returns those of the mail recipients `to` that were refused. An error
/// includes neither a URL, which is a secret, nor the response body.
pub(super) async fn send(target: &Target, to: &[String], message: &Message) -> Result<Vec<Refusal>, String> {
    if let Some(server) = &target.smtp {
        let mail = Mail {
            sender_name: "Hearth",
            client_host: Some(&message.cluster),
            to,
            subject: message.title.clone(),
            body: message.text.clone(),
        };
        return server.deliver(mail).await;
    }
    let endpoint = target.endpoint.as_ref().ok_or("the target has no URL")?;
    let client = build_client(endpoint)?;
    let mut request = match &target.template {
        Some(template) => client
            .post(&endpoint.url)
            .header(CONTENT_TYPE, template.header())
            .body(template.render(message)?),
        None => build_request(&client, &endpoint.url, target.kind, message),
    };
    if let Some(token) = &endpoint.token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await.map_err(describe)?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("the server responded with {status}"));
    }
    Ok(Vec::new())
}

/// Describes an error in at most 300 characters.
fn describe(error: reqwest::Error) -> String {
    format!("{:.300}", chain(&error.without_url()))
}

fn build_client(endpoint: &NotificationEndpoint) -> Result<Client, String> {
    let mut builder = http_client::direct().user_agent("Hearth").timeout(TIMEOUT);
    if let Some(proxy) = &endpoint.proxy {
        builder = builder.proxy(Proxy::all(proxy.as_str()).map_err(describe)?);
    }
    let is_plain = |url: &str| url.starts_with("http:");
    if let Some(ca) = &endpoint.ca {
        let tls =
            client_config_trusting(ca.as_bytes()).map_err(|error| format!("cannot use the CA: {error}"))?;
        builder = builder.tls_backend_preconfigured(tls);
    } else if is_plain(&endpoint.url) && endpoint.proxy.as_deref().is_none_or(is_plain) {
        // Trusting no certificates avoids loading the system's, so plain HTTP also works on a host without
        // any.
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(describe)
}

fn build_request(client: &Client, url: &str, kind: NotificationKind, message: &Message) -> RequestBuilder {
    match kind {
        NotificationKind::Heartbeat => client.get(url),
        NotificationKind::Slack => client
            .post(url)
            .json(&json!({ "text": slack_text(message), "unfurl_links": false })),
        NotificationKind::Ntfy => {
            let (priority, tag) = match (message.status, message.severity) {
                (Status::Firing, Severity::Critical) => ("high", "rotating_light"),
                (Status::Firing, Severity::Warning) => ("default", "warning"),
                (Status::Resolved, _) => ("default", "white_check_mark"),
            };
            client
                .post(url)
                .header("Title", &message.title)
                .header("Priority", priority)
                .header("Tags", tag)
                .body(truncate_for_chat(&message.text))
        }
        // A mail target does not get here, because `send` hands its messages to the SMTP server.
        NotificationKind::Webhook | NotificationKind::Mail => client.post(url).json(message),
    }
}

pub(super) fn truncate_for_chat(text: &str) -> String {
    let prefix: String = text
        .char_indices()
        .take_while(|(index, _)| *index < MAX_CHAT_BYTES)
        .map(|(_, c)| c)
        .collect();
    if prefix.len() < text.len() {
        prefix + "..."
    } else {
        prefix
    }
}

/// Formats a message for Slack. The text is escaped and put in a code block, so that user input cannot
/// mention anyone or disguise a link.
fn slack_text(message: &Message) -> String {
    let text = truncate_for_chat(&message.text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('`', "'");
    format!("*{}*\n```\n{text}\n```", message.title)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_templated_webhook_goes_through_its_proxy() {
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = proxy.local_addr().unwrap();
        let received = tokio::task::spawn_blocking(move || {
            let (mut socket, _) = proxy.accept().unwrap();
            let mut request = Vec::new();
            BufReader::new(&socket).read_until(b'}', &mut request).unwrap();
            socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
            String::from_utf8(request).unwrap()
        });
        // Only a request to a proxy has the whole URL in its first line.
        let url = format!("http://{address}/hook");
        let settings = json!({
            "endpoint": {"url": url, "proxy": format!("http://ops:hunter2@{address}")},
            "body_template": r#"{"content": "{{text}}"}"#,
        });
        let target = Target::new(
            NotificationKind::Webhook,
            &serde_json::from_value(settings).unwrap(),
        )
        .unwrap();
        assert_eq!(send(&target, &[], &Message::test("c")).await, Ok(Vec::new()));
        let request = received.await.unwrap();
        assert!(request.starts_with(&format!("POST {url} ")), "{request}");
        for part in [
            "proxy-authorization: Basic b3BzOmh1bnRlcjI=",
            "content-type: application/json",
            r#"{"content": "Notifications reach this target.\n"}"#,
        ] {
            assert!(request.contains(part), "{part}: {request}");
        }
    }

    #[test]
    fn chat_messages_are_truncated_and_escaped() {
        let message = Message {
            text: "```<!channel> &".to_owned(),
            ..Message::test("c")
        };
        assert_eq!(
            slack_text(&message),
            "*[c] test notification*\n```\n'''&lt;!channel&gt; &amp;\n```"
        );
        assert!(truncate_for_chat(&"€".repeat(4000)).len() < 4096);
    }
}
