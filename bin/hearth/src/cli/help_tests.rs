//! Checks that the help, the CLI reference and every mention of a command match the command tree.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;

use super::help::GROUPS;
use super::listing::LIST_OPTIONS_HEADING;
use super::spellings::{RENAMED, SUPERSEDED};
use super::{GLOBAL_OPTIONS_HEADING, command};

/// Commands that only the `./hearth` script implements, not this binary.
const SCRIPT_COMMANDS: [&str; 2] = ["build", "metal image"];

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn every_command_is_listed_in_one_group() {
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    let command = command();
    let mut names: Vec<&str> = command
        .get_subcommands()
        .filter(|child| !child.is_hide_set())
        .map(Command::get_name)
        .collect();
    grouped.sort_unstable();
    names.sort_unstable();
    assert_eq!(grouped, names);
    command.debug_assert();
}

#[test]
fn abbreviations_and_former_aliases_are_accepted() {
    for line in [
        "hearth vm ls",
        "hearth volume rm data",
        "hearth iam user ls",
        "hearth db ls",
        "hearth placement-group create web --anti-affinity",
        "hearth placement-group create web --affinity",
        "hearth placement-group update web --strict=false",
        "hearth vm set-security-groups web a b",
        "hearth iam ca show",
        "hearth operation list",
    ] {
        command().try_get_matches_from(line.split(' ')).unwrap();
    }
}

/// Returns whether `words`, which follow `hearth`, name a command. The check stops at the first argument or
/// placeholder. A word may list alternatives, as in `start|stop`, and then each of them must exist.
fn command_exists(command: &Command, words: &[&str]) -> bool {
    let Some((word, rest)) = words.split_first() else {
        return true;
    };
    let looks_like_command = word.starts_with(|c: char| c.is_ascii_lowercase())
        && word.chars().all(|c| c.is_ascii_lowercase() || "-|".contains(c));
    if !command.has_subcommands() || !looks_like_command || *word == "help" {
        return true;
    }
    word.split('|').all(|name| {
        command
            .find_subcommand(name)
            .is_some_and(|subcommand| command_exists(subcommand, rest))
    })
}

/// Returns the nonexistent commands that `text` mentions in backticks or at the start of a line.
fn unknown_commands(command: &Command, text: &str) -> Vec<String> {
    let spans_after_backticks = text.split('`').skip(1);
    let mut unknown = vec![];
    for span in text.lines().chain(spans_after_backticks) {
        let Some(rest) = span.trim_start_matches("./").strip_prefix("hearth ") else {
            continue;
        };
        // A mention ends with its line, at the closing backtick, or at a shell separator or comment.
        let mention = rest.split(['\n', '`', ';', '#']).next().unwrap();
        let words: Vec<&str> = mention.split_whitespace().collect();
        let is_script_command = SCRIPT_COMMANDS.iter().any(|name| mention.starts_with(name));
        if !is_script_command && !command_exists(command, &words) {
            unknown.push(format!("hearth {mention}"));
        }
    }
    unknown
}

/// Collects the Rust and Markdown files under `path`. This file is left out, because its samples mention
/// nonexistent commands on purpose.
fn collect_source_and_doc_files(path: &Path, files: &mut Vec<PathBuf>) {
    let name = path.file_name().unwrap().to_string_lossy();
    if path.is_dir() && name != "target" && name != "node_modules" {
        fs::read_dir(path)
            .unwrap()
            .for_each(|entry| collect_source_and_doc_files(&entry.unwrap().path(), files));
    } else if (name.ends_with(".rs") || name.ends_with(".md")) && !path.ends_with(file!()) {
        files.push(path.to_owned());
    }
}

#[test]
fn hints_and_docs_name_only_commands_that_exist() {
    let command = command();

    // First prove that the check finds mistakes: neither `vm lost` nor `projects` exists.
    let sample = "run `hearth vm list|lost NAME` or `hearth vm create web`\n./hearth projects ls\n";
    assert_eq!(
        unknown_commands(&command, sample),
        ["hearth projects ls", "hearth vm list|lost NAME"]
    );

    let mut files = vec![];
    for path in [
        "README.md",
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "docs",
        "bin",
        "crates",
    ] {
        collect_source_and_doc_files(&workspace_root().join(path), &mut files);
    }
    assert!(files.len() > 500, "only {} files were found", files.len());
    let mut unknown = vec![];
    for file in &files {
        for mention in unknown_commands(&command, &fs::read_to_string(file).unwrap()) {
            unknown.push(format!("{}: {mention}", file.display()));
        }
    }
    assert_eq!(unknown, Vec::<String>::new());
}

/// Applies every renaming to the start of `words`.
fn current_spelling(words: &str) -> String {
    let mut words = format!("{words} ");
    for (former, current) in RENAMED {
        if let Some(rest) = words.strip_prefix(&format!("{former} ")) {
            words = format!("{current} {rest}");
        }
    }
    words.trim_end().to_owned()
}

/// Appends the reference section for `command` and its subcommands to `page`.
fn write_reference(command: &Command, path: &str, page: &mut String) {
    let is_nested_command = path.matches(' ').count() > 1;
    let level = if is_nested_command { "###" } else { "##" };
    let about = command.get_long_about().or(command.get_about()).unwrap();
    writeln!(page, "\n{level} `{path}`\n\n{about}").unwrap();
    if let Some(examples) = command.get_after_help().filter(|_| path != "hearth") {
        let examples = examples.to_string();
        let lines: Vec<&str> = examples.lines().skip(1).map(str::trim).collect();
        writeln!(page, "\n```\n{}\n```", lines.join("\n")).unwrap();
    }

    // Global options are documented once at the root, and list options once at `hearth vm list`.
    let needs_row = |arg: &&clap::Arg| {
        let is_global_option = arg.get_help_heading() == Some(GLOBAL_OPTIONS_HEADING);
        let is_list_option = arg.get_help_heading() == Some(LIST_OPTIONS_HEADING);
        let is_documented_elsewhere =
            (is_global_option && path != "hearth") || (is_list_option && path != "hearth vm list");
        !arg.is_hide_set() && !is_documented_elsewhere && arg.get_id() != "help"
    };
    for (row, arg) in command.get_arguments().filter(needs_row).enumerate() {
        if row == 0 {
            page.push_str("\n| argument | description |\n|---|---|\n");
        }
        let mut help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        if arg.get_action().takes_values()
            && let [default] = arg.get_default_values()
        {
            write!(help, " (default: `{}`)", default.display()).unwrap();
        }
        writeln!(page, "| `{arg}` | {} |", help.trim().replace('|', "\\|")).unwrap();
    }

    let mut subcommands: Vec<&Command> = command.get_subcommands().collect();
    subcommands.retain(|child| !child.is_hide_set() && child.get_name() != "help");
    subcommands.sort_by_key(|child| (child.get_display_order(), child.get_name()));
    for subcommand in subcommands {
        write_reference(subcommand, &format!("{path} {}", subcommand.get_name()), page);
    }
}

/// `UPDATE_EXPECT=1` rewrites the page.
#[test]
fn the_reference_is_up_to_date() {
    let mut command = command();
    command.build();
    let mut page = String::from(
        "# CLI reference\n\nGenerated from the program's help by `UPDATE_EXPECT=1 cargo test -p hearth`. \
         See also [the command line](guides/command-line.md).\n",
    );
    write_reference(&command, "hearth", &mut page);
    page.push_str("\n## Former spellings\n\nThese keep working, and are left out of the help.\n\n| former | current |\n|---|---|\n");
    for (former, current) in RENAMED.iter().chain(SUPERSEDED) {
        writeln!(page, "| `{former}` | `{}` |", current_spelling(current)).unwrap();
    }
    expect_test::expect_file!["../../../../docs/cli.md"].assert_eq(&page);
}
