//! Reads the cluster address and credentials from the environment variables that the Terraform provider also
//! uses. They override the context and are never saved.

use std::path::PathBuf;

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::Session;

use super::{Settings, base_url, system_trust_store};
use crate::failure::fail;

const BYTE_ORDER_MARK: char = '\u{feff}';

#[derive(Clone, Default)]
pub(super) struct Environment {
    pub(super) url: Option<String>,
    pub(super) api_key: Option<String>,
    pub(super) ca_file: Option<PathBuf>,
}

impl Environment {
    /// Reads the variables. `--context` takes precedence over `HEARTH_URL`, which takes precedence over
    /// `HEARTH_CONTEXT`.
    pub(super) fn read() -> Self {
        let text = |name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        // The parsed command line does not say whether the context came from the flag or from
        // `HEARTH_CONTEXT`, so look for the flag in the raw arguments.
        let mut options = std::env::args_os().take_while(|word| word != "--");
        let has_context_flag = options.any(|word| {
            let word = word.to_string_lossy();
            word == "--context" || word.starts_with("--context=")
        });
        let url = if has_context_flag {
            None
        } else {
            text("HEARTH_URL").filter(|url| !url.is_empty())
        };
        Self {
            url,
            api_key: text("HEARTH_API_KEY")
                .map(|key| key.trim_start_matches(BYTE_ORDER_MARK).trim().to_owned()),
            ca_file: std::env::var_os("HEARTH_CA_FILE")
                .filter(|path| !path.is_empty())
                .map(PathBuf::from),
        }
    }

    /// Applies the overrides to the `saved` context. If a URL is set, the saved context is not read at all,
    /// so that its session is never sent to another address.
    pub(super) fn apply(&self, saved: impl FnOnce() -> Result<Settings>) -> Result<Settings> {
        let credentials_error = |message, variable| {
            let hint = format!(
                "set it to a key from `hearth iam api-key create`, or unset {variable} to use the saved context"
            );
            Err(fail(ErrorKind::Unauthenticated, message, hint))
        };
        // A missing secret in a CI pipeline expands to an empty string.
        if self.api_key.as_deref() == Some("") {
            return credentials_error("HEARTH_API_KEY is empty", "it");
        }
        if self.url.is_some() && self.api_key.is_none() {
            return credentials_error("HEARTH_URL needs HEARTH_API_KEY", "HEARTH_URL");
        }

        let mut settings = match &self.url {
            Some(url) => Settings {
                aegis: base_url(url)?,
                plasmavmc: base_url(url)?,
                flashdns: None,
                flaredb: None,
                ca: match &self.ca_file {
                    Some(file) => file.clone(),
                    None => system_trust_store()?,
                },
                project: "default".to_owned(),
                session: None,
            },
            None => saved()?,
        };
        if let Some(file) = &self.ca_file {
            settings.ca = file.clone();
        }
        if let Some(key) = &self.api_key {
            settings.session = Some(Session::from_api_key(key.clone()));
        }
        Ok(settings)
    }
}
