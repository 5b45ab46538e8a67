//! Checks the build profiles: only the known ones exist, `release` optimises every crate, and `dist`
//! optimises every crate fully.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use toml::{Table, Value};

use super::finding::Finding;

/// `guest` builds only `hearth-init`, which every other profile embeds.
const PROFILES: [&str; 5] = ["dev", "dist", "guest", "release", "test"];
const FULL_OPTIMISATION: i64 = 3;

pub(super) fn check(workspace: &str) -> Result<Vec<Finding>> {
    let manifest: Table = toml::from_str(workspace).context("root Cargo.toml")?;
    let profiles = manifest.get("profile").and_then(Value::as_table);
    let profiles = profiles.context("the root Cargo.toml has no profiles")?;
    let mut findings = vec![];
    for name in profiles.keys() {
        if !PROFILES.contains(&name.as_str()) {
            findings.push(format!(
                "the profile `{name}` is another build to test; use one of {}",
                PROFILES.join(", ")
            ));
        }
    }
    // An unoptimised crate also slows down its dependents, because they reuse its instantiations of generic
    // functions.
    for (name, level) in opt_level_overrides(profiles, "release") {
        if level == 0 {
            findings.push(format!(
                "`release` leaves `{name}` unoptimised; give it opt-level 1 or more"
            ));
        }
    }
    // `dist` inherits the per-package overrides of `dev`, unless it has its own for the same package.
    let mut dist_levels = opt_level_overrides(profiles, "dev");
    dist_levels.extend(opt_level_overrides(profiles, "dist"));
    for (name, level) in dist_levels {
        if level < FULL_OPTIMISATION {
            findings.push(format!(
                "`dist` lowers the optimisation of `{name}`; give it opt-level 3 in [profile.dist.package]"
            ));
        }
    }
    Ok(findings)
}

/// Returns the per-package `opt-level` overrides of a profile.
fn opt_level_overrides<'a>(profiles: &'a Table, profile: &str) -> BTreeMap<&'a str, i64> {
    let mut levels = BTreeMap::new();
    let packages = profiles.get(profile).and_then(|profile| profile.get("package"));
    let Some(packages) = packages.and_then(Value::as_table) else {
        return levels;
    };
    for (name, settings) in packages {
        if let Some(level) = settings.get("opt-level").and_then(Value::as_integer) {
            levels.insert(name.as_str(), level);
        }
    }
    levels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_unknown_profiles_and_lowered_opt_levels() {
        let manifest = "[profile.fast]\n[profile.release.package]\na.opt-level = 0\nb.opt-level = 1\n\
            [profile.dev.package]\nc.opt-level = 1\nd.opt-level = 2\n[profile.dist.package]\nd.opt-level = 3";
        let findings = check(manifest).unwrap();
        // A finding's subject is the last name in backticks before the semicolon.
        let names: Vec<&str> = findings
            .iter()
            .filter_map(|text| text.split(';').next()?.rsplit('`').nth(1))
            .collect();
        // `fast` is unknown, `a` is unoptimised in `release`, and `dist` inherits the low level of `c`.
        assert_eq!(names, ["fast", "a", "c"]);
    }
}
