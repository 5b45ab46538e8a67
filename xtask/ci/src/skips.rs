//! The committed list of expected skips. Any other skip fails, so that a failed installation cannot leave a run green.

use anyhow::{Context, Result, bail};

use crate::options::Level;

pub(crate) const FILE: &str = ".config/expected-skips.txt";

/// The reasons that are expected in this run. One that ends in `*` is a prefix.
pub(crate) struct ExpectedSkips(Vec<String>);

impl ExpectedSkips {
    pub(crate) fn load(level: Level) -> Result<Self> {
        let text = std::fs::read_to_string(FILE).with_context(|| format!("cannot read {FILE}"))?;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let has_micromamba =
            std::env::split_paths(&path).any(|directory| directory.join("micromamba").is_file());
        Self::parse(&text, level, has_micromamba)
    }

    pub(crate) fn parse(text: &str, level: Level, has_micromamba: bool) -> Result<Self> {
        let (mut reasons, mut applies) = (vec![], None);
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match (line, applies) {
                ("[every level]", _) => applies = Some(true),
                ("[below full]", _) => applies = Some(level < Level::Full),
                ("[below full, without micromamba]", _) => {
                    applies = Some(level < Level::Full && !has_micromamba)
                }
                _ if line.starts_with('[') => bail!("{FILE}: unknown section `{line}`"),
                (_, None) => bail!("{FILE}: `{line}` is outside a section"),
                (_, Some(applies)) => reasons.extend(applies.then(|| line.to_owned())),
            }
        }
        Ok(Self(reasons))
    }

    pub(crate) fn contains(&self, reason: &str) -> bool {
        self.0.iter().any(|expected| match expected.strip_suffix('*') {
            Some(prefix) => reason.starts_with(prefix),
            None => reason.trim_end() == expected,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_expected_only_where_its_section_applies() {
        let text = "[every level]\r\nno KVM*\n[below full]\nlong\n[below full, without micromamba]\nno tofu";
        let expected = |level, has_micromamba| {
            let skips = ExpectedSkips::parse(text, level, has_micromamba).unwrap();
            ["no KVM: denied", "long", "no tofu", "longer"].map(|reason| skips.contains(reason))
        };
        assert_eq!(expected(Level::Standard, false), [true, true, true, false]);
        assert_eq!(expected(Level::Standard, true), [true, true, false, false]);
        assert_eq!(expected(Level::Full, false), [true, false, false, false]);
        for bad in ["no section", "[ful]\nlong"] {
            assert!(ExpectedSkips::parse(bad, Level::Standard, true).is_err(), "{bad}");
        }
    }
}
