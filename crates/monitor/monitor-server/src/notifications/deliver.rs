//! Sends one message to one target.

use std::time::Duration;

use hearth_mail::Mail;
use hearth_service::http_client;
use hearth_service::tasks::chain;
use monitor_client::notifications::{NotificationEndpoint, NotificationKind};
use monitor_core::Severity;
use monitor_core::alerts::{Message, Status};
use reqwest::{Certificate, Client, RequestBuilder};
use serde_json::json;

use super::target::Target;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a chat message. ntfy turns more than 4096 bytes into an attachment, and Slack splits such
/// a message.
const MAX_CHAT_BYTES: usize = 3500;

/// Sends `message` to `target`. An error includes neither the URL, which is a secret, nor the response body.
pub(super) async fn send(target: &Target, message: &Message) -> Result<(), String> {
    if let Some(server) = &target.smtp {
        let mail = Mail {
            sender_name: "Hearth",
            client_host: Some(&message.cluster),
            to: &target.to,
            subject: message.title.clone(),
            body: message.text.clone(),
        };
        return server.send(mail).await;
    }
    let endpoint = target.endpoint.as_ref().ok_or("the target has no URL")?;
    // The description of an error is cut off after 300 characters.
    let describe = |error: reqwest::Error| format!("{:.300}", chain(&error.without_url()));
    let client = build_client(endpoint).map_err(describe)?;
    let mut request = build_request(&client, &endpoint.url, target.kind, message);
    if let Some(token) = &endpoint.token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await.map_err(describe)?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("the server responded with {status}"));
    }
    Ok(())
}

fn build_client(endpoint: &NotificationEndpoint) -> reqwest::Result<Client> {
    let builder = http_client::direct().user_agent("Hearth").timeout(TIMEOUT);
    let builder = match &endpoint.ca {
        Some(ca) => builder.tls_certs_only(Certificate::from_pem_bundle(ca.as_bytes())?),
        // Trusting no certificates avoids loading the system's, so plain HTTP also works on a host without
        // any.
        None if endpoint.url.starts_with("http:") => builder.tls_certs_only([]),
        None => builder,
    };
    builder.build()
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

fn truncate_for_chat(text: &str) -> String {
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
    use super::*;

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
