//! Groups the commands in `hearth help`, and adds the aliases that all resources share.

use std::fmt::Write;

use clap::{Command, CommandFactory};

use super::{Cli, GLOBAL_OPTIONS_HEADING, listing};

/// The headings of `hearth help`, each with its commands.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("This machine", &["up", "join", "down", "reset", "config"]),
    ("Session", &["login", "logout", "whoami", "context"]),
    (
        "Compute",
        &[
            "vm",
            "image",
            "volume",
            "backup",
            "trash",
            "group",
            "device",
            "quota",
            "op",
            "events",
            "inventory",
        ],
    ),
    (
        "Networking",
        &[
            "network",
            "bridge",
            "overlay",
            "security-group",
            "ip-pool",
            "floating-ip",
            "port-forward",
            "load-balancer",
            "dns",
        ],
    ),
    ("Data", &["db", "chainfire"]),
    ("Identity", &["project", "iam", "audit"]),
    ("Cluster", &["cluster", "node", "metal", "orphan"]),
    (
        "Monitoring",
        &[
            "status",
            "doctor",
            "logs",
            "metrics",
            "notification",
            "support-bundle",
        ],
    ),
    ("Shell", &["completion", "man"]),
];

const ALIASES: [(&str, &str); 2] = [("list", "ls"), ("delete", "rm")];

/// Builds the complete command tree, with aliases, table options and grouped help.
pub(crate) fn command() -> Command {
    let command = with_aliases(listing::with_table_options(Cli::command()));
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // `{header}` turns this style on, and `{header:#}` turns it off.
    let header = command.get_styles().get_header();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let _ = writeln!(template, "  {:<16}{about}", subcommand.get_name());
        }
    }
    let _ = write!(
        template,
        "\n{header}{}:{header:#}\n{{options}}{{after-help}}",
        GLOBAL_OPTIONS_HEADING
    );
    command.help_template(template)
}

/// Adds the aliases in [`ALIASES`] throughout the tree, except where a command declares its alias itself.
fn with_aliases(command: Command) -> Command {
    for (name, alias) in ALIASES {
        if command.get_name() == name && !command.get_all_aliases().any(|known| known == alias) {
            return command.visible_alias(alias);
        }
    }
    command.mut_subcommands(with_aliases)
}
