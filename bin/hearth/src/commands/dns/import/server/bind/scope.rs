//! Looks up settings and definitions in the order in which BIND does.

use anyhow::{Context as _, Result};
use flashdns_client::keys::CreateKey;

use super::named_conf::Statement;
use crate::commands::dns::import::server::source::tsig_key;

/// The statements that apply inside a view, or at the top level of a configuration without views.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) config: &'a Statement,
    pub(super) view: Option<&'a Statement>,
}

impl<'a> Scope<'a> {
    /// Returns the blocks that hold default settings, in the order of their precedence.
    fn defaults(self) -> impl Iterator<Item = &'a Statement> {
        self.view.into_iter().chain(self.config.get("options"))
    }

    /// Returns the view's setting, or else the one in `options`.
    pub(super) fn setting(self, name: &'static str) -> Option<&'a Statement> {
        self.defaults().find_map(|block| block.get(name))
    }

    /// Like [`Self::setting`], but does not mark the setting as used.
    pub(super) fn peek_setting(self, name: &'static str) -> Option<&'a Statement> {
        self.defaults().find_map(|block| block.find_all(name).next())
    }

    /// Finds a key, an ACL or another named definition. One in the view takes precedence.
    pub(super) fn definition(self, keywords: &'static str, name: &str) -> Option<&'a Statement> {
        let mut blocks = self.view.into_iter().chain([self.config]);
        blocks.find_map(|block| block.find_named(keywords, name))
    }

    /// Returns the names of all TSIG keys, without marking them as used.
    pub(super) fn key_names(self) -> impl Iterator<Item = &'a str> {
        let blocks = self.view.into_iter().chain([self.config]);
        blocks
            .flat_map(|block| block.find_all("key"))
            .map(|key| key.word(1))
    }

    /// Returns `None` if the key is not defined.
    pub(super) fn tsig_key(self, name: &str) -> Option<Result<CreateKey>> {
        let definition = self.definition("key", name)?;
        let field = |field| {
            let statement = definition.get(field);
            let statement = statement.with_context(|| format!("the key `{name}` has no `{field}`"));
            statement.map(|statement| statement.word(1))
        };
        Some(field("algorithm").and_then(|algorithm| Ok(tsig_key(name, algorithm, field("secret")?))))
    }

    /// Returns the `server` statements, without marking them as used. A view that has any inherits none.
    pub(super) fn servers(self) -> impl Iterator<Item = &'a Statement> {
        let view_with_servers = self.view.filter(|view| view.find_all("server").next().is_some());
        view_with_servers.unwrap_or(self.config).find_all("server")
    }
}

/// A `zone` statement, with the scope of the view that defines it. A view that refers to the zone with
/// `in-view` contributes no settings.
#[derive(Clone, Copy)]
pub(super) struct Zone<'a> {
    pub(super) statement: &'a Statement,
    pub(super) scope: Scope<'a>,
}

impl<'a> Zone<'a> {
    /// Returns the zone's own setting, or else the default from the view or `options`.
    pub(super) fn setting(self, name: &'static str) -> Option<&'a Statement> {
        self.statement.get(name).or_else(|| self.scope.setting(name))
    }

    /// Returns whether a setting is on, or `None` if neither the zone nor the defaults have it.
    pub(super) fn is_enabled(self, name: &'static str) -> Option<bool> {
        let value = self.setting(name)?.word(1).to_lowercase();
        Some(!["no", "false", "0", "off", "none"].contains(&value.as_str()))
    }

    /// Returns whether the view's or server's `option`, such as `catalog-zones`, lists the zone.
    pub(super) fn is_listed_in(self, option: &'static str) -> bool {
        let list = self.scope.peek_setting(option);
        list.is_some_and(|list| list.find_named("zone", self.statement.word(1)).is_some())
    }

    /// Returns the zone's type in lower case, or an empty string if it has none.
    pub(super) fn kind(self) -> String {
        let statement = self.statement.get("type");
        statement.map_or_else(String::new, |statement| statement.word(1).to_lowercase())
    }

    pub(super) fn is_primary(self) -> bool {
        matches!(self.kind().as_str(), "primary" | "master")
    }
}
