//! Arguments of `hearth notification`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use hearth_types::Name;

use super::iam::users::SmtpSecurity;
use super::values::seconds;

#[derive(Subcommand)]
pub(crate) enum Notification {
    /// Manage the recipients of notifications
    #[command(subcommand)]
    Target(Target),
    /// Suppress notifications for a time
    #[command(subcommand)]
    Silence(Silence),
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Kind {
    Mail,
    Webhook,
    Slack,
    Ntfy,
    Heartbeat,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Severity {
    Warning,
    Critical,
}

#[derive(Subcommand)]
pub(crate) enum Target {
    /// List targets with their last delivery
    List,
    /// Show a target
    Show { name: Name },
    /// Create a target
    Create {
        name: Name,
        /// How it is notified
        #[arg(long)]
        kind: Kind,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Change a target. A new URL or SMTP host replaces all settings of that server
    Update {
        name: Name,
        #[command(flatten)]
        settings: Box<Settings>,
        /// Clear the lists of --check and --exclude-check first
        #[arg(long)]
        clear_checks: bool,
        /// Remove the body template
        #[arg(long, conflicts_with_all = ["template_file", "content_type"])]
        clear_template: bool,
    },
    /// Send a test notification
    Test { name: Name },
    /// Delete a target
    Delete { name: Name },
}

#[derive(Args)]
pub(crate) struct Settings {
    /// URL of the webhook, topic or heartbeat
    #[arg(long, groups = ["server", "endpoint"])]
    pub(crate) url: Option<String>,
    /// File with that URL, which keeps it out of the shell's history
    #[arg(long, value_name = "FILE", groups = ["server", "endpoint"])]
    pub(crate) url_file: Option<PathBuf>,
    /// File with a bearer token for the URL
    #[arg(
        long,
        value_name = "FILE",
        requires = "endpoint",
        conflicts_with = "smtp_host"
    )]
    pub(crate) token_file: Option<PathBuf>,
    /// HTTP proxy for the URL (default: none)
    #[arg(long, value_name = "URL", requires = "endpoint", conflicts_with = "smtp_host")]
    pub(crate) proxy: Option<String>,
    /// File with the proxy's URL, which keeps its password out of the shell's history
    #[arg(long, value_name = "FILE", requires = "endpoint", conflicts_with_all = ["smtp_host", "proxy"])]
    pub(crate) proxy_file: Option<PathBuf>,
    /// File with the body of a webhook, with placeholders such as {{title}} and {{text}}
    #[arg(long, value_name = "FILE")]
    pub(crate) template_file: Option<PathBuf>,
    /// Type of that body: application/json (default), application/x-www-form-urlencoded or text/plain
    #[arg(long, value_name = "TYPE")]
    pub(crate) content_type: Option<String>,
    /// Recipient of mail; repeatable
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) to: Option<Vec<String>>,
    /// Host name or IP address of the SMTP server
    #[arg(long, value_name = "HOST", group = "server", requires = "from")]
    pub(crate) smtp_host: Option<String>,
    /// Sender's address, with or without a name
    #[arg(
        long,
        value_name = "ADDRESS",
        requires = "smtp_host",
        conflicts_with = "endpoint"
    )]
    pub(crate) from: Option<String>,
    /// SMTP port (default: 587, 465 or 25, by --smtp-security)
    #[arg(
        long,
        value_name = "PORT",
        requires = "smtp_host",
        conflicts_with = "endpoint"
    )]
    pub(crate) smtp_port: Option<u16>,
    /// Encryption (default: tls on port 465, else starttls)
    #[arg(
        long,
        value_name = "MODE",
        requires = "smtp_host",
        conflicts_with = "endpoint"
    )]
    pub(crate) smtp_security: Option<SmtpSecurity>,
    /// SMTP username. The password is read from the terminal or standard input
    #[arg(
        long,
        value_name = "NAME",
        requires = "smtp_host",
        conflicts_with = "endpoint"
    )]
    pub(crate) smtp_username: Option<String>,
    /// CA certificates of the server, in PEM (default: the system's)
    #[arg(long, value_name = "FILE", requires = "server")]
    pub(crate) ca: Option<PathBuf>,
    /// Lowest severity to send (default: warning)
    #[arg(long, value_name = "SEVERITY")]
    pub(crate) min_severity: Option<Severity>,
    /// Send only this check or event; repeatable
    #[arg(long, value_delimiter = ',')]
    pub(crate) check: Option<Vec<String>>,
    /// Do not send this check or event; repeatable
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    pub(crate) exclude_check: Option<Vec<String>>,
    /// Whether anything is sent (default: true)
    #[arg(long, value_name = "BOOL")]
    pub(crate) enabled: Option<bool>,
}

#[derive(Subcommand)]
pub(crate) enum Silence {
    /// List the silences that have not ended
    List,
    /// Show a silence
    Show { id: String },
    /// Silence the alerts that match all given options; without any, all alerts
    Create {
        /// How long, such as 30m, 2h or 7d
        #[arg(long, value_parser = seconds)]
        duration: u64,
        /// Only this check or event
        #[arg(long)]
        check: Option<String>,
        /// Only this node, including the HA restarts of its VMs
        #[arg(long)]
        node: Option<String>,
        /// Only this project's resources
        #[arg(long, value_name = "PROJECT")]
        in_project: Option<String>,
        /// The reason
        #[arg(long)]
        comment: Option<String>,
    },
    /// Change a silence's end or comment
    Update {
        id: String,
        /// How long from now
        #[arg(long, value_parser = seconds, required_unless_present = "comment")]
        duration: Option<u64>,
        /// The reason
        #[arg(long)]
        comment: Option<String>,
    },
    /// End a silence
    Delete { id: String },
}
