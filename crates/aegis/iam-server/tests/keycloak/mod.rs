//! Applications move from Keycloak without a change: Aegis's tokens are compared with Keycloak's, and
//! Keycloak's client libraries run against Aegis.
//!
//! `realms/` has the inputs, and `results/` what Keycloak gives each of their clients, users and scopes.
//! `exported.json` is an unedited `kc.sh export`; its keys were generated for these tests.

mod comparison;
mod keycloak_js;
mod libraries;
mod real_server;
mod recording;
mod session_check;
mod tokens;

use std::path::{Path, PathBuf};
use std::process::Command;

use hearth_service::tasks::Tasks;
use iam_client::wire::people::ImportReport;

use crate::common::{RequestAuth, Server, tls};
use crate::interop::process::{PROCESS_TIMEOUT, find_program};

const REALMS: [&str; 4] = ["example", "exported", "minimal", "rich"];
/// The password of every user in the realms.
const PASSWORD: &str = "seven blue kettles sing";
const FIXTURES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/keycloak");
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/compat/keycloak");

fn realm_file(realm: &str) -> PathBuf {
    Path::new(FIXTURES_DIR).join(format!("realms/{realm}.json"))
}

fn results_file(realm: &str) -> PathBuf {
    Path::new(FIXTURES_DIR).join(format!("results/{realm}.jsonl"))
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap()
}

/// Returns the directory that `scripts/tools.sh` has put into `variable`, or `None` after reporting a skip.
fn installed_dir(variable: &str) -> Option<PathBuf> {
    let dir = std::env::var_os(variable).map(PathBuf::from);
    if dir.is_none() {
        test_env::skip(format_args!("{variable} is not set (./test --full sets it)"));
    }
    dir
}

/// Runs `command`, asserts that it succeeds, and returns its output.
async fn run(command: Command) -> String {
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(PROCESS_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.unwrap().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// An Aegis server on a loopback port.
struct Provider {
    server: Server,
    url: String,
    /// The administrator's access token.
    root: String,
    tasks: Tasks,
    dir: tempfile::TempDir,
}

impl Provider {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let (server, url) = tls::serve(dir.path(), "localhost", &tasks).await;
        let root = server.create_first_administrator().await;
        Self {
            server,
            url,
            root,
            tasks,
            dir,
        }
    }

    /// Imports a realm, and returns the lines in which the report says what is not kept.
    async fn import(&self, document: String) -> Vec<String> {
        let auth = RequestAuth::Token(self.root.clone());
        let content_type = "application/octet-stream";
        let response = self
            .server
            .send("POST", "/v1/user-imports", &auth, content_type, document)
            .await;
        assert_eq!(response.status, 200, "{}", response.text);
        let report: ImportReport = serde_json::from_str(&response.text).unwrap();
        [report.warnings, report.skipped].concat()
    }

    fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    /// Returns a command that runs `script` and trusts this server, or `None` after reporting a skip.
    fn python(&self, interpreter: &str, script: &str) -> Option<Command> {
        let mut command = find_program(interpreter)?;
        command
            .arg(Path::new(SCRIPTS_DIR).join(script))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("SSL_CERT_FILE", self.ca())
            .env("REQUESTS_CA_BUNDLE", self.ca());
        Some(command)
    }

    /// Tries every case of `realm_file` at `url`, which is this server's or Keycloak's. Returns the
    /// recording, or `None` after reporting a skip.
    async fn record(&self, url: &str, realm_file: &Path) -> Option<String> {
        let mut command = self.python("python3", "record.py")?;
        command.arg(url).arg(realm_file);
        Some(run(command).await)
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.tasks.stop("the test is over");
    }
}
