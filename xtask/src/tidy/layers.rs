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

/// Each workspace crate with its layer and its owning service, which is empty for shared crates. A new crate
/// must be added here, so that its layer is a deliberate decision. A server role that only `hearthd` links
/// needs no entry.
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
    // For development only: only xtask and the crate's own tests may depend on a simulation.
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
            .filter(|d| d.kind.as_deref() != Some("dev"))
            .map(|d| d.name.as_str())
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
    matches!(layer_and_service(name), Some((Layer::Types | Layer::Core, _)))
}

/// Whether a crate is part of a program that users run.
pub(super) fn is_product(name: &str) -> bool {
    let is_tool =
        matches!(layer_and_service(name), Some((Layer::Top, _))) && !["hearth", "hearthd"].contains(&name);
    let is_simulation = SIMULATIONS.iter().any(|(simulation, _)| *simulation == name);
    !is_tool && !is_simulation && !is_support_crate(name)
}

/// Returns the server that a crate is part of, or the crate itself if it is not a part.
fn server_or_self(name: &str) -> &str {
    let entry = SERVER_PARTS.iter().find(|(_, parts)| parts.contains(&name));
    entry.map_or(name, |(server, _)| server)
}

fn layer_and_service(name: &str) -> Option<(Layer, &'static str)> {
    CRATE_LAYERS
        .iter()
        .find(|(n, ..)| *n == server_or_self(name))
        .map(|(_, layer, service)| (*layer, *service))
}

pub(crate) fn check(packages: &[Package]) -> Vec<Finding> {
    let mut findings = vec![];
    for package in packages {
        let dependents = packages
            .iter()
            .filter(|dependent| dependent.non_dev_dependencies().any(|name| name == package.name));
        // A server role that only `hearthd` links needs no entry in the table.
        let is_role = dependents
            .map(|dependent| dependent.name.as_str())
            .eq(["hearthd"]);
        let default_position = is_role.then_some((Layer::Server, ""));
        let Some((layer, service)) = layer_and_service(&package.name).or(default_position) else {
            findings.push(format!(
                "`{}` is not in the layer table (xtask/src/tidy/layers.rs): say where it stands",
                package.name
            ));
            continue;
        };
        for dependency in package.non_dev_dependencies() {
            if layer <= Layer::Core && IMPURE_CRATES.contains(&dependency) {
                findings.push(format!(
                    "`{}` is pure (invariant 2) and may not depend on `{dependency}`",
                    package.name
                ));
            }
            if let Some(dependency_position) = layer_and_service(dependency) {
                findings.extend(check_edge(
                    &package.name,
                    (layer, service),
                    dependency,
                    dependency_position,
                ));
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

/// Checks one dependency. `from` and `to` hold the layer and service of `name` and of `dependency`.
fn check_edge(name: &str, from: (Layer, &str), dependency: &str, to: (Layer, &str)) -> Vec<Finding> {
    let (from_layer, from_service) = from;
    let (to_layer, to_service) = to;
    let mut findings = vec![];
    // xtask may use two top-layer crates: its benchmarks drive guests with the black-box test harness, and
    // `tidy` parses scenario headers with the same code as `./test`.
    let is_xtask_exception = name == "xtask" && ["hearth-tests", "hearth-ci"].contains(&dependency);
    let is_among_support = is_support_crate(name) && is_support_crate(dependency);
    if to_layer > from_layer || (to_layer == Layer::Top && !is_xtask_exception && !is_among_support) {
        findings.push(format!(
            "`{name}` -> `{dependency}` points up (invariant 1): arrows point down only"
        ));
    }
    let simulated = SIMULATIONS.iter().find(|(simulation, _)| *simulation == name);
    let depends_on_simulation = SIMULATIONS
        .iter()
        .any(|(simulation, _)| *simulation == dependency);
    if depends_on_simulation && name != "xtask" {
        findings.push(format!(
            "`{name}` -> `{dependency}`: a simulation is for xtask only"
        ));
    }
    if is_support_crate(dependency) && !is_among_support && from_layer != Layer::Top && simulated.is_none() {
        findings.push(format!("`{name}` -> `{dependency}`: it is a dev-dependency only"));
    }
    let is_other_service = !to_service.is_empty() && to_service != from_service;
    if is_other_service && from_layer != Layer::Top && to_layer != Layer::Client {
        findings.push(format!(
            "`{name}` -> `{dependency}` (invariant 3): a service depends on another one's -client only"
        ));
    }
    if from_service == "chainfire" && to_service == "aegis" {
        findings.push(format!(
            "`{name}` -> `{dependency}` (invariant 3): Chainfire knows nothing of Aegis"
        ));
    }
    // Each server is a separate process, so it never links another server, even one of the same service.
    // A simulation counts as part of the server that it simulates.
    let own_server = simulated.map_or(server_or_self(name), |(_, server)| server);
    let is_same_server = server_or_self(dependency) == own_server;
    if from_layer == Layer::Server && to_layer == Layer::Server && !is_same_server {
        findings.push(format!(
            "`{name}` -> `{dependency}`: servers are processes, not libraries"
        ));
    }
    // The CLI links client crates, never a server.
    if name == "hearth" && to_layer == Layer::Server {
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
    (longest.len() > MAX_CHAIN_LENGTH).then(|| {
        format!(
            "chain of {} crates, at most {MAX_CHAIN_LENGTH} allowed: {}",
            longest.len(),
            longest.join(" -> ")
        )
    })
}

/// Returns the longest dependency chain that starts at `name`. The graph has only tens of crates, so plain
/// recursion is enough. `path` breaks cycles, such as the self-edge that a server gets from depending on its
/// own parts.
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
    for dependency in graph
        .get(name)
        .into_iter()
        .flatten()
        .filter(|d| graph.contains_key(*d))
    {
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
