//! Enforces one grammar for the visible commands, and checks the former spellings and the examples.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::{Arg, Command};

use super::sections::PAGES;
use super::spellings::{RENAMED, SUPERSEDED, declared_path};
use super::{command, find, parse};

/// The only top-level commands that are not nouns.
const SHORTCUTS: &str = "up join down status doctor top run login logout completion version";
/// The verbs that most nouns have. Reach for another only if none of these fits.
const STANDARD_VERBS: &str = "list show create update delete";
const OTHER_VERBS: &str = "activate add adopt allow apply approve attach backup cancel change check clone compact \
    compare configure cordon cp cycle defrag detach disable disarm download drain eject enable exec explain export \
    failover forget get import init insert inspect migrate move off on pause prepare promote prune publish purge put \
    reboot rebuild recover release remove rename repair rescue reset resize restore resume retire revoke rollback \
    rotate run scan set sign simulate snapshot start stop sync test trace uncordon undo undrain unpublish unrescue \
    unset upgrade upload use validate verify wait watch wipe";
/// Commands that are named after what they print or open, as in other clouds' programs.
const VIEWS: &str = "catalog console history inventory logs metrics ssh status usage vnc whoami";
/// Nouns that end in `s` without being plurals.
const SINGULARS_IN_S: &str = "access dns os";
const MAX_TOP_LEVEL_COMMANDS: usize = 29;
/// A command with more options of its own needs a page in `sections.rs`.
const MAX_OPTIONS_WITHOUT_HEADINGS: usize = 9;

fn has(words: &str, word: &str) -> bool {
    words.split_whitespace().any(|known| known == word)
}

fn visible_children(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|child| !child.is_hide_set())
}

/// Returns every visible command below `parent`, with its path.
fn visible_commands(parent: &Command) -> Vec<(Vec<&str>, &Command)> {
    let mut commands = vec![];
    for child in visible_children(parent) {
        commands.push((vec![child.get_name()], child));
        for (path, command) in visible_commands(child) {
            commands.push(([vec![child.get_name()], path].concat(), command));
        }
    }
    commands
}

/// Returns what is wrong with the name of the command at `path`.
fn violation(path: &[&str], command: &Command) -> Option<&'static str> {
    let name = command.get_name();
    let has_child = |name: &str| visible_children(command).any(|child| child.get_name() == name);
    if command.get_visible_aliases().next().is_some() {
        return Some("has a second visible spelling");
    }
    if command.has_subcommands() {
        if path.len() > 2 {
            return Some("is below a subnoun");
        }
        if name.ends_with('s') && !has(SINGULARS_IN_S, name) {
            return Some("is a plural");
        }
        if has_child("add") && !has_child("remove") {
            return Some("has `add` without `remove`; use `create` and `delete`");
        }
        return visible_children(command)
            .next()
            .is_none()
            .then_some("has no verb");
    }
    if path.len() == 1 {
        return (!has(SHORTCUTS, name)).then_some("belongs below a noun");
    }
    // A verb may have an object, as in `rotate-keys`.
    let verb = name.split('-').next().unwrap();
    let is_known = has(STANDARD_VERBS, verb) || has(OTHER_VERBS, verb) || has(VIEWS, name);
    (!is_known).then_some("is not one of the verbs")
}

fn violations(root: &Command) -> Vec<String> {
    let mut violations = vec![];
    for (path, command) in visible_commands(root) {
        if let Some(violation) = violation(&path, command) {
            violations.push(format!("`{}` {violation}", path.join(" ")));
        }
    }
    violations
}

#[test]
fn visible_commands_follow_the_grammar() {
    let sample = Command::new("hearth")
        .subcommand(Command::new("events"))
        .subcommand(Command::new("zones").subcommand(Command::new("keys")));
    assert_eq!(
        violations(&sample),
        [
            "`events` belongs below a noun",
            "`zones` is a plural",
            "`zones keys` is not one of the verbs"
        ]
    );

    let root = command();
    assert_eq!(violations(&root), Vec::<String>::new());
    assert!(visible_children(&root).count() <= MAX_TOP_LEVEL_COMMANDS);
}

#[test]
fn no_command_has_two_visible_spellings() {
    let root = command();
    let mut declarations = BTreeSet::new();
    let mut descriptions = BTreeSet::new();
    let mut duplicates = vec![];
    for (path, command) in visible_commands(&root) {
        let about = command.get_about().unwrap().to_string();
        assert!(declarations.insert(declared_path(&path)), "{path:?}");
        if !descriptions.insert(about) {
            duplicates.push(path.join(" "));
        }
        for option in command.get_arguments() {
            assert!(
                option.get_visible_aliases().unwrap_or_default().is_empty(),
                "{path:?} {option}"
            );
        }
    }
    assert_eq!(
        duplicates,
        Vec::<String>::new(),
        "these are described like another command"
    );
}

#[test]
fn former_spellings_are_hidden_and_every_current_one_is_declared() {
    let root = command();
    for (former, current) in RENAMED.iter().chain(SUPERSEDED) {
        assert!(find(&root, former).is_some_and(Command::is_hide_set), "{former}");
        assert!(find(&root, current).is_some(), "{current}");
    }
    let declared = <super::Cli as clap::CommandFactory>::command();
    for (path, command) in visible_commands(&root) {
        let is_declared = find(&declared, &declared_path(&path).join(" ")).is_some();
        assert!(is_declared || command.has_subcommands(), "{path:?}");
    }
}

fn parse_line(line: &str) -> Result<super::Invocation, clap::Error> {
    parse(&Vec::from_iter(line.split_whitespace().map(OsString::from)))
}

#[test]
fn both_spellings_reach_the_same_command() {
    use super::Command::Quota;
    use super::quota::{DefaultQuota, Quota as QuotaCommand};

    for line in [
        "hearth quota default set --vms 1 --project cluster",
        "hearth cluster default-quota update --vms 1 --project cluster",
        // A value is not mistaken for a command's name.
        "hearth --project cluster cluster -ojson default-quota --context=update update --vms 1",
    ] {
        let cli = parse_line(line).unwrap().cli;
        assert!(
            matches!(cli.command, Quota(QuotaCommand::Default(DefaultQuota::Set(_)))),
            "{line}"
        );
        assert_eq!(cli.global.project.unwrap().as_str(), "cluster");
    }
    let error = parse_line("hearth dns dnssec rotate-key").err().unwrap();
    assert!(
        error.to_string().contains("hearth dns dnssec rotate-key"),
        "{error}"
    );
}

fn own_options(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_positional() && !arg.is_hide_set())
}

#[test]
fn commands_with_many_options_have_headings_and_an_example() {
    let root = command();
    let mut problems = vec![];
    for (path, command) in visible_commands(&root) {
        let loose = Vec::from_iter(own_options(command).filter(|arg| arg.get_help_heading().is_none()));
        let has_example = command.get_after_help().is_some();
        if loose.len() > MAX_OPTIONS_WITHOUT_HEADINGS || (has_example && !loose.is_empty()) {
            let names = Vec::from_iter(loose.iter().filter_map(|arg| arg.get_long()));
            problems.push(format!("{}: {}", path.join(" "), names.join(" ")));
        }
    }
    assert_eq!(problems, Vec::<String>::new(), "these options need a heading");
}

#[test]
fn examples_parse_and_headings_name_real_options() {
    let root = command();
    for page in PAGES {
        let mut options = BTreeSet::new();
        for (path, examples) in page.commands {
            options.extend(
                find(&root, path)
                    .unwrap()
                    .get_arguments()
                    .filter_map(Arg::get_long),
            );
            assert!(!examples.is_empty(), "{path}");
            for arguments in *examples {
                if let Err(error) = parse_line(&format!("hearth {path} {arguments}")) {
                    panic!("hearth {path} {arguments}: {error}");
                }
            }
        }
        for name in page
            .sections
            .iter()
            .flat_map(|(_, names)| names.split_whitespace())
        {
            assert!(options.contains(name), "--{name} of {:?}", page.commands);
        }
    }
}

#[test]
fn a_kind_whose_labels_can_be_set_can_also_change_them() {
    let root = command();
    let has_option = |command: &Command, name| own_options(command).any(|arg| arg.get_long() == Some(name));
    let mut labeled_kinds = 0;
    for (path, noun) in visible_commands(&root) {
        // The `--label` of a backup schedule selects its VMs.
        let is_labeled = noun
            .find_subcommand("create")
            .is_some_and(|create| has_option(create, "label"));
        if is_labeled && path != ["backup", "schedule"] {
            let update = noun.find_subcommand("update");
            assert!(
                update
                    .is_some_and(|update| has_option(update, "label") && has_option(update, "remove-label")),
                "{path:?}"
            );
            labeled_kinds += 1;
        }
    }
    assert!(labeled_kinds >= 14, "{labeled_kinds}");
}
