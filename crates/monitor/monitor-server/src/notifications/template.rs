//! The body template of a webhook: text with placeholders, whose values are escaped for the content type.

use std::fmt::Write;

use hearth_service::error::ApiError;
use monitor_core::alerts::{Message, Status};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::deliver::truncate_for_chat;
use super::invalid;

const MAX_BYTES: usize = 8 << 10;
/// Bounds the size of a rendered body.
const MAX_PLACEHOLDERS: usize = 32;
const PLACEHOLDERS: [&str; 6] = ["cluster", "status", "severity", "title", "text", "code_block"];

const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";
const TEXT: &str = "text/plain";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Template {
    pub(super) body: String,
    pub(super) content_type: String,
}

impl Template {
    /// Applies an update to a target's template, and validates the result. An empty body removes it.
    pub(super) fn updated(
        current: Option<Self>,
        body: Option<String>,
        content_type: Option<String>,
    ) -> Result<Option<Self>, ApiError> {
        let (current_body, current_type) = current.map(|old| (old.body, old.content_type)).unzip();
        let Some(body) = body.or(current_body).filter(|body| !body.is_empty()) else {
            if content_type.is_some() {
                return Err(invalid("a content type needs a body template"));
            }
            return Ok(None);
        };
        let content_type = content_type.or(current_type).unwrap_or_else(|| JSON.to_owned());
        let template = Self { body, content_type };
        template.validate()?;
        Ok(Some(template))
    }

    fn validate(&self) -> Result<(), ApiError> {
        if ![JSON, FORM, TEXT].contains(&self.content_type.as_str()) {
            return Err(
                invalid(format!("unknown content type `{:.80}`", self.content_type))
                    .hint(format!("use {JSON}, {FORM} or {TEXT}")),
            );
        }
        if self.body.len() > MAX_BYTES || self.body.matches("{{").count() > MAX_PLACEHOLDERS {
            return Err(invalid(format!(
                "a body template can have at most {} KiB and {MAX_PLACEHOLDERS} placeholders",
                MAX_BYTES >> 10
            )));
        }
        // In JSON, `x` is valid only in a string and outside an escape sequence. Any escaped value is valid
        // there too.
        let sample = self
            .substitute(|name| PLACEHOLDERS.contains(&name).then(|| "x".to_owned()))
            .map_err(|reason| {
                invalid(reason).hint(format!("the placeholders are {}", PLACEHOLDERS.join(", ")))
            })?;
        if self.content_type == JSON
            && let Err(error) = serde_json::from_str::<Value>(&sample)
        {
            let line = error.line();
            return Err(invalid(format!(
                "line {line} of the body template does not give valid JSON"
            ))
            .hint(r#"put each placeholder in a string, as in {"text": "{{title}}"}"#));
        }
        Ok(())
    }

    /// Returns the value of the `Content-Type` header.
    pub(super) fn header(&self) -> &str {
        match self.content_type.as_str() {
            TEXT => "text/plain; charset=utf-8",
            other => other,
        }
    }

    pub(super) fn render(&self, message: &Message) -> Result<String, String> {
        self.substitute(|name| value_of(name, message))
    }

    /// Replaces each placeholder with its escaped value. Values are not searched for placeholders.
    fn substitute(&self, lookup: impl Fn(&str) -> Option<String>) -> Result<String, String> {
        let mut rest = self.body.as_str();
        if self.content_type == FORM {
            // A file's last line break would become part of the last field.
            rest = rest.trim_end();
        }
        let mut body = String::new();
        while let Some((before, after)) = rest.split_once("{{") {
            let (name, remainder) = after
                .split_once("}}")
                .ok_or("the body template has `{{` without `}}`")?;
            let value = lookup(name.trim()).ok_or_else(|| {
                let shown: String = name.trim().escape_debug().take(40).collect();
                format!("the body template has the unknown placeholder `{shown}`")
            })?;
            body.push_str(before);
            body.push_str(&self.escape(value));
            rest = remainder;
        }
        body.push_str(rest);
        Ok(body)
    }

    fn escape(&self, value: String) -> String {
        match self.content_type.as_str() {
            JSON => {
                let quoted = Value::String(value).to_string();
                quoted[1..quoted.len() - 1].to_owned()
            }
            FORM => percent_encode(&value),
            _ => value,
        }
    }
}

fn percent_encode(value: &str) -> String {
    let mut encoded = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() {
            encoded.push(char::from(byte));
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

fn value_of(placeholder: &str, message: &Message) -> Option<String> {
    Some(match placeholder {
        "cluster" => message.cluster.clone(),
        "status" => match message.status {
            Status::Firing => "firing".to_owned(),
            Status::Resolved => "resolved".to_owned(),
        },
        "severity" => message.severity.as_str().to_owned(),
        "title" => message.title.clone(),
        "text" => truncate_for_chat(&message.text),
        // Without backticks, the text cannot end the block.
        "code_block" => format!("```\n{}\n```", truncate_for_chat(&message.text).replace('`', "'")),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(body: &str, content_type: &str) -> Result<Option<Template>, ApiError> {
        Template::updated(None, Some(body.to_owned()), Some(content_type.to_owned()))
    }

    fn render(body: &str, content_type: &str, text: &str) -> String {
        let message = Message {
            text: text.to_owned(),
            ..Message::test("c")
        };
        template(body, content_type)
            .unwrap()
            .unwrap()
            .render(&message)
            .unwrap()
    }

    #[test]
    fn template_values_stay_text() {
        let text = "\", \"b\": \"\\\n{{title}} €";
        let json: Value = serde_json::from_str(&render(r#"{"a": {"b": "{{ text }}"}}"#, JSON, text)).unwrap();
        assert_eq!(json, serde_json::json!({"a": {"b": text}}));
        assert_eq!(render("a={{text}}\r\n", FORM, "1&b=é"), "a=1%26b%3D%C3%A9");
        assert_eq!(render("{{code_block}}", TEXT, "```x"), "```\n'''x\n```");
        for name in PLACEHOLDERS {
            assert!(value_of(name, &Message::test("c")).is_some(), "{name}");
        }
    }

    #[test]
    fn a_template_that_cannot_work_is_refused() {
        let too_long = "x".repeat(MAX_BYTES + 1);
        for (body, content_type, reason) in [
            ("{{titel}}", TEXT, "unknown placeholder `titel`"),
            ("{{title", TEXT, "without"),
            (r#"{"a": {{title}}}"#, JSON, "valid JSON"),
            (r#"{"a": "\{{title}}"}"#, JSON, "valid JSON"),
            ("{{title}}", "text/html", "unknown content type"),
            ("", JSON, "needs a body template"),
            (too_long.as_str(), TEXT, "at most 8 KiB"),
        ] {
            let error = template(body, content_type).unwrap_err().to_string();
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }

    #[test]
    fn the_templates_of_the_guide_are_valid() {
        let guide = include_str!("../../../../../docs/guides/notifications.md");
        let examples: Vec<_> = guide.split("```json\n").skip(1).collect();
        assert_eq!(examples.len(), 3);
        for example in examples {
            let (body, _) = example.split_once("```").unwrap();
            assert!(render(body, JSON, "the cause").contains("the cause"), "{body}");
        }
    }
}
