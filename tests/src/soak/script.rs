//! Parses and prints soak scripts. Every sequence of lines is a valid script, so any line can be removed to
//! shorten a failing one. A lane is a named sequence of steps on one VM; lanes run in parallel.

use std::fmt::{self, Display};
use std::str::FromStr;

use anyhow::{Context, Error, Result, anyhow, bail};
use clap::ValueEnum;

use super::action::Action;
use super::model::{NEWEST, Power, Storage};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Line {
    /// A cluster event and its machine, such as `power-cut 2`.
    Event(Event, usize),
    /// A fault and the kind of copy that it hits, such as `flip replica`.
    Damage(Damage),
    /// A lane's name and its step, such as `a: backup & delete`.
    Lane(String, Step),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Ends the lane's project, if it has one, and starts another with a running VM and a volume.
    Create(Storage),
    /// Makes the guest write to each of its disks. The number is a random seed.
    Write(u32),
    /// Makes the newest clone or restored VM the VM under test.
    Switch,
    /// Deletes the copies of the VM and of its volumes.
    Prune,
    /// Overlapping items: each starts without waiting for the earlier ones to finish.
    Group(Vec<Item>),
    /// Expands to the steps that prepare, run and check a pair.
    Pair(Pair),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Item {
    /// An action, and a choice. The choice counts back from the newest snapshot, backup or volume, and also
    /// selects how much a disk grows.
    Request(Action, u32),
    SleepMs(u32),
    /// Cuts the power of the VM's machine and starts it again.
    Crash,
}

/// Two actions on a VM that starts in the state `power`. If `overlaps` is set, the second action starts as
/// soon as the first is accepted, and otherwise after the first has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pair {
    pub(super) power: Power,
    pub(super) first: Action,
    pub(super) second: Action,
    pub(super) overlaps: bool,
}

/// Each fault is repaired before the next line. An event that does not apply to its machine does nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Event {
    Join,
    JoinCompute,
    Remove,
    Reboot,
    PowerCut,
    // The machine boots without its data disk.
    MissingMount,
    FullDisk,
    // A backup of the cluster is restored onto a spare machine.
    Drill,
    // The cluster is upgraded to this build.
    Upgrade,
    // The machine gets this build's binaries, but nothing is restarted.
    Install,
    LinkFlap,
    RoutesDeleted,
    SysctlsReset,
    RulesetFlushed,
    RulesetStale,
    ForwardDrop,
    ArpFiltered,
    TapDeleted,
    CablePulled,
}

impl Event {
    /// The faults of a host's network.
    pub(super) const HOST_NETWORK_FAULTS: [Event; 9] = [
        Event::LinkFlap,
        Event::RoutesDeleted,
        Event::SysctlsReset,
        Event::RulesetFlushed,
        Event::RulesetStale,
        Event::ForwardDrop,
        Event::ArpFiltered,
        Event::TapDeleted,
        Event::CablePulled,
    ];

    pub(super) fn is_join(self) -> bool {
        matches!(self, Event::Join | Event::JoinCompute)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    /// One bit changes.
    Flip,
    /// The file loses its end.
    Truncate,
    /// The copy's storage refuses writes. Except in a disk, a bit flips too, which cannot be repaired meanwhile.
    FailPool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum CopyKind {
    BackupChunk,
    ServerImage,
    CachedImage,
    Replica,
    Disk,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Damage {
    pub(super) fault: Fault,
    pub(super) copy: CopyKind,
}

impl Damage {
    /// Returns every fault for every kind of copy.
    pub(super) fn all() -> impl Iterator<Item = Damage> {
        let of_copy = |&copy| {
            Fault::value_variants()
                .iter()
                .map(move |&fault| Damage { fault, copy })
        };
        CopyKind::value_variants().iter().flat_map(of_copy)
    }
}

impl From<Action> for Step {
    fn from(action: Action) -> Step {
        Step::Group(vec![Item::Request(action, NEWEST)])
    }
}

impl Step {
    pub(super) fn crashes(&self) -> bool {
        matches!(self, Step::Group(items) if items.contains(&Item::Crash))
    }
}

pub(super) fn parse(script: &str) -> Result<Vec<Line>> {
    let lines = script
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            line.parse()
                .with_context(|| format!("cannot read `{line}`; see docs/guides/soak.md"))
        })
        .collect()
}

pub(super) fn print(lines: &[Line]) -> String {
    lines.iter().map(|line| line.to_string() + "\n").collect()
}

/// Returns the word that stands for the value in a script.
pub(super) fn name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

fn parse_name<T: ValueEnum>(word: &str) -> Result<T> {
    T::from_str(word, false).map_err(|_| anyhow!("unknown word `{word}`"))
}

/// Splits `text` into a word and an optional number, which defaults to 0.
fn parse_word_and_number(text: &str) -> Result<(&str, u32)> {
    let (word, number) = text.trim().split_once(' ').unwrap_or((text.trim(), "0"));
    Ok((word, number.parse()?))
}

impl FromStr for Line {
    type Err = Error;

    fn from_str(line: &str) -> Result<Line> {
        if let Some((lane, step)) = line.split_once(':') {
            return Ok(Line::Lane(lane.to_owned(), parse_step(step)?));
        }
        if let Some((fault, copy)) = line.split_once(' ')
            && let Ok(fault) = parse_name(fault)
        {
            let copy = parse_name(copy.trim())?;
            return Ok(Line::Damage(Damage { fault, copy }));
        }
        let (event, machine) = parse_word_and_number(line)?;
        if !(1..=3).contains(&machine) {
            bail!("an event needs a machine from 1 to 3");
        }
        Ok(Line::Event(parse_name(event)?, machine as usize))
    }
}

fn parse_step(text: &str) -> Result<Step> {
    let words = Vec::from_iter(text.split_whitespace());
    Ok(match words[..] {
        ["create", storage] => Step::Create(parse_name(storage)?),
        ["write", seed] => Step::Write(seed.parse()?),
        ["switch"] => Step::Switch,
        ["prune"] => Step::Prune,
        ["pair", power, first, order @ ("&" | "then"), second] => Step::Pair(Pair {
            power: parse_name(power)?,
            first: parse_name(first)?,
            second: parse_name(second)?,
            overlaps: order == "&",
        }),
        // Anything else is a group, such as `backup & sleep 50 & delete`.
        _ => Step::Group(text.split('&').map(parse_item).collect::<Result<_>>()?),
    })
}

fn parse_item(text: &str) -> Result<Item> {
    Ok(match parse_word_and_number(text)? {
        ("sleep", ms) => Item::SleepMs(ms),
        ("crash", _) => Item::Crash,
        (action, choice) => Item::Request(parse_name(action)?, choice),
    })
}

impl Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Line::Event(event, machine) => write!(f, "{} {machine}", name(event)),
            Line::Damage(damage) => write!(f, "{} {}", name(&damage.fault), name(&damage.copy)),
            Line::Lane(lane, step) => write!(f, "{lane}: {step}"),
        }
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let item = |item: &Item| match item {
            Item::Request(action, NEWEST) => name(action),
            Item::Request(action, choice) => format!("{} {choice}", name(action)),
            Item::SleepMs(ms) => format!("sleep {ms}"),
            Item::Crash => "crash".to_owned(),
        };
        match self {
            Step::Create(storage) => write!(f, "create {}", name(storage)),
            Step::Write(seed) => write!(f, "write {seed}"),
            Step::Switch => f.write_str("switch"),
            Step::Prune => f.write_str("prune"),
            Step::Group(items) => f.write_str(&Vec::from_iter(items.iter().map(item)).join(" & ")),
            Step::Pair(pair) => {
                let order = if pair.overlaps { "&" } else { "then" };
                write!(
                    f,
                    "pair {} {} {order} {}",
                    name(&pair.power),
                    name(&pair.first),
                    name(&pair.second)
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn parsing_and_printing_round_trips() {
        let script = "join-compute 2\na: create shared\na: write 7\nb: rollback 1 & sleep 20 & force-stop & crash\n\
            a: switch\na: prune\nb: pair paused backup & delete\nb: pair stopped grow then clone\n\
            fail-pool cached-image\n";
        assert_eq!(super::print(&super::parse(script).unwrap()), script);
        for invalid in ["reboot 4", "a: fly", "a: start &", "flip 2"] {
            assert!(super::parse(invalid).is_err(), "{invalid}");
        }
    }
}
