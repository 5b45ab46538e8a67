//! Finds the names of existing resources for completion, by running the `list` command of their kind.

use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;

use clap::{Arg, Command};

use crate::cli::{self, Line};

/// How long the shell may wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments that name a resource of another kind than their command's, each with the noun of that kind.
const REFERENCES: &[(&str, &str)] = &[
    ("allow_project", "project"),
    ("boot_volume", "volume"),
    ("cdrom", "image"),
    ("context", "context"),
    ("copy_target", "backup target"),
    ("database", "db"),
    ("exclude_volume", "volume"),
    ("floating_ip", "floating-ip"),
    ("from_vm", "vm"),
    ("image", "image"),
    ("machine", "metal"),
    ("node", "node"),
    ("project", "project"),
    ("security_group", "security-group"),
    ("vm", "vm"),
    ("volume", "volume"),
    ("zone", "dns zone"),
];
/// Like [`REFERENCES`], for arguments whose meaning depends on the top-level command, which comes first.
const LOCAL_REFERENCES: &[(&str, &str, &str)] = &[
    ("backup", "network", "network"),
    ("backup", "target", "backup target"),
    ("cluster", "target", "backup target"),
    ("iam", "role", "iam role"),
    ("iam", "user", "iam user"),
    ("vm", "clone", "vm"),
    ("vm", "device", "node device"),
    ("vm", "group", "vm placement-group"),
    ("vm", "groups", "security-group"),
    ("vm", "network", "network"),
    ("vm", "target", "vm"),
    ("vm", "to", "node"),
];
/// Positional arguments that name an item of their command's own noun.
const OWN_ITEMS: [&str; 9] = [
    "backup", "id", "index", "item", "items", "member", "name", "names", "snapshot",
];
/// Verbs whose positional argument is a new name.
const CREATING_VERBS: [&str; 2] = ["create", "import"];

/// A `list` command whose first column has the names.
pub(super) struct Listing {
    pub(super) arguments: Vec<String>,
}

/// Returns the listing of the resources that `arg` can name, if it names existing ones.
pub(super) fn listing_for(root: &Command, line: &Line<'_>, arg: &Arg) -> Option<Listing> {
    let noun = match referenced_noun(line, arg) {
        Some(noun) => noun.to_owned(),
        None => own_noun(root, line, arg)?,
    };
    let list_path = format!("{noun} list");
    let list = cli::find(root, &list_path)?;
    let mut arguments: Vec<String> = list_path.split(' ').map(str::to_owned).collect();
    for (option, value) in &line.values {
        let name = option.get_long().unwrap_or_default();
        if matches!(name, "context" | "project" | "data-dir") {
            arguments.push(format!("--{name}={value}"));
        }
    }

    // The items of a subnoun, such as a VM's snapshots, are listed for the parent that the line has named.
    let parent_count = list.get_positionals().filter(|arg| arg.is_required_set()).count();
    let parents = line.positionals.get(..parent_count)?;
    if !parents.is_empty() {
        arguments.push("--".to_owned());
        arguments.extend(parents.iter().map(|parent| (*parent).to_owned()));
    }
    Some(Listing { arguments })
}

fn referenced_noun(line: &Line<'_>, arg: &Arg) -> Option<&'static str> {
    let id = arg.get_id().as_str();
    let top_level = line.path.first().copied().unwrap_or_default();
    let local = LOCAL_REFERENCES
        .iter()
        .find(|(command, name, _)| *command == top_level && *name == id);
    if let Some((_, _, noun)) = local {
        return Some(noun);
    }
    let (_, noun) = REFERENCES.iter().find(|(name, _)| *name == id)?;
    Some(noun)
}

/// Returns the innermost noun of the line that has a `list` command, if `arg` names one of its items.
fn own_noun(root: &Command, line: &Line<'_>, arg: &Arg) -> Option<String> {
    let (verb, nouns) = line.path.split_last()?;
    let names_an_item = arg.is_positional() && OWN_ITEMS.contains(&arg.get_id().as_str());
    if !names_an_item || CREATING_VERBS.contains(verb) {
        return None;
    }
    let mut nouns = nouns.to_vec();
    while !nouns.is_empty() {
        let noun = nouns.join(" ");
        let has_list = cli::find(root, &format!("{noun} list")).is_some();
        if has_list && *verb != "list" {
            return Some(noun);
        }
        nouns.pop();
    }
    None
}

/// Runs the listing. Returns no names if that fails or takes too long.
///
/// The listing is a process of its own, which is left running after a timeout: ending it while it refreshes the
/// session could lose the rotated refresh token.
pub(super) fn fetch(listing: &Listing) -> Vec<String> {
    let Ok(program) = std::env::current_exe() else {
        return vec![];
    };
    let options_end = listing.arguments.iter().position(|argument| argument == "--");
    let mut arguments = listing.arguments.clone();
    arguments.insert(options_end.unwrap_or(arguments.len()), "--no-header".to_owned());
    let mut command = std::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stderr(Stdio::null());

    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::spawn(move || sender.send(command.output()));
    let Ok(Ok(output)) = receiver.recv_timeout(TIMEOUT) else {
        return vec![];
    };
    // Two spaces separate the columns.
    let table = String::from_utf8_lossy(&output.stdout);
    let names = table.lines().filter_map(|row| row.split("  ").next());
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_referenced_noun_has_a_listing() {
        let root = cli::command();
        let nouns = REFERENCES.iter().map(|(_, noun)| noun);
        for noun in nouns.chain(LOCAL_REFERENCES.iter().map(|(_, _, noun)| noun)) {
            assert!(cli::find(&root, &format!("{noun} list")).is_some(), "{noun}");
        }
    }
}
