//! Tab completion. `hearth completion SHELL` prints a small script, which calls `hearth __complete SHELL WORD...` for
//! the candidates of the last word. Without candidates, the shell completes file names.

mod names;

use anyhow::Result;
use clap::{Arg, Command};
use clap_complete::Shell;

use self::names::Listing;
use crate::cli::{self, Line};
use crate::output::{print, print_exact};

/// The first argument with which the scripts ask for candidates.
pub(crate) const REQUEST: &str = "__complete";

pub(super) fn print_script(shell: Shell) -> Result<()> {
    let script = match shell {
        Shell::Bash => include_str!("hearth.bash").to_owned(),
        Shell::Zsh => include_str!("hearth.zsh").to_owned(),
        Shell::Fish => include_str!("hearth.fish").to_owned(),
        // Other shells get a static script, without the names of resources.
        _ => {
            // Generate into a buffer, because the generator panics on a write error.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut cli::command(), "hearth", &mut script);
            String::from_utf8_lossy(&script).into_owned()
        }
    };
    print(script.trim_end())
}

/// Answers a script's request. `arguments` are the shell's name and the words after `hearth`.
pub(crate) fn print_candidates(arguments: &[String]) -> Result<()> {
    let Some((shell, words)) = arguments.split_first() else {
        return Ok(());
    };
    let words = if shell == "bash" {
        without_equals_signs(words)
    } else {
        words.to_vec()
    };
    let candidates = candidates(&cli::command(), &words, names::fetch);
    if candidates.is_empty() {
        return Ok(());
    }
    print_exact(&candidates.join("\n"))
}

/// Bash splits `--image=ti` into three words, and replaces only what follows the `=`.
fn without_equals_signs(words: &[String]) -> Vec<String> {
    let mut kept: Vec<String> = words.iter().filter(|word| *word != "=").cloned().collect();
    if words.last().is_some_and(|word| word == "=") {
        kept.push(String::new());
    }
    kept
}

/// Returns the words that can take the place of the last one in `words`.
fn candidates(root: &Command, words: &[String], fetch: impl Fn(&Listing) -> Vec<String>) -> Vec<String> {
    let Some((current, earlier)) = words.split_last() else {
        return vec![];
    };
    let line = Line::read(root, earlier);
    if line.is_escaped {
        return vec![];
    }
    let values_of = |arg: &Arg| match names::listing_for(root, &line, arg) {
        Some(listing) => fetch(&listing),
        None => possible_values(arg),
    };

    let mut candidates = if let Some((name, _)) = current.split_once('=')
        && let Some(option) = line.option(name)
    {
        let values = values_of(option).into_iter();
        values.map(|value| format!("{name}={value}")).collect()
    } else if current.starts_with('-') {
        let visible = line.options.iter().filter(|option| !option.is_hide_set());
        let names = visible.filter_map(|option| option.get_long()).chain(["help"]);
        names.map(|name| format!("--{name}")).collect()
    } else if let Some(option) = line.pending_option {
        values_of(option)
    } else if line.command.has_subcommands() {
        let visible = line
            .command
            .get_subcommands()
            .filter(|child| !child.is_hide_set());
        visible.map(|child| child.get_name().to_owned()).collect()
    } else {
        next_positional(&line).map(values_of).unwrap_or_default()
    };
    candidates.retain(|candidate| candidate.starts_with(current.as_str()));
    candidates.sort();
    candidates.dedup();
    candidates
}

fn next_positional<'a>(line: &Line<'a>) -> Option<&'a Arg> {
    let repeats = |arg: &&Arg| matches!(arg.get_action(), clap::ArgAction::Append);
    let next = line.command.get_positionals().nth(line.positionals.len());
    next.or_else(|| line.command.get_positionals().last().filter(repeats))
}

fn possible_values(arg: &Arg) -> Vec<String> {
    let values = arg.get_value_parser().possible_values().into_iter().flatten();
    let visible = values.filter(|value| !value.is_hide_set());
    visible.map(|value| value.get_name().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Completes `line` in a cluster where each listing has one item, which is named after the listing's command.
    fn complete(root: &Command, line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        candidates(root, &words, |listing| vec![listing.arguments.join("_")]).join(" ")
    }

    #[test]
    fn commands_options_values_and_names_are_completed() {
        let root = cli::command();
        for (line, expected) in [
            ("v", "version vm volume"),
            ("dns zone", "zone"),
            ("-o json vm sh", "show"),
            ("vm create web --ima", "--image"),
            ("vm list --out", "--output"),
            ("vm create web --firmware ", "bios uefi"),
            ("vm create web --image ", "image_list"),
            ("vm create web --image=", "--image=image_list"),
            ("vm create web --group ", "vm_placement-group_list"),
            ("vm show ", "vm_list"),
            ("vm rm a ", "vm_list"),
            ("--project shop vm stop --wait ", "vm_list_--project=shop"),
            ("vm list --project ", "project_list"),
            ("volume attach data ", "vm_list"),
            ("vm snapshot rollback web ", "vm_snapshot_list_--_web"),
            ("vm cdrom eject ", "vm_list"),
            ("dns record list ", "dns_zone_list"),
            ("node maintenance enable ", "node_list"),
            ("operation wait ", "operation_list"),
            ("trash restore ", "trash_list"),
            // New names, files and a guest's command have no candidates.
            ("vm create ", ""),
            ("vm clone web ", ""),
            ("vm show web ", ""),
            ("volume upload data ", ""),
            ("vm exec web -- l", ""),
        ] {
            assert_eq!(complete(&root, line), expected, "{line}");
        }
    }

    #[test]
    fn bash_splits_words_at_equals_signs() {
        let join = |words: &[&str]| {
            without_equals_signs(&Vec::from_iter(words.iter().map(|word| (*word).to_owned())))
        };
        assert_eq!(join(&["--image", "=", "ti"]), ["--image", "ti"]);
        assert_eq!(join(&["--image", "="]), ["--image", ""]);
    }
}
