//! The parts of `./test --full`. Together they run every step, and every test once.

use anyhow::{Context, Result};

/// The tests of the `kvm` step, which runs them on `release` programs.
pub(crate) const RELEASE_TESTS: &str = "package(hearth-tests) & test(/^(functional::kvm|performance)::/)";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) name: &'static str,
    /// Its steps besides the build.
    pub(crate) steps: &'static [&'static str],
    /// A nextest filter for its `test` step. A test belongs to the first part that matches it.
    tests: Option<&'static str>,
}

const fn steps(name: &'static str, steps: &'static [&'static str]) -> Part {
    Part {
        name,
        steps,
        tests: None,
    }
}

const fn tests(name: &'static str, steps: &'static [&'static str], filter: &'static str) -> Part {
    Part {
        name,
        steps,
        tests: Some(filter),
    }
}

const TEST: &[&str] = &["test"];

#[rustfmt::skip]
pub(crate) static PARTS: &[Part] = &[
    steps("lint", &["fmt", "tidy", "clippy", "deny", "lint", "console", "doc", "advisories"]),
    steps("kvm", &["release", "kvm"]),
    steps("portable", &["portable"]),
    steps("mutants", &["mutants"]),
    steps("attacks", &["attacks"]),
    steps("speed", &["release", "speed"]),
    steps("sim", &["sim", "sim-fence"]),
    steps("sim-chainfire", &["sim-chainfire"]),
    steps("sim-flaredb", &["sim-flaredb"]),
    steps("sim-stores", &["sim-stores"]),
    tests("upgrade", &["baseline", "test"], "test(/^(functional::(baseline|upgrade|old_data)|upgrade)::/)"),
    tests("rack", &["release", "test"], "test(/^functional::rack::/)"),
    tests("os-update", &["release", "test"], "test(/^functional::os_update::/)"),
    tests("metal", TEST, "test(/^functional::(metal|bmc|console)::/)"),
    tests("server-hardware", TEST, "test(/^functional::server_hardware::/)"),
    tests("power-cuts", TEST, "test(/^faults::installation::/)"),
    tests("packages", TEST, "test(/^functional::(nixos|package|reboot|wrapper)::/)"),
    tests("release", TEST, "test(/^functional::release::/)"),
    tests("etcd-suites", TEST, "test(/^functional::etcd_suites::/)"),
    tests("fencing", TEST, "test(/^faults::(fencing|cut_off)::/)"),
    tests("migration", TEST, "test(/^faults::(migration|disk_copies|storage)::/)"),
    tests("soak-sequence", TEST, "test(=faults::soak::pairs_in_sequence)"),
    tests("soak-overlap", TEST, "test(=faults::soak::pairs_overlapping)"),
    tests("soak-random", TEST, "test(=faults::soak::new_seeds)"),
    tests("faults", TEST, "package(hearth-tests) & test(/^faults::/)"),
    tests("disasters", TEST, "test(/^functional::(disasters|restore|rescue)::/)"),
    tests("machines", TEST, "test(/^functional::(machines|stores|health)::/)"),
    tests("ceph", TEST, "test(/^functional::ceph::/)"),
    tests("storage", TEST, "test(/^functional::(backups|backup_files|backup_options|snapshots|volumes|volume_contents|images)::/)"),
    tests("networks", TEST, "test(/^functional::(lan|networking|tunnels|host|terraform)::/)"),
    tests("guests", TEST, "test(/^functional::(cloud_image|life_cycle|install|guest_agent|vm_import|vm_update)::/)"),
    tests("end-to-end", TEST, "package(hearth-tests)"),
    tests("chainfire-faults", TEST, "package(chainfire-*) & test(/nemesis|differential|crash/)"),
    tests("chainfire", TEST, "package(chainfire-*)"),
    tests("flaredb-faults", TEST, "package(flaredb-*) & test(nemesis)"),
    tests("flaredb", TEST, "package(flaredb-*)"),
    tests("aegis-policies", TEST, "package(iam-authz)"),
    tests("aegis", TEST, "package(iam-*)"),
    tests("flashdns", TEST, "package(flashdns-*)"),
    tests("hypervisor", TEST, "package(plasmavmc-hypervisor) | package(plasmavmc-contract)"),
    tests("plasmavmc", TEST, "package(plasmavmc-*)"),
    tests("other", TEST, "all()"),
];

pub(crate) fn names() -> String {
    PARTS.iter().map(|part| part.name).collect::<Vec<_>>().join(" ")
}

pub(crate) fn find(name: &str) -> Result<&'static Part> {
    let part = PARTS.iter().find(|part| part.name == name);
    part.with_context(|| format!("there is no part `{name}`"))
}

impl Part {
    /// Whether it needs the `test-full` build: the simulations, and the tests with gigabytes or millions of records. The
    /// other parts mostly wait for guests or drive builds of their own, so they share the build of `./test`.
    pub(crate) fn is_optimised(&self) -> bool {
        self.is_simulation() || ["chainfire", "flaredb", "aegis-policies", "flashdns"].contains(&self.name)
    }

    /// Whether it runs nothing but `xtask sim`.
    pub(crate) fn is_simulation(&self) -> bool {
        self.steps.iter().all(|step| step.starts_with("sim"))
    }

    /// The packages that it builds instead of the workspace, if its tests start no program of another package.
    pub(crate) fn packages(&self) -> Option<&'static str> {
        match self.name {
            "aegis-policies" => Some("iam-authz"),
            "chainfire" => Some("chainfire-*"),
            "flaredb" => Some("flaredb-*"),
            "flashdns" => Some("flashdns-*"),
            _ => None,
        }
    }

    /// Whether it runs anything of the test build. The benchmarks and the CLI's type check have builds of their own.
    pub(crate) fn needs_test_build(&self) -> bool {
        !["speed", "portable"].contains(&self.name)
    }

    /// The nextest filter of its `test` step.
    pub(crate) fn filter(&self) -> Option<String> {
        let earlier = PARTS
            .iter()
            .take_while(|part| *part != self)
            .filter_map(|part| part.tests);
        Some(earlier.fold(format!("({})", self.tests?), |filter, other| {
            format!("{filter} & not ({other})")
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_part_takes_the_tests_that_no_other_has() {
        let (last, others) = PARTS.split_last().unwrap();
        let filter = last.filter().unwrap();
        assert!(filter.starts_with("(all())"), "{filter}");
        for tests in others.iter().filter_map(|part| part.tests) {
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
