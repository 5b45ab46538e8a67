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

/// The service that a crate belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The crate belongs to no service.
    Shared,
    Aegis,
    Chainfire,
    FlareDb,
    FlashDns,
    Kindling,
    Monitor,
    PlasmaVmc,
}

/// A crate's place in the architecture.
#[derive(Clone, Copy)]
struct Position {
    layer: Layer,
    owner: Owner,
}

/// The position of a crate that has no entry in [`CRATE_LAYERS`] and on which only `hearthd` depends. Such a
/// crate is a server that `hearthd` runs as one of its roles.
const HEARTHD_ROLE: Position = Position {
    layer: Layer::Server,
    owner: Owner::Shared,
};

/// Each workspace crate with its layer and its owner. A new crate must be added here, so that its layer is a
/// deliberate decision. The only exception is [`HEARTHD_ROLE`].
const CRATE_LAYERS: &[(&str, Layer, Owner)] = &[
    ("hearth-types", Layer::Types, Owner::Shared),
    ("hearth-text", Layer::Types, Owner::Shared),
    ("feature-tables", Layer::Types, Owner::Shared),
    ("chainfire-core", Layer::Core, Owner::Chainfire),
    ("iam-authn", Layer::Core, Owner::Aegis),
    ("iam-authz", Layer::Core, Owner::Aegis),
    ("flashdns-core", Layer::Core, Owner::FlashDns),
    ("flashdns-ecdsa", Layer::Core, Owner::FlashDns),
    ("flaredb-core", Layer::Core, Owner::FlareDb),
    ("monitor-core", Layer::Core, Owner::Monitor),
    ("plasmavmc-core", Layer::Core, Owner::PlasmaVmc),
    ("kv-engine", Layer::Framework, Owner::Shared),
    ("raft-host", Layer::Framework, Owner::Shared),
    ("replica-repair", Layer::Framework, Owner::Shared),
    ("hearth-allocator", Layer::Framework, Owner::Shared),
    ("flashdns-xdp", Layer::Framework, Owner::FlashDns),
    ("hearth-bpf", Layer::Framework, Owner::Shared),
    ("hearth-disk", Layer::Framework, Owner::Shared),
    ("hearth-lan", Layer::Framework, Owner::Shared),
    ("hearth-macros", Layer::Framework, Owner::Shared),
    ("hearth-scrub", Layer::Framework, Owner::Shared),
    ("hearth-seal", Layer::Framework, Owner::Shared),
    ("hearth-service", Layer::Framework, Owner::Shared),
    ("hearth-node", Layer::Framework, Owner::Shared),
    ("hearth-backup", Layer::Framework, Owner::Shared),
    ("api-baseline", Layer::Framework, Owner::Shared),
    ("test-env", Layer::Framework, Owner::Shared),
    ("testkit", Layer::Framework, Owner::Shared),
    ("plasmavmc-image", Layer::Framework, Owner::PlasmaVmc),
    ("plasmavmc-init", Layer::Framework, Owner::PlasmaVmc),
    ("plasmavmc-hypervisor", Layer::Framework, Owner::PlasmaVmc),
    // For development only: the hypervisor contract test suite and a fake hypervisor.
    ("plasmavmc-contract", Layer::Framework, Owner::PlasmaVmc),
    ("chainfire-client", Layer::Client, Owner::Chainfire),
    ("hearth-api", Layer::Client, Owner::Shared),
    ("hearth-mail", Layer::Client, Owner::Shared),
    ("iam-client", Layer::Client, Owner::Aegis),
    ("flashdns-client", Layer::Client, Owner::FlashDns),
    ("flaredb-client", Layer::Client, Owner::FlareDb),
    ("kindling-client", Layer::Client, Owner::Kindling),
    ("monitor-client", Layer::Client, Owner::Monitor),
    ("monitor-probe", Layer::Client, Owner::Monitor),
    ("plasmavmc-client", Layer::Client, Owner::PlasmaVmc),
    ("plasmavmc-dns", Layer::Client, Owner::PlasmaVmc),
    ("chainfire-server", Layer::Server, Owner::Chainfire),
    // For development only: see `SIMULATIONS`.
    ("chainfire-sim", Layer::Server, Owner::Chainfire),
    ("plasmavmc-sim", Layer::Server, Owner::PlasmaVmc),
    ("iam-server", Layer::Server, Owner::Aegis),
    ("flashdns-server", Layer::Server, Owner::FlashDns),
    ("flaredb-gateway", Layer::Server, Owner::FlareDb),
    ("flaredb-metrics", Layer::Server, Owner::FlareDb),
    ("flaredb-pd", Layer::Server, Owner::FlareDb),
    ("flaredb-server", Layer::Server, Owner::FlareDb),
    ("flaredb-sim", Layer::Server, Owner::FlareDb),
    ("kindling-server", Layer::Server, Owner::Kindling),
    ("kindling-installer", Layer::Server, Owner::Kindling),
    ("monitor-server", Layer::Server, Owner::Monitor),
    ("plasmavmc-agent", Layer::Server, Owner::PlasmaVmc),
    ("plasmavmc-guard", Layer::Server, Owner::PlasmaVmc),
    ("plasmavmc-server", Layer::Server, Owner::PlasmaVmc),
    ("access-test", Layer::Top, Owner::Shared),
    ("test-cluster", Layer::Top, Owner::Shared),
    ("hearth", Layer::Top, Owner::Shared),
    ("hearthd", Layer::Top, Owner::Shared),
    ("hearth-tests", Layer::Top, Owner::Shared),
    ("hearth-ci", Layer::Top, Owner::Shared),
    ("hearth-features", Layer::Top, Owner::Shared),
    ("proto-codegen", Layer::Top, Owner::Shared),
    ("xtask", Layer::Top, Owner::Shared),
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
    let &(_, layer, owner) = CRATE_LAYERS.iter().find(|(entry, ..)| *entry == listed_name)?;
    Some(Position { layer, owner })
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
                let edge = Edge {
                    name,
                    from: position,
                    dependency,
                    to: dependency_position,
                };
                findings.extend(edge.check_direction());
                findings.extend(edge.check_test_only_crates());
                findings.extend(edge.check_service_boundaries());
                findings.extend(edge.check_server_is_not_linked());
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

/// A dependency of the workspace crate `name` on the workspace crate `dependency`.
#[derive(Clone, Copy)]
struct Edge<'a> {
    name: &'a str,
    /// The position of `name`.
    from: Position,
    dependency: &'a str,
    /// The position of `dependency`.
    to: Position,
}

impl Edge<'_> {
    /// Whether both crates exist only to support tests.
    fn is_between_support_crates(self) -> bool {
        is_support_crate(self.name) && is_support_crate(self.dependency)
    }

    /// Dependencies point down. The top layer is also closed to its own crates, with a few exceptions.
    fn check_direction(self) -> Option<Finding> {
        let Edge {
            name,
            from,
            dependency,
            to,
        } = self;
        // xtask's benchmarks drive guests with the harness in `hearth-tests`. Its `tidy` command parses the
        // headers of tests with `hearth-ci`.
        let is_xtask_exception = name == "xtask" && ["hearth-tests", "hearth-ci"].contains(&dependency);
        let may_depend_on_top = is_xtask_exception || self.is_between_support_crates();
        if to.layer > from.layer || (to.layer == Layer::Top && !may_depend_on_top) {
            return Some(format!(
                "`{name}` -> `{dependency}` points up (invariant 1): arrows point down only"
            ));
        }
        None
    }

    /// Simulations and test support crates stay out of the product.
    fn check_test_only_crates(self) -> Vec<Finding> {
        let Edge {
            name,
            from,
            dependency,
            ..
        } = self;
        let mut findings = vec![];
        let depends_on_simulation = simulated_crate(dependency).is_some();
        if depends_on_simulation && name != "xtask" {
            findings.push(format!(
                "`{name}` -> `{dependency}`: a simulation is for xtask only"
            ));
        }
        let is_simulation = simulated_crate(name).is_some();
        let may_use_support = self.is_between_support_crates() || from.layer == Layer::Top || is_simulation;
        if is_support_crate(dependency) && !may_use_support {
            findings.push(format!("`{name}` -> `{dependency}`: it is a dev-dependency only"));
        }
        findings
    }

    /// A service uses another service only through its client crate.
    fn check_service_boundaries(self) -> Vec<Finding> {
        let Edge {
            name,
            from,
            dependency,
            to,
        } = self;
        let mut findings = vec![];
        let is_other_service = to.owner != Owner::Shared && to.owner != from.owner;
        if is_other_service && from.layer != Layer::Top && to.layer != Layer::Client {
            findings.push(format!(
                "`{name}` -> `{dependency}` (invariant 3): a service depends on another one's -client only"
            ));
        }
        // Aegis (identity) keeps its data in Chainfire (the store), so even Aegis's client would close a cycle.
        if from.owner == Owner::Chainfire && to.owner == Owner::Aegis {
            findings.push(format!(
                "`{name}` -> `{dependency}` (invariant 3): Chainfire knows nothing of Aegis"
            ));
        }
        findings
    }

    /// Each server is a separate process. So neither the CLI nor another server links it, not even a server of
    /// the same service.
    fn check_server_is_not_linked(self) -> Vec<Finding> {
        let Edge {
            name,
            from,
            dependency,
            to,
        } = self;
        let mut findings = vec![];
        // A simulation counts as part of the server that it simulates.
        let own_server = simulated_crate(name).unwrap_or(server_or_self(name));
        let is_same_server = server_or_self(dependency) == own_server;
        if from.layer == Layer::Server && to.layer == Layer::Server && !is_same_server {
            findings.push(format!(
                "`{name}` -> `{dependency}`: servers are processes, not libraries"
            ));
        }
        let is_cli = name == "hearth";
        if is_cli && to.layer == Layer::Server {
            findings.push(format!(
                "`hearth` -> `{dependency}`: the command line depends on clients only"
            ));
        }
        findings
    }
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
