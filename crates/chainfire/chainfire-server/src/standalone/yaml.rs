//! Reads etcd's configuration file. Most keys are flag names; the TLS settings and a few others are nested.

use std::path::Path;

use serde_json::Value;

use super::{StandaloneError, error::io_error};

/// One setting in the file.
#[derive(Debug)]
pub(super) struct Entry {
    /// The key, prefixed with its section if it is nested.
    pub(super) key: String,
    /// The flag name that the key maps to. It may be unknown.
    pub(super) flag: String,
    /// The value, converted to the flag's syntax.
    pub(super) text: String,
}

pub(super) fn read(path: &Path) -> Result<Vec<Entry>, StandaloneError> {
    let display_path = path.display();
    let bytes =
        std::fs::read(path).map_err(io_error(format!("read the configuration file `{display_path}`")))?;
    let invalid = |reason: String| {
        StandaloneError::Invalid(format!("the configuration file `{display_path}` {reason}"))
    };
    // A file that contains NUL bytes may decode, but is not text.
    let text = hearth_text::decode_text(&bytes)
        .ok()
        .filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| invalid("is not UTF-8 text; save it as UTF-8".to_owned()))?;
    // Keeps a member named `no` or `01` from becoming a boolean or a number.
    let options = serde_saphyr::options! { strict_booleans: true, leading_zero_numbers_as_strings: true };
    let document = serde_saphyr::from_str_with_options(&text, options)
        .map_err(|error| invalid(format!("is not valid YAML: {error}")))?;
    let Value::Object(keys) = document else {
        return Err(invalid("has no `key: value` settings".to_owned()));
    };

    let mut entries = Vec::new();
    for (key, value) in keys {
        match value {
            Value::Object(section) => {
                for (inner, value) in section {
                    let flag = nested_flag(&key, &inner);
                    entries.push(entry(format!("{key}.{inner}"), flag, &value).map_err(invalid)?);
                }
            }
            // A section with nothing in it.
            Value::Null if SECTIONS.contains(&key.as_str()) => {}
            value => entries.push(entry(key.clone(), key, &value).map_err(invalid)?),
        }
    }
    Ok(entries)
}

const SECTIONS: [&str; 4] = [
    "client-transport-security",
    "peer-transport-security",
    "socket-options",
    "discovery-config",
];

/// Returns the flag for a key in a section. An unknown section yields a name that matches no flag.
fn nested_flag(section: &str, key: &str) -> String {
    match (section, key) {
        ("client-transport-security", "allowed-hostname") => "client-cert-allowed-hostname".to_owned(),
        ("client-transport-security", "crl-file") => "client-crl-file".to_owned(),
        // etcd has only a peer flag for this key. That flag has no effect here, so it serves for both
        // sections.
        ("client-transport-security", "skip-client-san-verification") => format!("peer-{key}"),
        ("client-transport-security" | "discovery-config", _) => key.to_owned(),
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        ("peer-transport-security", _) => format!("peer-{key}"),
        ("socket-options", _) => format!("socket-{key}"),
        _ => format!("{section}.{key}"),
    }
}

fn entry(key: String, flag: String, value: &Value) -> Result<Entry, String> {
    let text = match value {
        // A flag takes a list as comma-separated text.
        Value::Array(items) => {
            let mut texts = Vec::new();
            for item in items {
                texts.push(scalar_text(&key, &flag, item)?);
            }
            texts.join(",")
        }
        value => scalar_text(&key, &flag, value)?,
    };
    Ok(Entry { key, flag, text })
}

/// Converts a single YAML value to the syntax of `flag`. `key` is for the error message.
fn scalar_text(key: &str, flag: &str, value: &Value) -> Result<String, String> {
    let is_duration = flag.ends_with("watch-progress-notify-interval") || flag.ends_with("-duration");
    match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text.clone()),
        // etcd's file gives durations in nanoseconds.
        Value::Number(number) if is_duration => Ok(format!("{number}ns")),
        // Prints `8e9` as `8000000000`, which parses as an integer.
        Value::Number(number) if number.is_f64() => Ok(number.as_f64().unwrap_or_default().to_string()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        Value::Array(_) | Value::Object(_) => {
            Err(format!("has a nested value for `{key}`; give a string or a list"))
        }
    }
}
