//! Determines which clients reach each version of a zone.
//!
//! BIND gives a request to the first view whose `match-clients` admits it, and never tries another. A *version*
//! is one definition of a zone, which further views can share with `in-view`.

use anyhow::{Context as _, Result, anyhow, ensure};
use hearth_types::Name;

use super::access::Acl;
use super::named_conf::Statement;
use super::networks::{ALL_IPV4, Networks};
use super::scope::Scope;

/// A view of the class IN.
pub(super) struct View {
    /// The index of its statement in the configuration.
    pub(super) statement: usize,
    /// Its name in FlashDNS.
    pub(super) name: String,
    /// Whom it admits, or why that cannot be imported.
    pub(super) admitted: Result<Acl, String>,
}

/// Converts the name of the view after `earlier` to one that FlashDNS accepts and that is not taken.
pub(super) fn importable_name(name: &str, earlier: &[View]) -> String {
    let label = name
        .to_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let label = label.trim_matches('-');
    if label.parse::<Name>().is_ok() && earlier.iter().all(|view| view.name != label) {
        return label.to_owned();
    }
    format!("view-{}", earlier.len() + 1)
}

/// Fails if an access rule rejects some clients. A rule that admits all of IPv4 is taken to admit everyone.
pub(super) fn check_unrestricted(scope: Scope<'_>, rule: Option<&Statement>) -> Result<()> {
    let Some(rule) = rule else { return Ok(()) };
    let is_unrestricted = Acl::read(scope, rule).is_ok_and(|acl| acl.networks.contains(&ALL_IPV4.into()));
    ensure!(is_unrestricted, "`{}` limits its clients", rule.word(0));
    Ok(())
}

/// Evaluates the statements that select the view of `scope`.
pub(super) fn read_admitted(scope: Scope<'_>) -> Result<Acl> {
    let get = |name| scope.view.and_then(|view| view.get(name));
    check_unrestricted(scope, get("match-destinations"))
        .context("FlashDNS chooses a view only by the client")?;
    let is_for_recursion = get("match-recursive-only")
        .is_some_and(|setting| !["no", "false", "0"].contains(&setting.word(1).to_lowercase().as_str()));
    ensure!(!is_for_recursion, "it has `match-recursive-only`");
    match get("match-clients") {
        Some(list) => Acl::read(scope, list).context("cannot evaluate `match-clients`"),
        None => Ok(Acl::everyone()),
    }
}

/// The clients that reach one version of a zone.
pub(super) struct Clients<'a> {
    /// Whom each view admits, up to the last that has the version, and whether the view has it.
    views: Vec<(&'a Acl, bool)>,
}

impl<'a> Clients<'a> {
    /// Returns the clients of the views with the indexes `members`. Without any, these are all clients.
    pub(super) fn of_views(views: &'a [View], members: &[usize]) -> Result<Self> {
        let count = members.iter().max().map_or(0, |last| last + 1);
        let mut clients = Self { views: Vec::new() };
        for (index, view) in views.iter().enumerate().take(count) {
            let acl = view.admitted.as_ref().map_err(|reason| {
                anyhow!(
                    "cannot import the view `{}`: {reason}; import one view with --view",
                    view.name
                )
            })?;
            clients.views.push((acl, members.contains(&index)));
        }
        Ok(clients)
    }

    /// Returns the addresses whose requests with `key` reach the version. `None` stands for unsigned ones.
    pub(super) fn networks(&self, key: Option<&str>) -> Networks {
        if self.views.is_empty() {
            return Networks::everyone();
        }
        let mut reaching = Networks::default();
        let mut diverted = Networks::default();
        for (acl, has_version) in &self.views {
            let admitted = acl.networks_for(key);
            if *has_version {
                reaching.add(&admitted.without(&diverted));
            } else {
                diverted.add(admitted);
            }
        }
        reaching
    }

    /// Returns the keys that take part in the choice of a view.
    pub(super) fn selecting_keys(&self) -> impl Iterator<Item = &str> {
        self.views.iter().flat_map(|(acl, _)| acl.key_names())
    }

    /// Returns whether `localhost` or `localnets` takes part in the choice of a view.
    pub(super) fn depends_on_local(&self) -> bool {
        self.views.iter().any(|(acl, _)| acl.has_local)
    }

    /// Returns whether an earlier view without the version takes `localhost` or `localnets`.
    pub(super) fn loses_local_clients(&self) -> bool {
        self.views
            .iter()
            .any(|(acl, has_version)| acl.has_local && !has_version)
    }

    /// Returns each key with the addresses from which it both reaches the version and passes `acl`.
    pub(super) fn admitted_keys(&self, acl: &Acl) -> Vec<(String, Networks)> {
        let mut keys = Vec::<(String, Networks)>::new();
        for key in acl.key_names().chain(self.selecting_keys()) {
            let networks = acl
                .networks_for(Some(key))
                .intersection(&self.networks(Some(key)));
            if !networks.is_empty() && keys.iter().all(|(other, _)| other != key) {
                keys.push((key.to_owned(), networks));
            }
        }
        keys
    }

    /// Returns [`Self::networks`] of unsigned requests as an ordered list, which is shorter.
    pub(super) fn match_list(&self) -> Vec<String> {
        if self.networks(None).is_empty() {
            return vec!["none".to_owned()];
        }
        let mut list = Vec::new();
        for (acl, has_version) in &self.views {
            let negation = if *has_version { "" } else { "!" };
            let networks = if acl.networks.is_everyone() {
                vec!["any".to_owned()]
            } else {
                acl.networks.to_strings()
            };
            list.extend(networks.iter().map(|network| format!("{negation}{network}")));
        }
        list
    }
}
