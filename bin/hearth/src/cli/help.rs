//! The overview that `hearth --help` prints: the top-level commands under headings.

use std::fmt::Write;

use clap::Command;

use super::GLOBAL_OPTIONS_HEADING;

/// The headings of `hearth help`, each with its commands.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    (
        "Run a cluster",
        &["up", "join", "down", "status", "doctor", "top"],
    ),
    ("Sign in", &["login", "logout", "context"]),
    (
        "Compute",
        &["vm", "run", "image", "volume", "backup", "operation"],
    ),
    (
        "Networking",
        &["network", "security-group", "floating-ip", "load-balancer", "dns"],
    ),
    ("Data", &["db", "chainfire"]),
    ("Administration", &["project", "iam", "cluster", "node", "metal"]),
    ("This program", &["completion", "version"]),
];

pub(super) fn with_overview(root: Command) -> Command {
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // `{header}` turns this style on, and `{header:#}` turns it off.
    let header = root.get_styles().get_header();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for subcommand in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = subcommand
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let _ = writeln!(template, "  {:<16}{about}", subcommand.get_name());
        }
    }
    let _ = write!(
        template,
        "\n{header}{GLOBAL_OPTIONS_HEADING}:{header:#}\n{{options}}{{after-help}}"
    );
    root.help_template(template)
}
