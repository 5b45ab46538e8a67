//! Evaluates BIND's address match lists.
//!
//! The first element that matches a client decides: it admits the client, or rejects it if the element is
//! negated. A nested or named list matches the clients that it admits. A client that it rejects goes on to the
//! next element, which is why `!{ !NET; any; }; key K;` means "from NET, and with the key K".

use anyhow::{Context as _, Result, bail, ensure};

use super::named_conf::Statement;
use super::networks::Networks;
use super::scope::{Scope, Zone};
use crate::commands::dns::import::server::source::{normalize_key_name, parse_network};

/// Bounds the expansion of lists that refer to each other, and the number of networks that result.
pub(super) const MAX_ELEMENTS: usize = 4096;
const MAX_NESTING: usize = 32;

enum Matcher {
    Networks(Networks),
    Key(String),
    List(Vec<Element>),
}

struct Element {
    is_negated: bool,
    matcher: Matcher,
}

/// The clients that an address match list admits.
#[derive(Debug, Default)]
pub(super) struct Acl {
    /// The addresses that are admitted without a key, or with a key that the list does not name.
    pub(super) networks: Networks,
    /// Each key that the list names, with the addresses that are admitted with it.
    keys: Vec<(String, Networks)>,
    /// Whether the list also admits `localhost` or `localnets`. These stand for the addresses of BIND's host,
    /// so they cannot be imported.
    pub(super) has_local: bool,
}

/// Expands a list and the lists that it names.
struct Parser<'a> {
    scope: Scope<'a>,
    element_count: usize,
    key_names: Vec<String>,
    has_local: bool,
}

impl Parser<'_> {
    /// `is_inverted` says that an odd number of negations apply to `list`, so that its matches reject clients.
    fn parse_list(&mut self, list: &Statement, is_inverted: bool, depth: usize) -> Result<Vec<Element>> {
        ensure!(
            depth < MAX_NESTING,
            "its lists are nested more than {MAX_NESTING} deep"
        );
        self.element_count += list.block.len();
        ensure!(
            self.element_count <= MAX_ELEMENTS,
            "it has more than {MAX_ELEMENTS} elements"
        );
        let elements = list.block.iter();
        elements
            .map(|element| self.parse_element(element, is_inverted, depth))
            .collect()
    }

    fn parse_element(&mut self, element: &Statement, is_inverted: bool, depth: usize) -> Result<Element> {
        let mut is_negated = element.word(0) == "!";
        let is_inverted = is_inverted != is_negated;
        let words = Vec::from_iter(
            element
                .words
                .iter()
                .skip(is_negated.into())
                .map(|word| word.to_lowercase()),
        );
        ensure!(words.is_empty() || element.block.is_empty(), "it lacks a `;`");
        let matcher = match Vec::from_iter(words.iter().map(String::as_str))[..] {
            [] => Matcher::List(self.parse_list(element, is_inverted, depth + 1)?),
            ["key", name] => {
                let name = normalize_key_name(name)?;
                if !self.key_names.contains(&name) {
                    self.key_names.push(name.clone());
                }
                Matcher::Key(name)
            }
            ["any"] => Matcher::Networks(Networks::everyone()),
            // BIND reads `none` as `!any`.
            ["none"] => {
                is_negated = !is_negated;
                Matcher::Networks(Networks::everyone())
            }
            [word @ ("localhost" | "localnets")] => {
                // Leaving out an element that rejects clients would widen the list.
                ensure!(
                    !is_inverted,
                    "it excludes `{word}`, whose addresses only BIND knows"
                );
                self.has_local = true;
                Matcher::Networks(Networks::default())
            }
            // Any other word is a network, or else the name of another list.
            [word] => match parse_network(word) {
                Some(network) => Matcher::Networks(network.into()),
                None => {
                    let named_acl = self.scope.definition("acl", word);
                    let named_acl = named_acl.with_context(|| format!("the ACL `{word}` is not defined"))?;
                    Matcher::List(self.parse_list(named_acl, is_inverted, depth + 1)?)
                }
            },
            [word, ..] => bail!("`{word}` is not supported"),
        };
        Ok(Element { is_negated, matcher })
    }
}

/// Returns the addresses from which `list` admits a request that is signed with `key`.
fn admitted(list: &[Element], key: Option<&str>) -> Result<Networks> {
    let mut allowed = Networks::default();
    let mut rejected = Networks::default();
    for element in list {
        let matched = match &element.matcher {
            Matcher::Networks(networks) => networks.clone(),
            Matcher::Key(name) if key == Some(name) => Networks::everyone(),
            Matcher::Key(_) => continue,
            Matcher::List(nested) => admitted(nested, key)?,
        };
        if element.is_negated {
            rejected.add(&matched);
        } else {
            allowed.add(&matched.without(&rejected));
        }
        ensure!(
            allowed.len().max(rejected.len()) <= MAX_ELEMENTS,
            "it amounts to more than {MAX_ELEMENTS} networks"
        );
    }
    Ok(allowed)
}

impl Acl {
    pub(super) fn everyone() -> Self {
        Self {
            networks: Networks::everyone(),
            ..Self::default()
        }
    }

    /// Evaluates a statement such as `allow-transfer { ... };`.
    pub(super) fn read(scope: Scope<'_>, list: &Statement) -> Result<Self> {
        // Words between the list's keyword and its block are options such as `port 853 transport tls`.
        ensure!(list.words.len() == 1, "it is limited to a port or transport");
        let mut parser = Parser {
            scope,
            element_count: 0,
            key_names: Vec::new(),
            has_local: false,
        };
        let is_inverted = false;
        let depth = 0;
        let elements = parser.parse_list(list, is_inverted, depth)?;
        let mut keys = Vec::new();
        for name in parser.key_names {
            let networks = admitted(&elements, Some(&name))?;
            keys.push((name, networks));
        }
        Ok(Self {
            networks: admitted(&elements, None)?,
            keys,
            has_local: parser.has_local,
        })
    }

    /// Reads the access rule `rule` of a zone. Returns `None` if the rule is absent, or if it cannot be
    /// evaluated, which is reported in `notes`.
    pub(super) fn of_zone(zone: Zone<'_>, rule: &'static str, notes: &mut Vec<String>) -> Option<Self> {
        let acl = Self::read(zone.scope, zone.setting(rule)?)
            .inspect_err(|error| notes.push(format!("not imported: {rule}, because {error}")))
            .ok()?;
        if acl.has_local {
            notes.push(format!("not imported: localhost and localnets in {rule}"));
        }
        Some(acl)
    }

    pub(super) fn key_names(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the addresses from which a request with `key` is admitted. `None` stands for an unsigned one.
    pub(super) fn networks_for(&self, key: Option<&str>) -> &Networks {
        let named = self.keys.iter().find(|(name, _)| Some(name.as_str()) == key);
        named.map_or(&self.networks, |(_, networks)| networks)
    }
}

#[cfg(test)]
mod tests {
    use super::super::named_conf::tests::parse;
    use super::*;

    const LISTS: &str = "
        acl lan { 10/8; 2001:db8::1; };
        acl loop { loop; };
        acl most { !10.0.0.0/9; 10/8; };";

    fn read(list: &str) -> Result<Acl> {
        let config = parse(&format!("allow-transfer {list}; {LISTS}")).unwrap();
        let scope = Scope {
            config: &config,
            view: None,
        };
        Acl::read(scope, &config.block[0])
    }

    #[test]
    fn the_first_match_decides() {
        let lan = "10.0.0.0/8 2001:db8::1/128";
        // The list, whom it admits without a key, and whom with the key `k`.
        for (list, unsigned, signed) in [
            (
                "{ LAN; { none; }; { key K; }; localnets; none; any; }",
                lan,
                "any",
            ),
            ("{ most; }", "10.128.0.0/9", "10.128.0.0/9"),
            // A nested list that rejects a client does not decide.
            (
                "{ most; 10.0.0.1; }",
                "10.128.0.0/9 10.0.0.1/32",
                "10.128.0.0/9 10.0.0.1/32",
            ),
            ("{ !most; 10/8; }", "10.0.0.0/9", "10.0.0.0/9"),
            ("{ !{ !lan; any; }; key k; }", "", lan),
            ("{ !{ !localhost; any; }; key k; }", "", ""),
            ("{ !key k; lan; }", lan, ""),
            ("{ !none; }", "any", "any"),
            ("{ }", "", ""),
        ] {
            let acl = read(list).unwrap();
            let describe = |key| match acl.networks_for(key) {
                networks if networks.is_everyone() => "any".to_owned(),
                networks => networks.to_strings().join(" "),
            };
            assert_eq!(describe(None), unsigned, "{list}");
            assert_eq!(describe(Some("k.")), signed, "{list}");
        }
    }

    #[test]
    fn a_list_that_cannot_be_evaluated_is_refused() {
        for list in [
            "{ !localnets; any; }",
            "{ !geoip country XX; any; }",
            // A list that contains itself, and one that is not defined.
            "{ loop; }",
            "{ typo; }",
            "{ lan { any; }; }",
            "port 853 transport tls { any; }",
        ] {
            assert!(read(list).is_err(), "{list}");
        }
    }
}
