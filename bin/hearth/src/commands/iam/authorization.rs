//! The `hearth iam` commands for authorization: organisations, folders, deny policies, permission boundaries
//! and permission queries.
//!
//! In the types of the API, `on` is the path of a scope, such as `project/shop`. `given` holds the request
//! attributes that a query assumes.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use iam_client::wire::{
    AccessLimit, AssumedAttributes, Boundary as WireBoundary, CheckRequest, DecisionChange, DenyView,
    FolderMove, FolderView, NewDeny, NewFolder, NewOrganisation, OrganisationView, PermissionSearch,
    ScopeSearch, SearchResults, SimulationRequest, SubjectSearch,
};
use iam_client::{Condition, Hours};
use serde::Serialize;

use crate::cli::iam::{
    AssumedContextArgs, Boundary, ConditionArgs, Deny, Folder, Iam, Organisation, ScopeArgs,
};
use crate::commands::env::Env;
use crate::commands::input::text_file;
use crate::commands::listing;
use crate::failure::invalid_argument;
use crate::output::{Row, note};

/// Maximum size of the file of changes for `hearth iam access simulate`.
const MAX_CHANGES_FILE_BYTES: u64 = 64 * 1024;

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
        let subjects = if self.subjects.is_empty() {
            "everybody".to_owned()
        } else {
            self.subjects.join(" ")
        };
        vec![
            self.id.to_string(),
            self.on.clone(),
            self.actions.join(" "),
            subjects,
            self.except.join(" "),
            condition_text(self.unless.as_ref()),
        ]
    }
}

impl Row for DecisionChange {
    const HEADER: &'static [&'static str] = &["subject", "action", "scope", "result"];
    fn cells(&self) -> Vec<String> {
        let decision = if self.allowed { "allowed" } else { "denied" };
        vec![
            self.subject.clone(),
            self.action.clone(),
            self.on.clone(),
            decision.to_owned(),
        ]
    }
}

/// One result of a permission query, printed as a row.
#[derive(Serialize)]
#[serde(transparent)]
struct QueryResultRow(String);

impl Row for QueryResultRow {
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

/// Parses `HH:MM` into minutes since midnight.
fn parse_time_of_day(text: &str) -> Option<u16> {
    let (hour, minute) = text.split_once(':')?;
    let hour: u16 = hour.parse().ok()?;
    let minute: u16 = minute.parse().ok()?;
    if hour > 24 || minute >= 60 {
        return None;
    }
    Some(hour * 60 + minute)
}

/// Parses a time range of the form `HH:MM-HH:MM`.
fn parse_hours(text: &str) -> Result<Hours> {
    if let Some((from, until)) = text.split_once('-')
        && let Some(from) = parse_time_of_day(from)
        && let Some(until) = parse_time_of_day(until)
    {
        return Ok(Hours { from, until });
    }
    Err(invalid_argument(
        format!("`{text}` is not a time range"),
        "use the form 08:00-18:00, in UTC",
    ))
}

fn parse_tags(pairs: &[String]) -> Result<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for text in pairs {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| invalid_argument(format!("`{text}` is not a tag"), "use KEY=VALUE"))?;
        tags.insert(key.to_owned(), value.to_owned());
    }
    Ok(tags)
}

/// Builds a condition from the command-line options. Returns `None` if none was given.
pub(super) fn parse_condition(args: ConditionArgs) -> Result<Option<Condition>> {
    let hours = args.hours.as_deref().map(parse_hours).transpose()?;
    let networks = args
        .network
        .iter()
        .map(|text| text.parse())
        .collect::<Result<Vec<_>, iam_client::ConditionError>>()
        .map_err(|error| invalid_argument(error.to_string(), "see `hearth iam binding create --help`"))?;
    let condition = Condition {
        not_before_s: args.not_before,
        not_after_s: args.not_after,
        hours,
        networks,
        mfa_within_s: args.mfa_within,
        name_prefix: args.name_prefix,
        tags: parse_tags(&args.tag)?,
        not_tags: parse_tags(&args.not_tag)?,
    };
    if condition.is_empty() {
        return Ok(None);
    }
    Ok(Some(condition))
}

/// Returns the scope from the command line, defaulting to the current project.
pub(super) fn scope_or_current_project(env: &Env, scope: ScopeArgs) -> Result<String> {
    match scope.on {
        Some(on) => Ok(on),
        None => Ok(format!("project/{}", env.project()?)),
    }
}

/// Returns the request attributes (time, source address, MFA age) that a query assumes when it evaluates
/// conditions.
fn request_attributes(args: &AssumedContextArgs) -> AssumedAttributes {
    AssumedAttributes {
        time_s: args.at,
        source: args.source,
        mfa_age_s: args.mfa_age,
        ..AssumedAttributes::default()
    }
}

fn print_query_results(env: &Env, results: SearchResults) -> Result<()> {
    let items: Vec<QueryResultRow> = results.items.into_iter().map(QueryResultRow).collect();
    env.out.list(&items)
}

pub(super) async fn run(env: &Env, command: Iam) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Iam::Organisation(command) => organisation(env, command).await,
        Iam::Folder(command) => folder(env, command).await,
        Iam::Deny(command) => deny(env, command).await,
        Iam::Boundary(command) => boundary(env, command).await,
        Iam::Explain {
            action,
            subject,
            scope,
            attributes,
        } => {
            // Without a subject, the question is about the caller. The server then uses the attributes of
            // this very request instead of assumed ones.
            let given = if subject.is_some() {
                Some(request_attributes(&attributes))
            } else {
                None
            };
            let request = CheckRequest {
                given,
                subject,
                action,
                on: scope_or_current_project(env, scope)?,
            };
            let response = aegis.check(&request).await?;
            let decision = if response.allowed { "allowed" } else { "denied" };
            let reason = if response.because.is_empty() {
                "no role binding allows it".to_owned()
            } else {
                response.because.join(" ")
            };
            let fields = [
                ("decision", decision.to_owned()),
                ("reason", reason),
                // The role bindings that would allow the action if no deny policy applied.
                ("overridden", response.overruled.join(" ")),
            ];
            env.out.show(&response, &fields)
        }
        Iam::WhoCan {
            action,
            scope,
            attributes,
        } => {
            let on = scope_or_current_project(env, scope)?;
            let given = request_attributes(&attributes);
            let request = SubjectSearch { action, on, given };
            print_query_results(env, aegis.search_subjects(&request).await?)
        }
        Iam::WhatCan {
            subject,
            scope,
            attributes,
        } => {
            let on = scope_or_current_project(env, scope)?;
            let given = request_attributes(&attributes);
            let request = PermissionSearch { subject, on, given };
            print_query_results(env, aegis.search_permissions(&request).await?)
        }
        Iam::OnWhich {
            action,
            subject,
            attributes,
        } => {
            let given = request_attributes(&attributes);
            let request = ScopeSearch {
                subject,
                action,
                given,
            };
            print_query_results(env, aegis.search_scopes(&request).await?)
        }
        Iam::Simulate { file } => simulate(env, &file).await,
        Iam::Narrow { role, scope } => {
            let limit = AccessLimit {
                role,
                on: scope_or_current_project(env, scope)?,
            };
            let token = aegis.create_restricted_token(&limit).await?;
            let fields = [
                ("token", token.access_token.clone()),
                ("seconds", token.expires_in.to_string()),
            ];
            env.out.show(&token, &fields)
        }
        // The dispatcher in the parent module handles these itself, and never passes them on.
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
        | Iam::ClientScope(_)
        | Iam::Realm(_)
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
    let text = text_file::read_up_to("list of changes", file, MAX_CHANGES_FILE_BYTES)?;
    let request: SimulationRequest = serde_json::from_str(&text).map_err(|error| {
        invalid_argument(
            format!("invalid list of changes: {error}"),
            "see docs/guides/identity.md for the format",
        )
    })?;
    let response = env.context.aegis().await?.simulate(&request).await?;
    if !response.complete {
        note("more differences exist than are shown");
    }
    env.out.list(&response.differences)
}

async fn organisation(env: &Env, command: Organisation) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Organisation::List => listing::print(env, &aegis, async |aegis| aegis.organisations().await).await,
        Organisation::Create { name } => {
            let created = aegis.create_organisation(&NewOrganisation { name }).await?;
            env.out.list(&[created])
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
        Folder::List { organisation } => {
            listing::print(env, &aegis, async |aegis| {
                aegis.folders(organisation.as_ref()).await
            })
            .await
        }
        Folder::Create {
            name,
            organisation,
            parent,
        } => {
            let request = NewFolder { name, parent };
            let created = aegis.create_folder(organisation.as_ref(), &request).await?;
            env.out.list(&[created])
        }
        Folder::Move {
            name,
            organisation,
            parent,
        } => {
            let destination = FolderMove { parent };
            let moved = aegis
                .move_folder(organisation.as_ref(), name.as_ref(), &destination)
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
        Deny::List { scope } => {
            let on = scope_or_current_project(env, scope)?;
            listing::print(env, &aegis, async |aegis| aegis.denies(&on).await).await
        }
        Deny::Create {
            actions,
            scope,
            subject,
            except,
            unless,
        } => {
            let request = NewDeny {
                on: scope_or_current_project(env, scope)?,
                actions,
                subjects: subject,
                except,
                unless: parse_condition(*unless)?,
            };
            env.out.list(&[aegis.create_deny(&request).await?])
        }
        Deny::Delete { id } => {
            aegis.delete_deny(&id).await?;
            note(format!("deleted the deny policy {id}"));
            Ok(())
        }
    }
}

/// Sets or clears a subject's permission boundary, the upper limit of what its roles can grant.
async fn boundary(env: &Env, command: Boundary) -> Result<()> {
    let (subject, limit) = match command {
        Boundary::Set { subject, role, scope } => {
            let on = scope_or_current_project(env, scope)?;
            (subject, Some(AccessLimit { role, on }))
        }
        Boundary::Clear { subject } => (subject, None),
    };
    let aegis = env.context.aegis().await?;
    let updated = aegis.set_boundary(&WireBoundary { subject, limit }).await?;
    let text = updated.limit.as_ref().map_or_else(
        || "none".to_owned(),
        |limit| format!("{} on {}", limit.role, limit.on),
    );
    env.out.show(
        &updated,
        &[("subject", updated.subject.clone()), ("boundary", text)],
    )
}
