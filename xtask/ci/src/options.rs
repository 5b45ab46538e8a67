//! The arguments of `./test`. They are parsed by hand, because clap would take longer to compile than the
//! rest of this crate.

use anyhow::{Context, Result, bail, ensure};

use crate::parts::{self, Part};

pub(crate) const USAGE: &str = "\
Usage: ./test [--quick | --changed [BASE] | --full [--part NAME] [--stale]] [--only STEP]... [--filter EXPRESSION]

  (default)            what CI runs: lints, simulations and tests at a small size
  --quick              formatting, lints, unit tests and the first tutorial
  --changed [BASE]     the checks for files changed since BASE (default: the upstream branch, or HEAD)
  --full               full sizes, KVM, cloud images, the rack, foreign test suites; takes hours
  --part NAME          one part of --full
  --stale              only the parts of --full whose inputs have changed since they last passed
  --only STEP          run only this step and the build; may be repeated
  --filter EXPRESSION  run only the tests that this nextest filter selects, as in 'test(cloud_image)'";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Level {
    Quick,
    #[default]
    Standard,
    Full,
}

impl Level {
    /// The value of `HEARTH_TEST_LEVEL`, and the name of the nextest profile.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Level::Quick => "quick",
            Level::Standard => "standard",
            Level::Full => "full",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) level: Level,
    pub(crate) part: Option<&'static Part>,
    pub(crate) stale: bool,
    pub(crate) changed: bool,
    /// The commit or branch that `--changed` compares with.
    pub(crate) base: Option<String>,
    pub(crate) only: Vec<String>,
    pub(crate) filter: Option<String>,
}

impl Options {
    /// Parses the arguments. Returns `None` if help was requested.
    pub(crate) fn parse(args: impl Iterator<Item = String>) -> Result<Option<Options>> {
        let mut options = Options::default();
        let mut args = args.peekable();
        while let Some(arg) = args.next() {
            // A value is given either inline, as in `--only=STEP`, or as the next argument.
            let (flag, inline_value) = match arg.split_once('=') {
                Some((flag, value)) => (flag, Some(value)),
                None => (arg.as_str(), None),
            };
            let mut take_value = || {
                let value = inline_value.map(str::to_owned).or_else(|| args.next());
                value.with_context(|| format!("`{flag}` needs a value"))
            };
            match flag {
                "--quick" | "--full" => {
                    ensure!(options.level == Level::Standard, "give either --quick or --full");
                    options.level = if flag == "--quick" {
                        Level::Quick
                    } else {
                        Level::Full
                    };
                }
                "--part" => {
                    ensure!(options.part.is_none(), "give one --part for each run");
                    options.part = Some(parts::find(&take_value()?)?);
                }
                "--changed" => {
                    options.changed = true;
                    // The value is optional, so the next argument is taken only if it is not a flag.
                    options.base = inline_value
                        .map(str::to_owned)
                        .or_else(|| args.next_if(|next| !next.starts_with('-')));
                }
                "--stale" => options.stale = true,
                "--only" => {
                    let mut step = take_value()?;
                    // `release` is an alias of the step that builds the release programs.
                    if step == "release" {
                        step = parts::DIST.to_owned();
                    }
                    options.only.push(step);
                }
                "--filter" => options.filter = Some(take_value()?),
                // Accepted for compatibility and ignored: no step depends on the remaining time.
                "--minutes" => {
                    take_value()?;
                }
                "--help" | "-h" => return Ok(None),
                _ => bail!("unknown argument `{arg}`"),
            }
        }

        ensure!(
            options.part.is_none() || options.level == Level::Full,
            "--part needs --full"
        );
        ensure!(
            !options.changed || options.level == Level::Standard,
            "--changed cannot be combined with --quick or --full"
        );
        ensure!(
            !options.stale || options.runs_whole_parts(),
            "--stale needs --full, and cannot be combined with --only or --filter"
        );
        Ok(Some(options))
    }

    /// Whether the run consists of whole parts of `--full`, whose results are recorded.
    pub(crate) fn runs_whole_parts(&self) -> bool {
        self.level == Level::Full && self.only.is_empty() && self.filter.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Option<Options>> {
        Options::parse(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn arguments_are_parsed_or_refused() {
        let expected = Options {
            level: Level::Full,
            only: vec!["test".into(), "sim".into()],
            filter: Some("test(=a)".into()),
            ..Options::default()
        };
        let line = "--full --only test --only=sim --minutes 83 --filter=test(=a)";
        assert_eq!(parse(line).unwrap(), Some(expected));
        assert_eq!(parse("--help").unwrap(), None);
        let base = |line| parse(line).unwrap().unwrap().base;
        assert_eq!(base("--changed main").as_deref(), Some("main"));
        assert_eq!(base("--changed --only test"), None);
        for bad in [
            "--ful",
            "--only",
            "--quick --full",
            "--part kvm",
            "--full --part kmv",
            "--full --changed",
            "--stale",
            "--full --stale --only test",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
