//! The `hearth iam` commands for authorization: organisations, folders, deny policies, permission boundaries
//! and permission queries.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::wire::{
    Boundary as WireBoundary, CheckRequest, DenyView, Difference, FolderMove, FolderView, Found, Given,
    Limit, NewDeny, NewFolder, NewOrganisation, OnWhich, OrganisationView, Simulate, WhatCan, WhoCan,
};
use iam_client::{Condition, Hours};
use serde::Serialize;

use super::Env;
use crate::cli::iam::{Boundary, Deny, Folder, Iam, Organisation, Place, When};
use crate::failure::fail;
use crate::output::{Row, note};

/// Maximum size of the file of changes for `hearth iam simulate`.
const MAX_FILE: u64 = 64 * 1024;

impl Row for OrganisationView {
    const HEADER: &'static [&'static str] = &["name", "id"];
    fn cells(&self) -> Vec<String> {
        vec![self.name.to_string(), self.id.to_string()]
    }
}

impl Row for FolderView {
    const HEADER: &'static [&'static str] = &["name", "parent", "path"];
    fn cells(&self) -> Vec<String> {
        vec![self.name.to_string(), self.parent.clone(), self.path.clone()]
    }
}

impl Row for DenyView {
    const HEADER: &'static [&'static str] = &["id", "scope", "actions", "subjects", "except", "unless"];
    fn cells(&self) -> Vec<String> {
        let to = if self.subjects.is_empty() {
            "everybody".to_owned()
        } else {
            self.subjects.join(" ")
        };
        vec![
            self.id.to_string(),
            self.on.clone(),
            self.actions.join(" "),
            to,
            self.except.join(" "),
            condition_text(self.unless.as_ref()),
        ]
    }
}

impl Row for Difference {
    const HEADER: &'static [&'static str] = &["subject", "action", "scope", "result"];
    fn cells(&self) -> Vec<String> {
        let then = if self.allowed { "allowed" } else { "denied" };
        vec![
            self.subject.clone(),
            self.action.clone(),
            self.on.clone(),
            then.to_owned(),
        ]
    }
}

/// One result of a permission query, printed as a row.
#[derive(Serialize)]
#[serde(transparent)]
struct Item(String);

impl Row for Item {
    const HEADER: &'static [&'static str] = &["result"];
    fn cells(&self) -> Vec<String> {
        vec![self.0.clone()]
    }
}

/// Formats a condition as JSON, which is also the syntax in which it is written.
pub(super) fn condition_text(condition: Option<&Condition>) -> String {
    condition
        .map(|condition| serde_json::to_string(condition).unwrap_or_default())
        .unwrap_or_default()
}

fn wrong(message: String, hint: &str) -> anyhow::Error {
    fail(ErrorKind::InvalidArgument, message, hint)
}

/// Parses `HH:MM` into minutes since midnight.
fn minutes(text: &str) -> Option<u16> {
    let (hour, minute) = text.split_once(':')?;
    let hour: u16 = hour.parse().ok()?;
    let minute: u16 = minute.parse().ok()?;
    (hour <= 24 && minute < 60).then_some(hour * 60 + minute)
}

fn tags(pairs: &[String]) -> Result<BTreeMap<String, String>> {
    let pair = |text: &String| {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| wrong(format!("`{text}` is not a tag"), "use KEY=VALUE"))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    pairs.iter().map(pair).collect()
}

/// Builds a condition from the command-line options. Returns `None` if none was given.
pub(super) fn condition(when: When) -> Result<Option<Condition>> {
    let hours = match when.hours.as_deref() {
        None => None,
        Some(text) => {
            let span = text
                .split_once('-')
                .and_then(|(from, until)| Some((minutes(from)?, minutes(until)?)));
            let (from, until) = span.ok_or_else(|| {
                wrong(
                    format!("`{text}` is not a time range"),
                    "use the form 08:00-18:00, in UTC",
                )
            })?;
            Some(Hours { from, until })
        }
    };
    let networks = when.network.iter().map(|text| text.parse());
    let networks: Result<Vec<_>, iam_client::ConditionError> = networks.collect();
    let condition = Condition {
        not_before_s: when.not_before,
        not_after_s: when.not_after,
        hours,
        networks: networks
            .map_err(|error| wrong(error.to_string(), "see `hearth iam binding create --help`"))?,
        mfa_within_s: when.mfa_within,
        name_prefix: when.name_prefix,
        tags: tags(&when.tag)?,
        not_tags: tags(&when.not_tag)?,
    };
    Ok((!condition.is_empty()).then_some(condition))
}

/// Returns the scope from the command line, defaulting to the current project.
pub(super) fn place(env: &Env, place: Place) -> Result<String> {
    match place.on {
        Some(on) => Ok(on),
        None => Ok(format!(
            "project/{}",
            env.context.project(env.global.project.as_ref())?
        )),
    }
}

/// Returns the request attributes (time, source address, MFA age) that a query assumes when it evaluates
/// conditions.
fn given(args: &crate::cli::iam::Given) -> Given {
    Given {
        time_s: args.at,
        source: args.source,
        mfa_age_s: args.mfa_age,
        ..Given::default()
    }
}

fn found(env: &Env, results: Found) -> Result<()> {
    let items: Vec<Item> = results.items.into_iter().map(Item).collect();
    env.out.list(&items)
}

pub(crate) async fn run(env: &Env, command: Iam) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Iam::Organisation(command) => organisation(env, command).await,
        Iam::Folder(command) => folder(env, command).await,
        Iam::Deny(command) => deny(env, command).await,
        Iam::Boundary(command) => boundary(env, command).await,
        Iam::Explain {
            action,
            subject,
            place: on,
            given: known,
        } => {
            let request = CheckRequest {
                given: subject.is_some().then(|| given(&known)),
                subject,
                action,
                on: place(env, on)?,
            };
            let answer = aegis.check(&request).await?;
            let word = if answer.allowed { "allowed" } else { "denied" };
            let because = if answer.because.is_empty() {
                "no role binding allows it".to_owned()
            } else {
                answer.because.join(" ")
            };
            let people = [
                ("decision", word.to_owned()),
                ("reason", because),
                ("overridden", answer.overruled.join(" ")),
            ];
            env.out.one(&answer, &people)
        }
        Iam::WhoCan {
            action,
            place: on,
            given: known,
        } => {
            let on = place(env, on)?;
            let given = given(&known);
            found(env, aegis.who_can(&WhoCan { action, on, given }).await?)
        }
        Iam::WhatCan {
            subject,
            place: on,
            given: known,
        } => {
            let on = place(env, on)?;
            let given = given(&known);
            found(env, aegis.what_can(&WhatCan { subject, on, given }).await?)
        }
        Iam::OnWhich {
            action,
            subject,
            given: known,
        } => {
            let given = given(&known);
            let request = OnWhich {
                subject,
                action,
                given,
            };
            found(env, aegis.on_which(&request).await?)
        }
        Iam::Simulate { file } => simulate(env, &file).await,
        Iam::Narrow { role, place: on } => {
            let limit = Limit {
                role,
                on: place(env, on)?,
            };
            let token = aegis.narrow(&limit).await?;
            let people = [
                ("token", token.access_token.clone()),
                ("seconds", token.expires_in.to_string()),
            ];
            env.out.one(&token, &people)
        }
        Iam::User(_)
        | Iam::Profile(_)
        | Iam::SshKey(_)
        | Iam::Directory(_)
        | Iam::Smtp(_)
        | Iam::Settings(_)
        | Iam::RecoverAdmin { .. }
        | Iam::Group(_)
        | Iam::Project(_)
        | Iam::ServiceAccount(_)
        | Iam::Client(_)
        | Iam::Application(_)
        | Iam::Session(_)
        | Iam::Binding(_)
        | Iam::Role(_)
        | Iam::Key(_)
        | Iam::Authority(_)
        | Iam::Issuer(_)
        | Iam::Provider(_)
        | Iam::Link(_)
        | Iam::RotateSigningKey { .. }
        | Iam::Audit(_) => Err(anyhow::anyhow!(
            "this command belongs to another part of `hearth iam`"
        )),
    }
}

async fn simulate(env: &Env, file: &Path) -> Result<()> {
    let text = super::text_file::read_up_to("list of changes", file, MAX_FILE)?;
    let request: Simulate = serde_json::from_str(&text).map_err(|error| {
        wrong(
            format!("invalid list of changes: {error}"),
            "see docs/guides/identity.md for the format",
        )
    })?;
    let answer = env.context.aegis().await?.simulate(&request).await?;
    if !answer.complete {
        note("more differences exist than are shown");
    }
    env.out.list(&answer.differences)
}

async fn organisation(env: &Env, command: Organisation) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Organisation::List => env.out.list(&aegis.organisations().await?),
        Organisation::Create { name } => {
            let made = aegis.create_organisation(&NewOrganisation { name }).await?;
            env.out.list(&[made])
        }
        Organisation::Delete { name } => {
            aegis.delete_organisation(name.as_ref()).await?;
            note(format!("deleted the organisation `{name}`"));
            Ok(())
        }
    }
}

async fn folder(env: &Env, command: Folder) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Folder::List { organisation } => env.out.list(&aegis.folders(organisation.as_ref()).await?),
        Folder::Create {
            name,
            organisation,
            parent,
        } => {
            let new = NewFolder { name, parent };
            env.out
                .list(&[aegis.create_folder(organisation.as_ref(), &new).await?])
        }
        Folder::Move {
            name,
            organisation,
            parent,
        } => {
            let to = FolderMove { parent };
            let moved = aegis
                .move_folder(organisation.as_ref(), name.as_ref(), &to)
                .await?;
            env.out.list(&[moved])
        }
        Folder::Delete { name, organisation } => {
            aegis.delete_folder(organisation.as_ref(), name.as_ref()).await?;
            note(format!("deleted the folder `{name}` of `{organisation}`"));
            Ok(())
        }
    }
}

async fn deny(env: &Env, command: Deny) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Deny::List { place: on } => env.out.list(&aegis.denies(&place(env, on)?).await?),
        Deny::Create {
            actions,
            place: on,
            subject,
            except,
            unless,
        } => {
            let new = NewDeny {
                on: place(env, on)?,
                actions,
                subjects: subject,
                except,
                unless: condition(*unless)?,
            };
            env.out.list(&[aegis.create_deny(&new).await?])
        }
        Deny::Delete { id } => {
            aegis.delete_deny(&id).await?;
            note(format!("deleted the deny policy {id}"));
            Ok(())
        }
    }
}

async fn boundary(env: &Env, command: Boundary) -> Result<()> {
    let (subject, limit) = match command {
        Boundary::Set {
            subject,
            role,
            place: on,
        } => {
            let on = place(env, on)?;
            (subject, Some(Limit { role, on }))
        }
        Boundary::Clear { subject } => (subject, None),
    };
    let aegis = env.context.aegis().await?;
    let set = aegis.set_boundary(&WireBoundary { subject, limit }).await?;
    let text = set.limit.as_ref().map_or_else(
        || "none".to_owned(),
        |limit| format!("{} on {}", limit.role, limit.on),
    );
    env.out
        .one(&set, &[("subject", set.subject.clone()), ("boundary", text)])
}
