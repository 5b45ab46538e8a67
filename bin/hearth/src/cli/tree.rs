//! Builds the complete command tree from the declared one, and parses a command line with it.

use std::ffi::OsString;

use clap::{Command, CommandFactory, FromArgMatches};

use super::line::Line;
use super::{Cli, help, listing, references, sections, spellings};

/// Hidden abbreviations of verbs.
const ABBREVIATIONS: [(&str, &str); 2] = [("list", "ls"), ("delete", "rm")];
/// Display order of subnouns: after the verbs, and among themselves by name.
const NOUN_ORDER: usize = 900;

pub(crate) fn command() -> Command {
    let root = references::accept_ids(Cli::command());
    let root = spellings::apply(listing::with_list_options(root));
    let root = with_conventions(root);
    help::with_overview(sections::apply(root))
}

/// Adds what all nouns and verbs of one name have in common.
fn with_conventions(mut command: Command) -> Command {
    if command.has_subcommands() {
        // A missing verb is always the same error, whether or not there are global options.
        return command
            .arg_required_else_help(false)
            .display_order(NOUN_ORDER)
            .mut_subcommands(with_conventions);
    }
    for (verb, abbreviation) in ABBREVIATIONS {
        if command.get_name() == verb {
            command = command.alias(abbreviation);
        }
    }
    command
}

/// A parsed command line.
pub(crate) struct Invocation {
    pub(crate) cli: Cli,
    pub(crate) list: listing::ListArguments,
}

/// Parses `arguments`, of which the first is the program's name.
pub(crate) fn parse(arguments: &[OsString]) -> Result<Invocation, clap::Error> {
    let mut root = command();
    // Help and errors must show the spelling that the user typed, so that is parsed first.
    let mut matches = root.try_get_matches_from_mut(arguments)?;
    if let Some(declared) = in_declared_spelling(&root, arguments) {
        matches = root.try_get_matches_from_mut(declared)?;
    }
    Ok(Invocation {
        list: listing::arguments(&matches),
        cli: Cli::from_arg_matches(&matches)?,
    })
}

/// Rewrites the arguments of a renamed command to the spelling that [`Cli`] declares. Returns `None` for any other
/// command.
fn in_declared_spelling(root: &Command, arguments: &[OsString]) -> Option<Vec<OsString>> {
    let (program, arguments) = arguments.split_first()?;
    let words = Vec::from_iter(arguments.iter().map(|word| word.to_string_lossy().into_owned()));
    let line = Line::read(root, &words);
    let declared = spellings::declared_path(&line.path);
    if declared == line.path {
        return None;
    }
    // Only global options can precede a verb, and they may follow it as well.
    let mut rewritten = vec![program.clone()];
    rewritten.extend(declared.into_iter().map(OsString::from));
    for (position, argument) in arguments.iter().enumerate() {
        if !line.path_positions.contains(&position) {
            rewritten.push(argument.clone());
        }
    }
    Some(rewritten)
}
