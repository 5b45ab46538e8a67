//! Converts the zones of a BIND configuration into FlashDNS zones.
//!
//! A statement's `word(0)` is its keyword, and `word(1)` its name or value. Lookups take alternative keywords
//! separated by spaces, as in `get("primaries masters")`. Functions that take `notes` add messages for the
//! user to it, mostly about settings that are not imported.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use flashdns_client::dnssec::{Denial, DenialMode};
use flashdns_client::import::ImportZone;
use flashdns_client::keys::CreateKey;
use flashdns_client::zones::{CreateZone, ZoneUpdate};
use flashdns_core::{DnsName, Rtype, user_input};

use super::bind_access::{Acl, read_server_list};
use super::bind_keys;
use super::named_conf::{self, Paths, Statement};
use super::source::{SourceContents, SourceZone, normalize_key_name, referenced_key_names, tsig_key};
use crate::cli::dns::import::ImportServerArgs;
use crate::commands::dns::import::{files, journal};
use crate::output::note;

/// Statements that are either imported or meaningless outside BIND. Any other statement is reported as not
/// imported.
const HANDLED_STATEMENTS: &str = "acl key server primaries masters remote-servers controls logging directory pid-file type file journal \
    allow-query allow-query-on match-clients match-destinations allow-transfer also-notify notify allow-update update-policy \
    dnssec-policy auto-dnssec inline-signing key-directory catalog-zones masterfile-format";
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

pub(super) struct Bind {
    pub(super) zones: BTreeMap<DnsName, Statement>,
    /// Default zone settings: the statements of the selected view, followed by those of `options`.
    defaults: Statement,
    /// Keys, ACLs and other named definitions. Those of the selected view come first, so they take
    /// precedence.
    definitions: Statement,
    paths: Paths,
    /// Whether to import zones that BIND serves only to some clients (`--publish-restricted`).
    publish_restricted: bool,
}

/// Returns a note that lists the statements which are not in `HANDLED_STATEMENTS`, if there are any.
fn unhandled_statements_note<'a>(statements: impl Iterator<Item = &'a Statement>) -> Option<String> {
    let names = BTreeSet::from_iter(
        statements
            .filter(|statement| !statement.has_keyword(HANDLED_STATEMENTS))
            .map(|statement| statement.word(0)),
    );
    if names.is_empty() {
        return None;
    }
    Some(format!("not imported: {}", Vec::from_iter(names).join(", ")))
}

/// Returns whether a `view` or `zone` statement has the class IN, which is the default.
fn is_class_in(statement: &Statement) -> bool {
    let class = statement.word(2).to_lowercase();
    class.is_empty() || class == "in"
}

/// Returns the view that `--view` names, or else the only view. Returns `None` if there are no views.
fn select_view<'a>(config: &'a Statement, args: &ImportServerArgs) -> Result<Option<&'a Statement>> {
    let views = Vec::from_iter(config.find_all("view").filter(|view| is_class_in(view)));
    let names = Vec::from_iter(views.iter().map(|view| view.word(1))).join(", ");
    if let Some(name) = &args.view {
        let view = config
            .find_named("view", name)
            .with_context(|| format!("there is no view `{name}`; the views are: {names}"))?;
        return Ok(Some(view));
    }
    if views.len() > 1 {
        bail!("the configuration has several views; choose one with --view: {names}");
    }
    Ok(views.first().copied())
}

/// Collects the zones of `view` and of the top level, following `in-view` references.
fn collect_zones(config: &Statement, view: Option<&Statement>) -> Result<BTreeMap<DnsName, Statement>> {
    let mut zones = BTreeMap::new();
    let parents = view.into_iter().chain([config]);
    for mut zone in parents.flat_map(|parent| parent.find_all("zone")) {
        let raw_name = zone.word(1);
        if !is_class_in(zone) {
            note(format!("skipped `{raw_name}`: only the class IN is supported"));
            continue;
        }
        if let Some(in_view) = zone.get("in-view") {
            let view_name = in_view.word(1);
            zone = config
                .find_named("view", view_name)
                .and_then(|view| view.find_named("zone", raw_name))
                .with_context(|| format!("the view `{view_name}` has no zone `{raw_name}`"))?;
        }
        let name = user_input::parse_name(raw_name)
            .map_err(anyhow::Error::msg)
            .with_context(|| format!("invalid zone name `{raw_name}`"))?;
        let is_new = zones.insert(name, zone.clone()).is_none();
        // BIND allows a `redirect` zone for the root beside its `hint` zone.
        ensure!(
            is_new || raw_name == ".",
            "the zone `{raw_name}` is defined twice"
        );
    }
    Ok(zones)
}

/// Merges the statements of `view` and `outer` into one block, leaving out zones, views and `options`. Those
/// of `view` come first, because lookups take the first match.
fn merge_with_view(view: Option<&Statement>, outer: Option<&Statement>) -> Statement {
    let statements = view.into_iter().chain(outer).flat_map(|parent| &parent.block);
    Statement {
        words: Vec::new(),
        block: statements
            .filter(|statement| !statement.has_keyword("zone view options"))
            .cloned()
            .collect(),
    }
}

impl Bind {
    pub(super) fn open(args: &ImportServerArgs) -> Result<Self> {
        let file = args
            .named_conf
            .as_ref()
            .context("give --named-conf or --powerdns")?;
        let (config, paths) = named_conf::read(file, args.root.clone())?;
        let view = select_view(&config, args)?;
        let zones = collect_zones(&config, view)?;
        ensure!(
            !zones.is_empty(),
            "`{}` defines no zones; give BIND's main configuration file",
            file.display()
        );

        let defaults = merge_with_view(view, config.get("options"));
        let definitions = merge_with_view(view, Some(&config));

        let allows_new_zones = defaults
            .get("allow-new-zones")
            .is_some_and(|allow| allow.word(1) != "no");
        if allows_new_zones || definitions.get("dlz dyndb").is_some() {
            note(
                "warning: zones from `rndc addzone`, `dlz` and `dyndb` are not imported; `include` the .nzf file (see `named-nzd2nzf`) in a copy of named.conf, or use `hearth dns zone import --axfr`",
            );
        }
        if let Some(text) = unhandled_statements_note(defaults.block.iter().chain(&definitions.block)) {
            note(format!("server settings {text}"));
        }

        Ok(Self {
            zones,
            defaults,
            definitions,
            paths,
            publish_restricted: args.publish_restricted,
        })
    }

    /// Returns the zone's own setting, or else the default from the view or `options`.
    fn zone_setting<'a>(&'a self, zone: &'a Statement, name: &'static str) -> Option<&'a Statement> {
        zone.get(name).or_else(|| self.defaults.get(name))
    }

    /// Returns whether a setting is on, or `None` if neither the zone nor the defaults have it.
    fn is_enabled(&self, zone: &Statement, name: &'static str) -> Option<bool> {
        let value = self.zone_setting(zone, name)?.word(1).to_lowercase();
        Some(!["no", "false", "0", "off", "none"].contains(&value.as_str()))
    }

    /// Returns whether the view's or server's `option`, such as `catalog-zones`, lists the zone.
    fn is_listed_in(&self, zone: &Statement, option: &'static str) -> bool {
        self.defaults
            .get(option)
            .is_some_and(|list| list.find_named("zone", zone.word(1)).is_some())
    }

    /// Returns whether this is a local, empty or response policy zone, which only BIND's resolver needs.
    fn is_resolver_data(&self, zone: &Statement, name: &DnsName) -> bool {
        let is_local_zone = LOCAL_ZONES.split(' ').any(|local| local == name.to_string());
        let uses_empty_zone_file = zone.get("file").is_some_and(|file| {
            EMPTY_ZONE_FILES
                .iter()
                .any(|suffix| file.word(1).ends_with(suffix))
        });
        is_local_zone || uses_empty_zone_file || self.is_listed_in(zone, "response-policy")
    }

    /// Reads one zone. Returns `None` if the zone is skipped, and adds the reason to `notes`.
    pub(super) fn read_zone(&self, name: &DnsName, notes: &mut Vec<String>) -> Result<Option<SourceZone>> {
        let zone = self.zones.get(name).context("the zone is not defined")?;
        let kind = zone
            .get("type")
            .context("it has no `type`")?
            .word(1)
            .to_lowercase();
        if RESOLVER_ZONE_TYPES.contains(&kind.as_str()) || self.is_resolver_data(zone, name) {
            notes.push("skipped: it configures BIND's resolver".to_owned());
            return Ok(None);
        }

        self.check_may_publish(zone)?;
        notes.extend(unhandled_statements_note(zone.block.iter()));
        let mut options = self.transfer_options(zone, notes);
        let contents = match kind.as_str() {
            "primary" | "master" => {
                let update_keys = self.update_keys(zone, name, notes)?;
                if !update_keys.is_empty() {
                    options.update_keys = Some(update_keys);
                }
                self.read_primary(zone, name, notes)?
            }
            "secondary" | "slave" => self.read_secondary(zone, name, notes)?,
            other => bail!("unknown zone type `{other}`"),
        };

        let mut tsig_keys = Vec::new();
        for key_name in referenced_key_names(&contents, &options) {
            let key = self
                .find_tsig_key(&key_name)
                .with_context(|| format!("the key `{key_name}` is not defined"))?;
            tsig_keys.push(key);
        }
        Ok(Some(SourceZone {
            tsig_keys,
            contents,
            options,
        }))
    }

    fn find_tsig_key(&self, name: &str) -> Option<CreateKey> {
        let definition = self.definitions.find_named("key", name)?;
        let algorithm = definition.get("algorithm")?.word(1);
        let secret = definition.get("secret")?.word(1);
        Some(tsig_key(name, algorithm, secret))
    }

    /// Fails if BIND answers only some clients for the zone, unless `--publish-restricted` was given.
    fn check_may_publish(&self, zone: &Statement) -> Result<()> {
        for rule in [
            "allow-query",
            "allow-query-on",
            "match-clients",
            "match-destinations",
        ] {
            let is_unrestricted = match self.zone_setting(zone, rule) {
                Some(list) => Acl::read(&self.definitions, list).is_ok_and(|acl| acl.allows_all()),
                None => true,
            };
            ensure!(
                self.publish_restricted || is_unrestricted,
                "`{rule}` limits its clients, but FlashDNS answers all that reach it; accept that with --publish-restricted"
            );
        }
        Ok(())
    }

    fn read_secondary(
        &self,
        zone: &Statement,
        name: &DnsName,
        notes: &mut Vec<String>,
    ) -> Result<SourceContents> {
        ensure!(
            self.is_enabled(zone, "inline-signing") != Some(true),
            "FlashDNS does not sign secondary zones"
        );
        let list = zone.get("primaries masters").context("it has no `primaries`")?;
        let primaries = read_server_list(&self.definitions, list).context("cannot import `primaries`")?;
        // `CreateZone::primary` only supplies the defaults. Setting `primaries` makes the zone a secondary.
        let mut secondary = CreateZone::primary(name.to_string(), None);
        secondary.primaries = Some(primaries.addresses);
        secondary.key = primaries.key;
        secondary.catalog = self.is_listed_in(zone, "catalog-zones");
        if secondary.catalog {
            notes.push("its members are transferred from the catalog's own primaries".to_owned());
        }
        Ok(SourceContents::Secondary(Box::new(secondary)))
    }

    /// Reads the access rule `rule` of a zone. Returns `None` if the rule is absent or FlashDNS cannot
    /// express it.
    fn importable_acl(&self, zone: &Statement, rule: &'static str, notes: &mut Vec<String>) -> Option<Acl> {
        let list = self.zone_setting(zone, rule)?;
        let acl = match Acl::read(&self.definitions, list) {
            Ok(acl) => acl,
            Err(error) => {
                notes.push(format!("not imported: {rule}, because {error}"));
                return None;
            }
        };
        if acl.has_local {
            notes.push(format!("not imported: localhost and localnets in {rule}"));
        }
        Some(acl)
    }

    /// Converts `allow-transfer`, `also-notify` and `notify` to zone options. If `allow-transfer` cannot be
    /// imported, a new zone denies all transfers, and an existing zone keeps its transfer options.
    fn transfer_options(&self, zone: &Statement, notes: &mut Vec<String>) -> ZoneUpdate {
        let mut options = ZoneUpdate::default();
        if let Some(acl) = self.importable_acl(zone, "allow-transfer", notes) {
            options.allow_transfer = Some(acl.networks);
            options.transfer_keys = Some(acl.keys);
        } else {
            notes.push(
                "nobody may transfer it until you list its secondaries with `hearth dns zone update`"
                    .to_owned(),
            );
        }

        let notify_is_off = self.is_enabled(zone, "notify") == Some(false);
        if !notify_is_off && let Some(list) = self.zone_setting(zone, "also-notify") {
            match read_server_list(&self.definitions, list) {
                Ok(servers) => {
                    options.notify = Some(servers.addresses);
                    options.notify_key = servers.key;
                }
                Err(error) => notes.push(format!("not imported: also-notify, because {error}")),
            }
        }

        options.notify_nameservers = Some(self.notifies_nameservers(zone));
        options
    }

    /// Returns whether BIND sends NOTIFY to the name servers in the zone's NS records.
    fn notifies_nameservers(&self, zone: &Statement) -> bool {
        let Some(notify) = self.zone_setting(zone, "notify") else {
            // BIND's default is `yes`.
            return true;
        };
        let is_primary = zone.get("primaries masters").is_none();
        match notify.word(1).to_lowercase().as_str() {
            "yes" | "true" | "1" => true,
            "primary-only" | "master-only" => is_primary,
            _ => false,
        }
    }

    /// Returns the keys that may update the whole zone.
    fn update_keys(&self, zone: &Statement, name: &DnsName, notes: &mut Vec<String>) -> Result<Vec<String>> {
        if let Some(policy) = zone.get("update-policy") {
            return self.keys_of_update_policy(policy, name, notes);
        }
        let acl = self
            .importable_acl(zone, "allow-update", notes)
            .unwrap_or_default();
        if !acl.networks.is_empty() {
            notes.push("not imported: the addresses in allow-update, because updates need a key".to_owned());
        }
        Ok(acl.keys)
    }

    /// Returns the keys to which an `update-policy` grants the whole zone. A narrower rule is reported in
    /// `notes` and not imported. If the policy contains a `deny`, none of its rules is imported.
    fn keys_of_update_policy(
        &self,
        policy: &Statement,
        name: &DnsName,
        notes: &mut Vec<String>,
    ) -> Result<Vec<String>> {
        let mut keys = Vec::new();
        let has_deny_rule = policy.get("deny").is_some();

        // `update-policy local;` has no block, and is reported as one rule.
        let rules = if policy.block.is_empty() {
            std::slice::from_ref(policy)
        } else {
            &policy.block
        };
        for rule in rules {
            let text = rule.words.join(" ").to_lowercase();
            // A rule has the form `grant KEY MATCH-TYPE [NAME] RECORD-TYPES`.
            let covers_zone = match Vec::from_iter(text.split(' '))[..] {
                ["grant", _, "zonesub", "any"] => true,
                ["grant", _, "subdomain", subdomain, "any"] => subdomain
                    .parse::<DnsName>()
                    .is_ok_and(|subdomain| subdomain == *name),
                _ => false,
            };
            let key_name = rule.word(1);
            let key_is_defined = self.definitions.find_named("key", key_name).is_some();
            if covers_zone && key_is_defined && !has_deny_rule {
                keys.push(normalize_key_name(key_name)?);
            } else {
                notes.push(format!(
                    "not imported: `{text}`; `hearth dns tsig-key create` limits a key to names and types"
                ));
            }
        }
        Ok(keys)
    }

    /// Returns the definition of the zone's `dnssec-policy`. BIND's built-in policies have none.
    fn dnssec_policy_definition(&self, zone: &Statement) -> Option<&Statement> {
        // The zone refers to its policy with `dnssec-policy NAME;`. The definition starts with the same two
        // words, but also has a block.
        let reference = self.zone_setting(zone, "dnssec-policy")?;
        self.definitions
            .find_all("dnssec-policy")
            .find(|policy| policy.words == reference.words && !policy.block.is_empty())
    }

    /// Reads the records of a primary zone, and its DNSSEC keys if it is signed.
    fn read_primary(
        &self,
        zone: &Statement,
        name: &DnsName,
        notes: &mut Vec<String>,
    ) -> Result<SourceContents> {
        let file_setting = zone.get("file").context("it has no `file`")?;
        let file = self.path_in(file_setting);
        let mut records = ImportZone::default();
        (records.file, records.includes) =
            files::read_with_root(self.paths.root.as_deref(), &file, Some(&self.paths.directory))?;
        let apex = journal::read_apex(name, &records).with_context(|| format!("`{}`", file.display()))?;
        ensure!(apex.soa.is_some(), "`{}` has no SOA record", file.display());
        // Fail if BIND's journal has changes that the zone file lacks.
        journal::check(&self.journal_file(zone, &file), name, &records)?;

        // Determine whether the zone is signed, either by BIND or in its file.
        let apex_rrset = |rtype| apex.names.get(name)?.iter().find(|rrset| rrset.rtype() == rtype);
        let file_is_signed = apex_rrset(Rtype::DNSKEY).is_some();
        let bind_manages_keys = self.is_enabled(zone, "dnssec-policy") == Some(true)
            || self.is_enabled(zone, "auto-dnssec") == Some(true);

        // Find the serial that secondaries have of the signed zone. With inline signing it is in BIND's
        // signed copy, and otherwise in the zone file.
        let mut served_serial = journal::signed_serial(&file)?;
        if served_serial.is_none() && file_is_signed {
            served_serial = apex.soa.as_ref().and_then(flashdns_core::serial::of_soa);
        }

        let is_being_unsigned = self
            .zone_setting(zone, "dnssec-policy")
            .is_some_and(|policy| policy.word(1) == "insecure");
        if is_being_unsigned {
            notes.push("BIND is unsigning it; check that the parent zone has no DS".to_owned());
        }
        let bind_keeps_signing = bind_manages_keys && !is_being_unsigned;
        if !bind_keeps_signing && !file_is_signed {
            return Ok(SourceContents::Primary {
                records,
                signing: None,
                served_serial,
            });
        }

        // The zone is signed, so import its keys too.
        let directories = self.key_directories(zone, &file);
        let dnskeys = apex_rrset(Rtype::DNSKEY);
        let keys = bind_keys::find_published_keys(&directories, name, dnskeys, bind_manages_keys)?;
        if self.dnssec_policy_definition(zone).is_some() {
            notes.push("not imported: the key lifetimes of its dnssec-policy".to_owned());
        }
        let file_uses_nsec3 = apex_rrset(Rtype::NSEC3PARAM).is_some();
        let denial_mode = if file_uses_nsec3 || self.settings_imply_nsec3(zone) {
            DenialMode::Nsec3
        } else {
            DenialMode::Nsec
        };
        let mut denial = Denial::new(denial_mode);
        denial.chain = true;
        Ok(SourceContents::Primary {
            records,
            signing: Some((keys, denial)),
            served_serial,
        })
    }

    /// Resolves the path in a statement such as `file "db.example";`.
    fn path_in(&self, statement: &Statement) -> PathBuf {
        self.paths.resolve(statement.word(1))
    }

    fn journal_file(&self, zone: &Statement, zone_file: &Path) -> PathBuf {
        match zone.get("journal") {
            Some(statement) => self.path_in(statement),
            None => journal::with_suffix(zone_file, ".jnl"),
        }
    }

    /// Returns where to look for the zone's DNSSEC keys: in BIND's key directory, and beside the zone file.
    fn key_directories(&self, zone: &Statement, zone_file: &Path) -> Vec<PathBuf> {
        let key_directory = match self.zone_setting(zone, "key-directory") {
            Some(statement) => self.path_in(statement),
            None => self.paths.directory.clone(),
        };
        let mut directories = vec![key_directory];
        if let Some(zone_directory) = zone_file.parent() {
            directories.push(zone_directory.to_path_buf());
        }
        directories.dedup();
        directories
    }

    fn settings_imply_nsec3(&self, zone: &Statement) -> bool {
        let policy = self.dnssec_policy_definition(zone);
        let policy_uses_nsec3 = policy.is_some_and(|policy| policy.get("nsec3param").is_some());
        // With `auto-dnssec`, NSEC3 may have been chosen with rndc, which leaves no trace in the zone file.
        // Such a zone is therefore assumed to use NSEC3.
        policy_uses_nsec3 || self.is_enabled(zone, "auto-dnssec") == Some(true)
    }
}
