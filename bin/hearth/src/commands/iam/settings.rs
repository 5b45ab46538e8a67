//! `hearth iam sign-in`, `smtp` and `directory`: the sign-in settings, the mail server and LDAP directories.
//!
//! Changes that affect how users sign in use [`aegis_for_credentials`], which needs a recent sign-in. A
//! command that sends a second change uses [`client_for_step`], so that it has its own idempotency key.

use anyhow::Result;
use hearth_service::clock::now_ms;
use iam_client::wire::settings::{
    self as wire, DirectorySettings, DirectorySync, SignInSettingsUpdate, SmtpSettings, TestEmail,
};
use serde::Serialize;

use super::duration::format_duration;
use super::idempotency::client_for_step;
use crate::cli::iam::users::{Directory, DirectoryKind, DirectorySet, Settings, Smtp, SmtpSecurity};
use crate::commands::env::Env;
use crate::commands::input::prompt;
use crate::commands::input::text_file::{read_ca, read_small_file};
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::output::{Row, note};

impl From<SmtpSecurity> for wire::SmtpSecurity {
    fn from(security: SmtpSecurity) -> Self {
        match security {
            SmtpSecurity::Starttls => Self::Starttls,
            SmtpSecurity::Tls => Self::Tls,
            SmtpSecurity::Plaintext => Self::Plaintext,
        }
    }
}

/// Formats a value as JSON does, but without quotes around a string, and as an empty string if it is absent.
fn json_text(value: &impl Serialize) -> String {
    match serde_json::to_value(value).unwrap_or_default() {
        serde_json::Value::Null => String::new(),
        serde_json::Value::String(text) => text,
        other => other.to_string(),
    }
}

/// Formats a lifetime exactly, in the largest unit that divides it. 0 stands for none, and gives no text.
fn lifetime_text(seconds: u64) -> String {
    if seconds == 0 {
        return String::new();
    }
    for (unit_s, symbol) in [(86_400, 'd'), (3600, 'h'), (60, 'm')] {
        if seconds.is_multiple_of(unit_s) {
            return format!("{}{symbol}", seconds / unit_s);
        }
    }
    format!("{seconds}s")
}

/// Shows the sign-in settings, after changing them if the command is `update`.
pub(super) async fn run(env: &Env, command: Settings) -> Result<()> {
    if let Settings::Update {
        organisation_name,
        logo,
        no_logo,
        mfa,
        sessions,
        new_users,
    } = command
    {
        let logo = logo.map(|file| read_small_file("logo", &file)).transpose()?;
        let aegis = aegis_for_credentials(env).await?;
        match logo {
            Some(image) => client_for_step(env, &aegis, "logo").set_logo(image).await?,
            None if no_logo => client_for_step(env, &aegis, "logo").delete_logo().await?,
            None => {}
        }
        let mut update = SignInSettingsUpdate::default();
        update.organisation_name = organisation_name;
        update.require_mfa = mfa.require_mfa;
        update.session_lifetime_s = sessions.session_lifetime;
        update.session_idle_timeout_s = sessions.session_idle_timeout;
        update.remember_me = sessions.remember_me;
        update.remember_me_lifetime_s = sessions.remember_me_lifetime;
        update.cli_session_lifetime_s = sessions.cli_session_lifetime;
        update.cli_session_idle_timeout_s = sessions.cli_session_idle_timeout;
        update.self_registration = new_users.self_registration;
        if new_users.clear_default_groups || !new_users.default_group.is_empty() {
            update.default_groups = Some(new_users.default_group);
        }
        if update != SignInSettingsUpdate::default() {
            aegis.update_sign_in_settings(&update).await?;
        }
        if update.require_mfa == Some(true) {
            note(
                "sessions without a second factor end within 10 minutes, including yours; `hearth login` sets one up",
            );
        }
        if update.self_registration == Some(true) {
            note(
                "anybody can now create an account, and sign in to every client that has no `--allowed-group`",
            );
        }
    }

    let settings = env.context.aegis().await?.sign_in_settings().await?;
    let fields = [
        ("organisation name", json_text(&settings.organisation_name)),
        ("logo", settings.has_logo.to_string()),
        ("requires mfa", settings.require_mfa.to_string()),
        ("session lifetime", lifetime_text(settings.session_lifetime_s)),
        (
            "session idle timeout",
            lifetime_text(settings.session_idle_timeout_s),
        ),
        ("remember me", settings.remember_me.to_string()),
        (
            "remember me lifetime",
            lifetime_text(settings.remember_me_lifetime_s),
        ),
        (
            "cli session lifetime",
            lifetime_text(settings.cli_session_lifetime_s),
        ),
        (
            "cli session idle timeout",
            lifetime_text(settings.cli_session_idle_timeout_s),
        ),
        ("default groups", settings.default_groups.join(", ")),
        ("self-registration", settings.self_registration.to_string()),
    ];
    env.out.show(&settings, &fields)
}

pub(super) async fn smtp(env: &Env, command: Smtp) -> Result<()> {
    let settings = match command {
        Smtp::Show => env.context.aegis().await?.smtp().await?,
        Smtp::Set {
            host,
            from,
            port,
            security,
            username,
            ca,
        } => {
            let mut settings = SmtpSettings::default();
            settings.host = host;
            settings.from = from;
            settings.port = port;
            settings.ca = read_ca(ca)?;
            settings.security = security.map(Into::into);
            if username.is_some() {
                settings.password = Some(prompt::password("SMTP password")?);
            }
            settings.username = username;
            aegis_for_credentials(env).await?.set_smtp(&settings).await?
        }
        Smtp::Test { to } => {
            let mut request = TestEmail::default();
            request.to = to;
            env.context.aegis().await?.send_test_email(&request).await?;
            note(format!("the SMTP server accepted a message to {}", request.to));
            return Ok(());
        }
        Smtp::Delete => {
            aegis_for_credentials(env).await?.delete_smtp().await?;
            note("deleted the SMTP settings");
            return Ok(());
        }
    };
    let fields = [
        ("host", settings.host.clone()),
        ("port", json_text(&settings.port)),
        ("security", json_text(&settings.security)),
        ("from", settings.from.clone()),
        ("username", json_text(&settings.username)),
    ];
    env.out.show(&settings, &fields)
}

fn sync_summary(sync: &DirectorySync) -> String {
    match &sync.error {
        Some(error) => format!("failed: {error}"),
        None => format!(
            "{} users, {} groups, {} changes, {} skipped",
            sync.users,
            sync.groups,
            sync.changes,
            sync.skipped.len()
        ),
    }
}

fn describe_last_sync(directory: &wire::Directory) -> String {
    let Some(sync) = &directory.last_sync else {
        return "never".to_owned();
    };
    let age = format_duration(now_ms().saturating_sub(sync.time_ms));
    format!("{age} ago: {}", sync_summary(sync))
}

impl Row for wire::Directory {
    const HEADER: &'static [&'static str] = &["name", "url", "last sync"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.settings.url.clone(),
            describe_last_sync(self),
        ]
    }
}

fn show_directory(env: &Env, directory: &wire::Directory) -> Result<()> {
    let settings = &directory.settings;
    let mut fields = vec![
        ("name", directory.name.clone()),
        ("url", settings.url.clone()),
        ("fallback urls", settings.fallback_urls.join(" ")),
        ("pinned certificates", settings.pinned_certificates.join(" ")),
        ("kind", json_text(&settings.kind)),
        ("bind dn", json_text(&settings.bind_dn)),
        ("base dn", json_text(&settings.base_dn)),
        ("user filter", json_text(&settings.user_filter)),
        ("username attribute", json_text(&settings.username_attribute)),
        ("group base dn", json_text(&settings.group_base_dn)),
        (
            "primary groups",
            settings.primary_groups.unwrap_or_default().to_string(),
        ),
        ("group filter", json_text(&settings.group_filter)),
        (
            "sync interval",
            format_duration(settings.sync_interval_s.unwrap_or_default() * 1000),
        ),
        ("last sync", describe_last_sync(directory)),
    ];
    let skipped = directory.last_sync.iter().flat_map(|sync| &sync.skipped);
    fields.extend(skipped.map(|entry| ("skipped", entry.clone())));
    env.out.show(directory, &fields)
}

/// Creates or replaces a directory, and synchronizes its users at once.
async fn set_directory(env: &Env, args: DirectorySet) -> Result<()> {
    let mut settings = DirectorySettings::default();
    settings.url = args.url;
    settings.allow_plaintext = args.allow_plaintext;
    settings.ca = read_ca(args.ca)?;
    if args.bind_dn.is_some() {
        settings.bind_password = Some(prompt::password("Bind password")?);
    }
    settings.bind_dn = args.bind_dn;
    settings.base_dn = args.base_dn;
    settings.group_base_dn = args.group_base_dn;
    settings.user_filter = args.user_filter;
    settings.group_filter = args.group_filter;
    settings.username_attribute = args.username_attribute;
    settings.sync_interval_s = args.sync_interval;
    settings.fallback_urls = args.fallback_url;
    settings.pinned_certificates = args.pin;
    settings.primary_groups = args.primary_groups;
    settings.kind = args.kind.map(|kind| match kind {
        DirectoryKind::Ldap => wire::DirectoryKind::Ldap,
        DirectoryKind::ActiveDirectory => wire::DirectoryKind::ActiveDirectory,
    });
    let aegis = aegis_for_credentials(env).await?;

    // `primary_groups` makes users members of their primary LDAP groups. Enable it by default for a new
    // directory. The API itself defaults to false, because older clients (release 2da93797) cannot read a
    // directory that has this setting.
    if settings.primary_groups.is_none() {
        let existing = env.context.aegis().await?.directories().await?;
        let is_new = existing.iter().all(|other| other.name != args.name.as_str());
        if is_new {
            settings.primary_groups = Some(true);
        }
    }

    let mut directory = aegis.set_directory(args.name.as_str(), &settings).await?;
    let sync_client = client_for_step(env, &aegis, "sync");
    directory.last_sync = Some(sync_client.sync_directory(args.name.as_str()).await?);
    show_directory(env, &directory)
}

pub(super) async fn directory(env: &Env, command: Directory) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Directory::List => listing::print(env, &aegis, async |aegis| aegis.directories().await).await,
        Directory::Show { name } => show_directory(env, &aegis.directory(name.as_str()).await?),
        Directory::Set(args) => set_directory(env, *args).await,
        Directory::Sync { name } => {
            let sync = aegis.sync_directory(name.as_str()).await?;
            let mut fields = vec![("result", sync_summary(&sync))];
            fields.extend(sync.skipped.iter().map(|entry| ("skipped", entry.clone())));
            env.out.show(&sync, &fields)
        }
        Directory::Delete { name } => {
            aegis.delete_directory(name.as_str()).await?;
            note(format!("deleted the directory `{name}` and disabled its users"));
            Ok(())
        }
    }
}
