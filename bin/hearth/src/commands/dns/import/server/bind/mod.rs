//! Converts the zones of a BIND configuration into FlashDNS zones.
//!
//! A statement's `word(0)` is its keyword, and `word(1)` its name or value. Lookups take alternative keywords
//! separated by spaces, as in `get("primaries masters")`. A lookup marks the statement as used, and what is
//! never marked is reported. Code must therefore look up only the statements that it acts on.
//!
//! Functions that take `notes` add messages for the user to it, mostly about settings that are not imported.

mod access;
mod dnssec_keys;
mod named_conf;
mod networks;
mod primary;
mod scope;
mod servers;
#[cfg(test)]
mod tests;
mod transfers;
mod updates;
mod views;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use flashdns_client::zones::ZoneUpdate;
use flashdns_core::{DnsName, user_input};

use self::access::Acl;
use self::named_conf::{Paths, Statement};
use self::networks::{Networks, STRANGER};
use self::scope::{Scope, Zone};
use self::views::{Clients, View};
use super::source::{SourceContents, SourceVersion, SourceZone, referenced_key_names};
use crate::cli::dns::import::ImportServerArgs;
use crate::output::note;

/// Zone types that configure BIND's resolver instead of defining an authoritative zone.
const RESOLVER_ZONE_TYPES: [&str; 7] = [
    "hint",
    "forward",
    "stub",
    "static-stub",
    "mirror",
    "redirect",
    "delegation-only",
];
/// Zones that distributions configure for BIND's resolver (RFC 6303).
const LOCAL_ZONES: &str = "localhost. localhost.localdomain. 0.in-addr.arpa. 127.in-addr.arpa. 0.0.127.in-addr.arpa. \
    1.0.0.127.in-addr.arpa. 255.in-addr.arpa. 0.ip6.arpa. 1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.ip6.arpa.";
/// The names under which distributions ship the file of a zone that is meant to be empty.
const EMPTY_ZONE_FILES: [&str; 3] = ["db.empty", "empty.db", "named.empty"];
/// The distance between the priorities of consecutive views, which leaves room for further ones.
const VIEW_PRIORITY_STEP: u32 = 10;

/// Locates a `zone` statement.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    /// The index in [`Bind::views`] of the view that has the statement. `None` for the top level.
    view: Option<usize>,
    /// The index of the statement in that block.
    statement: usize,
}

/// One definition of a zone.
struct Version {
    definition: Position,
    /// The statements of the imported views that serve it: the definition, and those with `in-view`.
    uses: Vec<Position>,
}

impl Version {
    fn views(&self) -> Vec<usize> {
        self.uses.iter().filter_map(|position| position.view).collect()
    }
}

pub(super) struct Bind {
    config: Statement,
    paths: Paths,
    views: Vec<View>,
    /// The view whose zones are imported for all clients, if there is one. Otherwise each view keeps its clients.
    selected_view: Option<usize>,
    zones: BTreeMap<DnsName, Vec<Version>>,
    /// Whether to import zones for all clients although BIND serves them only to some.
    publish_restricted: bool,
    /// Whether everyone may transfer a zone without `allow-transfer`.
    open_transfers: bool,
}

/// Returns whether a `view` or `zone` statement has the class IN, which is the default.
fn is_class_in(statement: &Statement) -> bool {
    let class = statement.word(2).to_lowercase();
    class.is_empty() || class == "in"
}

/// Returns whether this is a forward, local, empty or similar zone, which only BIND's resolver needs.
fn is_resolver_zone(zone: Zone<'_>, name: &DnsName) -> bool {
    let is_local_zone = LOCAL_ZONES.split(' ').any(|local| local == name.to_string());
    let is_empty_zone_file = |file: &Statement| {
        EMPTY_ZONE_FILES
            .iter()
            .any(|suffix| file.word(1).ends_with(suffix))
    };
    RESOLVER_ZONE_TYPES.contains(&zone.kind().as_str())
        || is_local_zone
        || zone.statement.find_all("file").any(is_empty_zone_file)
        || zone.is_listed_in("response-policy")
}

fn needs_publish_restricted(error: &anyhow::Error) -> anyhow::Error {
    anyhow!("{error:#}; --publish-restricted imports it for all clients that reach FlashDNS")
}

impl Bind {
    pub(super) fn open(args: &ImportServerArgs) -> Result<Self> {
        let file = args
            .named_conf
            .as_ref()
            .context("give --named-conf or --powerdns")?;
        let (config, paths) = named_conf::read(file, args.root.clone(), args.directory.as_deref())?;
        let mut bind = Self {
            config,
            paths,
            views: Vec::new(),
            selected_view: None,
            zones: BTreeMap::new(),
            publish_restricted: args.publish_restricted,
            open_transfers: args.open_transfers,
        };
        bind.read_views(args)?;
        bind.zones = bind.collect_zones()?;
        ensure!(
            !bind.zones.is_empty(),
            "`{}` defines no zones; give BIND's main configuration file",
            file.display()
        );

        let has_unlisted_zones = |scope: Scope<'_>| {
            let has_database = |block: &Statement| block.find_all("dlz dyndb").next().is_some();
            let allow_new_zones = scope.peek_setting("allow-new-zones");
            allow_new_zones.is_some_and(|allow| allow.word(1) != "no")
                || has_database(scope.view.unwrap_or(scope.config))
        };
        if bind
            .imported_views()
            .any(|view| has_unlisted_zones(bind.scope(view)))
        {
            note(
                "warning: zones from `rndc addzone`, `dlz` and `dyndb` are not imported; `include` the .nzf file (see `named-nzd2nzf`) in a copy of named.conf, or use `hearth dns zone import --axfr`",
            );
        }
        Ok(bind)
    }

    fn read_views(&mut self, args: &ImportServerArgs) -> Result<()> {
        let statements = self.config.block.iter().enumerate();
        let statements =
            Vec::from_iter(statements.filter(|(_, view)| view.has_keyword("view") && is_class_in(view)));
        if let Some(name) = &args.view {
            let names = Vec::from_iter(statements.iter().map(|(_, view)| view.word(1)));
            let index = names.iter().position(|other| other.eq_ignore_ascii_case(name));
            let missing = || format!("there is no view `{name}`; the views are: {}", names.join(", "));
            self.selected_view = Some(index.with_context(missing)?);
        } else if args.publish_restricted && statements.len() == 1 {
            self.selected_view = Some(0);
        }

        for (statement, view) in statements {
            let scope = Scope {
                config: &self.config,
                view: Some(view),
            };
            // A selected view is imported for all clients.
            let admitted = match self.selected_view {
                Some(_) => Ok(Acl::everyone()),
                None => views::read_admitted(scope).map_err(|error| format!("{error:#}")),
            };
            self.views.push(View {
                statement,
                name: views::importable_name(view.word(1), &self.views),
                admitted,
            });
        }
        Ok(())
    }

    /// Returns the views whose zones are imported, followed by `None` for the top level.
    fn imported_views(&self) -> impl Iterator<Item = Option<usize>> {
        let is_imported = |index: &usize| self.selected_view.is_none_or(|selected| selected == *index);
        (0..self.views.len()).filter(is_imported).map(Some).chain([None])
    }

    /// Returns the statement of a view, or the whole configuration for `None`.
    fn block(&self, view: Option<usize>) -> &Statement {
        let Some(index) = view else { return &self.config };
        let statement = &self.config.block[self.views[index].statement];
        statement.mark_used();
        statement
    }

    fn scope(&self, view: Option<usize>) -> Scope<'_> {
        Scope {
            config: &self.config,
            view: view.is_some().then(|| self.block(view)),
        }
    }

    fn zone_at(&self, position: Position) -> Zone<'_> {
        Zone {
            statement: &self.block(position.view).block[position.statement],
            scope: self.scope(position.view),
        }
    }

    /// Returns the zones of a view, or of the top level for `None`.
    fn zones_in(&self, view: Option<usize>) -> Result<BTreeMap<DnsName, Position>> {
        let mut zones = BTreeMap::new();
        for (statement, zone) in self.block(view).block.iter().enumerate() {
            let raw_name = zone.word(1);
            if !zone.has_keyword("zone") {
                continue;
            }
            if !is_class_in(zone) {
                note(format!("skipped `{raw_name}`: only the class IN is supported"));
                continue;
            }
            let name = user_input::parse_name(raw_name)
                .map_err(anyhow::Error::msg)
                .with_context(|| format!("invalid zone name `{raw_name}`"))?;
            let is_new = zones.insert(name, Position { view, statement }).is_none();
            // BIND allows a `redirect` zone for the root beside its `hint` zone.
            ensure!(
                is_new || raw_name == ".",
                "the zone `{raw_name}` is defined twice"
            );
        }
        Ok(zones)
    }

    /// Collects the zones of the imported views and of the top level, following `in-view` references.
    fn collect_zones(&self) -> Result<BTreeMap<DnsName, Vec<Version>>> {
        let mut zones_by_view = BTreeMap::new();
        let mut zones = BTreeMap::<DnsName, Vec<Version>>::new();
        for view in self.imported_views() {
            for (name, position) in self.zones_in(view)? {
                let mut definition = position;
                if let Some(in_view) = self.zone_at(position).statement.get("in-view") {
                    let view_name = in_view.word(1);
                    let is_named = |view: &View| {
                        self.config.block[view.statement]
                            .word(1)
                            .eq_ignore_ascii_case(view_name)
                    };
                    let missing = || format!("the view `{view_name}` has no zone `{name}`");
                    let index = self.views.iter().position(is_named).with_context(missing)?;
                    let defined = match zones_by_view.entry(index) {
                        Entry::Occupied(entry) => entry.into_mut(),
                        Entry::Vacant(entry) => entry.insert(self.zones_in(Some(index))?),
                    };
                    definition = *defined.get(&name).with_context(missing)?;
                }

                let is_top_level_repeat =
                    view.is_none() && zones.contains_key(&name) && name != DnsName::root();
                ensure!(!is_top_level_repeat, "the zone `{name}` is defined twice");
                let versions = zones.entry(name).or_default();
                match versions
                    .iter_mut()
                    .find(|version| version.definition == definition)
                {
                    Some(version) => version.uses.push(position),
                    None => versions.push(Version {
                        definition,
                        uses: vec![position],
                    }),
                }
            }
        }
        Ok(zones)
    }

    pub(super) fn zone_names(&self) -> Vec<DnsName> {
        self.zones.keys().cloned().collect()
    }

    /// Lists the statements outside zones that no zone has used. Call it after reading the zones.
    pub(super) fn unused_settings(&self) -> Vec<String> {
        self.config.unused()
    }

    /// Reads each version of a zone.
    pub(super) fn read_versions(&self, name: &DnsName) -> Vec<SourceVersion> {
        let versions = self.zones.get(name).map_or(&[][..], Vec::as_slice);
        let read = |version: &Version| {
            let mut notes = Vec::new();
            let zone = self.read_version(name, version, versions, &mut notes);
            let view = match &zone {
                Ok(Some(zone)) => zone.options.view.clone(),
                _ if versions.len() > 1 => self.view_name(version),
                _ => None,
            };
            SourceVersion { view, zone, notes }
        };
        versions.iter().map(read).collect()
    }

    fn view_name(&self, version: &Version) -> Option<String> {
        Some(self.views[version.definition.view?].name.clone())
    }

    /// Reads one of `all`, the versions of a zone. Returns `None` if it is skipped, and adds the reason to
    /// `notes`.
    fn read_version(
        &self,
        name: &DnsName,
        version: &Version,
        all: &[Version],
        notes: &mut Vec<String>,
    ) -> Result<Option<SourceZone>> {
        let zone = self.zone_at(version.definition);
        if is_resolver_zone(zone, name) {
            notes.push("skipped: it configures BIND's resolver".to_owned());
            return Ok(None);
        }
        let clients = self.clients(version)?;
        let is_reached = |key| !clients.networks(key).is_empty();
        if !is_reached(None) && !clients.selecting_keys().map(Some).any(is_reached) {
            ensure!(
                !clients.depends_on_local(),
                "its view admits only localhost or localnets; write their networks into `match-clients`, or import one view with --view"
            );
            notes.push("skipped: no client reaches its view".to_owned());
            return Ok(None);
        }
        let is_public = clients.networks(None).contains(&STRANGER.into());
        ensure!(
            is_public || !clients.loses_local_clients(),
            "an earlier view keeps localhost or localnets away from it; write their networks into that view's `match-clients`"
        );
        if clients.depends_on_local() {
            notes.push("not imported: localhost and localnets in match-clients".to_owned());
        }

        let mut options = ZoneUpdate::default();
        let mut query_clients = self.query_clients(zone, notes)?;
        transfers::set_access(zone, &clients, self.open_transfers, &mut options, notes);
        transfers::set_notify(zone, &mut options, notes)?;
        let contents = match zone.kind().as_str() {
            "primary" | "master" => {
                if self.needs_view(name, version, all)? {
                    let position = version.views().first().map_or(0, |index| index + 1);
                    options.view = self.view_name(version);
                    options.match_clients = Some(clients.match_list());
                    options.view_priority = Some(u32::try_from(position)? * VIEW_PRIORITY_STEP);
                }
                updates::set_access(zone, name, &clients, &mut options, notes);
                primary::read(zone, name, &self.paths, notes)?
            }
            "secondary" | "slave" => {
                ensure!(
                    self.served_versions(name, all).count() == 1,
                    "FlashDNS has no views of secondary zones; choose one with --view"
                );
                query_clients = query_clients.intersection(&clients.networks(None));
                read_secondary(zone, &mut options, notes)?
            }
            "" => bail!("it has no `type`"),
            other => bail!("unknown zone type `{other}`"),
        };
        options.allow_query = Some(match query_clients {
            networks if networks.is_everyone() => Vec::new(),
            networks if networks.is_empty() => vec!["none".to_owned()],
            networks => networks.to_match_list(),
        });

        // A view that shares the zone verifies requests with its own keys, and an earlier view may name keys.
        let other_scopes = self.imported_views().map(|view| self.scope(view));
        let scopes = Vec::from_iter([zone.scope].into_iter().chain(other_scopes));
        let mut tsig_keys = Vec::new();
        for key_name in referenced_key_names(&options) {
            let key = scopes.iter().find_map(|scope| scope.tsig_key(&key_name));
            tsig_keys.push(key.with_context(|| format!("the key `{key_name}` is not defined"))??);
        }

        let references = version
            .uses
            .iter()
            .filter(|position| **position != version.definition);
        let mut unused = zone.statement.unused();
        unused.extend(references.flat_map(|position| self.zone_at(*position).statement.unused()));
        if !unused.is_empty() {
            notes.push(format!("not imported: {}", unused.join(", ")));
        }
        Ok(Some(SourceZone {
            contents,
            options,
            tsig_keys,
        }))
    }

    fn served_versions<'a>(
        &'a self,
        name: &'a DnsName,
        all: &'a [Version],
    ) -> impl Iterator<Item = &'a Version> {
        all.iter()
            .filter(move |version| !is_resolver_zone(self.zone_at(version.definition), name))
    }

    /// Returns the clients that get this version from FlashDNS.
    fn clients(&self, version: &Version) -> Result<Clients<'_>> {
        if self.selected_view.is_none() {
            return Clients::of_views(&self.views, &version.views());
        }
        if !self.publish_restricted {
            let scope = self.scope(self.selected_view);
            for rule in ["match-clients", "match-destinations"] {
                let list = self.block(self.selected_view).get(rule);
                views::check_unrestricted(scope, list).map_err(|error| needs_publish_restricted(&error))?;
            }
        }
        Clients::of_views(&self.views, &[])
    }

    /// Returns whether a version must be limited to a view. It need not be if it is the public one, and takes
    /// all clients that the zone's other versions leave.
    ///
    /// FlashDNS serves the version without a view to whoever matches no other. An internal version must
    /// therefore keep its view, or a failed import of the public one would publish it.
    fn needs_view(&self, name: &DnsName, version: &Version, all: &[Version]) -> Result<bool> {
        if self.selected_view.is_some() {
            return Ok(false);
        }
        let own_views = version.views();
        let mut answering_views = Vec::from_iter(self.served_versions(name, all).flat_map(Version::views));
        answering_views.retain(|view| Some(view) <= own_views.last());
        let answered = Clients::of_views(&self.views, &answering_views)?.networks(None);
        let is_public = self.clients(version)?.networks(None).contains(&STRANGER.into());
        Ok(!(is_public && answered.is_everyone()))
    }

    /// Returns the addresses that `allow-query` admits.
    fn query_clients(&self, zone: Zone<'_>, notes: &mut Vec<String>) -> Result<Networks> {
        if self.publish_restricted {
            return Ok(Networks::everyone());
        }
        let mut evaluate = || {
            views::check_unrestricted(zone.scope, zone.setting("allow-query-on"))?;
            let Some(list) = zone.setting("allow-query") else {
                return Ok(Networks::everyone());
            };
            let acl = Acl::read(zone.scope, list).context("cannot evaluate `allow-query`")?;
            let has_other_clients = acl.has_local || acl.key_names().next().is_some();
            if has_other_clients && !acl.networks.is_everyone() {
                ensure!(
                    !acl.networks.is_empty(),
                    "`allow-query` admits only keys, localhost or localnets"
                );
                notes.push("not imported: keys, localhost and localnets in allow-query".to_owned());
            }
            Ok(acl.networks)
        };
        evaluate().map_err(|error| needs_publish_restricted(&error))
    }
}

fn read_secondary(
    zone: Zone<'_>,
    options: &mut ZoneUpdate,
    notes: &mut Vec<String>,
) -> Result<SourceContents> {
    // Since BIND 9.20, a policy implies inline signing.
    let is_signed_by_bind = zone
        .is_enabled("inline-signing")
        .or_else(|| zone.is_enabled("dnssec-policy"));
    ensure!(
        is_signed_by_bind != Some(true),
        "FlashDNS does not sign secondary zones"
    );
    let list = zone
        .statement
        .get("primaries masters")
        .context("it has no `primaries`")?;
    let primaries = servers::read_list(zone.scope, list, notes).context("cannot import `primaries`")?;
    let key = primaries.first().and_then(|server| server.key.clone());
    ensure!(
        primaries.iter().all(|server| server.key == key),
        "its primaries have different keys, and FlashDNS uses one for all; list only those with the same key"
    );
    options.primaries = Some(
        primaries
            .iter()
            .map(|server| server.address.to_string())
            .collect(),
    );
    options.key = key;
    // FlashDNS stores its own copy in place of BIND's file.
    zone.statement
        .find_all("file masterfile-format")
        .for_each(Statement::mark_used);

    let is_catalog = zone.is_listed_in("catalog-zones");
    if is_catalog {
        zone.scope
            .peek_setting("catalog-zones")
            .into_iter()
            .for_each(Statement::mark_used);
        notes.push("its members are transferred from the catalog's own primaries".to_owned());
    }
    Ok(SourceContents::Secondary { is_catalog })
}
