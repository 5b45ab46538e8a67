//! Checks the crate dependency graph against invariants 1 to 3 of ARCHITECTURE.md: dependencies point down,
//! cores are pure, and a service uses another service only through its client crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::Deserialize;
use test_env::is_support_crate;

use super::finding::Finding;

/// Maximum length of a dependency chain of workspace crates.
const MAX_CHAIN_LENGTH: usize = 7;

/// A crate's architectural layer, lowest first. A crate may depend only on its own layer or a lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Types,
    Core,
    /// Shared infrastructure that services are built on.
    Framework,
    Client,
    Server,
    /// Binaries, tools and end-to-end tests.
    Top,
}

/// A crate's place in the architecture.
#[derive(Clone, Copy)]
struct Position {
    layer: Layer,
    /// The service that owns the crate, or the empty string for a shared crate.
    service: &'static str,
}

/// The position of a crate that has no entry in [`CRATE_LAYERS`] and on which only `hearthd` depends. Such a
/// crate is a server that `hearthd` runs as one of its roles.
const HEARTHD_ROLE: Position = Position {
    layer: Layer::Server,
    service: "",
};

/// Each workspace crate with its layer and its owning service, which is empty for shared crates. A new crate
/// must be added here, so that its layer is a deliberate decision. The only exception is [`HEARTHD_ROLE`].
const CRATE_LAYERS: &[(&str, Layer, &str)] = &[
    ("hearth-types", Layer::Types, ""),
    ("hearth-text", Layer::Types, ""),
    ("feature-tables", Layer::Types, ""),
    ("chainfire-core", Layer::Core, "chainfire"),
    ("iam-authn", Layer::Core, "aegis"),
    ("iam-authz", Layer::Core, "aegis"),
    ("flashdns-core", Layer::Core, "flashdns"),
    ("flashdns-ecdsa", Layer::Core, "flashdns"),
    ("flaredb-core", Layer::Core, "flaredb"),
    ("monitor-core", Layer::Core, "monitor"),
    ("plasmavmc-core", Layer::Core, "plasmavmc"),
    ("kv-engine", Layer::Framework, ""),
    ("raft-host", Layer::Framework, ""),
    ("hearth-allocator", Layer::Framework, ""),
    ("hearth-disk", Layer::Framework, ""),
    ("hearth-macros", Layer::Framework, ""),
    ("hearth-seal", Layer::Framework, ""),
    ("hearth-service", Layer::Framework, ""),
    ("hearth-node", Layer::Framework, ""),
    ("hearth-backup", Layer::Framework, ""),
    ("api-baseline", Layer::Framework, ""),
    ("test-env", Layer::Framework, ""),
    ("testkit", Layer::Framework, ""),
    ("plasmavmc-image", Layer::Framework, "plasmavmc"),
    ("plasmavmc-hypervisor", Layer::Framework, "plasmavmc"),
    // For development only: the hypervisor contract test suite and a fake hypervisor.
    ("plasmavmc-contract", Layer::Framework, "plasmavmc"),
    ("chainfire-client", Layer::Client, "chainfire"),
    ("hearth-api", Layer::Client, ""),
    ("hearth-mail", Layer::Client, ""),
    ("iam-client", Layer::Client, "aegis"),
    ("flashdns-client", Layer::Client, "flashdns"),
    ("flaredb-client", Layer::Client, "flaredb"),
    ("kindling-client", Layer::Client, "kindling"),
    ("monitor-client", Layer::Client, "monitor"),
    ("monitor-probe", Layer::Client, "monitor"),
    ("plasmavmc-client", Layer::Client, "plasmavmc"),
    ("plasmavmc-dns", Layer::Client, "plasmavmc"),
    ("chainfire-server", Layer::Server, "chainfire"),
    // For development only: see `SIMULATIONS`.
    ("chainfire-sim", Layer::Server, "chainfire"),
    ("plasmavmc-sim", Layer::Server, "plasmavmc"),
    ("iam-server", Layer::Server, "aegis"),
    ("flashdns-server", Layer::Server, "flashdns"),
    ("flaredb-gateway", Layer::Server, "flaredb"),
    ("flaredb-metrics", Layer::Server, "flaredb"),
    ("flaredb-pd", Layer::Server, "flaredb"),
    ("flaredb-server", Layer::Server, "flaredb"),
    ("flaredb-sim", Layer::Server, "flaredb"),
    ("kindling-server", Layer::Server, "kindling"),
    ("kindling-installer", Layer::Server, "kindling"),
    ("monitor-server", Layer::Server, "monitor"),
    ("plasmavmc-agent", Layer::Server, "plasmavmc"),
    ("plasmavmc-guard", Layer::Server, "plasmavmc"),
    ("plasmavmc-server", Layer::Server, "plasmavmc"),
    ("access-test", Layer::Top, ""),
    ("test-cluster", Layer::Top, ""),
    ("hearth", Layer::Top, ""),
    ("hearthd", Layer::Top, ""),
    ("hearth-tests", Layer::Top, ""),
    ("hearth-ci", Layer::Top, ""),
    ("hearth-features", Layer::Top, ""),
    ("proto-codegen", Layer::Top, ""),
    ("xtask", Layer::Top, ""),
];

/// Servers that are split into several crates. The parts are in their server's layer and may depend on each
/// other. Apart from that, only the server, its simulation and the binaries may depend on them. A server and
/// its parts count as one crate in a dependency chain.
const SERVER_PARTS: &[(&str, &[&str])] = &[
    ("chainfire-server", &["chainfire-member"]),
    ("flashdns-server", &["flashdns-nameserver"]),
    ("iam-server", &["iam-app"]),
    (
        "plasmavmc-server",
        &[
            "plasmavmc-store",
            "plasmavmc-hub",
            "plasmavmc-vms",
            "plasmavmc-networks",
            "plasmavmc-backups",
        ],
    ),
];

/// Each simulation crate with the crate that it simulates. A simulation may depend on that crate and on
/// testkit, and only xtask may depend on the simulation.
const SIMULATIONS: &[(&str, &str)] = &[
    ("chainfire-sim", "chainfire-server"),
    ("flaredb-sim", "flaredb-server"),
    ("plasmavmc-sim", "plasmavmc-core"),
];

/// Crates that a pure core must not depend on: async runtimes, and access to the network, files, the clock or
/// randomness.
const IMPURE_CRATES: &[&str] = &[
    "tokio",
    "tokio-util",
    "tokio-stream",
    "async-std",
    "smol",
    "futures",
    "tonic",
    "axum",
    "hyper",
    "hyper-util",
    "tower",
    "reqwest",
    "rand",
    "rand_chacha",
    "getrandom",
    "socket2",
    "nix",
    "libc",
    "tempfile",
    "fjall",
    "raft-engine",
];

/// One workspace member, as `cargo metadata --no-deps` describes it.
#[derive(Debug, Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    #[serde(rename = "manifest_path")]
    pub(crate) manifest: PathBuf,
    pub(super) dependencies: Vec<Dependency>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Dependency {
    pub(super) name: String,
    /// `None` for a normal dependency, otherwise "dev" or "build".
    pub(super) kind: Option<String>,
    #[serde(default)]
    pub(super) features: Vec<String>,
    /// The platforms that the dependency is limited to, if any.
    pub(super) target: Option<String>,
}

impl Package {
    /// Returns the names of the normal and build dependencies. Dev-dependencies are unrestricted.
    fn non_dev_dependencies(&self) -> impl Iterator<Item = &str> {
        self.dependencies
            .iter()
            .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
            .map(|dependency| dependency.name.as_str())
    }
}

pub(crate) fn parse(metadata: &str) -> Result<Vec<Package>> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    Ok(serde_json::from_str::<Metadata>(metadata)?.packages)
}

pub(crate) fn is_pure_core(name: &str) -> bool {
    position_of(name).is_some_and(|position| position.layer <= Layer::Core)
}

/// Whether a crate is part of a program that users run.
pub(super) fn is_product(name: &str) -> bool {
    let is_top = position_of(name).is_some_and(|position| position.layer == Layer::Top);
    let is_tool = is_top && !["hearth", "hearthd"].contains(&name);
    !is_tool && simulated_crate(name).is_none() && !is_support_crate(name)
}

/// Returns the crate that `name` simulates, or `None` if `name` is not a simulation.
fn simulated_crate(name: &str) -> Option<&'static str> {
    let (_, simulated) = SIMULATIONS.iter().find(|(simulation, _)| *simulation == name)?;
    Some(*simulated)
}

/// Returns the server that a crate is part of, or the crate itself if it is not a part.
fn server_or_self(name: &str) -> &str {
    let entry = SERVER_PARTS.iter().find(|(_, parts)| parts.contains(&name));
    entry.map_or(name, |(server, _)| server)
}

/// Looks a crate up in [`CRATE_LAYERS`]. Returns `None` for a third-party crate or an unlisted one.
fn position_of(name: &str) -> Option<Position> {
    let listed_name = server_or_self(name);
    let &(_, layer, service) = CRATE_LAYERS.iter().find(|(entry, ..)| *entry == listed_name)?;
    Some(Position { layer, service })
}

fn is_used_only_by_hearthd(name: &str, packages: &[Package]) -> bool {
    let dependents: Vec<&str> = packages
        .iter()
        .filter(|package| {
            package
                .non_dev_dependencies()
                .any(|dependency| dependency == name)
        })
        .map(|package| package.name.as_str())
        .collect();
    dependents == ["hearthd"]
}

pub(crate) fn check(packages: &[Package]) -> Vec<Finding> {
    let mut findings = vec![];
    for package in packages {
        let name = package.name.as_str();
        let position = match position_of(name) {
            Some(position) => position,
            None if is_used_only_by_hearthd(name, packages) => HEARTHD_ROLE,
            None => {
                findings.push(format!(
                    "`{name}` is not in the layer table (xtask/src/tidy/layers.rs): say where it stands"
                ));
                continue;
            }
        };
        for dependency in package.non_dev_dependencies() {
            if position.layer <= Layer::Core && IMPURE_CRATES.contains(&dependency) {
                findings.push(format!(
                    "`{name}` is pure (invariant 2) and may not depend on `{dependency}`"
                ));
            }
            if let Some(dependency_position) = position_of(dependency) {
                findings.extend(check_edge(name, position, dependency, dependency_position));
            }
        }
    }
    findings.extend(check_chain_length(packages));
    findings
}

/// Checks that the crates in `crates/base` depend on no workspace crate outside that directory.
pub(crate) fn check_base_directory(packages: &[Package], root: &Path) -> Vec<Finding> {
    let base_dir = root.join("crates/base");
    let (base, others): (Vec<_>, Vec<_>) = packages
        .iter()
        .partition(|package| package.manifest.starts_with(&base_dir));
    let mut findings = vec![];
    for package in base {
        for dependency in package.non_dev_dependencies() {
            if others.iter().any(|other| other.name == dependency) {
                findings.push(format!(
                    "`{}` -> `{dependency}` leaves crates/base: move the crate to crates/platform",
                    package.name
                ));
            }
        }
    }
    findings
}

/// Checks one dependency between workspace crates. `from` is the position of `name`, and `to` that of
/// `dependency`.
fn check_edge(name: &str, from: Position, dependency: &str, to: Position) -> Vec<Finding> {
    let mut findings = vec![];
    let is_from_top = from.layer == Layer::Top;
    let is_between_support_crates = is_support_crate(name) && is_support_crate(dependency);

    // No crate may depend on the top layer, not even from within it. Test support crates may use each other,
    // and xtask may use two crates: its benchmarks drive guests with the black-box test harness, and `tidy`
    // parses scenario headers with the same code as `./test`.
    let is_xtask_exception = name == "xtask" && ["hearth-tests", "hearth-ci"].contains(&dependency);
    let may_depend_on_top = is_xtask_exception || is_between_support_crates;
    if to.layer > from.layer || (to.layer == Layer::Top && !may_depend_on_top) {
        findings.push(format!(
            "`{name}` -> `{dependency}` points up (invariant 1): arrows point down only"
        ));
    }

    // Simulations and test support crates stay out of the product.
    let depends_on_simulation = simulated_crate(dependency).is_some();
    if depends_on_simulation && name != "xtask" {
        findings.push(format!(
            "`{name}` -> `{dependency}`: a simulation is for xtask only"
        ));
    }
    let is_simulation = simulated_crate(name).is_some();
    let may_use_support = is_between_support_crates || is_from_top || is_simulation;
    if is_support_crate(dependency) && !may_use_support {
        findings.push(format!("`{name}` -> `{dependency}`: it is a dev-dependency only"));
    }

    let is_shared_crate = to.service.is_empty();
    let is_other_service = !is_shared_crate && to.service != from.service;
    if is_other_service && !is_from_top && to.layer != Layer::Client {
        findings.push(format!(
            "`{name}` -> `{dependency}` (invariant 3): a service depends on another one's -client only"
        ));
    }
    // Aegis (identity) keeps its data in Chainfire (the store), so even Aegis's client would close a cycle.
    if from.service == "chainfire" && to.service == "aegis" {
        findings.push(format!(
            "`{name}` -> `{dependency}` (invariant 3): Chainfire knows nothing of Aegis"
        ));
    }

    // Each server is a separate process, so it never links another server, even one of the same service.
    // A simulation counts as part of the server that it simulates.
    let own_server = simulated_crate(name).unwrap_or(server_or_self(name));
    let is_same_server = server_or_self(dependency) == own_server;
    if from.layer == Layer::Server && to.layer == Layer::Server && !is_same_server {
        findings.push(format!(
            "`{name}` -> `{dependency}`: servers are processes, not libraries"
        ));
    }
    // The CLI links client crates, never a server.
    if name == "hearth" && to.layer == Layer::Server {
        findings.push(format!(
            "`hearth` -> `{dependency}`: the command line depends on clients only"
        ));
    }
    findings
}

fn check_chain_length(packages: &[Package]) -> Option<Finding> {
    let mut graph: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for package in packages {
        graph
            .entry(server_or_self(&package.name))
            .or_default()
            .extend(package.non_dev_dependencies().map(server_or_self));
    }
    let mut longest: Vec<&str> = vec![];
    for name in graph.keys() {
        let chain = longest_chain_from(name, &graph, &mut vec![]);
        if chain.len() > longest.len() {
            longest = chain;
        }
    }
    if longest.len() <= MAX_CHAIN_LENGTH {
        return None;
    }
    Some(format!(
        "chain of {} crates, at most {MAX_CHAIN_LENGTH} allowed: {}",
        longest.len(),
        longest.join(" -> ")
    ))
}

/// Returns the longest dependency chain that starts at `name`. The graph has only tens of crates, so plain
/// recursion is enough. `path` holds the crates that led here. It breaks cycles, such as the edge from a
/// server to itself that results from depending on its own parts.
fn longest_chain_from<'a>(
    name: &'a str,
    graph: &BTreeMap<&'a str, BTreeSet<&'a str>>,
    path: &mut Vec<&'a str>,
) -> Vec<&'a str> {
    if path.contains(&name) {
        return vec![];
    }
    path.push(name);
    let mut best: Vec<&str> = vec![];
    for &dependency in graph.get(name).into_iter().flatten() {
        let is_workspace_crate = graph.contains_key(dependency);
        if !is_workspace_crate {
            continue;
        }
        let chain = longest_chain_from(dependency, graph, path);
        if chain.len() > best.len() {
            best = chain;
        }
    }
    path.pop();
    let mut chain = vec![name];
    chain.extend(best);
    chain
}
