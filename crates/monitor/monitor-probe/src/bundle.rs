//! Builds support bundles. A bundle contains only the items listed in this file, and each machine redacts its
//! own files before it sends them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;
use std::{fs, io};

use flate2::Compression;
use flate2::write::GzEncoder;
use hearth_node::Layout;
use hearth_service::clock::now_s;
use monitor_core::logs::LogQuery;
use monitor_core::redact::{MASK, is_secret_name, redact};
use toml::Value;

use crate::host::error_summary;
use crate::http::{NO_QUERY, parse};
use crate::{Probe, logs, paths};

/// Number of lines included from each log.
const LOG_LINES: u32 = 2000;
const HOST_FILES: [&str; 6] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/uptime",
    "/proc/sys/net/ipv4/ip_forward",
];
const HOST_COMMANDS: [&str; 2] = ["ip -brief address", "ip route"];

/// The contents of files, by name.
type Files = BTreeMap<String, String>;

impl Probe {
    /// Builds a `.tar.gz` archive with the health, facts, settings, logs and metrics of all machines that
    /// this node may query.
    pub async fn support_bundle(&self) -> io::Result<Vec<u8>> {
        let (facts, report) = self.health().await;
        let secrets = known_secrets(&self.layout);
        let mut archive = tar::Builder::new(GzEncoder::new(vec![], Compression::fast()));

        let mut documents = [
            ("health.json", serde_json::to_value(report)?),
            ("facts.json", serde_json::to_value(facts)?),
        ];
        for (name, document) in &mut documents {
            redact_json(document, &secrets);
            append(&mut archive, name, &format!("{document:#}\n"))?;
        }

        // Machines are fetched one at a time, so that only compressed data accumulates in memory.
        for member in self.cached_members() {
            let fetched = if self.is_self(&member) {
                Ok(self.bundle_files().await)
            } else {
                let body = self.query_peer(&member, paths::FILES, NO_QUERY).await;
                body.and_then(|body| parse(&body))
            };
            let files =
                fetched.unwrap_or_else(|reason| Files::from([("unreachable.txt".to_owned(), reason + "\n")]));
            // A peer chooses the file names, which must not escape its directory in the archive.
            let is_safe_path = |name: &str| !name.contains("..") && !name.starts_with('/');
            for (name, text) in files.iter().filter(|(name, _)| is_safe_path(name)) {
                append(&mut archive, &format!("nodes/{}/{name}", member.name), text)?;
            }
        }
        archive.into_inner()?.finish()
    }

    /// Returns this machine's redacted files for a support bundle.
    pub async fn bundle_files(&self) -> BTreeMap<String, String> {
        let node = self.layout.spec.name.as_str();
        let processes = self.layout.processes();
        // A process whose metrics cannot be scraped gets no file.
        let scrapes = processes.iter().map(|process| async move {
            let text = self.metrics(node, &process.name).await.ok()?;
            Some((format!("metrics/{}.txt", process.name), text))
        });
        let scrapes = futures::future::join_all(scrapes).await;
        let metrics_files: Files = scrapes.into_iter().flatten().collect();

        let layout = self.layout.clone();
        let task = tokio::task::spawn_blocking(move || {
            let secrets = known_secrets(&layout);
            let mut files = host_and_log_files(&layout);
            files.extend(metrics_files);
            for text in files.values_mut() {
                *text = redact(text, &secrets);
            }
            // The configuration is redacted separately, setting by setting.
            files.extend(config_files(&layout, &secrets));
            files
        });
        task.await.unwrap_or_default()
    }
}

fn append(archive: &mut tar::Builder<impl io::Write>, name: &str, text: &str) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(now_s());
    archive.append_data(&mut header, format!("hearth-support/{name}"), text.as_bytes())
}

/// Reads the secrets that the node stores in plain text, so that they can be redacted wherever they appear.
/// A missing secret is returned as an empty string, which [`redact`] ignores.
fn known_secrets(layout: &Layout) -> Vec<String> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let credentials = read(layout.data.join("admin-credentials"));
    let password = credentials
        .lines()
        .find_map(|line| line.strip_prefix("password: "));
    let token = read(layout.pki("bootstrap.token"));
    vec![
        password.unwrap_or_default().trim().to_owned(),
        token.trim().to_owned(),
    ]
}

/// Returns the node spec and the configuration of each process, redacted.
fn config_files(layout: &Layout, secrets: &[String]) -> Files {
    let spec = Value::try_from(&layout.spec).map_err(|error| error.to_string());
    let mut files = Files::from([("conf/node.toml".to_owned(), render_redacted_toml(spec, secrets))]);
    for process in layout.processes() {
        let config = layout
            .config(&process)
            .map(Value::Table)
            .map_err(|error| error_summary(&error));
        files.insert(
            format!("conf/{}.toml", process.name),
            render_redacted_toml(config, secrets),
        );
    }
    files
}

/// Returns the host description and the logs, not yet redacted.
fn host_and_log_files(layout: &Layout) -> Files {
    let mut files = Files::from([("host.txt".to_owned(), describe_host())]);
    for name in logs::selected_logs(layout, &LogQuery::default()) {
        let mut query = LogQuery::default();
        query.process = Some(name.clone());
        query.lines = Some(LOG_LINES);
        let page = logs::read(layout, &query);
        let lines = page
            .entries
            .iter()
            .map(|entry| format!("{} {}\n", entry.time, entry.message));
        files.insert(
            format!("log/{name}.log"),
            lines.chain(page.errors.iter().cloned()).collect(),
        );
    }
    files
}

/// Renders a document without its secrets. If `value` is an error, returns a TOML comment with the reason.
fn render_redacted_toml(value: Result<Value, String>, secrets: &[String]) -> String {
    let text = value.and_then(|mut value| {
        redact_toml("", &mut value, secrets);
        toml::to_string(&value).map_err(|error| error.to_string())
    });
    text.unwrap_or_else(|reason| format!("# Cannot be read: {reason}\n"))
}

/// Redacts `value`, which is the value of the setting `name`. The name is empty for a whole document.
fn redact_toml(name: &str, value: &mut Value, secrets: &[String]) {
    match value {
        Value::Table(table) => {
            for (key, inner) in table.iter_mut() {
                // Everything nested under a secret name is treated as secret.
                let inner_name = if is_secret_name(name) { name } else { key.as_str() };
                redact_toml(inner_name, inner, secrets);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redact_toml(name, item, secrets)),
        // File paths are kept, because they are useful and not secret.
        Value::String(text) if is_secret_name(name) && !looks_like_file_path(text) => {
            MASK.clone_into(text);
        }
        Value::String(text) => *text = redact(text, secrets).trim_end().to_owned(),
        _ => {}
    }
}

/// A leading slash is not enough, because Base64 can start with one too. Base64 never contains a dot.
fn looks_like_file_path(text: &str) -> bool {
    text.starts_with('/') && text.contains('.')
}

fn redact_json(value: &mut serde_json::Value, secrets: &[String]) {
    match value {
        serde_json::Value::Object(fields) => {
            fields.values_mut().for_each(|inner| redact_json(inner, secrets))
        }
        serde_json::Value::Array(items) => items.iter_mut().for_each(|item| redact_json(item, secrets)),
        serde_json::Value::String(text) => *text = redact(text, secrets).trim_end().to_owned(),
        _ => {}
    }
}

fn describe_host() -> String {
    let mut text = format!("Hearth {}\n", hearth_service::version());
    for path in HOST_FILES {
        let contents = fs::read_to_string(path).unwrap_or_else(|error| error.to_string());
        let _ = write!(text, "\n==> {path}\n{contents}");
    }
    for command_line in HOST_COMMANDS {
        let mut words = command_line.split(' ');
        let program = words.next().unwrap_or_default();
        let output = match Command::new(program).args(words).output() {
            Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
            Err(error) => error.to_string(),
        };
        let _ = write!(text, "\n==> {command_line}\n{output}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redaction_keeps_file_paths_and_masks_secrets() {
        // Every secret contains `abc`, including one that starts with a slash like a path.
        let table = "key = '/pki/a.key'\nname = 'x'\nurl = 'https://a:abc@b'\nsecret = '/abc='\n[[tsig_keys]]\nvalue = 'abc'\n";
        let text = render_redacted_toml(Ok(Value::Table(table.parse().unwrap())), &[]);
        assert!(
            !text.contains("abc") && text.contains("/pki/a.key") && text.contains("\"x\""),
            "{text}"
        );
    }

    #[test]
    fn plaintext_secrets_are_removed_from_nested_documents() {
        let data = tempfile::tempdir().unwrap();
        let spec = hearth_node::NodeSpec::new("node01".parse().unwrap());
        let layout = Layout::new(data.path(), spec).unwrap();
        fs::create_dir(data.path().join("pki")).unwrap();
        fs::write(layout.pki("bootstrap.token"), "first\n").unwrap();
        fs::write(
            data.path().join("admin-credentials"),
            "username: admin\npassword: second\n",
        )
        .unwrap();
        let secrets = known_secrets(&layout);

        let mut document = serde_json::json!({"errors": [{"cause": "admin typed first, then second"}]});
        redact_json(&mut document, &secrets);
        assert_eq!(
            document["errors"][0]["cause"],
            format!("admin typed {MASK}, then {MASK}")
        );
        let text = render_redacted_toml(Ok(Value::Table("note = 'second'".parse().unwrap())), &secrets);
        assert!(text.contains(MASK), "{text}");
    }
}
