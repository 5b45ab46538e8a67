//! Edits `conf/node.toml` as text, so that changes preserve the operator's comments.

use std::path::{Path, PathBuf};

use hearth_service::format::{Format, parse_toml};
use toml::{Table, Value};

use crate::merge::{self, Key};
use crate::{NodeError, NodeSpec, document};

const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the node spec", VERSION);
const HEADER: &str = "# The node spec: every process's configuration is derived from it at each start.\n\
                      # Change it with `hearth config set`, or edit it and run `hearth config validate`.\n";
/// The top-level keys, in the order of a new file.
const KEYS: &[&str] = &[
    "version",
    "name",
    "domain",
    "address",
    "roles",
    "disabled_roles",
    "joined",
    "issuer",
    "local_nodes",
    "local_members",
    "base_port",
    "networks",
    "public",
    "peers",
    "overrides",
];

/// The text of a node spec.
#[derive(Clone, Debug)]
pub struct SpecFile {
    path: PathBuf,
    text: String,
}

impl SpecFile {
    /// Returns the path of the spec in a data directory.
    #[must_use]
    pub fn path(data: &Path) -> PathBuf {
        data.join("conf/node.toml")
    }

    /// Reads a spec file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has a newer format version.
    pub fn read(path: &Path) -> Result<Option<Self>, NodeError> {
        let Some(text) = document::read(path)? else {
            return Ok(None);
        };
        FORMAT.check_toml(path, &text)?;
        Ok(Some(Self {
            path: path.to_owned(),
            text,
        }))
    }

    /// Renders `spec` as text, by changing the existing file in `data` as little as possible, or from scratch
    /// if there is none. Writes nothing.
    pub fn from_spec(data: &Path, spec: &NodeSpec) -> Result<Self, NodeError> {
        let path = Self::path(data);
        let to_table =
            |spec: &NodeSpec| Table::try_from(spec).map_err(|error| NodeError::parse(&path, error));
        if let Some(mut file) = Self::read(&path)? {
            let old = to_table(&file.parse()?)?;
            let changes = merge::diff(&old, &to_table(spec)?);
            file.edit(|table| merge::apply(table, &changes))?;
            return Ok(file);
        }
        let mut file = Self {
            path: path.clone(),
            text: format!("{HEADER}version = {VERSION}\n"),
        };
        let all_settings = merge::leaves(&to_table(spec)?);
        file.edit(|table| merge::apply(table, &all_settings))?;
        Ok(file)
    }

    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether another tool, such as NixOS, manages the spec in a data directory. Hearth never changes
    /// such a spec.
    #[must_use]
    pub fn is_managed(data: &Path) -> bool {
        Self::path(data).is_symlink()
    }

    /// Parses and validates the spec of a node that does not exist yet. `joined` is set if the node can only
    /// join a cluster.
    pub fn spec(&self) -> Result<NodeSpec, NodeError> {
        let spec = self.parse()?;
        self.spec_as(spec.joined || spec.must_join())
    }

    /// Parses and validates the spec of a node that has joined its cluster, or has created it. That is history,
    /// which the caller knows better than the file: a machine that replaces the first one has the same spec.
    pub fn spec_as(&self, joined: bool) -> Result<NodeSpec, NodeError> {
        let mut spec = self.parse()?;
        spec.joined = joined;
        spec.validate()
            .map_err(|error| NodeError::parse(&self.path, error))?;
        Ok(spec)
    }

    /// Parses and validates the spec of a node that is about to join a cluster, whatever the file says about
    /// `joined`.
    pub fn spec_for_join(&self) -> Result<NodeSpec, NodeError> {
        let joined = true;
        let spec = self.spec_as(joined)?;
        if spec.peers.is_empty() {
            let reason = "a node that joins needs at least one control-plane node to connect to";
            return Err(NodeError::parse(&self.path, NodeError::invalid("peers", reason)));
        }
        Ok(spec)
    }

    /// Parses the spec without validating its values.
    ///
    /// # Errors
    /// Fails if the text has an unknown key or a value of the wrong type.
    pub fn parse(&self) -> Result<NodeSpec, NodeError> {
        parse_toml(&self.text).map_err(|error| NodeError::parse(&self.path, error))
    }

    /// Sets a dotted key. A key that does not begin with a top-level key of the spec is an override:
    /// `agent.vcpus` stands for `overrides.agent.vcpus`.
    ///
    /// # Errors
    /// Fails, leaving the text unchanged, if the key is malformed or the value has the wrong type.
    pub fn set(&mut self, key: &str, value: &Value) -> Result<(), NodeError> {
        let path = full_key(key)?;
        self.edit_checked(key, |table| merge::put(table, &path, Some(value)))
    }

    /// Returns the dotted key under which [`Self::set`] stores `key`.
    ///
    /// # Errors
    /// Fails if the key is malformed.
    pub fn full_key(key: &str) -> Result<String, NodeError> {
        Ok(full_key(key)?.join("."))
    }

    /// Removes a dotted key, and returns whether it was set.
    ///
    /// # Errors
    /// Fails if the key is malformed or required.
    pub fn unset(&mut self, key: &str) -> Result<bool, NodeError> {
        let path = full_key(key)?;
        let mut was_set = false;
        self.edit_checked(key, |table| {
            was_set = merge::get(table, &path).is_some();
            remove_with_empty_parents(table, &path);
        })?;
        Ok(was_set)
    }

    /// Applies `change` only if the result still parses as a spec. Errors are attributed to `key`.
    fn edit_checked(&mut self, key: &str, change: impl FnOnce(&mut Table)) -> Result<(), NodeError> {
        let mut changed = self.clone();
        changed.edit(change)?;
        parse_toml::<NodeSpec>(&changed.text).map_err(|error| NodeError::invalid(key, error.message()))?;
        *self = changed;
        Ok(())
    }

    /// Applies `change` to the parsed text, and rewrites only the parts of the text that then differ.
    fn edit(&mut self, change: impl FnOnce(&mut Table)) -> Result<(), NodeError> {
        let old: Table = self
            .text
            .parse()
            .map_err(|error| NodeError::parse(&self.path, error))?;
        let mut new = old.clone();
        change(&mut new);
        if new != old {
            self.text = document::update(&self.text, &old, &new, KEYS)
                .map_err(|error| NodeError::parse(&self.path, error))?;
        }
        Ok(())
    }
}

/// Removes the key at `path`, and then each parent table that has become empty.
fn remove_with_empty_parents(table: &mut Table, path: &[String]) {
    let no_value = None;
    merge::put(table, path, no_value);
    for len in (1..path.len()).rev() {
        let parent = &path[..len];
        let is_empty = merge::get(table, parent)
            .and_then(Value::as_table)
            .is_some_and(Table::is_empty);
        if !is_empty {
            break;
        }
        merge::put(table, parent, no_value);
    }
}

/// Resolves a dotted key to its path in the spec, adding the `overrides` prefix where it is implied.
pub(crate) fn full_key(key: &str) -> Result<Key, NodeError> {
    let parts = toml_edit::Key::parse(key)
        .map_err(|_| NodeError::invalid(key, "use a dotted key, such as `agent.vcpus`"))?;
    let mut path: Key = parts.iter().map(|part| part.get().to_owned()).collect();
    let first_part = path.first().map_or("", String::as_str);
    if first_part == "version" {
        return Err(NodeError::invalid(key, "the format version is not a setting"));
    }
    if KEYS.contains(&first_part) {
        return Ok(path);
    }
    // Any other key is an override, which needs a target and a key.
    if path.len() == 1 {
        let keys_without_version = &KEYS[1..];
        let reason = format!(
            "no such setting; use ROLE.KEY, such as `agent.vcpus`, or one of {}",
            keys_without_version.join(", ")
        );
        return Err(NodeError::invalid(key, reason));
    }
    path.insert(0, "overrides".to_owned());
    Ok(path)
}
