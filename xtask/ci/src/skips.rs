//! Skipped checks, and the committed list of expected ones. Any other skip fails, so that a run cannot stay
//! green when the installation of a test tool has failed.
//!
//! `./test` installs some of its tools with the package manager micromamba, if the host has it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail};

use crate::options::Level;
use crate::report::SKIP_MARKER;

pub(crate) const FILE: &str = ".config/expected-skips.txt";
/// Suffix of the skip reason of a test that only `--full` runs.
const FULL_ONLY_SUFFIX: &str = "runs in ./test --full";
const HOW_TO_ADD_TOOLS: &str = "install micromamba (https://mamba.readthedocs.io) and run ./test again";
const BYTE_ORDER_MARK: char = '\u{feff}';

#[derive(Debug)]
pub(crate) struct Skip {
    /// Name of the skipped test or step.
    pub(crate) check: String,
    pub(crate) reason: String,
}

impl std::fmt::Display for Skip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.check, self.reason)
    }
}

struct ExpectedSkip {
    /// The expected reason. If it ends in `*`, it matches as a prefix.
    reason: String,
    /// The feature that this skip leaves untested, if the skip is due to a tool that micromamba would install.
    untested_feature: Option<String>,
}

impl ExpectedSkip {
    fn matches(&self, reason: &str) -> bool {
        match self.reason.strip_suffix('*') {
            Some(prefix) => reason.starts_with(prefix),
            None => reason.trim_end() == self.reason,
        }
    }
}

/// A section of the list. It says in which runs the reasons below its header are expected.
#[derive(Clone, Copy)]
enum Section<'a> {
    /// All runs.
    EveryLevel,
    /// All runs except `./test --full`.
    BelowFull,
    /// Like `BelowFull`, but only if micromamba is not installed.
    BelowFullWithoutMicromamba { untested_feature: &'a str },
}

impl<'a> Section<'a> {
    /// Parses a line that starts with `[`.
    fn parse(header: &'a str) -> Result<Self> {
        let name = header[1..].trim_end_matches(']');
        if let Some(untested_feature) = name.strip_prefix("below full, without micromamba: ") {
            return Ok(Section::BelowFullWithoutMicromamba { untested_feature });
        }
        match name {
            "every level" => Ok(Section::EveryLevel),
            "below full" => Ok(Section::BelowFull),
            _ => bail!("{FILE}: unknown section `{header}`"),
        }
    }

    fn applies(self, level: Level, has_micromamba: bool) -> bool {
        match self {
            Section::EveryLevel => true,
            Section::BelowFull => level < Level::Full,
            Section::BelowFullWithoutMicromamba { .. } => level < Level::Full && !has_micromamba,
        }
    }

    fn untested_feature(self) -> Option<&'a str> {
        match self {
            Section::EveryLevel | Section::BelowFull => None,
            Section::BelowFullWithoutMicromamba { untested_feature } => Some(untested_feature),
        }
    }
}

/// The skip reasons that are expected in this run.
pub(crate) struct ExpectedSkips(Vec<ExpectedSkip>);

impl ExpectedSkips {
    pub(crate) fn load(level: Level) -> Result<Self> {
        let text = std::fs::read_to_string(FILE).with_context(|| format!("cannot read {FILE}"))?;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let has_micromamba =
            std::env::split_paths(&path).any(|directory| directory.join("micromamba").is_file());
        Self::parse(&text, level, has_micromamba)
    }

    /// Parses the list, and keeps the reasons that are expected in this run.
    ///
    /// Each line is a skip reason, or the header of a [`Section`] in square brackets.
    pub(crate) fn parse(text: &str, level: Level, has_micromamba: bool) -> Result<Self> {
        let mut expected = vec![];
        let mut current_section = None;
        let lines = text.trim_start_matches(BYTE_ORDER_MARK).lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if line.starts_with('[') {
                current_section = Some(Section::parse(line)?);
                continue;
            }
            let Some(section) = current_section else {
                bail!("{FILE}: `{line}` is outside a section");
            };
            if section.applies(level, has_micromamba) {
                expected.push(ExpectedSkip {
                    reason: line.to_owned(),
                    untested_feature: section.untested_feature().map(str::to_owned),
                });
            }
        }
        Ok(Self(expected))
    }

    pub(crate) fn contains(&self, reason: &str) -> bool {
        self.find(reason).is_some()
    }

    fn find(&self, reason: &str) -> Option<&ExpectedSkip> {
        self.0.iter().find(|expected| expected.matches(reason))
    }

    /// Returns a line that says which features went untested for lack of tools, and how to install the tools.
    /// Returns `None` if no tool was missing.
    pub(crate) fn missing_tools_line(&self, skips: &[&Skip]) -> Option<String> {
        let mut features = BTreeSet::new();
        for skip in skips {
            if let Some(expected) = self.find(&skip.reason)
                && let Some(feature) = &expected.untested_feature
            {
                features.insert(feature.as_str());
            }
        }
        let untested = Vec::from_iter(features);
        if untested.is_empty() {
            return None;
        }
        Some(format!(
            "NOT TESTED: {}. To add them, {HOW_TO_ADD_TOOLS}.",
            untested.join("; ")
        ))
    }
}

/// Formats one line for each skip reason, with the number of checks that were skipped for it.
pub(crate) fn sum_by_reason(skips: &[&Skip]) -> String {
    let mut checks_by_reason: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for skip in skips {
        // All tests that only `--full` runs share one line, although each has its own reason.
        let reason = if skip.reason.ends_with(FULL_ONLY_SUFFIX) {
            FULL_ONLY_SUFFIX
        } else {
            &skip.reason
        };
        checks_by_reason.entry(reason).or_default().insert(&skip.check);
    }
    let lines = checks_by_reason
        .iter()
        .map(|(reason, checks)| format!("{SKIP_MARKER}{:>3}  {reason}\n", checks.len()));
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first line ends in CRLF on purpose. `tofu` (OpenTofu) and `weed` (SeaweedFS) are test tools.
    const LIST: &str = "[every level]\r\nno KVM*\n[below full]\nlong\n\
        [below full, without micromamba: Terraform]\nno tofu\n[below full, without micromamba: S3]\nno weed";

    #[test]
    fn a_reason_is_expected_only_where_its_section_applies() {
        let reasons = ["no KVM: denied", "long", "no tofu", "longer"];
        let expected_reasons = |level, has_micromamba| {
            let skips = ExpectedSkips::parse(LIST, level, has_micromamba).unwrap();
            Vec::from_iter(reasons.into_iter().filter(|reason| skips.contains(reason)))
        };
        let with_micromamba = |level| expected_reasons(level, true);
        let without_micromamba = |level| expected_reasons(level, false);
        // "longer" is never expected, because the entry "long" does not end in `*`.
        assert_eq!(
            without_micromamba(Level::Standard),
            ["no KVM: denied", "long", "no tofu"]
        );
        assert_eq!(with_micromamba(Level::Standard), ["no KVM: denied", "long"]);
        assert_eq!(without_micromamba(Level::Full), ["no KVM: denied"]);

        // A reason outside a section and a misspelt section are errors.
        for bad in ["no section", "[ful]\nlong"] {
            assert!(ExpectedSkips::parse(bad, Level::Standard, true).is_err(), "{bad}");
        }
    }

    #[test]
    fn skips_are_summed_and_missing_tools_are_named() {
        let reasons = [
            "no tofu",
            "Ceph runs in ./test --full",
            "no tofu",
            "a rack runs in ./test --full",
            "long",
        ];
        let skips = Vec::from_iter(reasons.iter().enumerate().map(|(number, reason)| Skip {
            check: number.to_string(),
            reason: (*reason).to_owned(),
        }));
        let skips = Vec::from_iter(&skips);
        assert_eq!(
            sum_by_reason(&skips),
            "SKIPPED:   1  long\nSKIPPED:   2  no tofu\nSKIPPED:   2  runs in ./test --full\n"
        );
        let expected = ExpectedSkips::parse(LIST, Level::Standard, false).unwrap();
        let line = expected.missing_tools_line(&skips).unwrap();
        assert!(
            line.starts_with("NOT TESTED: Terraform. To add them, install micromamba"),
            "{line}"
        );
        // The last two skips are not due to a missing tool.
        assert_eq!(expected.missing_tools_line(&skips[3..]), None);
    }
}
