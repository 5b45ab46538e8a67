//! Finds and changes a command of the tree by its path.

use clap::Command;

/// Returns the command at `path`, such as `vm snapshot`.
pub(crate) fn find<'a>(root: &'a Command, path: &str) -> Option<&'a Command> {
    path.split_whitespace()
        .try_fold(root, |command, name| command.find_subcommand(name))
}

/// Replaces the command at `path`, which must exist, with the result of `change`.
pub(super) fn edit(root: Command, path: &str, change: impl FnOnce(Command) -> Command) -> Command {
    if path.is_empty() {
        return change(root);
    }
    let (name, rest) = path.split_once(' ').unwrap_or((path, ""));
    root.mut_subcommand(name, |child| edit(child, rest, change))
}
