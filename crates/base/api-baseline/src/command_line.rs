//! Describes a command-line interface: its commands, aliases, flags, environment variables and positional
//! arguments, including hidden ones.
//!
//! The description is a set of [`Facts`]: one-line statements, which are compared with those of earlier
//! releases. To record a release's facts, `generate.sh` compiles this file and `facts.rs` into that release's
//! programs. Both files may therefore use only clap and std.

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Command};

use crate::facts::Facts;

/// Describes a program's command tree.
#[must_use]
pub fn describe(mut program: Command) -> Facts {
    program.build();
    let mut facts = Facts::default();
    describe_command(&program, program.get_name(), &mut facts);
    facts
}

/// Describes `command` and its subcommands. `path` is what a user types to reach it, such as `hearth vm`.
fn describe_command(command: &Command, path: &str, facts: &mut Facts) {
    facts.add_item(path);
    if command.is_subcommand_required_set() {
        facts.require(path, &["subcommand".to_owned()]);
    }
    for arg in command.get_arguments().filter(|arg| arg.get_id() != "help") {
        describe_argument(arg, path, facts);
    }
    for alternatives in missing_flags(command) {
        // Any spelling of any of the alternatives meets the requirement.
        let mut spellings = Vec::new();
        for arg_names in command.get_arguments().map(names) {
            if arg_names.iter().any(|name| alternatives.contains(name)) {
                spellings.extend(arg_names);
            }
        }
        facts.require(path, &spellings);
    }
    for child in command
        .get_subcommands()
        .filter(|child| child.get_name() != "help")
    {
        for name in child.get_all_aliases().chain([child.get_name()]) {
            describe_command(child, &format!("{path} {name}"), facts);
        }
    }
}

fn describe_argument(arg: &Arg, path: &str, facts: &mut Facts) {
    let takes_value = arg.get_action().takes_values();
    for name in names(arg) {
        if takes_value {
            facts.add(path, format!("{name} VALUE"));
        } else {
            facts.add(path, name.clone());
        }
        if matches!(arg.get_action(), ArgAction::Append | ArgAction::Count) {
            facts.add(path, format!("{name} repeats"));
        }
        if let Some(variable) = arg.get_env() {
            facts.add(path, format!("{name} from ${}", variable.to_string_lossy()));
        }
        for value in arg.get_possible_values() {
            for spelling in value.get_name_and_aliases() {
                facts.add(path, format!("{name} = {spelling}"));
            }
        }
    }
    if arg.is_required_set() {
        facts.require(path, &names(arg));
    }
}

/// Returns every spelling of an argument. A positional argument is named by its position, such as `#1`.
fn names(arg: &Arg) -> Vec<String> {
    let longs = arg
        .get_long()
        .into_iter()
        .chain(arg.get_all_aliases().unwrap_or_default());
    let shorts = arg
        .get_short()
        .into_iter()
        .chain(arg.get_all_short_aliases().unwrap_or_default());
    longs
        .map(|long| format!("--{long}"))
        .chain(shorts.map(|short| format!("-{short}")))
        .chain(arg.get_index().map(|index| format!("#{index}")))
        .collect()
}

/// Returns the flags that clap reports as missing when the command gets no arguments, each with its
/// alternatives. The error is parsed because clap has no getter for conditional requirements.
fn missing_flags(command: &Command) -> Vec<Vec<String>> {
    let Err(error) = command.clone().try_get_matches_from(["program"]) else {
        return vec![];
    };
    let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg) else {
        return vec![];
    };
    missing
        .iter()
        .map(|usage| flags_in_usage(usage))
        .filter(|flags| !flags.is_empty())
        .collect()
}

/// Extracts the flags from a usage text, such as `--id` and `--all` from `<--id <ID>|--all>`.
fn flags_in_usage(usage: &str) -> Vec<String> {
    usage
        .split([' ', '<', '>', '|'])
        .filter(|word| word.starts_with('-'))
        .map(str::to_owned)
        .collect()
}
