//! The parts into which `./test --full` is split. Together they run every step, and every test exactly once.
//!
//! A step is one command, such as `clippy` or `test`. The step `test` runs the tests that the part selects:
//! scenarios, which are the end-to-end tests, or the tests of other crates.

use anyhow::{Context, Result};

use crate::changed::{END_TO_END, Selection};

/// Name of the step that builds the programs for the release packages.
pub(crate) const DIST: &str = "dist";
/// In a list of scenarios, this is the root module of the end-to-end crate, which contains all of them.
const ALL_SCENARIOS: &str = "";

/// Which test binaries a part builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Build {
    /// No test build, because the part's steps build what they need.
    None,
    /// The same build as a plain `./test`.
    Standard,
    /// Like `Standard`, but the scenarios run the `dist` programs.
    StandardOnDist,
    /// Only the part's crates, optimised because their tests process gigabytes or millions of records.
    Optimised,
    /// Only `xtask`, optimised because the simulations run thousands of seeds.
    Simulations,
}

/// A separately runnable part of `--full`. A test belongs to the first part in [`PARTS`] that matches it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) name: &'static str,
    /// The steps that the part runs in addition to the build.
    pub(crate) steps: &'static [&'static str],
    pub(crate) build: Build,
    /// The end-to-end modules or single tests that the part runs.
    scenarios: &'static [&'static str],
    /// The other crates whose tests the part runs. A name that ends in `*` is a prefix.
    pub(crate) packages: &'static [&'static str],
    /// A regular expression that limits the tests of `packages`.
    test_names: Option<&'static str>,
}

/// A part that runs only steps.
const fn steps(name: &'static str, steps: &'static [&'static str], build: Build) -> Part {
    Part {
        name,
        steps,
        build,
        scenarios: &[],
        packages: &[],
        test_names: None,
    }
}

/// A part that runs end-to-end tests.
const fn scenarios(name: &'static str, scenarios: &'static [&'static str]) -> Part {
    Part {
        scenarios,
        ..steps(name, &["test"], Build::Standard)
    }
}

/// A part that runs the tests of crates.
const fn packages(name: &'static str, packages: &'static [&'static str], build: Build) -> Part {
    Part {
        packages,
        ..steps(name, &["test"], build)
    }
}

impl Part {
    /// Replaces the part's steps.
    const fn with_steps(self, steps: &'static [&'static str]) -> Part {
        Part { steps, ..self }
    }

    /// Makes the part's scenarios run the release programs instead of the test build.
    const fn on_dist(self) -> Part {
        Part {
            steps: &[DIST, "test"],
            build: Build::StandardOnDist,
            ..self
        }
    }

    const fn with_test_names(self, test_names: &'static str) -> Part {
        Part {
            test_names: Some(test_names),
            ..self
        }
    }
}

/// The KVM tests run in their own step, which has exclusive use of the host.
pub(crate) const KVM: Part = scenarios("kvm", &["functional::kvm", "performance"]).with_steps(&[DIST, "kvm"]);

#[rustfmt::skip]
pub(crate) static PARTS: &[Part] = &[
    steps("lint", &["fmt", "tidy", "clippy", "deny", "lint", "lint-kubernetes", "console", "doc", "advisories"], Build::Standard),
    KVM,
    steps("portable", &["portable"], Build::None),
    steps("mutants", &["mutants"], Build::Standard),
    steps("attacks", &["attacks"], Build::Standard),
    steps("speed", &[DIST, "speed"], Build::None),
    steps("sim", &["sim", "sim-fence"], Build::Simulations),
    steps("sim-chainfire", &["sim-chainfire"], Build::Simulations),
    steps("sim-flaredb", &["sim-flaredb"], Build::Simulations),
    steps("sim-stores", &["sim-stores"], Build::Simulations),
    Part {
        steps: &["baseline", "test"],
        scenarios: &["functional::baseline", "functional::upgrade", "functional::old_data"],
        ..packages("upgrade", &["chainfire-server", "flaredb-server"], Build::Standard).with_test_names("^upgrade::")
    },
    scenarios("rack", &["functional::rack"]).with_steps(&[DIST, "test"]),
    scenarios("os-update", &["functional::os_update"]).with_steps(&[DIST, "test"]),
    scenarios("metal", &["functional::metal", "functional::bmc", "functional::console"]),
    scenarios("server-hardware", &["functional::server_hardware"]),
    scenarios("power-cuts", &["faults::installation"]),
    scenarios("packages", &["functional::nixos", "functional::package", "functional::reboot", "functional::wrapper"]).on_dist(),
    scenarios("release", &["functional::release"]).on_dist(),
    scenarios("etcd-suites", &["functional::etcd_suites"]),
    scenarios("fencing", &["faults::fencing"]),
    scenarios("migration", &["faults::migration", "faults::disk_copies", "faults::storage"]),
    scenarios("soak-sequence", &["faults::soak::pairs_in_sequence"]),
    scenarios("soak-overlap", &["faults::soak::pairs_overlapping"]),
    scenarios("soak-random", &["faults::soak::new_seeds"]),
    scenarios("faults", &["faults"]),
    scenarios("disasters", &["functional::disasters", "functional::restore"]),
    scenarios("machines", &["functional::machines", "functional::stores", "functional::health"]),
    scenarios("ceph", &["functional::ceph"]),
    scenarios("kubernetes", &["functional::kubernetes"]),
    scenarios("storage", &[
        "functional::backups", "functional::backup_files", "functional::backup_options", "functional::snapshots",
        "functional::volume_contents",
    ]),
    scenarios("networks", &[
        "functional::lan", "functional::networking", "functional::tunnels", "functional::host", "functional::terraform",
    ]),
    scenarios("guests", &[
        "functional::cloud_image", "functional::life_cycle", "functional::install", "functional::guest_agent",
        "functional::vm_import", "functional::vm_update", "functional::warm_import",
    ]),
    // All remaining scenarios.
    scenarios("end-to-end", &[ALL_SCENARIOS]),
    packages("chainfire-faults", &["chainfire-*"], Build::Standard).with_test_names("nemesis|differential|crash"),
    packages("chainfire", &["chainfire-*"], Build::Optimised),
    packages("flaredb-faults", &["flaredb-*"], Build::Standard).with_test_names("nemesis"),
    packages("flaredb", &["flaredb-*"], Build::Optimised),
    packages("aegis-policies", &["iam-authz"], Build::Optimised),
    packages("aegis", &["iam-*"], Build::Standard),
    packages("flashdns", &["flashdns-*"], Build::Optimised),
    packages("hypervisor", &["plasmavmc-hypervisor", "plasmavmc-contract"], Build::Standard),
    packages("plasmavmc", &["plasmavmc-*"], Build::Standard),
    packages("other", &["*"], Build::Standard),
];

pub(crate) fn names() -> String {
    PARTS.iter().map(|part| part.name).collect::<Vec<_>>().join(" ")
}

pub(crate) fn find(name: &str) -> Result<&'static Part> {
    let part = PARTS.iter().find(|part| part.name == name);
    part.with_context(|| format!("there is no part `{name}`"))
}

impl Part {
    /// Returns the nextest filter for the part's tests, excluding those of earlier parts, or `None` if it has
    /// no tests.
    pub(crate) fn filter(&self) -> Option<String> {
        let mut filter = format!("({})", self.matching_tests()?);
        for other in self.earlier_parts().filter_map(Part::matching_tests) {
            filter += &format!(" & not ({other})");
        }
        Some(filter)
    }

    /// Returns the nextest filter for all tests that the part matches, even those that an earlier part takes.
    /// Returns `None` if the part has no tests.
    fn matching_tests(&self) -> Option<String> {
        let mut filters = vec![];
        match self.scenarios {
            [] => {}
            [ALL_SCENARIOS] => filters.push(format!("package({END_TO_END})")),
            // A test matches if its name is one of `names`, or lies in a module of that name.
            names => filters.push(format!(
                "package({END_TO_END}) & test(/^({})(::|$)/)",
                names.join("|")
            )),
        }
        for package in self.packages {
            filters.push(match self.test_names {
                Some(names) => format!("package({package}) & test(/{names}/)"),
                None => format!("package({package})"),
            });
        }
        if filters.is_empty() {
            return None;
        }
        Some(filters.join(" | "))
    }

    /// Returns whether `selection` includes one of the part's steps or tests.
    pub(crate) fn is_affected_by(&self, selection: &Selection) -> bool {
        // Ignore the step `test`: every change selects it, even if none of this part's tests are affected.
        let has_step = self
            .steps
            .iter()
            .any(|step| *step != "test" && selection.steps.contains(step));
        let has_package = selection.packages.iter().any(|name| self.has_tests_of(name));
        let has_module = selection.modules.iter().any(|test| match test.package.as_str() {
            END_TO_END => self.has_scenarios_of(&test.module),
            package => self.has_tests_of(package),
        });
        has_step || has_package || has_module
    }

    /// Whether the part runs any test of `package`.
    fn has_tests_of(&self, package: &str) -> bool {
        if package == END_TO_END {
            return !self.scenarios.is_empty();
        }
        // An earlier part takes all of the package's tests, unless it is limited to some test names.
        let is_taken_earlier = self
            .earlier_parts()
            .any(|part| part.test_names.is_none() && part.lists_package(package));
        self.lists_package(package) && !is_taken_earlier
    }

    fn lists_package(&self, package: &str) -> bool {
        self.packages
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => package.starts_with(prefix),
                None => *pattern == package,
            })
    }

    /// Whether the part runs any end-to-end test in `module`.
    fn has_scenarios_of(&self, module: &str) -> bool {
        let lists_whole_module = |part: &Part| part.scenarios.iter().any(|listed| is_within(module, listed));
        let lists_some_of_module = self.scenarios.iter().any(|listed| is_within(listed, module));
        let is_taken_earlier = self.earlier_parts().any(lists_whole_module);
        (lists_whole_module(self) || lists_some_of_module) && !is_taken_earlier
    }

    fn earlier_parts(&self) -> impl Iterator<Item = &'static Part> {
        PARTS.iter().take_while(|part| part.name != self.name)
    }
}

/// Whether the test or module `inner` is the module `outer` or lies within it.
fn is_within(inner: &str, outer: &str) -> bool {
    if outer == ALL_SCENARIOS {
        return true;
    }
    let rest = inner.strip_prefix(outer);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_part_runs_all_remaining_tests() {
        let (last, others) = PARTS.split_last().unwrap();
        let filter = last.filter().unwrap();
        assert!(filter.starts_with("(package(*))"), "{filter}");
        for tests in others.iter().filter_map(Part::matching_tests) {
            assert!(filter.contains(&format!("& not ({tests})")), "{tests}");
        }
    }

    #[test]
    fn the_guide_names_every_part() {
        let guide = include_str!("../../../docs/guides/development.md");
        for part in PARTS {
            assert!(guide.contains(&format!("`{}`", part.name)), "{}", part.name);
        }
    }
}
