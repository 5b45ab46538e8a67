//! `hearth notification`: manages notification targets and silences.

use std::path::Path;

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::wire::settings::SmtpSettings;
use monitor_client::notifications::{
    NotificationEndpoint, NotificationKind, NotificationSettings, NotificationTarget,
    NotificationTargetCreate, Silence, SilenceCreate, SilenceUpdate,
};
use monitor_client::{MonitorClient, Severity};

use super::env::Env;
use super::input::prompt;
use super::input::secret_file::load_text;
use super::input::text_file::{self, read_ca};
use crate::cli::notification as cli;
use crate::commands::listing;
use crate::failure::fail;
use crate::output::time::age_of_unix;
use crate::output::{Row, note};

fn format_time(ms: u64) -> String {
    age_of_unix(ms / 1000)
}

impl Row for NotificationTarget {
    const HEADER: &'static [&'static str] = &["name", "kind", "destination", "state", "last delivery"];

    fn cells(&self) -> Vec<String> {
        let state = if !self.enabled {
            "disabled"
        } else if self.error.is_some() {
            "failing"
        } else {
            "enabled"
        };
        vec![
            self.name.clone(),
            self.kind.as_str().to_owned(),
            self.destination.clone(),
            state.to_owned(),
            self.delivered_ms.map_or_else(|| "never".to_owned(), format_time),
        ]
    }
}

impl Row for Silence {
    const HEADER: &'static [&'static str] = &["id", "check", "node", "project", "ends", "by", "comment"];

    fn cells(&self) -> Vec<String> {
        // A silence without a check, node or project matches all of them.
        let name_or_wildcard = |name: Option<&str>| name.unwrap_or("*").to_owned();
        vec![
            self.id.clone(),
            name_or_wildcard(self.check.as_deref()),
            name_or_wildcard(self.node.as_deref()),
            name_or_wildcard(self.project.as_deref()),
            format_time(self.ends_ms),
            self.created_by.clone(),
            self.comment.clone(),
        ]
    }
}

pub(super) async fn run(env: &Env, command: cli::Notification) -> Result<()> {
    let mut client = env.context.monitor().await?;
    if let Some(key) = &env.global.idempotency_key {
        client = client.with_idempotency_key(key);
    }
    match command {
        cli::Notification::Target(command) => run_target(env, &client, command).await,
        cli::Notification::Silence(command) => run_silence(env, &client, command).await,
    }
}

async fn run_target(env: &Env, client: &MonitorClient, command: cli::Target) -> Result<()> {
    let target = match command {
        cli::Target::List => {
            return listing::print(env, client, async |client| {
                client.targets().await.map(|list| list.targets)
            })
            .await;
        }
        cli::Target::Show { name } => client.target(&name).await?,
        cli::Target::Create { name, kind, settings } => {
            let mut request = NotificationTargetCreate::default();
            request.name = name.to_string();
            request.settings = read_settings(*settings)?;
            request.kind = match kind {
                cli::Kind::Mail => NotificationKind::Mail,
                cli::Kind::Webhook => NotificationKind::Webhook,
                cli::Kind::Slack => NotificationKind::Slack,
                cli::Kind::Ntfy => NotificationKind::Ntfy,
                cli::Kind::Heartbeat => NotificationKind::Heartbeat,
            };
            let created = client.create_target(&request).await?;
            note(format!(
                "try it with `hearth cluster notification-target test {name}`"
            ));
            created
        }
        cli::Target::Update {
            name,
            settings,
            clear_checks,
            clear_template,
        } => {
            let mut settings = read_settings(*settings)?;
            if clear_checks {
                // `None` would keep the stored list, so send an empty list unless the user gave a new one.
                settings.checks.get_or_insert_default();
                settings.exclude_checks.get_or_insert_default();
            }
            if clear_template {
                settings.body_template = Some(String::new());
            }
            let env = &env
                .comparing(async |env| show_target(env, &client.target(&name).await?))
                .await;
            return show_target(env, &client.update_target(&name, &settings).await?);
        }
        cli::Target::Test { name } => {
            client.test_target(&name).await?;
            note(format!("sent a test notification to `{name}`"));
            return Ok(());
        }
        cli::Target::Delete { name } => {
            client.delete_target(&name).await?;
            note(format!("deleted the target `{name}`"));
            return Ok(());
        }
    };
    show_target(env, &target)
}

fn show_target(env: &Env, target: &NotificationTarget) -> Result<()> {
    let mut fields: Vec<_> = NotificationTarget::HEADER
        .iter()
        .copied()
        .zip(target.cells())
        .collect();
    if let Some(smtp) = &target.smtp {
        fields.extend([
            (
                "server",
                format!("{}:{}", smtp.host, smtp.port.unwrap_or_default()),
            ),
            ("from", smtp.from.clone()),
        ]);
    }
    fields.extend([
        ("proxy", target.proxy.clone().unwrap_or_default()),
        ("template type", target.content_type.clone().unwrap_or_default()),
        (
            "min severity",
            target.min_severity.map_or("", Severity::as_str).to_owned(),
        ),
        ("checks", target.checks.join(", ")),
        ("excluded checks", target.exclude_checks.join(", ")),
        ("error", target.error.clone().unwrap_or_default()),
    ]);
    fields.retain(|(_, value)| !value.is_empty());
    env.out.show(target, &fields)
}

fn read_template(file: &Path) -> Result<String> {
    let template = text_file::read("template file", file)?;
    // The server takes an empty template as a request to remove it.
    if template.trim().is_empty() {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("the template file `{}` is empty", file.display()),
            "write the body into it, or remove a template with --clear-template",
        ));
    }
    Ok(template.replace("\r\n", "\n"))
}

fn read_settings(args: cli::Settings) -> Result<NotificationSettings> {
    let mut settings = NotificationSettings::default();
    let ca = read_ca(args.ca)?;
    let url = match args.url_file {
        Some(file) => Some(load_text("URL file", &file)?),
        None => args.url,
    };
    // A target is reached either through an HTTP endpoint or through an SMTP server.
    if let Some(url) = url {
        let mut endpoint = NotificationEndpoint::default();
        endpoint.url = url;
        endpoint.ca = ca;
        if let Some(file) = args.token_file {
            endpoint.token = Some(load_text("token file", &file)?);
        }
        endpoint.proxy = match args.proxy_file {
            Some(file) => Some(load_text("proxy file", &file)?),
            None => args.proxy,
        };
        settings.endpoint = Some(endpoint);
    } else if let Some((host, from)) = args.smtp_host.zip(args.from) {
        let mut smtp = SmtpSettings::default();
        smtp.host = host;
        smtp.from = from;
        smtp.port = args.smtp_port;
        smtp.ca = ca;
        if args.smtp_username.is_some() {
            smtp.password = Some(prompt::password("SMTP password")?);
        }
        smtp.username = args.smtp_username;
        smtp.security = args.smtp_security.map(Into::into);
        settings.smtp = Some(smtp);
    }

    settings.body_template = args.template_file.as_deref().map(read_template).transpose()?;
    settings.content_type = args.content_type;
    settings.to = args.to;
    settings.enabled = args.enabled;
    settings.checks = args.check;
    settings.exclude_checks = args.exclude_check;
    settings.min_severity = args.min_severity.map(|severity| match severity {
        cli::Severity::Warning => Severity::Warning,
        cli::Severity::Critical => Severity::Critical,
    });
    Ok(settings)
}

async fn run_silence(env: &Env, client: &MonitorClient, command: cli::Silence) -> Result<()> {
    let silence = match command {
        cli::Silence::List => {
            return listing::print(env, client, async |client| {
                client.silences().await.map(|list| list.silences)
            })
            .await;
        }
        cli::Silence::Show { id } => client.silence(&id).await?,
        cli::Silence::Create {
            duration,
            check,
            node,
            in_project,
            comment,
        } => {
            if env.global.project.is_some() && in_project.is_none() {
                note("this silence covers all projects; --in-project limits it to one");
            }
            let mut request = SilenceCreate::default();
            request.duration_s = duration;
            request.comment = comment;
            request.check = check;
            request.node = node;
            request.project = in_project;
            client.create_silence(&request).await?
        }
        cli::Silence::Update {
            id,
            duration,
            comment,
        } => {
            let mut update = SilenceUpdate::default();
            update.duration_s = duration;
            update.comment = comment;
            client.update_silence(&id, &update).await?
        }
        cli::Silence::Delete { id } => {
            client.delete_silence(&id).await?;
            note("ended the silence");
            return Ok(());
        }
    };
    let fields: Vec<_> = Silence::HEADER.iter().copied().zip(silence.cells()).collect();
    env.out.show(&silence, &fields)
}
