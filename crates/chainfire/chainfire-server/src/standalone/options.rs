//! Collects the values of etcd's flags from the command line, the environment or a YAML file, by etcd's rules.

use std::{collections::BTreeMap, ffi::OsString, path::Path, str::FromStr, time::Duration};

use super::{
    StandaloneError,
    flags::{self, Flag, Support},
    yaml,
};

const VARIABLE_PREFIX: &str = "ETCD_";

#[derive(Debug)]
struct Value {
    flag: Flag,
    text: String,
    /// The flag, variable or key as the user wrote it.
    source: String,
}

/// The flags that the user has set, by name.
#[derive(Debug, Default)]
pub(super) struct Options {
    values: BTreeMap<&'static str, Value>,
    /// The arguments that are not flags.
    pub(super) operands: Vec<String>,
    pub(super) warnings: Vec<String>,
}

fn reject<T>(message: String) -> Result<T, StandaloneError> {
    Err(StandaloneError::Invalid(message))
}

/// Looks up a flag that a variable or the file may set. The flags of `restore` are for the command line only.
fn find_member_flag(name: &str) -> Option<Flag> {
    flags::find(name).filter(|flag| flag.support != Support::Restore)
}

/// Parses a boolean in any of the spellings of Go or YAML 1.1.
fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "yes" | "on" => Some(true),
        "0" | "f" | "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

impl Options {
    pub(super) fn read(
        arguments: &[&str],
        environment: &[(OsString, OsString)],
    ) -> Result<Options, StandaloneError> {
        let mut options = Options::default();
        options.read_arguments(arguments)?;
        options.read_environment(environment)?;
        if let Some(path) = options.text("config-file").map(str::to_owned) {
            options.read_file(Path::new(&path))?;
        }
        options.check_support()?;
        Ok(options)
    }

    fn set(&mut self, flag: Flag, text: &str, source: String) {
        let text = text.trim().to_owned();
        self.values.insert(flag.name, Value { flag, text, source });
    }

    fn read_arguments(&mut self, arguments: &[&str]) -> Result<(), StandaloneError> {
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            let Some(word) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
                self.operands.push(argument.to_owned());
                continue;
            };
            let (name, inline_value) = match word.split_once('=') {
                Some((name, text)) => (name, Some(text)),
                None => (word, None),
            };
            let Some(flag) = flags::find(name) else {
                return reject(format!(
                    "unknown flag `--{name}`; `hearthd etcd --help` lists the flags"
                ));
            };
            let value = match inline_value {
                Some(text) => Some(text),
                None if flag.is_boolean => Some("true"),
                None => arguments.next(),
            };
            let Some(text) = value else {
                return reject(format!("`--{name}` needs a value"));
            };
            self.set(flag, text, format!("`--{name}`"));
        }
        Ok(())
    }

    fn read_environment(&mut self, environment: &[(OsString, OsString)]) -> Result<(), StandaloneError> {
        for (variable, text) in environment.iter().filter(|(_, text)| !text.is_empty()) {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix(VARIABLE_PREFIX) else {
                continue;
            };
            let Some(flag) = find_member_flag(&name.to_ascii_lowercase().replace('_', "-")) else {
                // As in etcd, this is only a warning, because Kubernetes sets variables such as `ETCD_PORT`
                // for a service named etcd.
                self.warnings
                    .push(format!("`{variable}` is not a setting of etcd and is ignored"));
                continue;
            };
            // The command line was read first, and takes precedence.
            if self.values.contains_key(flag.name) {
                let winner = self.source(flag.name);
                self.warnings
                    .push(format!("`{variable}` is overridden by {winner}"));
                continue;
            }
            let Some(text) = text.to_str() else {
                return reject(format!("`{variable}` is not valid UTF-8"));
            };
            self.set(flag, text, format!("`{variable}`"));
        }
        Ok(())
    }

    /// As in etcd, the file replaces all flags and variables.
    fn read_file(&mut self, path: &Path) -> Result<(), StandaloneError> {
        for (name, value) in std::mem::take(&mut self.values) {
            // The flags of `restore` stay, because the file cannot hold them.
            if value.flag.support == Support::Restore {
                self.values.insert(name, value);
            } else if name != "config-file" {
                let source = value.source;
                self.warnings.push(format!(
                    "{source} is ignored, because a configuration file is given"
                ));
            }
        }
        for entry in yaml::read(path)? {
            let source = format!("`{}` in `{}`", entry.key, path.display());
            match find_member_flag(&entry.flag) {
                Some(flag) => self.set(flag, &entry.text, source),
                None => return reject(format!("unknown key {source}; correct or remove it")),
            }
        }
        Ok(())
    }

    /// Warns about flags that have no effect, and rejects unsupported ones unless they are turned off.
    fn check_support(&mut self) -> Result<(), StandaloneError> {
        let mut refused = Vec::new();
        for Value { flag, text, source } in self.values.values().filter(|value| !value.text.is_empty()) {
            let is_turned_off = parse_bool(text) == Some(false);
            match flag.support {
                Support::NoEffect(reason) => self.warnings.push(format!("{source} has no effect: {reason}")),
                Support::Refused(reason) if !is_turned_off => {
                    refused.push(format!("{source} is not supported: {reason}"));
                }
                Support::Supported | Support::Restore | Support::Refused(_) => {}
            }
        }
        if refused.is_empty() {
            Ok(())
        } else {
            reject(refused.join("\n"))
        }
    }

    pub(super) fn refuse_restore_flags(&self) -> Result<(), StandaloneError> {
        match self
            .values
            .values()
            .find(|value| value.flag.support == Support::Restore)
        {
            Some(value) => reject(format!("{} applies only to `restore SNAPSHOT`", value.source)),
            None => Ok(()),
        }
    }

    /// Returns the flag's name as the user wrote it, for use in messages.
    pub(super) fn source(&self, name: &str) -> String {
        let as_written = self.values.get(name).map(|value| value.source.clone());
        as_written.unwrap_or_else(|| format!("`--{name}`"))
    }

    /// Builds the error for an invalid value of the flag `name`.
    pub(super) fn invalid(&self, name: &str, reason: impl std::fmt::Display) -> StandaloneError {
        let source = self.source(name);
        let text = self.text(name).unwrap_or_default();
        StandaloneError::Invalid(format!("invalid value {text:?} for {source}: {reason}"))
    }

    /// Returns a flag's value, or `None` if it is unset or empty.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(flags::find(name).is_some(), "{name} is not in the table");
        let text = self.values.get(name).map(|value| value.text.as_str());
        text.filter(|text| !text.is_empty())
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let items = self.text(name).unwrap_or_default().split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    fn parse<T>(
        &self,
        name: &str,
        expected: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, StandaloneError> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        let value = parse(text).ok_or_else(|| self.invalid(name, expected))?;
        Ok(Some(value))
    }

    pub(super) fn boolean(&self, name: &str) -> Result<Option<bool>, StandaloneError> {
        self.parse(name, "expected true or false", parse_bool)
    }

    pub(super) fn is_on(&self, name: &str) -> Result<bool, StandaloneError> {
        Ok(self.boolean(name)? == Some(true))
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, StandaloneError> {
        self.parse(name, "expected a whole number in range, without a unit", |text| {
            text.parse().ok()
        })
    }

    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, StandaloneError> {
        self.parse(name, "expected a duration such as 5s or 10m", |text| {
            humantime::parse_duration(text).ok()
        })
    }
}
